"""The budget that bounds what input can cost the lease loop."""

from collections import Counter

import pytest

from cluster.leased.input_budget import FLOODED_NS, InputBudget
from tests.support.lease_fixture import HEARTBEAT, MS, params

SECOND = 1000 * MS
QUIET_FD = 999


def flood(budget, descriptors, *, datagrams, invalid):
    """Keep descriptors ready, at 1 ms a read. Return the reads of the third and last second."""
    reads = Counter()
    now_ns = 0
    while now_ns < 3 * SECOND:
        readers, wait_ns = budget.limit_wait([QUIET_FD, *descriptors], HEARTBEAT, now_ns)
        assert readers.pop(0) == QUIET_FD
        ready = budget.admit(readers)
        work_ns = len(ready) * MS
        now_ns += work_ns or wait_ns
        counts = {} if datagrams is None else dict.fromkeys(ready, datagrams)
        rejected = ready if invalid else ()
        budget.charge(ready, datagrams=counts, rejected=rejected, work_ns=work_ns, now_ns=now_ns)
        if now_ns > 2 * SECOND:
            reads.update(ready)
    return reads


@pytest.mark.parametrize(
    ("sockets", "datagrams", "invalid"),
    [(1, 64, False), (20, 64, False), (100, 1, True), (1, 0, False), (3, None, False)],
    ids=["repeats", "switch loop", "invalid", "socket in error", "notifications"],
)
def test_flood_gets_a_fifth_of_the_time_and_starves_no_descriptor(sockets, datagrams, invalid):
    budget = InputBudget(params(1), 0)
    reads = flood(budget, range(sockets), datagrams=datagrams, invalid=invalid)
    assert reads.total() <= 202
    assert len(reads) == sockets
    assert not budget.allows_pulses(3 * SECOND)
    later_ns = 4 * SECOND + FLOODED_NS
    assert budget.limit_wait([0], HEARTBEAT, later_ns) == ([0], HEARTBEAT)
    assert budget.allows_pulses(later_ns)


def test_slow_heartbeats_and_the_backlog_after_a_freeze_are_no_flood():
    budget = InputBudget(params(1), 0)
    for now_ns in range(0, 10 * SECOND, HEARTBEAT):
        budget.charge([3], datagrams={3: 6}, rejected=(), work_ns=15 * MS, now_ns=now_ns)
    for _ in range(40):
        budget.charge([3], datagrams={3: 64}, rejected=(), work_ns=5 * MS, now_ns=20 * SECOND)
    assert not budget.flooded


def test_busy_native_loop_is_not_used_for_a_while():
    budget = InputBudget(params(1), 0)
    budget.charge_pulses(10 * MS, SECOND)
    assert budget.allows_pulses(SECOND)
    budget.charge_pulses(400 * MS, 2 * SECOND)
    assert not budget.allows_pulses(2 * SECOND)
    assert budget.allows_pulses(2 * SECOND + FLOODED_NS)
