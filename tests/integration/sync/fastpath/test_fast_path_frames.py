"""Test the fast path frame by frame in a real kernel, beside a gateway that does not have it."""

import re
import select
import struct
import time
from pathlib import Path

import pytest

from hafw.base.ipc.messages import FastPathPermit
from hafw.base.paths import NodePaths
from hafw.kernel.bpf_tuple import pack_tuple
from hafw.kernel.fast_flows import FastFlows
from hafw.kernel.netns import entered
from sync.conntrack.requests import build_delete, set_offloaded, tcp_is_offloaded
from sync.fastpath.manager import TCP_SAMPLE
from sync.groups.table_pass import is_liberal
from tests.support.fast_path_checks import (
    PORTS,
    WAYS,
    check_true_reset,
    comparable,
    compare_drawn_packets,
    compare_forged_segments,
    move_windows,
    opened,
)
from tests.support.frame_gateway import (
    ACK,
    FIN,
    RST,
    TCP,
    WAN,
    Flow,
    establish,
    frame_gateway,
)

pytestmark = pytest.mark.integration
both_versions = pytest.mark.parametrize("version", [4, 6])


@pytest.fixture(scope="module")
def gateways(tmp_path_factory):
    directory = tmp_path_factory.mktemp("gateways")
    accounting = "accounting: {folder: /nowhere}"
    with (
        frame_gateway(directory, 0, fast=True, settings=accounting) as fast,
        frame_gateway(directory, 1, fast=False) as slow,
    ):
        yield fast, slow


@pytest.fixture
def fast(gateways):
    gateways[0].tend()
    return gateways[0]


@pytest.mark.parametrize("seed", [1, 2, 3])
def test_the_same_frames_come_out_with_and_without_it(gateways, seed):
    compare_drawn_packets(gateways, seed)


@both_versions
@pytest.mark.parametrize("way", WAYS)
def test_no_forged_segment_passes_that_conntrack_would_drop(gateways, version, way):
    compare_forged_segments(gateways, version, way)


@both_versions
@pytest.mark.parametrize("octets", [50 << 20, 3 << 30])
def test_a_true_reset_passes_and_closes_the_entry(fast, version, octets):
    check_true_reset(fast, version, octets)


@both_versions
def test_a_spoofed_reset_from_the_wrong_side_changes_nothing(fast, version):
    flow = opened([fast], version)
    assert not fast.send(flow.peek(0, flags=RST, side=WAN))
    fast.tend()
    assert fast.goes_fast(flow.packet(0))


@both_versions
@pytest.mark.parametrize("was_closed", [False, True])
def test_a_new_connection_on_the_same_ports_has_its_own_windows(fast, version, was_closed):
    old = opened([fast], version)
    move_windows([fast], old, 50 << 20)
    for end in (0, 1) * was_closed:
        assert fast.send(old.packet(end, flags=FIN | ACK))
    assert fast.send(old.packet(0))
    new = Flow(old.ends, [123_456_789, 3_456_789_012])
    establish([fast], [new])
    assert not fast.send(new.peek(1, ack=new.next_seq[0] + 1))
    fast.send(new.packet(0))
    fast.tend()
    fast.send(new.packet(1))
    assert all(fast.goes_fast(new.packet(end)) for end in (0, 1))


@both_versions
def test_an_idle_flow_gets_the_timeout_that_conntrack_would_give(fast, version):
    quiet, stuck = opened([fast], version), opened([fast], version)
    move_windows([fast], quiet, 50 << 20)
    assert fast.goes_fast(stuck.packet(0, size=10))
    fast.sweep()
    assert fast.entry(quiet).timeout_s > 400_000
    assert 290 < fast.entry(stuck).timeout_s <= 300


BLOCKED = "inet hafw_state blocked{0} {{ {1} }}"
CHANGES = {
    "block list": (f"nft add element {BLOCKED}", f"nft delete element {BLOCKED}"),
    "route": ("ip route add blackhole {2}", "ip route del blackhole {2}"),
    "rule": ("ip -{0} rule add to {2} blackhole", "ip -{0} rule del to {2} blackhole"),
    "neighbour": (
        "ip neigh replace {2} lladdr 02:00:00:00:00:02 dev wan0",
        "ip neigh replace {2} lladdr 02:00:00:00:00:01 dev wan0",
    ),
    "MTU": ("ip link set wan0 mtu 1280", "ip link set wan0 mtu 1400"),
    "IPsec": ("ip xfrm policy add dst {2} dir out action block", "ip xfrm policy flush"),
}


@both_versions
@pytest.mark.parametrize("change", CHANGES)
def test_a_change_applies_to_the_next_packet(gateways, version, change):
    (fast, slow), flow = gateways, opened(gateways, version)
    hosts = {4: ("192.0.2.10", "198.51.100.10"), 6: ("2001:db8:1::10", "2001:db8:2::10")}[version]
    packet = flow.peek(0, size=1300)
    fast.send(packet)
    assert fast.goes_fast(packet)
    outputs = [slow.send(packet)]
    for command in CHANGES[change]:
        for gateway in gateways:
            gateway.run(command.format(version, *hosts))
            gateway.tend()
        outputs.append(slow.send(packet))
        assert comparable(fast.send(packet)) == comparable(outputs[-1])
    assert outputs[0] == outputs[2] != outputs[1]
    assert fast.goes_fast(packet)


@both_versions
def test_a_decision_that_another_cpu_is_changing_is_neither_used_nor_overwritten(fast, version):
    def sequence():
        return expiry.unpack_from(flows.get(key))[0] & 0xFFFF

    def set_expiry(until_ns):
        direction = flows.get(key)
        flows.put(key, direction[:96] + struct.pack("=Q", until_ns) + direction[expiry.size :])

    expiry = struct.Struct("=96xQ")  # until_ns in struct direction
    flow = opened([fast], version)
    flows = fast.fast_path.programs._flows[flow.key.orig.family]
    key = pack_tuple(flow.key.orig)
    before = sequence()
    assert fast.send(flow.packet(0, size=1300))  # This raises the decision's size.
    assert sequence() == before + 2

    set_expiry(before + 3)
    changing = flows.get(key)[96:144]
    assert fast.send(flow.packet(0))
    assert not fast.goes_fast(flow.packet(0))
    assert flows.get(key)[96:144] == changing

    set_expiry(before + 4)
    assert not fast.goes_fast(flow.packet(0))
    assert sequence() == before + 6
    assert fast.goes_fast(flow.packet(0))


def test_nothing_goes_fast_after_the_deadline_or_against_the_verdict_of_hafwd(fast):
    flow = opened([fast], 4)
    fast.fast_path.programs.page.deadline_ns = time.monotonic_ns() - 10**8
    assert not fast.goes_fast(flow.packet(0))
    fast.tend()
    assert fast.goes_fast(flow.packet(0))
    fast.fast_path.permit(FastPathPermit("a rule counts"))
    fast.fast_path.work([1], now=time.monotonic())
    assert not any(fast.goes_fast(flow.packet(0)) for _ in range(3))
    assert not fast.send(flow.peek(0, ack=flow.next_seq[1] + 1)), "windows are still checked"
    fast.fast_path.permit(FastPathPermit(""))


@both_versions
def test_an_offloaded_entry_that_it_does_not_know_learns_its_windows_again(fast, version):
    flow = Flow.of(version, TCP, "snat", next(PORTS))
    assert all(map(fast.send, list(flow.opening())[:2]))
    assert fast.testbed.applier.ask([set_offloaded(flow.key)]) == [0]
    assert fast.send(flow.packet(0))
    fast.tend()
    assert is_liberal(entry := fast.entry(flow))
    assert not tcp_is_offloaded(entry)


@both_versions
def test_counts_outlast_the_flow_and_are_taken_once(fast, version):
    flow = opened([fast], version)
    counters, header = FastFlows.open(NodePaths(fast.testbed.gateway)), {4: 40, 6: 60}[version]
    counters.counts(flow.key.orig, reset=True)
    assert all(fast.goes_fast(flow.packet(end, size=100)) for end in (0, 0, 1))
    fast.sweep()
    assert fast.goes_fast(flow.packet(0))
    expected = (3, 1, 200 + 3 * header, 100 + header)
    assert counters.counts(flow.key.orig) == (*expected, 0b11)
    fast.testbed.applier.ask([build_delete(flow.key)])
    fast.sweep()
    assert not fast.fast_path.programs.knows(flow.key.orig)
    assert counters.counts(flow.key.orig, reset=True) == (*expected, 0)
    assert counters.counts(flow.key.orig) == (0, 0, 0, 0, 0)
    counters.close()


def test_flows_beyond_the_limit_stay_slow_until_others_end(tmp_path):
    with frame_gateway(tmp_path, 2, fast=True, settings="fast_path: {flows_max: 2}") as gateway:
        flows = [opened([gateway], 4) for _ in range(3)]
        assert [gateway.goes_fast(flow.packet(0)) for flow in flows] == [True, True, False]
        assert not is_liberal(gateway.entry(flows[2]))
        gateway.fast_path.work([1], now=time.monotonic() + 1)
        assert [c.code for c in gateway.fast_path.conditions(now=time.monotonic())] == [
            "fast_path_full"
        ]
        gateway.testbed.applier.ask([build_delete(flows[0].key)])
        gateway.sweep()
        gateway.send(flows[2].packet(0))
        gateway.tend()
        assert gateway.goes_fast(flows[2].packet(0))
        assert gateway.fast_path.status().flows == 2


def test_a_sweep_reaches_more_flows_than_one_batch_has(fast):
    flows = [Flow.of(version, TCP, "dnat", next(PORTS)) for version in (4, 6) * 400]
    establish([fast], flows)
    assert fast.fast_path.status().flows >= 800
    fast.testbed.forget_flows()
    assert fast.fast_path.programs.tuples == 0


@both_versions
@pytest.mark.parametrize("end", [0, 1])
def test_a_direction_is_open_until_its_own_sender_closes(fast, version, end):
    flow = opened([fast], version)
    tuples, programs = (flow.key.orig, fast.entry(flow).reply), fast.fast_path.programs
    assert all(map(programs.is_open, tuples))
    assert fast.send(flow.packet(end, flags=FIN | ACK))
    assert [programs.is_open(one) for one in tuples] == [end != 0, end != 1]


def test_ended_and_refused_flows_leave_no_filter_counts(tmp_path):
    with frame_gateway(tmp_path, 2, fast=True, settings="fast_path: {flows_max: 1}") as gateway:
        page = gateway.fast_path.programs.page
        for _ in range(3):
            flows = [opened([gateway], version) for version in (4, 4, 6, 6)]
            assert [gateway.goes_fast(flow.packet(0)) for flow in flows] == [True, False] * 2
            assert sum((pair >> 4) + (pair & 15) for pair in page.filter) == 4
            assert all(gateway.send(flow.packet(0, flags=FIN | ACK)) for flow in flows)
            gateway.testbed.forget_flows()
            assert not any(page.filter)


def test_a_full_counter_of_the_filter_hides_no_flow(tmp_path):
    with frame_gateway(tmp_path, 2, fast=True) as gateway:
        counters = gateway.fast_path.programs.page.filter
        counters[:] = full = b"\xff" * len(counters)
        flow = opened([gateway], 4)
        assert not gateway.send(flow.peek(0, ack=flow.next_seq[1] + 1))
        assert gateway.goes_fast(flow.packet(0))
        gateway.testbed.forget_flows()
        assert bytes(counters) == full


def test_only_the_first_report_of_a_series_wakes_syncd(fast):
    def open_flow():
        flow = Flow.of(4, TCP, "snat", next(PORTS))
        assert all(map(fast.send, flow.opening()))
        return flow

    def is_woken():
        return bool(select.select([waker], [], [], 0)[0])

    waker = fast.fast_path.programs.waker
    assert waker in fast.fast_path.sockets
    fast.testbed.forget_flows()
    for _ in range(2):
        fast.tend()
        assert not is_woken()
        first = open_flow()
        assert is_woken()
        fast.fast_path.read_changes()
        second = open_flow()
        assert not is_woken()
        fast.tend()
        assert all(tcp_is_offloaded(fast.entry(flow)) for flow in (first, second))


@pytest.mark.usefixtures("stable_descriptors")
def test_an_idle_fast_path_needs_few_wakeups_and_little_memory(tmp_path):
    def map_bytes():
        texts = (file.read_text() for file in Path("/proc/self/fdinfo").iterdir() if file.exists())
        return sum(map(int, re.findall(r"memlock:\s+(\d+)\nmap_id", "".join(texts))))

    with frame_gateway(tmp_path, 2, fast=False) as gateway:
        before = map_bytes()
        gateway.testbed.use_fast_path()
        assert 0 < map_bytes() - before < 12 << 20
        start = gateway.fast_path.next_at
        with entered(gateway.testbed.gateway):
            for _ in range(30):
                now = gateway.fast_path.next_at
                assert now * 1e9 < gateway.fast_path.programs.page.deadline_ns
                gateway.fast_path.work([1], now=now)
        assert now - start > 10


def test_full_segments_are_sampled_soon_and_handshakes_rarely(fast, monkeypatch):
    """On average, 2 flows are sampled by their handshakes and 125 by one full segment.

    Chance breaks a bound in less than one run in a billion.
    """
    programs = fast.fast_path.programs
    monkeypatch.setattr(programs.page, "tcp_sample", TCP_SAMPLE - 1)
    flows = [Flow.of(version, TCP, "snat", next(PORTS)) for version in (4, 6) * 1000]
    assert all(fast.send(packet) for flow in flows for packet in flow.opening())
    assert sum(programs.knows(flow.key.orig) for flow in flows) < 20
    assert all(fast.send(flow.packet(1, size=1300)) for flow in flows)
    assert sum(programs.knows(flow.key.orig) for flow in flows) > 60
    fast.testbed.forget_flows()
