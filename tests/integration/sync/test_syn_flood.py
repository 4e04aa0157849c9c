"""Test that a flood of 100,000 SYNs from spoofed sources is not replicated and does no harm.

The sources are translated like any other. The server answers each SYN and gets no reply, so the
entries stay in SYN_RECV.
"""

import socket
import struct
import threading
import time
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address

import pytest

from hafw.kernel.netns import entered
from sync.groups.synced import SILENT_S
from tests.support.helper_fixture import FAMILY, OUTSIDE, helper_world, listener
from tests.support.network import inside
from tests.support.plain_flows import Flow, IdleTcp, Ping, TwoWayUdp, broken
from tests.support.time_bounds import assert_in_time

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]

SYNS = 50_000
"""The number of SYNs in each family."""
NEIGHBOURS = {4: "192.0.2.128/25", 6: "2001:db8:1::5:0/112"}


def syns(version, count):
    """Yield `count` complete SYN packets with varying source addresses and ports."""
    first = ip_address(NEIGHBOURS[version].split("/")[0])
    target = ip_address(OUTSIDE[version]).packed
    for number in range(count):
        source = (first + 1 + number % 100).packed
        port = 1024 + number
        tcp = struct.pack(">HHIIBBHHH", port, 8080, number, 0, 0x50, 0x02, 64_000, 0, 0)
        words = source + target + struct.pack(">HH", 6, len(tcp)) + tcp
        total = sum(struct.unpack(f">{len(words) // 2}H", words))
        total = (total & 0xFFFF) + (total >> 16)
        check = ~((total & 0xFFFF) + (total >> 16)) & 0xFFFF
        tcp = tcp[:16] + struct.pack(">H", check) + tcp[18:]
        if version == 6:
            yield struct.pack(">IHBB", 6 << 28, len(tcp), 6, 64) + source + target + tcp
        else:
            head = struct.pack(">BBHHHBBH", 0x45, 0, 40, 1, 0, 64, 6, 0)
            yield head + source + target + tcp


def flood(space, version):
    with entered(space):
        raw = socket.socket(FAMILY[version], socket.SOCK_RAW, socket.IPPROTO_RAW)
    with raw:
        for packet in syns(version, SYNS):
            raw.sendto(packet, (OUTSIDE[version], 0))


def prepare(world, stack):
    """Translate and route all inside addresses, and start the server's listeners."""
    for version in (4, 6):
        door = listener(world.outside, version, OUTSIDE[version], 8080, socket.SOCK_STREAM)
        stack.enter_context(door)
        for gateway in world.cluster.gateways:
            number = gateway.number
            via = f"10.7{number}.1.2" if version == 4 else f"fd77:{number}1::2"
            route = (NEIGHBOURS[version], "via", via)
            inside(gateway.space, "ip", f"-{version}", "route", "add", *route)
    for gateway in world.cluster.gateways:
        for rule in (
            "ip saddr 192.0.2.0/24 snat ip to 198.51.100.254",
            "ip6 saddr 2001:db8:1::/64 snat ip6 to 2001:db8:2::fe",
        ):
            inside(gateway.space, "nft", f"add rule inet helpers post {rule}")


def tracked(world):
    """Return the holder's number of conntrack entries, which are too many to list."""
    return int(inside(world.cluster[1].space, "conntrack", "-C"))


@contextmanager
def flooding(world):
    def run():
        for version in (4, 6):
            flood(world.inside, version)

    thread = threading.Thread(target=run)
    thread.start()
    try:
        yield thread
    finally:
        thread.join(60)


def test_a_syn_flood_replicates_nothing_and_harms_nothing():
    with helper_world() as world, ExitStack() as stack:
        one, other = world.cluster.gateways
        flows: list[Flow] = [
            kind(world, stack, "snat", version)
            for kind in (IdleTcp, TwoWayUdp, Ping)
            for version in (4, 6)
        ]
        prepare(world, stack)
        world.replicated()
        replicas = other.table().keys()
        said = deltas(one)
        for gateway in (one, other):
            gateway.beacons, gateway.heard_at = [], [time.monotonic()]
        rounds = 0
        with flooding(world) as thread:
            while thread.is_alive():
                assert broken(flows) == {}, "during the flood"
                rounds += 1
        assert rounds
        assert tracked(world) > 2 * SYNS, "the flood came through"
        assert other.table().keys() == replicas
        # A UDP flow causes one more delta when it becomes a stream.
        assert deltas(one) - said <= len(flows)
        silent_s = 0
        for gateway in (one, other):
            assert all(beacon.synced[1] for beacon in gateway.beacons)
            gaps = zip(gateway.heard_at, gateway.heard_at[1:], strict=False)
            silent_s = max(silent_s, *(after - heard for heard, after in gaps))
        assert one.counter("event_overruns") == 0
        world.refuse_new(2)
        world.power_cut()
        assert broken(flows) == {}
        assert_in_time(silent_s < SILENT_S, f"no beacon for {silent_s:.2f} s")
        assert other.table().keys() <= replicas


def deltas(gateway):
    """Return how many flow deltas the gateway has sent.

    Digests are not counted, because they are sent every second regardless of the flood.
    """
    status = gateway.status()
    assert status is not None
    counters = status.counters
    return sum(counters.get(name, 0) for name in ("first", "updates", "destroys"))
