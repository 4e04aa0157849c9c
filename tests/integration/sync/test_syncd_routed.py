"""Test real syncds over routed and IPv6 links, and with replicas on candidates only."""

import json
from collections import Counter

import pytest
from ruamel.yaml import YAML

from hafw.base.flow import mark_group
from hafw.base.ipc.messages import RoleChange, VerifyReply
from hafw.runtime.clients.client import LocalClient
from sync.peers.link_state import OBSERVE_S
from tests.support.network import batch, inside
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import flow, mixed
from tests.support.syncd_gateway import epoch
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons")]
FLOWS = 200
DELTAS, BEACON, PROBE = (f"udp dport 7411 @th,104,8 {kind}" for kind in (1, 2, 6))


def read_config(world):
    return YAML(typ="safe").load(world.config)


def count_packets(gateway, **matches):
    """Count arriving packets by nft expressions, and return a function that reads the counts."""
    lines = [f"counter {name} {{ }}" for name in matches]
    lines += ["chain input { type filter hook input priority 0;"]
    lines += [f"{match} counter name {name}" for name, match in matches.items()]
    inside(gateway.space, "nft", "-f-", stdin="\n".join(["table inet seen {", *lines, "}\n}\n"]))

    def read():
        items = json.loads(inside(gateway.space, "nft", "-j", "list", "counters"))["nftables"]
        return {at["counter"]["name"]: at["counter"]["packets"] for at in items if "counter" in at}

    return read


def test_routed_and_ipv6_links_replicate_without_an_alarm(tmp_path):
    """Each follower has another kind of link to gw1. Three of these share an interface."""
    links = {
        1: {"a": "10.9.1.1/32", "b": "10.9.1.3/32", "c": "fd00:1::1/128", "d": "fd00:d::1/64"},
        2: {"a": "10.9.2.1/32"},
        3: {"b": "10.9.3.1/32"},
        4: {"c": "fd00:4::1/128"},
        5: {"d": "fd00:d::5/64"},
    }
    with syncd_world(tmp_path, len(links)) as world:
        document = read_config(world) | {"routed": {"links": ["a", "b", "c", "followers"]}}
        batch(world.switch, "address add 10.9.0.1/16 dev br0", "addr add fd00::1/16 dev br0 nodad")
        for setting in ("ipv4.ip_forward=1", "ipv6.conf.all.forwarding=1"):
            inside(world.switch, "sysctl", f"net.{setting}")
        world.cut(0)  # The switch only routes between these ports.
        for number, own in links.items():
            own |= {"followers": f"10.9.{number}.2/32"} if number > 1 else {}
            ports = document["nodes"][f"gw{number}"]["links"] = {
                name: {"device": "sync1" if name == "d" else "sync0", "address": address}
                for name, address in own.items()
            }
            for family in ("ipv4.conf.all", "ipv4.conf.sync0", "ipv6.conf.sync0"):
                inside(world[number].space, "sysctl", f"net.{family}.accept_redirects=0")
            batch(
                world[number].space,
                *(
                    "address replace {address} dev {device} nodad".format(**p)
                    for p in ports.values()
                ),
                "route add default via 10.9.0.1 dev sync0 onlink",
                "route add default via fd00::1 dev sync0 onlink",
            )
        world.config.write_text(json.dumps(document))
        world[1].put(mixed(FLOWS))
        world[1].on_new_epoch = lambda _: world.lead(1, 2, contiguous=True)
        world.start()
        world.lead(1, 1)
        for follower in world.gateways[1:]:
            follower.wait_synced()
        world[1].put(mixed(FLOWS, first=FLOWS))
        for follower in world.gateways[1:]:
            world.wait_equal(1, follower.number)
            assert len(follower.table()) == 2 * FLOWS
            assert follower.counter("deltas_received") >= FLOWS
        # Probes become brief when the peer has reported their link as working.
        brief = f"{PROBE} udp length < 200"
        seen = count_packets(
            world[1],
            gw2=f"ip saddr 10.9.2.1 {brief}",
            gw3=f"ip saddr 10.9.3.1 {brief}",
            gw4=f"ip6 saddr fd00:4::1 {brief}",
            gw5=f"ip6 saddr fd00:d::5 {brief}",
        )
        wait_for(lambda: f"brief probes: {seen()}", lambda: all(seen().values()), 4 * OBSERVE_S)
        assert [gateway.status().conditions for gateway in world.gateways] == [[]] * len(links)


# ---- a ring of four gateways: group N has the candidates gwN and the next --------------------


def write_ring(world, **orders):
    groups = {
        f"g{n}": {
            "index": n,
            "order": orders.get(f"g{n}", [f"gw{n}", f"gw{n % 4 + 1}"]),
            "vips": {"lan": [], "wan": []},
        }
        for n in range(1, 5)
    }
    more = {"groups": groups, "routed": {"segments": {"lan": {}, "wan": {}}}}
    world.config.write_text(json.dumps(read_config(world) | more))


def lead(world, group, holder, counter):
    for gateway in world.gateways:
        is_active = gateway.number == holder
        gateway.say(RoleChange(group, is_active, epoch(counter, holder), holder, False))


def put(gateway, group, batch_number):
    first = (4 * batch_number + group) * FLOWS
    gateway.put([flow(first + n, group=group, owner=gateway.number) for n in range(FLOWS)])


def wait_tables(world, *batches):
    """Wait until all are synced, and each gateway has this many batches of each group's flows."""

    def tables():
        return [Counter(mark_group(e.mark) for e in at.table().values()) for at in world.gateways]

    def problems():
        found = [gateway.status() for gateway in world.gateways]
        groups = [group for status in found for group in status.groups if not group.synced]
        return groups + [peer for at in found for peer in at.peers if peer.flows_at_risk != 0]

    wanted = [{group: count * FLOWS for group, count in of.items()} for of in batches]
    wait_for(lambda: f"{wanted}, not {tables()}", lambda: tables() == wanted)
    wait_for(lambda: f"the end of {problems()}", lambda: not problems())


@pytest.fixture
def ring(tmp_path):
    with syncd_world(tmp_path, 4) as world:
        write_ring(world)
        world.start()
        world.wait_sessions()
        for number in range(1, 5):
            lead(world, number, number, 1)
        wait_tables(world, {}, {}, {}, {})
        yield world


def test_only_candidates_get_flows_also_after_a_move(ring):
    gw2, gw3 = (f"ip saddr 203.0.113.{number}" for number in (2, 3))
    seen = count_packets(
        ring[1],
        foreign=f"ip saddr {{ 203.0.113.2, 203.0.113.3 }} {DELTAS}",
        own=f"ip saddr 203.0.113.4 {DELTAS}",
        near=f"{gw2} {BEACON}",
        far=f"{gw3} udp dport 7411",
    )
    for number in range(1, 5):
        put(ring[number], number, 0)
    wait_tables(ring, {1: 1, 4: 1}, {1: 1, 2: 1}, {2: 1, 3: 1}, {3: 1, 4: 1})
    wait_for("two beacons of gw3", lambda: seen()["far"] >= 2)
    counts = seen()
    assert counts["foreign"] == 0 < counts["own"]
    assert counts["near"] > 3 * counts["far"]
    assert all(peer.opens_keys for peer in ring[1].status().peers), "a key rotation needs them"

    # gw2 holds two groups, so gw1 and gw3 each discard the flows of one.
    lead(ring, 1, 2, 2)
    ring[2].wait_synced()
    for group in (1, 2):
        put(ring[2], group, 1)
    wait_tables(ring, {1: 2, 4: 1}, {1: 2, 2: 2}, {2: 2, 3: 1}, {3: 1, 4: 1})

    # The position of a planned move may lie behind datagrams that its target does not get.
    ring[2].follow(2, 2, lives=False)
    ring[2].wait_role()
    before = seen()["foreign"]
    put(ring[2], 2, 2)
    position = ring[2].ask_position().position
    wait_for(
        "gw1 reaches the position",
        lambda: any(
            at.sender_id == 2 and at.seq >= position.seq for at in ring[1].beacons[-1].applied
        ),
    )
    lead(ring, 1, 1, 3)
    wait_tables(ring, {1: 2, 4: 1}, {1: 2, 2: 3}, {2: 3, 3: 1}, {3: 1, 4: 1})
    assert seen()["foreign"] == before
    assert not any(gateway.counter("streams_broken") for gateway in ring.gateways)
    reply = LocalClient(ring[3].paths).verify()
    assert isinstance(reply, VerifyReply)
    assert [(at.group, at.differing or 0, at.error) for at in reply.groups] == [
        (2, 0, ""),
        (3, 0, ""),
    ]


def test_a_holder_with_the_old_file_follows_a_change_of_candidates(ring):
    put(ring[1], 1, 0)
    wait_tables(ring, {1: 1}, {1: 1}, {}, {})
    write_ring(ring, g1=["gw1", "gw3"])
    for gateway in (ring[2], ring[3]):
        gateway.stop()
        gateway.start()
    ring.wait_sessions()
    # gw1 learns gw2's groups from a beacon of the accepted session, which may take a second.
    heard = count_packets(ring[1], beacons=f"ip saddr 203.0.113.2 {BEACON}")
    wait_for("two beacons of gw2", lambda: heard()["beacons"] >= 2)
    wait_tables(ring, {1: 1}, {}, {1: 1}, {})
    seen = count_packets(ring[2], foreign=f"ip saddr 203.0.113.1 {DELTAS}")
    repairs = ring[1].counter("repairs_sent")
    put(ring[1], 1, 1)
    wait_tables(ring, {1: 2}, {}, {1: 2}, {})
    assert (seen()["foreign"], ring[1].counter("repairs_sent")) == (0, repairs)
