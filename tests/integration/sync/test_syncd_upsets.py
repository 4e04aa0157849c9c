"""Test that hafw-syncd recovers from a briefly silent hafw-leased, rewritten marks and a table
flush.
"""

import signal
import socket
from dataclasses import replace

import pytest

from hafw.base.flow import (
    MARK_MASK,
    NEVER_MARK,
    FlowKey,
    delayed_mark,
    hafw_mark,
    inverse,
    mark_group,
)
from hafw.config.load import load_cluster
from sync.conntrack.requests import build_update
from sync.groups.roles import LEASED_SILENT_S
from tests.support.helper_fixture import listener
from tests.support.network import batch, inside, spaces
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import flow, mixed
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons")]


def groups(pair, number):
    return {key: mark_group(entry.mark) for key, entry in pair[number].table().items()}


def clear_marks(gateway, flows):
    """Clear the marks of the flows through a socket that does not belong to hafw-syncd."""
    updates = [build_update(entry.key, mark=(0, MARK_MASK)) for entry in mixed(flows)]
    assert not any(gateway.kernel.execute(updates))


def alarmed(pair, number, code, **fields):
    status = pair[number].status()
    return status is not None and any(
        at.code == code and fields.items() <= at.fields.items() for at in status.conditions
    )


def test_a_stalled_syncd_does_not_take_its_leased_for_silent(tmp_path):
    with syncd_world(tmp_path) as world:
        gw1 = world[1]
        gw1.program = "tests.support.stalling_syncd"
        gw1.start()
        world.lead(1, 1)
        gw1.wait_synced()
        gw1.signal(signal.SIGHUP)
        wait_for("the end of the stall", lambda: gw1.status() and gw1.counter("stalls") == 1)
        assert gw1.counter("role_leased_silent") == 0


def test_a_leased_that_was_silent_for_a_moment_costs_what_happened_meanwhile(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(2000))
    pair.wait_equal(1, 2)
    said, role = gw1.counter("deltas_sent"), gw1.role
    refused, asked = gw1.counter("snapshots_refused"), gw2.counter("snapshots_asked")
    repairs = gw2.counter("repairs_asked")
    gw1.say(None)
    wait_for(
        "silence is noticed", lambda: gw1.counter("role_leased_silent") == 1, 3 * LEASED_SILENT_S
    )
    gw1.put(mixed(10, first=2000))
    gw1.delete(mixed(1))
    gw1.say(role)
    wait_for("the role is resumed", lambda: gw1.counter("roles_resumed") == 1)
    pair.wait_equal(1, 2)
    gw1.wait_synced()
    gw2.wait_synced()
    assert len(gw2.table()) == 2009
    assert gw1.counter("deltas_sent") - said < 200, "not all is said again"
    assert gw1.counter("snapshots_refused") == refused
    whole = gw2.counter("snapshots_asked") - asked - (gw2.counter("repairs_asked") - repairs)
    assert whole == 0, "no snapshot but of the bucket of the flow that ended meanwhile"


def test_a_replica_whose_mark_is_cleared_has_it_again_and_it_is_said(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(8))
    pair.wait_equal(1, 2)
    clear_marks(gw2, 8)
    wait_for("the marks are there again", lambda: set(groups(pair, 2).values()) == {1})
    assert gw2.counter("replica_marks_restored") > 0
    assert alarmed(pair, 2, "replica_marks_restored")
    pair.lead(2, 2)
    gw2.wait_synced()
    gw1.wait_synced()
    assert len(gw2.table()) == 8
    gw2.delete([flow(0)])
    wait_for("its end is heard", lambda: len(gw1.table()) == 7)


def test_a_flow_that_ends_at_the_new_holder_has_not_lost_its_mark(pair):
    gw1, gw2 = pair[1], pair[2]
    own = load_cluster(pair.config).nodes["gw2"].segments["lan"].addresses[0].ip
    orig = replace(flow(0).key.orig, dst=own.packed)
    forwarded = replace(flow(0), key=FlowKey(0, orig), reply=inverse(orig))
    gw1.put([forwarded])
    pair.wait_equal(1, 2)
    gw2.signal(signal.SIGSTOP)
    # The ruleset takes the mark from a flow that is delivered locally.
    assert not any(gw2.kernel.execute([build_update(forwarded.key, mark=(0, MARK_MASK))]))
    pair.lead(2, 2)
    gw2.signal(signal.SIGCONT)
    wait_for("the takeover drops the flow", lambda: gw2.counter("vanished") == 1)
    assert not alarmed(pair, 2, "flow_marks_restored")


@pytest.mark.parametrize("mark", [delayed_mark(1), NEVER_MARK], ids=["delayed", "never"])
def test_a_flow_that_the_ruleset_keeps_from_replication_has_not_lost_its_mark(pair, mark):
    gw1, gw2 = pair[1], pair[2]
    gw1.put([flow(0)])
    pair.wait_equal(1, 2)
    gw2.signal(signal.SIGSTOP)
    # After a split network, each gateway may have admitted a flow with this tuple.
    assert not any(gw2.kernel.execute([build_update(flow(0).key, mark=(mark, MARK_MASK))]))
    pair.lead(2, 2)
    gw2.signal(signal.SIGCONT)
    wait_for("the takeover drops the flow", lambda: gw2.counter("vanished") == 1)
    assert not alarmed(pair, 2, "flow_marks_restored")


def test_a_mark_that_was_cleared_unheard_is_set_again_by_the_takeover(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(8))
    pair.wait_equal(1, 2)
    # The event is queued behind the new role.
    gw2.signal(signal.SIGSTOP)
    clear_marks(gw2, 8)
    pair.lead(2, 2)
    gw2.signal(signal.SIGCONT)
    gw2.wait_synced()
    wait_for("the marks are there again", lambda: set(groups(pair, 2).values()) == {1})
    assert alarmed(pair, 2, "flow_marks_restored", count=8)
    gw1.wait_synced()
    pair.wait_equal(2, 1)
    assert len(gw1.table()) == 8


def test_many_replicas_that_go_at_once_are_not_looked_up_one_by_one(pair):
    gw1, gw2 = pair[1], pair[2]
    gw1.put(mixed(4000))
    pair.wait_equal(1, 2)
    gw2.flush()

    def judged():
        """Return True once hafw-syncd has accounted for all deleted replicas.

        A replica that was looked up may already be repaired, and then does not count as deleted.
        """
        counters = gw2.status().counters
        looked_up = counters.get("replicas_looked_up", 0)
        assert looked_up < 1000
        return counters.get("replicas_deleted_by_others", 0) + looked_up >= 4000

    wait_for("all are looked up or forgotten", judged)
    pair.wait_equal(1, 2, 20)
    gw2.wait_synced()


def test_a_flow_that_the_holder_forwards_to_the_backup_leaves_it_synced(tmp_path):
    """The BACKUP answers on another path, so only its own entry has seen a reply."""
    with syncd_world(tmp_path, wan=True) as world, spaces("client") as (client,):
        holder, backup = world.gateways
        for gateway in world.gateways:
            name = gateway.name
            batch(
                gateway.space,
                f"link add tunnel type veth peer {name} netns {client}",
                f"address add 10.9.0.{gateway.number}/24 dev tunnel",
                "link set tunnel up",
            )
            batch(client, f"link set {name} up")
            inside(gateway.space, "nft", "flush chain inet gateway to_peers")
            inside(gateway.space, "nft", 'add rule inet gateway to_peers oifname "sync*" notrack')
            inside(gateway.space, "nft", "add rule inet gateway from_peers ct state invalid")
        batch(client, "address add 10.9.0.9/24 dev gw1", "route add default via 10.9.0.1")
        for device in ("all", "wan0"):
            inside(backup.space, "sysctl", "-qw", f"net.ipv4.conf.{device}.rp_filter=0")
        inside(holder.space, "sysctl", "-qw", "net.ipv4.ip_forward=1")
        rule = (
            f"add rule inet gateway translate ip saddr 10.9.0.9 ct mark set {hafw_mark(1, 1, 1)}"
        )
        inside(holder.space, "nft", rule)
        world.start()
        world.lead(1, 1)
        backup.wait_synced()
        with (
            listener(backup.space, 4, "198.51.100.2", 53, socket.SOCK_DGRAM) as server,
            listener(client, 4, "10.9.0.9", 4000, socket.SOCK_DGRAM) as sender,
        ):
            backup.signal(signal.SIGSTOP)  # The answer must come before the replica.
            sender.sendto(b"query", ("198.51.100.2", 53))
            server.sendto(b"answer", server.recvfrom(100)[1])
            backup.signal(signal.SIGCONT)
        wait_for("the replica clashes", lambda: backup.counter("create_EEXIST"))
        assert (backup.counter("replicas_refused"), backup.reason) == (0, "")
        assert [key.orig.dport for key, group in groups(world, 2).items() if group] == [53]
