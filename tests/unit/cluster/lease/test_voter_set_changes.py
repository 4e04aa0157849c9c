"""Test which peers a node waits for before the next voter set comes into force."""

from cluster.lease.voters import SETTLE_WAITS_MAX
from cluster.lease.wire import Beat, GroupBeat
from hafw.base.human import make_epoch
from tests.support.lease_fixture import (
    FOUR,
    HEARTBEAT,
    VOTED,
    VOTERS,
    WAIT,
    Bench,
    disk,
    stored,
    told,
)

HELD = make_epoch(3, 1, 2)
REACHED = 8
"""An era above every promised one, and at least that of the node under test."""


def hear(bench, node, era, *, promised=HELD, active=True):
    """Deliver a heartbeat from a node that has stored the next set, with node 2 as holder."""
    opened = HELD if node == 2 and active else 0
    group = GroupBeat(1, promised, opened, 2, node != 9, True, "")
    beat = Beat(era, True, node != 9, [group], [], VOTED, told(FOUR))
    disk(bench, bench.hear(node, beat))


def live(bench, duration_ns, eras, *, active=True):
    """Deliver heartbeats with the given eras for a while, and return the set then in force."""
    until = bench.now + duration_ns
    while bench.now < until:
        for node, era in eras.items():
            hear(bench, node, era, active=active)
        disk(bench, bench.pass_time(HEARTBEAT))
    return bench.core.view.voters


def bench_of_a_change():
    bench = Bench()
    stored(bench, FOUR)
    live(bench, HEARTBEAT, {2: 3, 9: 3})
    return bench


def test_a_holder_whose_era_is_not_durable_yet_is_waited_for():
    bench = bench_of_a_change()
    assert live(bench, 3 * WAIT, {2: 3, 9: REACHED}) == VOTERS
    assert live(bench, 2 * HEARTBEAT, {2: REACHED, 9: REACHED}) == FOUR


def test_a_majority_of_the_next_set_is_waited_for_while_there_is_a_holder():
    bench = bench_of_a_change()
    assert live(bench, 3 * WAIT, {2: REACHED, 9: 3}) == VOTERS
    assert live(bench, 2 * HEARTBEAT, {2: REACHED, 9: REACHED}) == FOUR


def test_who_promised_an_epoch_of_its_own_era_cannot_follow_yet():
    bench = bench_of_a_change()
    eras = {2: REACHED, 9: REACHED}
    live(bench, WAIT - 5 * HEARTBEAT, eras)
    for _ in range(10):
        live(bench, HEARTBEAT, {9: REACHED})
        hear(bench, 2, REACHED, promised=make_epoch(REACHED, 1, 2))
        disk(bench, bench.pass_time(HEARTBEAT // 2))
    assert bench.core.view.voters == VOTERS
    assert live(bench, 2 * HEARTBEAT, eras) == FOUR


def test_a_disk_that_never_answers_is_waited_for_within_bounds():
    bench, eras = bench_of_a_change(), {2: 3, 9: REACHED}
    assert live(bench, (1 + SETTLE_WAITS_MAX) * WAIT - HEARTBEAT, eras) == VOTERS
    assert live(bench, 3 * HEARTBEAT, eras) == FOUR


def test_a_holder_that_is_not_heard_is_not_waited_for():
    bench, others = bench_of_a_change(), {9: REACHED}
    assert live(bench, 2 * WAIT, {2: 3, **others}) == VOTERS
    assert live(bench, 5 * HEARTBEAT, others) == FOUR


def test_nobody_is_waited_for_while_nobody_holds_the_group():
    bench = bench_of_a_change()
    eras = {2: 3, 9: REACHED}
    assert live(bench, WAIT + 2 * HEARTBEAT, eras, active=False) == FOUR
