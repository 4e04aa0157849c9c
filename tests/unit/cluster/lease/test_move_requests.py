"""Test forced moves on the target and the holder, and the refusals that force cannot override."""

from cluster.lease.events import MoveRequested, PlacementChanged, ReplyMove, SetGate
from cluster.lease.move_requests import FORCE_MS
from cluster.lease.wire import ForwardedMove, LeasePrepare, LeaseRelease, MoveAnswer
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import MoveRequest, Placement
from tests.support.lease_fixture import HEARTBEAT, MS, Bench, T, done, holder, position, sent


def force(bench, target=1, *, dry_run=False):
    request = MoveRequest(1, target, wait_s=0.0, force=True, dry_run=dry_run)
    return bench.core.handle(MoveRequested("cli", request), now_ns=bench.now)


def replies(effects):
    return [effect.reply for effect in done(effects, ReplyMove)]


def alone_and_unsynced():
    """Return a bench with unsynced node 1 and a free group that node 2 could claim but does
    not.
    """
    bench = Bench()
    bench.synced = False
    bench.pass_time(2030 * MS, bench.calm)
    return bench


def test_an_unsynced_node_claims_a_free_group_at_once():
    bench = alone_and_unsynced()
    assert sent(bench.pass_time(HEARTBEAT, bench.calm), LeasePrepare) == []
    effects = force(bench)
    assert sent(effects, LeasePrepare)
    won = bench.answer(effects)
    [reply] = replies(won + bench.pass_time(HEARTBEAT))
    assert (reply.moved, reply.epoch) == (True, bench.core.groups[1].role.epoch)


def test_without_a_majority_nothing_is_forced():
    bench = alone_and_unsynced()
    bench.pass_time(5 * T)  # All peers fall silent.
    effects = force(bench)
    [reply] = replies(effects)
    assert not reply.moved
    assert "hafwctl node run-alone" in reply.reason
    assert "node 2, node 9" in reply.reason
    assert sent(effects + bench.pass_time(FORCE_MS * MS), LeasePrepare) == []


def test_a_dry_run_forces_nothing():
    bench = alone_and_unsynced()
    [reply] = replies(force(bench, dry_run=True))
    assert (reply.moved, reply.reason) == (False, "")
    assert sent(bench.pass_time(HEARTBEAT, bench.calm), LeasePrepare) == []
    bench.pass_time(5 * T)  # All peers fall silent.
    assert replies(force(bench, dry_run=True)) == replies(force(bench))


def test_votes_that_do_not_come_end_the_wish():
    bench = alone_and_unsynced()
    force(bench)
    [reply] = replies(bench.pass_time(FORCE_MS * MS + 2 * HEARTBEAT, bench.calm))
    assert "no majority granted a lease" in reply.reason
    assert not bench.core.groups[1].active


def test_maintenance_is_not_overridden():
    bench = alone_and_unsynced()
    bench.core.handle(PlacementChanged(Placement({}, [], [1])), now_ns=bench.now)
    [reply] = replies(force(bench))
    assert "in maintenance" in reply.reason
    bench = Bench()
    bench.hold()
    bench.beat(2, able=False)
    [answer] = sent(bench.hear(2, ForwardedMove(7, 1, 2, 0, True)), MoveAnswer)
    assert (answer.moved, answer.released) == (False, False)
    assert "in maintenance" in answer.reason


def test_the_target_asks_the_holder_and_a_refusal_disarms_it():
    bench = Bench()
    bench.synced = False
    epoch = make_epoch(3, 1, 2)

    def each():
        return bench.beacon() + bench.beat(2, active=epoch, holder=2) + bench.beat(9, holder=2)

    bench.pass_time(2100 * MS, each)
    [ask] = sent(force(bench), ForwardedMove)
    assert (ask.target, ask.force) == (1, True)
    [reply] = replies(bench.hear(2, MoveAnswer(ask.request, False, False, 0, "because")))
    assert reply.reason == "because"
    assert bench.core.groups[1]._candidacy._forced_until_ns == 0


def test_the_holder_lets_go_for_an_unsynced_target_without_a_position():
    bench, epoch = holder()
    bench.beat(2, synced=False)
    stored = bench.core.groups[1].gate_ns
    assert done(bench.hear(2, ForwardedMove(7, 1, 2, 0, False)), SetGate) == []
    assert not bench.core.groups[1].handover.busy
    effects = bench.hear(2, ForwardedMove(8, 1, 2, 0, True))
    assert done(effects, SetGate) == [SetGate(1, 0, stored)]
    released = sent(position(bench, epoch), LeaseRelease)
    assert released[0] == LeaseRelease(1, epoch, 2, None)


def test_a_holder_whose_syncd_is_silent_can_be_forced():
    bench, epoch = holder()

    def each():
        return bench.beat(2) + bench.beat(9)

    effects = bench.hear(2, ForwardedMove(8, 1, 2, 0, True))
    effects += bench.pass_time(4 * HEARTBEAT, each)
    assert sent(effects, LeaseRelease)[0] == LeaseRelease(1, epoch, 2, None)


def test_only_the_target_itself_forces():
    bench, _ = holder()
    [reply] = replies(force(bench, target=2))
    assert "only on that node: run this on node 2" in reply.reason
    [reply] = replies(force(bench))
    assert "already the holder" in reply.reason
    bench.beat(2, synced=False)
    [answer] = sent(bench.hear(9, ForwardedMove(8, 1, 2, 0, True)), MoveAnswer)
    assert "not synced" in answer.reason
