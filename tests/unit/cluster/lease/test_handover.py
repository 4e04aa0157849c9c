"""Test a planned handover on the old holder, the target, and a node that relays the request."""

import pytest
from msgspec.structs import replace

from cluster.lease.candidacy import ranked_successors
from cluster.lease.events import (
    Effect,
    MoveRequested,
    NotifySyncd,
    PersistVoters,
    ReplyMove,
    RequestPosition,
    SetGate,
    StopRequested,
    VoterChangeRequested,
    VotersPersisted,
)
from cluster.lease.handover import NOT_HELD, SYNCD_SILENT_MS
from cluster.lease.move_requests import DRY_RUN_MS, HOLDER_MS
from cluster.lease.unicast import messages_for
from cluster.lease.wire import (
    ForwardedDryRun,
    ForwardedMove,
    LeaseAccepted,
    LeasePrepare,
    LeaseRelease,
    Message,
    MoveAnswer,
    Promise,
    Propose,
)
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import BEACON_LATE, MoveReply, MoveRequest, Position
from hafw.config.sections import VoterSet
from tests.support.lease_fixture import (
    FOUR,
    HEARTBEAT,
    HERE,
    MS,
    Bench,
    Peer,
    T,
    done,
    holder,
    position,
    sent,
)


def ask(bench, target=2, wait_s=0.0, *, dry_run=False):
    request = MoveRequest(group=1, target_id=target, wait_s=wait_s, dry_run=dry_run)
    return bench.core.handle(MoveRequested("cli", request), now_ns=bench.now)


def replies(effects):
    return [effect.reply for effect in done(effects, ReplyMove)]


def test_old_holder_from_request_to_moved():
    bench, epoch = holder()
    stored = bench.core.groups[1].gate_ns
    effects = ask(bench)
    gate, question = [e for e in effects if isinstance(e, SetGate | RequestPosition)]
    assert gate == SetGate(1, 0, stored)  # Only the announce deadline is cleared.
    assert question == RequestPosition(1, epoch)
    effects = bench.renew()
    assert done(effects, SetGate) == []  # The lease is renewed, but not the gate.
    assert sent(effects, Propose)
    effects = position(bench, epoch)
    assert sent(effects, LeaseRelease)[0] == LeaseRelease(1, epoch, 2, HERE)
    assert [tell.message.active for tell in done(effects, NotifySyncd)][:1] == [False]
    repeated = bench.pass_time(HEARTBEAT, bench.calm)
    assert sent(repeated, LeaseRelease)[0] == LeaseRelease(1, epoch, 2, HERE)
    assert sent(repeated, Propose) == []
    newer = make_epoch(3, 9, 2)
    [reply] = replies(bench.beat(2, active=newer, holder=2))
    assert reply == MoveReply(moved=True, released=True, epoch=newer, reason="")


def test_old_holder_does_not_claim_while_the_target_has_its_chance():
    bench, epoch = holder()
    ask(bench)
    position(bench, epoch)
    assert sent(bench.pass_time(60 * MS, bench.calm), LeasePrepare) == []


def test_target_that_never_comes_is_reported_as_released_not_moved():
    bench, epoch = holder()
    ask(bench)
    position(bench, epoch)
    [reply] = replies(bench.pass_time(5 * T, lambda: [*bench.beacon(), *bench.beat(2)]))
    assert (reply.moved, reply.released) == (False, True)
    assert "the best-ranked node will claim it" in reply.reason
    assert [group.role.released_epoch for group in bench.core.groups.values()] == [epoch]


def test_lease_taken_by_another_than_the_target_is_said():
    bench, epoch = holder()
    ask(bench)
    position(bench, epoch)
    own = make_epoch(3, 9, 1)
    bench.core.groups[1].role.epoch = own
    [reply] = replies(bench.pass_time(HEARTBEAT, bench.calm))
    assert (reply.moved, reply.released, reply.epoch) == (False, True, own)
    assert "node 1 took it instead" in reply.reason


def test_syncd_that_does_not_say_its_position_calls_the_move_off():
    bench, _ = holder()
    ask(bench)
    effects: list[Effect] = []
    for _ in range(4):
        effects += bench.renew()
    [reply] = replies(effects)
    assert (reply.moved, reply.released) == (False, False)
    assert "position" in reply.reason
    assert sent(effects, LeaseRelease) == []
    reopened = done(effects, SetGate)[0]
    assert reopened.announce_ns == reopened.accept_ns > 0
    assert bench.core.groups[1].active


def test_lease_lost_during_the_move_ends_it_and_gives_it_to_nobody_by_name():
    bench, _ = holder()
    ask(bench)
    bench.now += 2 * T
    effects = bench.core.tick(now_ns=bench.now)
    assert done(effects, SetGate)[0] == SetGate(1, 0, 0)
    [reply] = replies(effects)
    assert (reply.moved, reply.released) == (False, False)
    # The node hears no peer.
    assert [release.to for release in sent(effects, LeaseRelease)] == [0]


def test_stop_during_a_move_answers_it():
    bench, _ = holder()
    ask(bench)
    [reply] = replies(bench.core.handle(StopRequested(), now_ns=bench.now))
    assert reply.reason == "the node stops"


@pytest.mark.parametrize(
    ("target", "words"),
    [
        (1, "already the holder"),
        (9, "node 9 is not a candidate for group 1; candidates are node 1, node 2"),
        (44, "node 44 is not a candidate"),
    ],
)
def test_refused_targets(target, words):
    bench, _ = holder()
    effects = ask(bench, target)
    [reply] = replies(effects)
    assert (reply.moved, reply.released) == (False, False)
    assert words in reply.reason
    assert done(effects, SetGate) == []


def test_refused_for_a_group_that_is_not_there():
    bench, _ = holder()
    request = MoveRequest(group=7, target_id=2, wait_s=0)
    [reply] = replies(bench.core.handle(MoveRequested("cli", request), now_ns=bench.now))
    assert "no group 7" in reply.reason


@pytest.mark.parametrize("wait_s", [float("inf"), float("nan"), 1e300, -0.1, 600.1])
def test_refused_for_a_wait_that_is_none(wait_s):
    for bench in (holder()[0], Bench(2)):
        [reply] = replies(ask(bench, wait_s=wait_s))
        assert reply == MoveReply(False, False, 0, "wait_s is 0 to 600 seconds")


def test_refused_while_the_target_is_not_heard():
    bench, _ = holder()
    bench.now += 61 * MS
    bench.beacon()
    [reply] = replies(ask(bench))
    assert "unreachable" in reply.reason


def test_refused_for_a_target_that_leaves_the_voters():
    """The refusal must precede the new set, or the target would be ACTIVE without a vote."""
    bench, _ = holder()
    [write] = done(
        [
            *bench.core.handle(
                VoterChangeRequested("v", VoterSet(id=2, members=(1, 9))), now_ns=bench.now
            ),
            *bench.core.tick(now_ns=bench.now),
        ],
        PersistVoters,
    )
    bench.core.handle(VotersPersisted(write.record), now_ns=bench.now)
    [reply] = replies(ask(bench))
    assert reply.reason == "node 2 does not vote, or is being removed from the voters"


def test_refused_while_the_target_cannot_carry_groups():
    bench, _ = holder()
    bench.beat(2, able=False)
    [reply] = replies(ask(bench))
    assert "cannot carry groups" in reply.reason


def test_refused_while_the_own_syncd_is_silent():
    bench, _ = holder()
    bench.core.view.beacon = None
    [reply] = replies(ask(bench))
    assert reply.reason == BEACON_LATE


def test_second_move_is_refused_while_one_is_under_way():
    bench, _ = holder()
    ask(bench)
    [reply] = replies(ask(bench))
    assert "another move" in reply.reason


def test_unsynced_target_is_refused_at_once_or_waited_for():
    bench, _ = holder()
    bench.beat(2, synced=False, reason="12 stale entries")
    [reply] = replies(ask(bench))
    assert "not synced: 12 stale entries" in reply.reason

    bench.beat(2, synced=False, reason="12 stale entries")
    assert done(ask(bench, wait_s=0.05), SetGate) == []
    assert done(bench.beat(2, synced=True), SetGate)[0].announce_ns == 0

    bench, _ = holder()
    bench.beat(2, synced=False, reason="snapshot runs")
    effects = ask(bench, wait_s=0.03)
    for _ in range(3):
        effects += bench.beacon() + bench.beat(2, synced=False, reason="snapshot runs")
        passed = bench.pass_time(HEARTBEAT)
        effects += passed + bench.answer(passed)
    [reply] = replies(effects)
    assert "snapshot runs" in reply.reason


def test_request_at_another_node_is_forwarded_and_answered_once():
    bench = Bench(2)
    epoch = make_epoch(3, 1, 1)
    bench.beat(1, active=epoch, holder=1)
    effects = ask(bench)
    [forwarded] = sent(effects, ForwardedMove)
    assert (forwarded.group, forwarded.target) == (1, 2)
    again = bench.pass_time(HEARTBEAT)
    assert sent(again, ForwardedMove) == [forwarded]
    newer = make_epoch(3, 2, 2)
    [reply] = replies(bench.hear(1, MoveAnswer(forwarded.request, True, True, newer, "")))
    assert reply == MoveReply(moved=True, released=True, epoch=newer, reason="")
    assert replies(bench.hear(1, MoveAnswer(forwarded.request, True, True, newer, ""))) == []


def test_forwarded_move_ends_when_the_holder_does_not_answer():
    bench = Bench(2)
    bench.beat(1, active=make_epoch(3, 1, 1), holder=1)
    ask(bench, wait_s=1)
    [reply] = replies(bench.pass_time(11_100 * MS))
    assert "did not answer" in reply.reason


def test_refused_when_nobody_holds_the_group_for_a_while():
    bench = Bench(2)
    assert replies(ask(bench)) == []
    assert replies(bench.pass_time(HOLDER_MS * MS - HEARTBEAT)) == []
    [reply] = replies(bench.pass_time(T + 2 * HEARTBEAT))
    assert "no node is known to hold" in reply.reason


def test_a_move_waits_for_the_next_holder():
    bench = Bench(2)
    for dry_run in (False, True):
        assert sent(ask(bench, dry_run=dry_run), ForwardedMove) == []
    bench.beat(1, active=make_epoch(3, 1, 1), holder=1)
    effects = bench.pass_time(HEARTBEAT)
    assert [type(message) for message in sent(effects, ForwardedMove)] == [
        ForwardedMove,
        ForwardedDryRun,
    ]


def test_a_move_waits_if_the_one_it_was_forwarded_to_has_just_lost_its_lease():
    bench = Bench(2)
    bench.beat(1, active=make_epoch(3, 1, 1), holder=1)
    [forwarded] = sent(ask(bench), ForwardedMove)
    no = MoveAnswer(forwarded.request, False, False, 0, NOT_HELD)
    assert replies(bench.hear(1, no)) == []
    bench.beat(1, active=make_epoch(3, 2, 1), holder=1)
    [again] = sent(bench.pass_time(HEARTBEAT), ForwardedMove)
    assert again.request != forwarded.request
    newer = make_epoch(3, 3, 2)
    [reply] = replies(bench.hear(1, MoveAnswer(again.request, True, True, newer, "")))
    assert reply.moved


def test_repeated_asks_start_one_move_and_get_one_answer_each():
    bench, epoch = holder()
    first = bench.hear(2, ForwardedMove(5, 1, 2, 0))
    assert done(first, RequestPosition)
    second = bench.hear(2, ForwardedMove(5, 1, 2, 0))
    assert done(second, RequestPosition) == []
    assert sent(second, MoveAnswer) == []
    position(bench, epoch)
    newer = make_epoch(3, 9, 2)
    [answer] = sent(bench.beat(2, active=newer, holder=2), MoveAnswer)
    assert answer == MoveAnswer(5, True, True, newer, "")
    assert sent(bench.hear(2, ForwardedMove(5, 1, 2, 0)), MoveAnswer) == [answer]
    [unknown] = sent(bench.hear(2, ForwardedMove(6, 1, 2, 0)), MoveAnswer)
    assert "does not hold" in unknown.reason


def test_answer_is_not_given_to_a_later_process_of_the_asker():
    bench, epoch = holder()
    bench.hear(2, ForwardedMove(5, 1, 2, 0))
    position(bench, epoch)
    assert sent(bench.beat(2, active=make_epoch(3, 9, 2), holder=2), MoveAnswer)
    bench.peers[2] = Peer(2, 2222)  # The restarted peer numbers its requests from the start.
    [answer] = sent(bench.hear(2, ForwardedMove(5, 1, 1, 0)), MoveAnswer)
    assert not answer.moved
    assert "does not hold" in answer.reason


# ---- a dry run ----------------------------------------------------------------------------------

NOTHING_AGAINST_IT = MoveReply(False, False, 0, "")


def test_a_dry_run_moves_nothing_and_says_what_a_move_would_be_told():
    bench, _ = holder()
    assert ask(bench, dry_run=True) == [ReplyMove("cli", NOTHING_AGAINST_IT)]
    assert not bench.core.groups[1].handover.busy
    bench.beat(2, synced=False, reason="12 stale entries")
    dry, real = replies(ask(bench, dry_run=True)), replies(ask(bench))
    assert dry == real == [MoveReply(False, False, 0, "node 2 is not synced: 12 stale entries")]
    assert replies(ask(bench, wait_s=5, dry_run=True)) == [NOTHING_AGAINST_IT]
    assert bench.core.view.counters["moves_refused"] == 2


def test_a_dry_run_is_judged_by_the_holder_whoever_is_asked():
    bench = Bench(2)
    bench.beat(1, active=make_epoch(3, 1, 1), holder=1)
    [forwarded] = sent(ask(bench, dry_run=True), ForwardedDryRun)
    assert sent(bench.pass_time(HEARTBEAT), ForwardedDryRun) == [forwarded]
    [reply] = replies(bench.hear(1, MoveAnswer(forwarded.request, False, False, 0, "because")))
    assert reply.reason == "because"

    bench, epoch = holder()
    dry = ForwardedDryRun(4, 1, 2, 0)
    assert sent(bench.hear(2, dry), MoveAnswer) == [MoveAnswer(4, False, False, 0, "")]
    assert done(bench.hear(2, ForwardedMove(5, 1, 2, 0)), RequestPosition)
    [busy] = sent(bench.hear(2, dry), MoveAnswer)
    assert "another move" in busy.reason
    position(bench, epoch)
    [answer] = sent(bench.beat(2, active=make_epoch(3, 9, 2), holder=2), MoveAnswer)
    bench.hear(2, dry)  # A late dry run must not replace the answer to the move.
    assert sent(bench.hear(2, ForwardedMove(5, 1, 2, 0)), MoveAnswer) == [answer]


def test_a_holder_that_knows_no_dry_run_is_not_waited_for_and_not_taken_for_a_refusal():
    bench = Bench(2)

    def beat():
        return bench.beat(1, active=make_epoch(3, 1, 1), holder=1)

    beat()
    ask(bench, wait_s=60, dry_run=True)
    assert replies(bench.pass_time((DRY_RUN_MS - 20) * MS, beat)) == []
    assert replies(bench.pass_time(40 * MS, beat)) == [NOTHING_AGAINST_IT]


# ---- the target ---------------------------------------------------------------------------------


def target(applied):
    """Deliver node 1's release to node 2, and return the bench, the epoch and the effects."""
    bench = Bench(2)
    epoch = make_epoch(3, 1, 1)

    def holder_too():
        return [*bench.beacon(), *bench.beat(1, active=epoch, holder=1), *bench.beat(9, holder=1)]

    bench.pass_time(2100 * MS, holder_too)
    bench.hear(1, Propose(1, epoch, 1, T, True))
    bench.applied = applied
    bench.beacon()
    return bench, epoch, bench.hear(1, LeaseRelease(1, epoch, 2, HERE))


def win(bench, effects, succeeds, *, opened=True, given=None):
    prepare = sent(effects, LeasePrepare)[0]
    answer: Message = Promise(1, prepare.epoch, 3, succeeds, 1, opened, True, given)
    [propose] = sent(bench.hear(9, answer), Propose)
    return bench.hear(9, LeaseAccepted(1, prepare.epoch, propose.request))


def test_target_opens_at_once_when_it_has_applied_everything():
    bench, epoch, effects = target([HERE])
    effects = win(bench, effects, epoch)
    opened = done(effects, SetGate)[0]
    assert opened.announce_ns == opened.accept_ns > bench.now


def test_target_waits_for_the_position_in_the_same_session():
    other = Position(sender_id=1, session=76, seq=9999)
    behind = Position(sender_id=1, session=77, seq=499)
    bench, epoch, effects = target([other, behind])
    assert done(win(bench, effects, epoch), SetGate) == []
    bench.applied = [HERE]
    effects = bench.beacon()
    assert done(effects, SetGate)[0].announce_ns > bench.now
    assert done(effects, NotifySyncd)[0].message.active


def test_target_waits_for_the_position_also_after_a_claim_that_it_dropped():
    bench, epoch, effects = target([])
    dropped = epoch + (1 << 8) + 1  # Node 2's next epoch: granted, but never opened.
    assert done(win(bench, effects, dropped, opened=False), SetGate) == []
    bench.applied = [HERE]
    assert done(bench.beacon(), SetGate)[0].announce_ns > bench.now


def test_target_waits_for_no_position_before_a_lease_that_has_opened_since():
    bench, epoch, effects = target([])
    since = epoch + (1 << 8) + 1
    assert done(win(bench, effects, since), SetGate)[0].announce_ns > bench.now


@pytest.mark.parametrize("asked", [False, True])
def test_target_waits_for_the_position_of_a_lease_that_nobody_heard_opened(asked):
    """The lease was released in the iteration that opened it, and another claim came between."""
    bench = Bench(2)
    bench.pass_time(2030 * MS, bench.calm)
    epoch = make_epoch(3, 1, 1)
    if asked:
        bench.hear(1, Propose(1, epoch, 1, T, False))
    effects = bench.hear(1, LeaseRelease(1, epoch, 2, HERE))
    assert done(win(bench, effects, epoch + (1 << 8) + 1, opened=False), SetGate) == []
    bench.applied = [HERE]
    assert done(bench.beacon(), SetGate)[0].announce_ns > bench.now


def test_target_learns_the_position_from_a_voter_if_the_release_did_not_reach_it():
    bench = Bench(2)
    effects = bench.pass_time(2050 * MS, bench.calm)
    epoch = make_epoch(3, 1, 1)
    given = LeaseRelease(1, epoch, 2, HERE)
    assert done(win(bench, effects, epoch, given=given), SetGate) == []
    bench.applied = [HERE]
    assert done(bench.beacon(), SetGate)[0].announce_ns > bench.now


def test_target_that_never_catches_up_gives_the_lease_back():
    bench, epoch, effects = target([])
    assert done(win(bench, effects, epoch), SetGate) == []
    effects = []
    for _ in range(15):
        effects += bench.renew()
    assert [gate.announce_ns for gate in done(effects, SetGate)] == [0]
    assert [release.to for release in sent(effects, LeaseRelease)] == [0]
    assert bench.core.view.counters["takeovers_abandoned"] == 1
    assert not bench.core.groups[1].active


def test_target_that_waited_in_vain_opens_next_time_whatever_voters_tell():
    bench, epoch, effects = target([])
    assert done(win(bench, effects, epoch), SetGate) == []
    while not bench.core.view.counters["takeovers_abandoned"]:
        bench.renew()
    effects = bench.pass_time(2 * T, bench.calm)
    given = LeaseRelease(1, epoch, 2, HERE)
    assert done(win(bench, effects, epoch, given=given), SetGate)[0].announce_ns > bench.now


def test_release_to_another_is_respected_until_the_lease_would_have_ended():
    bench = Bench(9)
    bench.pass_time(2100 * MS)
    bench.hear(1, Propose(1, make_epoch(3, 1, 1), 1, T, True))
    bench.hear(1, LeaseRelease(1, make_epoch(3, 1, 1), 2, None))
    acceptor = bench.core.groups[1].acceptor
    assert acceptor.blocks(2, bench.now) == 0
    assert acceptor.blocks(3, bench.now) > 0


# ---- a silent syncd -----------------------------------------------------------------------------


def test_holder_with_a_silent_syncd_gives_the_group_to_a_synced_peer():
    bench, epoch = holder()
    effects: list[Effect] = []
    started = bench.now
    while not sent(effects, LeaseRelease):
        effects = [*bench.beat(2), *bench.beat(9)]
        effects += bench.pass_time(HEARTBEAT)
        effects += bench.answer(effects)
        assert bench.now - started < 2 * SYNCD_SILENT_MS * MS
    assert SYNCD_SILENT_MS * MS <= bench.now - started <= (SYNCD_SILENT_MS + 150) * MS
    assert sent(effects, LeaseRelease)[0] == LeaseRelease(1, epoch, 2, None)
    gates = done(effects, SetGate)
    assert gates[-1].announce_ns == 0
    assert bench.core.view.counters["moves_syncd_silent"] == 1


def test_holder_keeps_the_group_if_the_peer_is_the_first_to_hear_its_syncd_again():
    bench, _ = holder()
    for synced in [False] * 200 + [True] * 5:
        effects = [*bench.beat(2, synced=synced), *bench.beat(9)]
        effects += bench.pass_time(HEARTBEAT)
        assert sent(effects, LeaseRelease) == []
        bench.answer(effects)


def test_a_peer_that_was_cut_off_is_no_successor_until_its_syncd_has_reported_again():
    bench, _ = holder()
    view = bench.core.view
    group = bench.core.groups[1].params
    for _ in range(75):
        effects = [*bench.beacon(), *bench.beat(9)]
        effects += bench.pass_time(HEARTBEAT)
        bench.answer(effects)
    bench.beat(2)
    assert ranked_successors(view, group, bench.now) == []
    doubt_ends_ns = bench.now + view.beacon_lifetime_ns() + HEARTBEAT
    while bench.now < doubt_ends_ns:
        bench.renew()
    assert ranked_successors(view, group, bench.now) == [2]


def test_holder_with_a_silent_syncd_keeps_the_group_if_nobody_is_synced():
    bench, _ = holder()
    for _ in range(200):
        effects = [*bench.beat(2, synced=False), *bench.beat(9)]
        effects += bench.pass_time(HEARTBEAT)
        assert sent(effects, LeaseRelease) == []
        bench.answer(effects)
    assert bench.core.groups[1].active


def test_a_target_that_does_not_hear_the_holder_is_refused():
    bench, _ = holder()
    bench.core.view.peers[2].echoed_ns = bench.now - 3 * T
    effects = ask(bench, wait_s=5.0)
    [reply] = replies(effects)
    assert "receives no heartbeats from node 1" in reply.reason
    assert done(effects, SetGate) == []


@pytest.mark.parametrize(
    ("echoes", "is_refused"), [([], True), ([(9, 1, 60 * T)], True), ([(9, 1, 10 * T)], False)]
)
def test_of_four_voters_the_target_must_hear_more_than_the_holder(echoes, is_refused):
    bench, _ = holder()
    view = bench.core.view
    view.use_voters(FOUR)
    view.peers[2].multicast_arrives = True
    view.peers[2].beat = replace(view.peers[2].beat, echoes=echoes)
    assert bool(bench.core.groups[1].handover.refusal(2, 0, bench.now)) == is_refused


def test_a_heartbeat_that_was_cut_down_for_unicast_refuses_no_move():
    bench, _ = holder()
    view = bench.core.view
    view.use_voters(FOUR)
    whole = replace(view.peers[2].beat, echoes=[(node, 1, 0) for node in (1, 3, 9)])
    [view.peers[2].beat] = messages_for(1, [whole], replace(view.params, node_id=2))
    assert bench.core.groups[1].handover.refusal(2, 0, bench.now) == ""
