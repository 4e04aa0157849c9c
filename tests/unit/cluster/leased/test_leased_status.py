"""Test the status, alarms and measurements that hafw-leased reports."""

import json
import subprocess
import sys

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.lease.events import EnvelopeReceived, SendEnvelope
from cluster.lease.group import ANNOUNCE_MS, AnnounceTimer
from cluster.lease.wire import AdvertisedVoters, Beat
from cluster.leased.heartbeat_paths import plan_paths
from cluster.leased.meters import DelayMeter, FirstCopy, LinkMeter, SlidingHistogram
from cluster.leased.status import leased_status
from hafw.base.conditions.model import UNCLASSIFIED
from hafw.base.ipc.messages import LoopDelay, decode_leased, encode
from hafw.config.load import load_cluster
from hafw.config.sections import VoterSet
from tests.support.lease_fixture import HEARTBEAT, LAB, MS, VOTED, VOTERS, Bench, Peer, T, status


def test_holder_tells_lease_gate_peers_and_links():
    bench = Bench()
    bench.hold()
    bench.calm()
    told = status(bench)
    assert decode_leased(encode(told)) == told
    [group] = told.groups
    assert (group.active, group.holder_id, group.moves) == (True, 1, 1)
    assert 0 < group.lease_left_ms <= 99
    assert (group.announce_deadline_ns, group.accept_deadline_ns) == (100, 200)
    assert (group.dropped_in, group.dropped_out) == (5, 6)
    peer, witness = told.peers
    assert (peer.node_id, peer.alive, peer.proven, peer.synced) == (2, True, True, {1: True})
    sync0, lan = peer.links
    assert (sync0.alive, sync0.age_ms, sync0.received) == (True, 3.0, 1)
    assert (lan.alive, lan.age_ms, lan.received) == (False, None, 0)
    assert witness.node_id == 9
    assert told.alarms == []


def test_silent_peer_is_not_alive():
    bench = Bench()
    bench.calm()
    bench.now += T + 1
    assert [peer.alive for peer in status(bench).peers] == [False, False]


def test_silent_syncd_on_the_holder_is_an_alarm():
    bench = Bench()
    bench.hold()
    for _ in range(10):
        effects = [*bench.beat(2), *bench.beat(9), *bench.pass_time(HEARTBEAT)]
        bench.answer(effects)
    [alarm] = status(bench).alarms
    assert "group 1: this node is ACTIVE and its syncd has been silent for 0.2 s" in alarm


def test_other_alarms():
    bench = Bench()
    bench.core.era_error = "Read-only file system"
    bench.core.wrong_voters_ns = bench.now
    slow = LoopDelay(p50_ms=0, p99_ms=95, max_ms=120)
    era, voters, slow_machine = status(bench, slow).alarms
    assert "Read-only file system" in era
    assert "names other founders" in voters
    assert "too short for this machine" in slow_machine
    bench.now += 11_000 * MS
    assert len(status(bench).alarms) == 1


def test_a_new_node_says_what_it_waits_for():
    bench = Bench()
    bench.core.view.use_voters(VoterSet(id=0, members=VOTERS.members))
    bench.beat(9)
    [alarm] = status(bench).conditions
    assert (alarm.code, alarm.fields) == ("voters_unknown", {"peers": ["node 2"]})


def test_absurd_era_of_a_peer_is_an_alarm():
    bench = Bench()
    bench.beat(9, era=3)
    bench.beat(2, era=1004)
    [alarm] = status(bench).alarms
    assert alarm.startswith("node 2 reports era 1004, but this node has era 3")


def test_another_machine_with_this_id_is_an_alarm_for_a_second():
    bench = Bench()
    for session in (bench.core.view.sessions.own, 4711):
        told = status(bench).alarms
        assert told == []
        envelope = Peer(1, session).envelope(heard=[])
        bench.core.handle(EnvelopeReceived(1, envelope), now_ns=bench.now)
    assert bench.core.view.counters["own_echo_heard"] == 1
    assert bench.core.view.counters["own_id_heard"] == 1
    [alarm] = status(bench).alarms
    assert alarm.startswith("another machine runs as node 1: stop one of the two at once")
    bench.now += 1000 * MS
    assert status(bench).alarms == []


def test_unsynced_takeover_is_an_alarm_until_synced():
    bench = Bench()
    bench.hold()
    held = bench.core.groups[1].proposer.held
    assert held is not None
    held.unsynced = True
    bench.synced = False
    bench.beacon()
    assert "taken unsynced" in status(bench).alarms[0]
    bench.synced = True
    bench.beacon()
    assert status(bench).alarms == []


def test_delay_meter_keeps_a_minute_and_the_largest():
    meter = DelayMeter()
    assert meter.read(0) == LoopDelay(p50_ms=0.0, p99_ms=0.0, max_ms=0.0)
    for number in range(100):
        meter.add(number * 10_000, 1)
    meter.add(9 * MS, 3)
    told = meter.read(1000 * MS)
    assert (told.max_ms, told.worst_ms) == (9.0, 9.0)
    assert 0.5 <= told.p50_ms <= 0.5 * 17 / 16
    assert 0.98 <= told.p99_ms <= 0.99 * 17 / 16
    for window in range(1, 8):
        meter.add(1000, window * 11_000 * MS)
    assert meter.read(1999 * MS).p99_ms > 0.9, "not added up again so soon"
    told = meter.read(78_000 * MS)
    assert (told.max_ms, told.p99_ms) == (0.001, 0.001), "the minute forgets"
    assert told.worst_ms == 9.0, "since the start it does not"
    assert told.worst_age_s == pytest.approx(78, abs=0.001)
    assert sum(told.buckets) == 108


def test_each_bucket_of_the_histogram_ends_at_a_power_of_two_microseconds():
    meter = DelayMeter()
    for late_ns in (0, 1000, 1001, 2000, 2001, 4000, 64 * MS, 65 * MS, 3_600_000 * MS):
        meter.add(late_ns, 0)
    told = {bucket: count for bucket, count in enumerate(meter.read(0).buckets) if count}
    assert told == {0: 2, 1: 2, 2: 2, 16: 2, 24: 1}


@given(st.lists(st.integers(0, 1 << 36), min_size=1, max_size=200))
def test_a_window_is_exact_at_its_edges_and_near_between(durations):
    window = SlidingHistogram()
    for duration in durations:
        window.add(duration, 1)
    told = window.read(2)
    assert told is not None
    ordered = sorted(durations)
    assert told.count == len(durations)
    assert (told.min_ms, told.max_ms) == (ordered[0] / MS, ordered[-1] / MS)
    for share, said in ((50, told.p50_ms), (99, told.p99_ms)):
        exact = ordered[len(ordered) * share // 100] / MS
        assert exact <= said <= exact * 17 / 16 + 1e-12


def test_a_window_forgets_after_a_minute_of_silence():
    window = SlidingHistogram()
    assert window.read(0) is None
    window.add(9 * MS, 5)
    window.add(MS, 100_000 * MS)
    told = window.read(100_000 * MS)
    assert told is not None
    assert (told.count, told.max_ms) == (1, 1.0)


def test_round_trips_are_told_for_each_peer_and_path():
    links = LinkMeter([("sync0", [2]), ("lan", [2])])
    copy = FirstCopy(2, 100 * MS, 3 * MS)
    links.first(copy, "lan")
    links.again(copy, "sync0", 104 * MS)
    links.again(FirstCopy(2, 0, None), "sync0", 105 * MS)  # This copy has no echo of ours.
    sync0, lan = links.read(2, now_ns=106 * MS, alive_ns=MS)
    assert sync0.received == 2
    assert sync0.round_trip is not None
    assert (sync0.round_trip.min_ms, sync0.round_trip.count) == (7.0, 1)
    assert lan.round_trip is not None
    assert lan.round_trip.max_ms == 3.0
    assert links.read_peer(2, 106 * MS) == lan.round_trip
    assert links.read_peer(9, 106 * MS) is None


def test_a_peer_tells_its_round_trip_once():
    bench = Bench()
    bench.beat(9)
    [send] = [e for e in bench.pass_time(HEARTBEAT) if isinstance(e, SendEnvelope)][:1]
    bench.now += 5 * MS
    bench.hear(9, Beat(3, True, False, [], [(1, send.envelope.seq, 2 * MS)], VOTED, None))
    view = bench.core.view
    assert view.round_trip_at(9, bench.now) == view.peers[9].rtt_ns
    assert view.round_trip_at(9, bench.now + 1) is None
    assert view.round_trip_at(44, bench.now) is None
    witness = status(bench).peers[1]
    assert (witness.votes, witness.able) == (True, False)


def test_a_vote_in_another_set_is_none_in_ours():
    """The peer founded a different set with the same number, so its vote does not count here."""
    bench = Bench()
    bench.hear(9, Beat(3, True, False, [], [], VOTED, None))
    assert status(bench).peers[1].votes
    bench.hear(9, Beat(3, True, False, [], [], AdvertisedVoters(VOTED.id, (1, 9)), None))
    assert not status(bench).peers[1].votes


def test_paths_are_links_and_segments_with_the_peers_on_them():
    config = load_cluster(LAB)
    gateway = {plan.name: plan for plan in plan_paths(config, "gw1")}
    assert list(gateway) == ["sync0", "sync1", "lan", "wan"]
    assert gateway["sync0"].peers == {2: "203.0.113.2", 9: "203.0.113.9"}
    assert gateway["lan"].peers == {2: "192.0.2.2"}
    assert gateway["wan"].device == "wan0"
    assert [plan.name for plan in plan_paths(config, "wit")] == ["sync0", "sync1"]


def test_announcements_come_in_a_burst_then_slowly_for_ever():
    plan = AnnounceTimer(10_000 * MS)
    assert not plan.due(0)
    plan.start(0)
    sent_ms = [ms for ms in range(30_000) if plan.due(ms * MS)]
    assert sent_ms == [*ANNOUNCE_MS, 14_000, 24_000]
    plan.start(30_000 * MS)  # A new epoch of the same holder needs no new burst.
    assert not plan.due(30_000 * MS)
    plan.stop()
    assert not plan.due(99_000 * MS)
    plan.start(99_000 * MS)
    assert plan.due(99_700 * MS)  # One announcement replaces all that were missed.
    assert plan.at_ns == 100_000 * MS


def test_what_the_machine_refused_is_an_alarm():
    bench = Bench()
    bench.hold()
    bench.calm()
    told = leased_status(
        bench.core,
        now_ns=bench.now,
        pid=4711,
        realtime=False,
        delay=LoopDelay(p50_ms=0.1, p99_ms=0.2, max_ms=0.3),
        links=LinkMeter([]),
        gate=None,
        machine_alarms=(UNCLASSIFIED(text="the lease loop is not real-time"),),
    )
    assert told.alarms == ["the lease loop is not real-time"]


_REFUSED = """
import json, os, resource, sys
from cluster.leased.realtime import enter_realtime
if sys.argv[1] == "bound":
    found = enter_realtime(4095)  # No machine of ours has it.
elif sys.argv[1] == "memory":
    os.setuid(65534)
    resource.setrlimit(resource.RLIMIT_MEMLOCK, (0, 0))
    found = enter_realtime(min(os.sched_getaffinity(0)))
else:
    os.sched_setscheduler = lambda *_: (_ for _ in ()).throw(PermissionError(1, "not permitted"))
    found = enter_realtime(min(os.sched_getaffinity(0)))
print(json.dumps([found.realtime, [alarm.code for alarm in found.alarms]]))
"""


@pytest.mark.parametrize(
    ("what", "said"),
    [
        ("bound", "loop_not_pinned"),
        ("fifo", "loop_not_realtime"),
        ("memory", "loop_memory_unlocked"),
    ],
)
def test_a_loop_that_cannot_be_made_punctual_says_so(what, said):
    done = subprocess.run(
        [sys.executable, "-c", _REFUSED, what],
        capture_output=True, text=True, timeout=60, check=True,
    )  # fmt: skip
    realtime, alarms = json.loads(done.stdout)
    assert said in alarms
    if what == "fifo":
        assert realtime is False


def test_what_was_due_while_the_loop_stood_still_was_late_once():
    meter = DelayMeter()
    for tick in range(1, 100):  # A wake-up every 20 ms, then a stall of ten seconds.
        meter.woke(tick * 20_000_000, tick * 20_000_000 + 1000)
    for tick in range(100, 600):
        meter.woke(tick * 20_000_000, 12_000_000_000 + tick * 1000)
    told = meter.read(13_000_000_000)
    assert told.max_ms > 9_000
    assert told.p99_ms < 1


def test_one_stall_is_not_the_99th_percentile_of_a_loop_that_datagrams_wake():
    """A voter answers the holder's heartbeats before its own timer expires."""
    meter = DelayMeter()
    for beat in range(1, 500):
        meter.woke(beat * 20_000_000 + 2_000_000, beat * 20_000_000)
    meter.woke(10_002_000_000, 10_300_000_000)
    told = meter.read(11_000_000_000)
    assert (told.max_ms, told.p99_ms, sum(told.buckets)) == (298, 0, 500)


def test_early_wakeups_do_not_dilute_the_delay_of_a_deadline_that_expires():
    meter = DelayMeter()
    for beat in range(1, 101):
        for offset_ns in (-9_000_000, -8_000_000, 5_000_000):
            meter.woke(beat * 20_000_000, beat * 20_000_000 + offset_ns)
    told = meter.read(3_000_000_000)
    assert (told.p50_ms, sum(told.buckets)) == (5, 100)
