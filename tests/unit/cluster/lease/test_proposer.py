"""Test when a lease is contiguous, meaning that no other node can have held the group between."""

from __future__ import annotations

import pytest

from cluster.lease.events import EraPersisted, StopRequested, SyncdMessageReceived
from cluster.lease.proposer import Proposer
from cluster.lease.wire import LeaseAccepted, LeasePrepare, LeaseRelease, Promise, Propose
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import NewEpochRequest
from tests.support.lease_fixture import HEARTBEAT, MS, Bench, T, sent

Report = tuple[int, int, bool]
"""A voter's memory of the last lease: its epoch, its holder, and whether its gate opened."""
NOTHING: Report = (0, 0, False)


def epoch(counter, node):
    return make_epoch(2, counter, node)


def claim(bench, reports):
    """Deliver promises with `reports`, and return whether the claim is contiguous.

    Return None if there is no claim yet.
    """
    prepares = sent(bench.pass_time(2 * HEARTBEAT, bench.calm), LeasePrepare)
    assert prepares
    for voter, (last, holder, opened) in reports:
        bench.hear(voter, Promise(1, prepares[-1].epoch, 3, last, holder, opened, True))
    claimed = bench.core.groups[1].proposer.claim
    return None if claimed is None else claimed.contiguous


@pytest.mark.parametrize(
    ("reports", "contiguous"),
    [
        # After a restart the own voter has forgotten, so the two other voters decide.
        ([(2, (epoch(7, 1), 1, True)), (9, (epoch(7, 1), 1, True))], True),
        ([(2, (epoch(6, 1), 1, True)), (9, (epoch(7, 1), 1, True))], True),
        ([(2, (epoch(7, 1), 1, False)), (9, (epoch(7, 1), 1, True))], True),
        # If our gate never opened, another node may have held the group just before.
        ([(2, (epoch(7, 1), 1, False)), (9, (epoch(7, 1), 1, False))], False),
        # Another node was granted a lease since.
        ([(2, (epoch(8, 2), 2, True)), (9, (epoch(7, 1), 1, True))], False),
        ([(2, (epoch(8, 2), 2, False)), (9, (epoch(7, 1), 1, True))], False),
        # A voter that has forgotten may have granted a lease to another node.
        ([(9, (epoch(7, 1), 1, True)), (2, NOTHING)], False),
        ([(2, NOTHING), (9, NOTHING)], False),
    ],
)
def test_after_a_restart(reports, contiguous):
    bench = Bench()
    bench.pass_time(1900 * MS, bench.calm)
    bench.core.view.votes_from_ns = 1 << 62  # The own voter abstains, so both others must vote.
    bench.pass_time(100 * MS, bench.calm)
    assert claim(bench, reports) is contiguous


def held_and_lost():
    bench = Bench()
    bench.hold()
    held = bench.core.groups[1].proposer.held
    assert held is not None
    bench.renew()
    bench.pass_time(T, bench.calm)
    assert bench.core.groups[1].proposer.held is None
    return bench, held.epoch


def test_same_process_wins_the_very_next_epoch():
    bench, before = held_and_lost()
    assert claim(bench, [(9, (before, 1, True))]) is True


def test_somebody_else_was_in_between():
    bench, before = held_and_lost()
    assert claim(bench, [(9, (before + (1 << 8) + 1, 2, True))]) is False


def test_own_claim_that_never_opened_hands_on_what_it_was():
    bench = Bench()
    other = epoch(7, 2)
    bench.pass_time(2100 * MS, bench.calm)
    prepares = sent(bench.pass_time(2 * HEARTBEAT, bench.calm), LeasePrepare)
    first = prepares[-1].epoch
    asked = bench.hear(9, Promise(1, first, 3, other, 2, True, True))
    assert sent(asked, Propose)
    # The grant's answer is lost. The claim times out, and the next claim finds the grant at the
    # voter.
    bench.epochs[9] = first
    bench.pass_time(T + 2 * HEARTBEAT, bench.calm)
    proposer = bench.core.groups[1].proposer
    assert proposer.claim is not None
    second = proposer.claim.epoch
    assert second > first
    bench.hear(9, Promise(1, second, 3, first, 1, False, True))
    assert proposer.claim is not None
    assert proposer.claim.contiguous is False


@pytest.mark.parametrize("restarted", [True, False])
def test_claim_of_a_restarted_node_is_not_released(restarted):
    """The gate that the previous process left open may still depend on those voters."""
    bench = Bench()
    bench.pass_time(2000 * MS, bench.calm)
    if restarted:
        bench.core.view.votes_from_ns = 1 << 62
    prepare = sent(bench.pass_time(100 * MS, bench.calm), LeasePrepare)[-1]
    asked = [bench.hear(node, Promise(1, prepare.epoch, 3, 0, 0, False, True)) for node in (2, 9)]
    assert sent(asked[0] + asked[1], Propose)
    stopped = bench.core.handle(StopRequested(), now_ns=bench.now)
    assert bool(sent(stopped, LeaseRelease)) is not restarted


def test_requests_answered_out_of_order_never_shorten_the_lease():
    bench = Bench()
    bench.hold()
    proposer = bench.core.groups[1].proposer
    older = sent(bench.calm() + bench.pass_time(HEARTBEAT), Propose)[-1]
    newer = sent(bench.calm() + bench.pass_time(HEARTBEAT), Propose)[-1]
    bench.hear(9, LeaseAccepted(1, newer.epoch, newer.request))
    assert proposer.held is not None
    deadline = proposer.held.deadline_ns
    bench.hear(9, LeaseAccepted(1, older.epoch, older.request))
    assert proposer.held.deadline_ns == deadline


def test_lease_won_without_the_own_vote_gets_it_once_the_era_rose():
    """The holder must claim in the new era, because its own voter may not grant the old epoch."""
    bench = Bench()
    bench.pass_time(2000 * MS, bench.calm)
    votes_from_ns, bench.core.view.votes_from_ns = bench.now + 200 * MS, 1 << 62
    prepare = sent(bench.pass_time(100 * MS, bench.calm), LeasePrepare)[-1]
    asked = [bench.hear(node, Promise(1, prepare.epoch, 3, 0, 0, False, True)) for node in (2, 9)]
    propose = sent(asked[0] + asked[1], Propose)[-1]
    for node in (2, 9):
        bench.hear(node, LeaseAccepted(1, propose.epoch, propose.request))
    proposer = bench.core.groups[1].proposer
    assert proposer.held is not None
    bench.beat(2, era=5)  # Node 2 has restarted too, and then disappears for good.
    bench.core.handle(EraPersisted(5), now_ns=bench.now)
    bench.core.view.votes_from_ns = votes_from_ns
    for _ in range(20):
        asked = [bench.beat(9, era=5), bench.pass_time(HEARTBEAT)]
        for ask in sent(asked[0] + asked[1], Propose)[-1:]:
            bench.hear(9, LeaseAccepted(1, ask.epoch, ask.request))
            if bench.now < votes_from_ns:
                bench.hear(2, LeaseAccepted(1, ask.epoch, ask.request))
        assert proposer.held is not None
        if proposer.claim is not None:
            break
    assert proposer.claim is not None
    assert proposer.claim.epoch > make_epoch(5, 0, 0)


@pytest.mark.parametrize("alone", [False, True])
def test_who_held_by_its_own_vote_alone_does_not_know_who_held_beside_it(alone):
    bench = Bench()
    bench.hold()
    proposer = bench.core.groups[1].proposer
    held = proposer.held
    assert held is not None
    with pytest.MonkeyPatch.context() as patch:
        if alone:
            patch.setattr(Proposer, "_is_enough", lambda _proposer, voters, _now_ns: bool(voters))
        asked = bench.calm() + bench.pass_time(HEARTBEAT)
        proposer.grant_alone(bench.now)
    bench.answer(asked)
    request = NewEpochRequest(group=1, held_epoch=held.epoch, reason="no registry")
    asked = bench.core.handle(SyncdMessageReceived(request), now_ns=bench.now)
    prepare = sent(asked, LeasePrepare)[-1]
    # Node 9 has forgotten the lease.
    bench.hear(9, Promise(1, prepare.epoch, 3, 0, 0, False, True))
    assert proposer.claim is not None
    assert proposer.claim.contiguous is not alone


def test_claim_alone_is_not_contiguous_even_while_the_gate_is_open():
    bench = Bench()
    bench.hold()
    proposer = bench.core.groups[1].proposer
    held = proposer.held
    assert held is not None
    request = NewEpochRequest(group=1, held_epoch=held.epoch, reason="no registry")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Proposer, "_is_enough", lambda _proposer, voters, _now_ns: bool(voters))
        bench.core.handle(SyncdMessageReceived(request), now_ns=bench.now)
    won = proposer.held if proposer.claim is None else proposer.claim
    assert won is not None
    assert won.epoch > held.epoch
    assert won.contiguous is False
