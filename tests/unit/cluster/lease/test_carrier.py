"""Test how the lease core reacts when a segment loses its carrier."""

import pytest

from cluster.lease.events import (
    MoveRequested,
    ReplyMove,
    RequestPosition,
    SetGate,
    SyncdMessageReceived,
)
from cluster.lease.handover import POSITION_BEATS
from cluster.lease.wire import Beat, GroupBeat, LeasePrepare, LeaseRelease, Propose
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import MoveRequest, Position, PositionReply
from tests.support.lease_fixture import (
    HEARTBEAT,
    MS,
    VOTED,
    Bench,
    T,
    beats,
    done,
    holder,
    lose,
    sent,
)

WHY = "segment lan: no carrier on lan0"
HERE = Position(sender_id=1, session=77, seq=500)


def test_holder_that_loses_a_segment_hands_over_at_once_with_its_position():
    bench, epoch = holder()
    stored = bench.core.groups[1].gate_ns
    effects = lose(bench, "lan")
    assert done(effects, SetGate)[0] == SetGate(1, 0, stored)
    assert done(effects, RequestPosition) == [RequestPosition(1, epoch)]
    reply = PositionReply(group=1, epoch=epoch, position=HERE)
    effects = bench.core.handle(SyncdMessageReceived(reply), now_ns=bench.now)
    assert sent(effects, LeaseRelease) == [LeaseRelease(1, epoch, 2, HERE)]
    assert not bench.core.groups[1].active
    lose(bench)
    newer = make_epoch(3, 9, 2)
    effects = bench.beat(2, active=newer, holder=2) + bench.pass_time(5 * T, bench.calm)
    assert sent(bench.beat(2, active=newer, holder=2), LeaseRelease) == [], "no fail-back"


def test_holder_whose_syncd_does_not_answer_hands_over_without_a_position():
    bench, epoch = holder()
    effects = lose(bench, "lan")
    assert sent(effects, LeaseRelease) == []
    effects = bench.pass_time(POSITION_BEATS * HEARTBEAT, bench.calm)
    assert LeaseRelease(1, epoch, 2, None) in sent(effects, LeaseRelease)
    bench, epoch = holder()
    bench.core.view.beacon = None
    assert sent(lose(bench, "lan"), LeaseRelease) == [LeaseRelease(1, epoch, 2, None)]


def test_holder_stays_when_no_fit_peer_is_there_and_goes_when_one_comes():
    bench, epoch = holder()
    bench.beat(2, synced=False, reason=WHY)
    assert done(lose(bench, "lan"), SetGate) == []
    for _ in range(5):
        bench.beacon()
        bench.beat(2, synced=False, reason=WHY)
        bench.beat(9)
        passed = bench.pass_time(HEARTBEAT)
        bench.answer(passed)
    assert bench.core.groups[1].active
    assert done(bench.beat(2), RequestPosition) == [RequestPosition(1, epoch)]


def test_segment_of_no_group_moves_nothing():
    bench, _ = holder()
    effects = lose(bench, "dmz")
    assert (done(effects, SetGate), done(effects, RequestPosition)) == ([], [])


def test_heartbeats_name_the_dead_segment():
    bench = Bench(2)
    bench.beacon()
    effects = lose(bench, "lan") + bench.pass_time(HEARTBEAT)
    assert [(beat.synced, beat.reason) for beat in beats(effects)][-1] == (False, WHY)
    effects = lose(bench) + bench.beacon() + bench.pass_time(HEARTBEAT)
    assert [(beat.synced, beat.reason) for beat in beats(effects)][-1] == (True, "")


def test_planned_move_to_a_node_with_a_dead_segment_is_refused_with_the_reason():
    bench, _ = holder()
    bench.beat(2, synced=False, reason=WHY)
    request = MoveRequest(group=1, target_id=2, wait_s=0)
    effects = bench.core.handle(MoveRequested("cli", request), now_ns=bench.now)
    [reply] = done(effects, ReplyMove)
    assert WHY in reply.reply.reason


@pytest.mark.parametrize(("synced", "claims"), [(True, False), (False, True)])
def test_candidate_with_a_dead_segment_claims_last(synced, claims):
    bench = Bench()
    lose(bench, "lan")

    def each():
        effects = bench.beacon() + bench.beat(2, synced=synced)
        bench.synced = True
        return effects + bench.hear(
            9,
            Beat(
                3,
                bench.now > 0,
                False,
                [GroupBeat(1, 0, 0, 0, False, synced, "")],
                [],
                VOTED,
                None,
            ),
        )

    bench.pass_time(2100 * MS, each)
    assert bool(sent(bench.pass_time(8 * T, each), LeasePrepare)) is claims


@pytest.mark.parametrize(
    ("giver_is_fit", "has_flows", "claims"),
    [(False, True, True), (True, True, False), (False, False, False)],
)
def test_a_switch_dies_for_both_while_the_group_is_on_its_way(giver_is_fit, has_flows, claims):
    bench, epoch = Bench(2), make_epoch(3, 5, 1)
    bench.synced = has_flows

    def held():
        return bench.beacon() + bench.beat(1, active=epoch, holder=1) + bench.beat(9, holder=1)

    bench.pass_time(25 * T, held)
    bench.hear(1, LeasePrepare(1, epoch), Propose(1, epoch, 1, T, True))
    effects = held() + lose(bench, "lan") + bench.hear(1, LeaseRelease(1, epoch, 2, None))
    effects += bench.beat(9) + bench.beat(1, synced=giver_is_fit, carrier=giver_is_fit)
    assert bool(sent(effects + bench.pass_time(HEARTBEAT), LeasePrepare)) == claims


def test_a_peer_that_receives_nothing_neither_gets_the_group_nor_outdoes_the_holder():
    bench, _ = holder()
    view = bench.core.view
    view.peers[2].echoed_ns = bench.now - 3 * view.params.lease_ns
    lose(bench, "lan")
    for _ in range(30):
        bench.renew()
    assert bench.core.groups[1].active
    assert view.synced(1, 1, bench.now), "it would also claim a free group"
    view.peers[2].echoed_ns = bench.now
    for _ in range(8):
        bench.renew()
    assert view.counters["moves_no_carrier"] == 1
