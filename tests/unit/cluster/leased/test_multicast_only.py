"""Test when the unicast copies of heartbeats are left out, and when they return."""

import pytest
from msgspec.structs import replace

from cluster.lease.events import MulticastReceived, SendEnvelope
from cluster.lease.two_node import PeerSilenceTimer
from cluster.lease.view import ALL_PATHS_LEASES
from cluster.lease.wire import (
    Beat,
    NodeReport,
)
from cluster.leased.heartbeat_paths import (
    LOSSLESS_DATAGRAMS,
    MulticastTracker,
    PathPlan,
    plan_paths,
    rounds,
)
from hafw.config.load import load_cluster
from hafw.lab.config_files import generate_cluster_yaml
from tests.support.lease_fixture import HEARTBEAT, VOTED, Bench, T

PATHS = ("sync0", "sync1", "lan")


def tracker_of(paths=PATHS):
    return MulticastTracker([PathPlan(name, name, {2: "192.0.2.2"}) for name in paths])


def deliver(tracker, paths=PATHS, times=1):
    """Deliver datagrams of node 2 by multicast over `paths`, and return whether it is trusted."""
    for _ in range(times):
        number = tracker.count(2)
        for path in paths:
            tracker.on_multicast(2, number, path)
        trusted = 2 in tracker.trusted()
    return trusted


def test_multicast_is_trusted_after_a_series_without_loss():
    tracker = tracker_of()
    assert not deliver(tracker, times=LOSSLESS_DATAGRAMS - 1)
    assert deliver(tracker)


def test_one_lost_copy_restarts_the_series():
    tracker = tracker_of()
    assert deliver(tracker, times=LOSSLESS_DATAGRAMS)
    deliver(tracker, PATHS[1:])
    assert not deliver(tracker, times=LOSSLESS_DATAGRAMS)
    assert deliver(tracker)


@pytest.mark.parametrize("working", [PATHS[1:], ()])
def test_a_path_without_multicast_ends_the_trust_at_the_third_datagram(working):
    tracker = tracker_of()
    deliver(tracker, times=LOSSLESS_DATAGRAMS)
    assert not deliver(tracker, working, times=3)
    assert not deliver(tracker, working, times=2 * LOSSLESS_DATAGRAMS)


def test_a_single_path_cannot_show_its_losses_and_is_never_trusted():
    assert not deliver(tracker_of(["sync0"]), ["sync0"], times=2 * LOSSLESS_DATAGRAMS)


def test_a_late_loop_that_reads_path_after_path_finds_no_loss():
    tracker = tracker_of()
    deliver(tracker, times=LOSSLESS_DATAGRAMS)
    numbers = [tracker.count(2) for _ in range(50)]
    for path in PATHS:
        for number in numbers:
            tracker.on_multicast(2, number, path)
    assert tracker.trusted() == {2}


def test_unknown_senders_paths_and_numbers_hide_no_loss():
    tracker = tracker_of()
    tracker.on_multicast(7, tracker.count(7), "sync0")
    tracker.on_multicast(2, tracker.count(2), "dmz")
    tracker.on_multicast(2, 10_000, "sync0")
    assert not deliver(tracker, PATHS[1:], times=2 * LOSSLESS_DATAGRAMS)


@pytest.mark.parametrize("segments", [2, 3, 50])
def test_segments_that_take_turns_lose_nothing(segments, tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(generate_cluster_yaml(2, 1, segments))
    plans = plan_paths(load_cluster(file), "gw1")
    tracker, ways = MulticastTracker(plans), rounds(plans)
    for turn in range(1, LOSSLESS_DATAGRAMS + 1):
        trusted = deliver(tracker, [plans[place].name for place in ways[turn % len(ways)]])
    assert trusted


def exchange(bench, times=1, *, confirming=(2, 9), answering=(2, 9)):
    """Let node 1 send heartbeats that its peers answer, and return the last one."""
    for _ in range(times):
        bench.now += HEARTBEAT
        effects = bench.core.tick(now_ns=bench.now)
        sent = [at for at in effects if isinstance(at, SendEnvelope) and not at.to][-1]
        for node in answering:
            echoes = [(1, sent.envelope.seq, 0)]
            report = NodeReport(multicast_from=(1,) if node in confirming else ())
            bench.hear(node, Beat(3, True, True, [], echoes, VOTED, None, report))
    return sent


SETTLED = ALL_PATHS_LEASES * T // HEARTBEAT + 2


def test_only_a_peer_that_confirms_the_multicast_gets_no_unicast():
    bench = Bench()
    assert exchange(bench).multicast_only == set()
    assert exchange(bench, SETTLED, confirming=[9]).multicast_only == {9}, "2 is an older release"
    assert exchange(bench, 2).multicast_only == {2, 9}
    assert exchange(bench, 2, confirming=[2]).multicast_only == {2}


@pytest.mark.parametrize("lease_beats", [3, 4, 5])
def test_unicast_resumes_a_heartbeat_before_the_lease_ends_and_then_stays(lease_beats):
    bench = Bench()
    view = bench.core.view
    view.params = replace(view.params, lease_ns=lease_beats * HEARTBEAT)
    assert exchange(bench, SETTLED).multicast_only == {2, 9}
    assert exchange(bench, min(3, lease_beats - 1), answering=[]).multicast_only == set()
    assert exchange(bench, 20).multicast_only == set()
    assert exchange(bench, SETTLED).multicast_only == {2, 9}


def test_two_node_mode_sends_every_copy():
    bench = Bench()
    view = bench.core.view
    assert exchange(bench, SETTLED).multicast_only == {2, 9}
    view.pair = PeerSilenceTimer(view.params, bench.now)
    view.choose_paths(bench.now)
    assert view.send(0).multicast_only == set()


def test_heartbeats_report_whose_multicast_arrives():
    bench = Bench()
    for peers in ({2}, {2, 9}, set()):
        bench.core.handle(MulticastReceived(frozenset(peers)), now_ns=bench.now)
        beat = exchange(bench).envelope.messages[0]
        assert set(beat.report.multicast_from) == peers
