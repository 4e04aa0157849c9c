"""Test that local messages wake hafw-leased only while a gate is waiting for one."""

from cluster.lease.events import MoveRequested, SyncdMessageReceived
from cluster.lease.wire import LeaseAccepted, LeasePrepare, LeaseRelease, Promise, Propose
from cluster.leased.daemon import awaits_syncd
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import MoveRequest, NewEpochRequest, Position, PositionReply
from tests.support.lease_fixture import MS, Bench, T, sent

HERE = Position(sender_id=1, session=77, seq=500)


def awaited(bench):
    return awaits_syncd(bench.core.groups.values())


def backup_of(epoch):
    """Return a bench for node 2 while node 1 is ACTIVE in `epoch`."""
    bench = Bench(2)

    def each():
        return [*bench.beacon(), *bench.beat(1, active=epoch, holder=1), *bench.beat(9, holder=1)]

    bench.pass_time(2100 * MS, each)
    return bench


def test_calm_nodes_wait_for_nothing():
    holder, backup = Bench(), Bench(2)
    holder.hold()
    holder.renew()
    epoch = make_epoch(3, 1, 1)
    backup.pass_time(
        2100 * MS, lambda: [*backup.beacon(), *backup.beat(1, active=epoch, holder=1)]
    )
    assert not awaited(holder)
    assert not awaited(backup)


def test_old_holder_waits_from_the_request_until_the_move_has_ended():
    bench = Bench()
    bench.hold()
    bench.renew()
    request = MoveRequest(group=1, target_id=2, wait_s=0.0)
    bench.core.handle(MoveRequested("cli", request), now_ns=bench.now)
    assert awaited(bench), "its syncd is asked for the position, and announce is shut"
    held = bench.core.groups[1].proposer.held
    assert held is not None
    reply = PositionReply(group=1, epoch=held.epoch, position=HERE)
    bench.core.handle(SyncdMessageReceived(reply), now_ns=bench.now)
    bench.beat(2, active=make_epoch(3, 9, 2), holder=2)
    assert not awaited(bench)


def test_target_waits_from_its_claim_until_it_has_opened():
    epoch = make_epoch(3, 1, 1)
    bench = backup_of(epoch)
    bench.hear(1, Propose(1, epoch, 1, T, True))
    assert not awaited(bench)
    [ask] = sent(bench.hear(1, LeaseRelease(1, epoch, 2, HERE)), LeasePrepare)
    assert awaited(bench), "it claims, and will wait for its syncd then"
    promise = Promise(1, ask.epoch, 3, epoch, 1, True, True)
    [propose] = sent(bench.hear(9, promise), Propose)
    bench.hear(9, LeaseAccepted(1, ask.epoch, propose.request))
    group = bench.core.groups[1]
    assert group.proposer.claim is None
    assert not group.active
    assert awaited(bench), "it has the lease, and its syncd has not applied what was handed over"
    bench.applied = [HERE]
    bench.beacon()
    assert group.active
    assert not awaited(bench)


def test_holder_that_claims_a_new_epoch_waits():
    bench = Bench()
    bench.hold()
    held = bench.core.groups[1].proposer.held
    assert held is not None
    asked = NewEpochRequest(group=1, held_epoch=held.epoch, reason="its syncd has started anew")
    bench.core.handle(SyncdMessageReceived(asked), now_ns=bench.now)
    assert awaited(bench)
