"""Test which lease a node wants after which delays."""

import os
import time

import pytest
from hypothesis import given
from hypothesis import strategies as st

from cluster.lease.events import NS_PER_MS as MS
from cluster.lease.events import LeaseParams, TuningRecord
from cluster.lease.tuning import STEPS_MS, WAITS, LeaseLength, Tuner, lease_scale
from cluster.lease.wire import WantedLease
from cluster.leased.tuning_file import encode_tuning, read_tuning
from hafw.base.ipc.messages import LeaseLimit
from hafw.config.sections import VoterSet

S = 1000 * MS
MINUTE = 60 * S
HOUR = 60 * MINUTE
PARAMS = LeaseParams(
    node_id=1,
    gateway=True,
    voters=VoterSet(id=1, members=(1, 2, 9)),
    groups=(),
    heartbeat_ns=20 * MS,
    lease_ns=100 * MS,
    is_tuned=True,
)
LEASES = lease_scale(PARAMS)


class Node:
    def __init__(self, record=None, scale=LEASES):
        self.now = 0
        self.tuner = Tuner(scale, record, self.now)

    def wait(self, duration_ns, *, round_trip_ns=MS, is_observing=True):
        until = self.now + duration_ns
        while self.now < until:
            self.now += 10 * S
            self.tuner.review(round_trip_ns, self.now, is_observing=is_observing)
        return self.tuner.wanted.lease_ms

    def delay(self, delay_ms):
        self.tuner.observe(delay_ms * MS, self.now)
        return self.tuner.wanted.lease_ms


def settled():
    node = Node()
    assert node.wait(3 * MINUTE) == 100
    return node


def test_a_new_wait_shortens_one_step_at_a_time():
    node = Node(scale=WAITS)
    assert node.tuner.wanted.lease_ms == 32
    assert [node.wait(30 * S, round_trip_ns=0) for _ in range(5)] == [16, 8, 4, 3, 3]
    assert node.tuner.wanted.limit == LeaseLimit.FLOOR


def test_without_answers_nothing_shows_that_a_short_wait_would_hold():
    assert Node(scale=WAITS).wait(HOUR, is_observing=False) == 32


def test_a_short_lease_that_the_previous_release_has_stored_becomes_the_shortest(tmp_path):
    file = tmp_path / "lease-tuning"
    file.write_text(
        '{"lease_ms":30,"delays":{"30":{"delay_ns":6000000,"age_ns":0,"held_ns":600000000000}}}'
    )
    assert Node(read_tuning(file)).wait(MINUTE) == 100


@given(st.integers(0, 480 * MS))
def test_a_lease_outlasts_nearly_twice_the_delay(delay_ns):
    lease_ns = LEASES.step_for(delay_ns) * MS
    assert PARAMS.shorter(lease_ns) - PARAMS.heartbeat_ns >= 1.95 * delay_ns


def test_a_single_delay_lengthens_at_once_and_is_forgotten():
    node = settled()
    assert node.delay(200) == 500
    assert node.wait(9 * MINUTE) == 500
    assert node.tuner.wanted == WantedLease(500, LeaseLimit.DELAY, 200 * MS)
    assert node.wait(6 * MINUTE) == 100


@pytest.mark.parametrize("interval_ns", [HOUR, 24 * HOUR])
def test_a_delay_that_recurs_is_expected(interval_ns):
    node = settled()
    node.delay(60)
    assert node.wait(interval_ns) == 100
    node.delay(60)
    assert node.wait(2 * interval_ns) == 150
    assert node.wait(2 * interval_ns) == 100


def test_a_pause_that_no_lease_outlasts_changes_nothing():
    node = settled()
    assert node.delay(60_000) == node.delay(1000) == 100
    assert node.delay(900) == 1000


def test_a_distant_voter_limits_the_lease():
    node = settled()
    assert node.wait(10 * S, round_trip_ns=80 * MS) == 200
    assert node.tuner.wanted.limit == LeaseLimit.ROUND_TRIP
    assert node.wait(HOUR, round_trip_ns=8 * MS) == 100


def test_the_next_process_continues_and_counts_the_time_between(tmp_path):
    node = settled()
    node.delay(200)
    file = tmp_path / "lease-tuning"
    file.write_bytes(encode_tuning(node.tuner.take_record(node.now)))
    assert node.tuner.is_stored
    assert Node(read_tuning(file)).wait(9 * MINUTE) == 500
    os.utime(file, (0, time.time() - 600))
    later = Node(read_tuning(file))
    assert later.tuner.wanted.lease_ms == 500
    assert later.wait(5 * MINUTE) == 100


def test_a_machine_that_is_always_late_seldom_writes():
    node = settled()
    writes = 0
    for _ in range(360):
        node.delay(60)
        node.wait(10 * S)
        writes += not node.tuner.is_stored
        node.tuner.take_record(node.now)
    assert writes <= 8


@pytest.mark.parametrize("content", [b"", b"\xff", b"[]", b'{"lease_ms": -1}'])
def test_a_damaged_file_starts_the_tuning_again(tmp_path, content):
    (tmp_path / "file").write_bytes(content)
    assert read_tuning(tmp_path / "file") is None
    assert read_tuning(tmp_path / "missing") is None


@given(st.integers(0, 10**6))
def test_any_stored_length_becomes_a_step(lease_ms):
    assert Node(TuningRecord(lease_ms)).wait(MINUTE) in STEPS_MS


def test_the_start_and_heavy_work_excuse_a_delay():
    length = LeaseLength(PARAMS, None, 0)
    assert not length.observe(200 * MS, S)
    length.heavy_until_ns = MINUTE
    assert not length.observe(200 * MS, MINUTE + 100 * MS)
    assert not length.observe(12 * MS, HOUR)
    assert length.observe(200 * MS, HOUR)


@pytest.mark.parametrize(("target_ms", "used_ms"), [(0, 100), (300, 300), (60_000, 1000)])
def test_a_peers_target_stays_between_floor_and_ceiling(target_ms, used_ms):
    length = LeaseLength(PARAMS, None, 0)
    length.agree({2: WantedLease(target_ms, "new")})
    assert length.tuned_ns == used_ms * MS
