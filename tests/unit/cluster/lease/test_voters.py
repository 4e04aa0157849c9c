"""Test how one node follows changes of the voter set, with scripted peers."""

import pytest

from cluster.lease.events import (
    Effect,
    EraPersisted,
    LogEvent,
    PersistEra,
    PersistVoters,
    VoterRecord,
    VotersFailed,
    VotersPersisted,
)
from cluster.lease.voters import founders_missing, is_valid_successor
from cluster.lease.wire import (
    AdvertisedVoters,
    Beat,
    LeaseAccepted,
    LeasePrepare,
    Promise,
    Propose,
)
from hafw.base.human import make_epoch
from hafw.config.sections import VoterSet
from tests.support.lease_fixture import (
    FOUR,
    HEARTBEAT,
    MS,
    VOTED,
    VOTERS,
    WAIT,
    Bench,
    T,
    ask,
    disk,
    done,
    sent,
    stored,
    told,
)

TWO = VoterSet(id=2, members=(1, 9))


def beat(follows, *, current=VOTED, able=True, era=3):
    return Beat(era, True, able, [], [], current, None if follows is None else told(follows))


def tell(bench, node, *, current=VOTED, follows=None, era=3):
    return disk(bench, bench.hear(node, beat(follows, current=current, able=node != 9, era=era)))


def live(bench, duration_ns, follows, *nodes):
    """Deliver heartbeats for a while in which `nodes` announce `follows` as the next set."""

    def each():
        return [effect for node in nodes for effect in tell(bench, node, follows=follows)]

    return disk(bench, bench.pass_time(duration_ns, each))


@pytest.mark.parametrize(
    ("members", "number", "may"),
    [
        ((1, 2, 3, 9), 2, True),
        ((1, 9), 2, True),
        ((1, 2, 9), 2, False),
        ((1, 3, 9), 2, False),
        ((1, 2, 3, 9), 3, False),
        ((1, 2, 3, 9), 1, False),
        ((1, 2, 3, 4, 9), 2, False),
        ((), 2, False),
        ((1, 2, 3, 9, 9), 2, False),
        ((1, 2, 9, 63), 2, False),
    ],
)
def test_a_set_follows_by_one_number_and_one_voter(members, number, may):
    voters = VoterSet(id=number, members=members)
    assert is_valid_successor(VOTERS, voters) is may
    reason, effects = ask(Bench(), voters)
    assert (reason == "") is may
    assert bool(done(effects, PersistVoters)) is may


def test_the_next_set_is_told_only_when_it_is_durable():
    bench = Bench()
    _, effects = ask(bench, FOUR)
    [write] = done(effects, PersistVoters)
    assert write.record == VoterRecord(VOTERS, FOUR)
    assert all(beat.next is None for beat in sent(bench.pass_time(2 * HEARTBEAT), Beat))
    bench.core.handle(VotersPersisted(write.record), now_ns=bench.now)
    assert sent(bench.pass_time(2 * HEARTBEAT), Beat)[-1].next == told(FOUR)


def test_a_stored_set_stays_while_a_majority_may_have_told_it():
    bench = Bench()
    stored(bench, FOUR)
    assert ask(bench, FOUR)[0] == ""
    assert "not done yet" in ask(bench, TWO)[0]
    assert FOUR.members < TWO.members
    # Node 9 may have announced our set.
    assert done(tell(bench, 2, follows=TWO), PersistVoters) == []
    assert bench.core.voters.next == FOUR
    assert bench.core.voters.rival == TWO


def test_a_set_for_which_no_majority_is_left_gives_way_upwards_only():
    lower, higher = VoterSet(id=2, members=(1, 2)), VoterSet(id=2, members=(2, 9))
    bench = Bench()
    stored(bench, TWO)
    tell(bench, 2, follows=lower)
    assert done(tell(bench, 9, follows=FOUR), PersistVoters) == []
    assert bench.core.voters.next == TWO
    bench = Bench()
    stored(bench, FOUR)
    tell(bench, 2, follows=TWO)
    effects = tell(bench, 9, follows=higher)
    assert [w.record for w in done(effects, PersistVoters)] == [VoterRecord(VOTERS, higher)]
    assert bench.core.voters.next == higher


def test_a_set_gives_way_to_what_a_majority_tells_whatever_its_order():
    bench = Bench()
    stored(bench, TWO)
    tell(bench, 2, follows=FOUR)
    assert bench.core.voters.next == TWO
    tell(bench, 9, follows=FOUR)
    assert bench.core.voters.next == FOUR
    assert bench.core.voters.rival is None


def test_the_alarm_ends_when_the_other_gave_way():
    bench = Bench()
    stored(bench, TWO)
    tell(bench, 2, follows=FOUR)
    assert bench.core.voters.rival == FOUR
    tell(bench, 2, follows=TWO)
    bench.pass_time(HEARTBEAT)
    assert bench.core.voters.rival is None


def test_a_set_that_a_peer_has_stored_is_stored_here_too():
    bench = Bench()
    effects = tell(bench, 9, follows=FOUR)
    assert [write.record for write in done(effects, PersistVoters)] == [VoterRecord(VOTERS, FOUR)]


def test_switches_one_longest_lease_after_both_majorities_with_a_higher_era():
    bench = Bench()
    stored(bench, FOUR)
    live(bench, 3 * WAIT, FOUR, 2)  # Two of three, and two of four.
    assert bench.core.view.voters == VOTERS
    start = bench.now
    effects = tell(bench, 9, follows=FOUR, era=7)
    assert bench.core.view.era == 8
    while bench.core.view.voters == VOTERS:
        live(bench, HEARTBEAT, FOUR, 2)
        tell(bench, 9, follows=FOUR, era=7)
    assert 0 <= bench.now - start - WAIT <= 2 * HEARTBEAT
    assert bench.core.view.voters == FOUR
    assert bench.core.view.majority == 3
    effects = disk(bench, bench.pass_time(2 * HEARTBEAT))
    assert sent(effects, Beat)[-1].voters == told(FOUR)
    assert bench.core.voters.record == VoterRecord(FOUR)


def test_a_majority_of_the_new_set_alone_does_not_do():
    bench = Bench()
    stored(bench, TWO)
    live(bench, 3 * WAIT, None, 2, 9)
    assert bench.core.view.voters == VOTERS
    live(bench, WAIT + 2 * HEARTBEAT, TWO, 9)
    assert bench.core.view.voters == TWO


def test_a_claim_while_waiting_is_not_ended_by_an_era_above_its_promise():
    bench = Bench()
    live(bench, WAIT + HEARTBEAT, None, 2, 9)
    stored(bench, FOUR)
    live(bench, 2 * HEARTBEAT, FOUR, 2, 9)
    era = bench.core.view.era  # The era was raised in advance.
    claim = make_epoch(era, 7, 2)
    [promise] = sent(disk(bench, bench.hear(2, LeasePrepare(1, claim))), Promise)
    assert promise.epoch == claim
    live(bench, 2 * HEARTBEAT, FOUR, 2, 9)
    assert bench.core.view.era == era
    [grant] = sent(bench.hear(2, Propose(1, claim, 1, T, False)), LeaseAccepted)
    assert grant.epoch == claim
    live(bench, 2 * WAIT, FOUR, 2, 9)
    assert bench.core.view.voters == FOUR
    assert bench.core.view.era > era  # Eventually the era rises above the claim's.


def test_the_switch_comes_before_what_waits_for_its_era():
    bench = Bench()
    live(bench, WAIT + HEARTBEAT, None, 2, 9)
    stored(bench, FOUR)
    live(bench, WAIT - 5 * HEARTBEAT, FOUR, 2, 9)
    disk(bench, bench.hear(2, LeasePrepare(1, make_epoch(bench.core.view.era, 7, 2))))
    effects: list[Effect] = []
    for _ in range(6 * HEARTBEAT // MS):
        bench.now += MS
        effects = [e for node in (2, 9) for e in bench.hear(node, beat(FOUR))]
        if done(effects, PersistEra):
            break
    assert bench.core.view.voters == VOTERS
    [write] = done(effects, PersistEra)
    # Node 2 wrote its era to disk sooner.
    bench.hear(2, LeasePrepare(1, make_epoch(write.era, 1, 2)))
    bench.core.handle(EraPersisted(write.era), now_ns=bench.now)
    assert bench.core.view.voters == FOUR


def test_an_era_granted_in_while_waiting_is_left_behind():
    bench = Bench()
    live(bench, WAIT + HEARTBEAT, None, 2, 9)
    stored(bench, FOUR)
    live(bench, WAIT - 5 * HEARTBEAT, FOUR, 2, 9)
    tell(bench, 2, follows=FOUR, era=90)  # Node 2 has restarted often, so its era is high.
    assert bench.core.view.era == 90
    effects = disk(bench, bench.hear(2, LeasePrepare(1, (90 << 40) + (1 << 8) + 2)))
    [promise] = sent(effects, Promise)
    live(bench, 10 * HEARTBEAT, FOUR, 2, 9)
    assert bench.core.view.voters == FOUR
    assert bench.core.view.era > promise.epoch >> 40


def test_a_higher_set_in_force_is_followed_once_era_and_set_are_durable():
    bench = Bench()
    far = VoterSet(id=9, members=(2, 3, 9))
    beat = Beat(6, True, False, [], [], told(far), None)
    effects = bench.hear(9, beat)
    assert done(effects, PersistVoters) == []
    [era] = done(effects, PersistEra)
    effects = bench.core.handle(EraPersisted(era.era), now_ns=bench.now)
    [write] = done(effects, PersistVoters)
    assert write.record == VoterRecord(far)
    assert bench.core.view.voters == VOTERS
    effects = bench.core.handle(VotersPersisted(write.record), now_ns=bench.now)
    assert bench.core.view.voters == far
    assert [note.event for note in done(effects, LogEvent)] == ["voters_changed"]
    bench.pass_time(2 * WAIT)
    assert not bench.core.view.may_vote(bench.now)
    assert not bench.core.view.able()


def test_a_set_whose_teller_has_no_durable_era_is_not_followed():
    bench = Bench()
    tell(bench, 9, current=told(FOUR), era=0)
    assert bench.core.view.voters == VOTERS
    tell(bench, 9, current=told(FOUR), era=3)
    assert bench.core.view.voters == FOUR


def test_a_claim_under_way_is_dropped_at_the_switch_and_its_grants_with_it():
    bench = Bench()
    effects = bench.pass_time(2100 * MS, bench.calm)
    [prepare] = sent(effects, LeasePrepare)[:1]
    stored(bench, TWO)
    assert bench.core.groups[1].proposer.claim is not None
    tell(bench, 9, current=told(TWO))
    assert bench.core.view.voters == TWO
    claim = bench.core.groups[1].proposer.claim
    assert claim is None or claim.epoch > prepare.epoch
    bench.hear(2, Promise(1, prepare.epoch, 3, 0, 0, False, True))
    assert bench.core.groups[1].proposer.held is None


def test_renewals_under_way_do_not_count_in_the_next_set():
    bench = Bench()
    bench.hold()
    bench.pass_time(HEARTBEAT)
    held = bench.core.groups[1].proposer.held
    assert held is not None
    assert held.requests
    request, deadline_ns = max(held.requests), held.deadline_ns
    stored(bench, TWO)
    tell(bench, 9, current=told(TWO))
    bench.peers[9].voters = TWO
    bench.hear(9, LeaseAccepted(1, held.epoch, request))
    assert held.deadline_ns == deadline_ns


def test_votes_of_nodes_outside_of_the_set_do_not_count():
    bench = Bench()
    effects = bench.pass_time(2100 * MS, bench.calm)
    [prepare] = sent(effects, LeasePrepare)[:1]
    bench.core.view.use_voters(VoterSet(id=1, members=(1, 9)))
    bench.core.view.voters_hash = VOTERS.hash  # Pretend that the promise names the same set.
    bench.hear(2, Promise(1, prepare.epoch, 3, 0, 0, False, True))
    claim = bench.core.groups[1].proposer.claim
    assert claim is None or not claim.promises


def test_a_node_that_lost_its_file_stores_and_votes_only_when_added_anew():
    bench = Bench()
    bench.core.view.voters_lost = True
    bench.core.voters.record = VoterRecord(VOTERS, lost=True)
    assert "lost" in ask(bench, FOUR)[0]
    assert done(tell(bench, 9, follows=FOUR), PersistVoters) == []
    bench.pass_time(2 * WAIT)
    assert not bench.core.view.may_vote(bench.now)
    without = VoterSet(id=3, members=(2, 9))
    tell(bench, 9, current=told(without))
    assert bench.core.voters.record == VoterRecord(without, lost=True)
    again = VoterSet(id=4, members=(1, 2, 9))
    stored(bench, again)
    assert bench.core.voters.record == VoterRecord(without, again, lost=True)
    tell(bench, 9, current=told(again))
    assert bench.core.voters.record == VoterRecord(again)
    assert bench.core.view.may_vote(bench.now)


def test_who_acts_in_a_later_set_told_nothing_of_the_next_one():
    bench = Bench()
    stored(bench, TWO)
    later = told(VoterSet(id=3, members=(1, 2, 9, 10)))  # This set descends from a rival of TWO.
    for _ in range(10):
        bench.hear(9, beat(None, current=later, able=False))  # No disk write completes.
        bench.hear(2, beat(None, current=later))
        bench.pass_time(WAIT // 5)
    assert bench.core.voters.settles_ns is None
    assert bench.core.view.voters == VOTERS


def test_sets_that_cannot_be_are_not_taken_from_a_peer():
    bench = Bench()
    doubled = AdvertisedVoters(2, (1, 2, 9, 9))
    effects = tell(bench, 9, current=doubled)
    effects += disk(bench, bench.hear(9, Beat(3, True, False, [], [], VOTED, doubled)))
    assert done(effects, PersistVoters) == []
    assert bench.core.view.voters == VOTERS


def newcomer():
    """Return a bench for node 1, which knows the voters 1, 2 and 9 only from cluster.yaml."""
    bench = Bench()
    record = VoterRecord.newcomer(VOTERS)
    bench.core.view.use_voters(record.current)
    bench.core.voters.record = record
    return bench


NEW = AdvertisedVoters(0, VOTERS.members)


def test_a_newcomer_founds_once_all_of_its_file_are_heard_to_found_the_same():
    bench = newcomer()
    assert "knows no voters yet" in ask(bench, FOUR)[0]
    assert founders_missing(bench.core.view, bench.now) == [2, 9]
    effects = tell(bench, 2, current=NEW)
    effects += tell(bench, 9, current=AdvertisedVoters(0, (1, 9)))
    effects += tell(bench, 9, current=told(VOTERS), follows=TWO)
    effects += live(bench, 0, None)
    assert done(effects, PersistVoters) == []
    assert not bench.core.view.is_voter
    effects = tell(bench, 9, current=told(VOTERS))  # Node 9 has already founded the set.
    assert [write.record for write in done(effects, PersistVoters)] == [VoterRecord(VOTERS)]
    assert bench.core.view.voters == VOTERS
    assert bench.core.view.is_voter
    assert not bench.core.view.voters_lost


def test_a_newcomer_does_not_found_with_who_is_silent_again():
    bench = newcomer()
    tell(bench, 2, current=NEW)
    bench.pass_time(5 * HEARTBEAT)
    assert done(tell(bench, 9, current=NEW), PersistVoters) == []


@pytest.mark.parametrize(("members", "lost"), [((2, 9), False), ((1, 2, 9), True)])
def test_a_newcomer_follows_any_other_set_and_votes_in_none_of_it(members, lost):
    bench = newcomer()
    tell(bench, 2, current=NEW)
    there = VoterSet(id=1 if members == (2, 9) else 4, members=members)
    tell(bench, 9, current=told(there))
    assert bench.core.voters.record == VoterRecord(there, lost=lost)
    assert bench.core.view.voters == there
    bench.pass_time(2 * WAIT)
    assert not bench.core.view.may_vote(bench.now)


def test_a_write_that_fails_is_tried_again_after_a_second():
    bench = Bench()
    ask(bench, FOUR)
    effects = bench.core.handle(VotersFailed("No space left on device"), now_ns=bench.now)
    assert [note.event for note in done(effects, LogEvent)] == ["voters_write_failed"]
    assert done(bench.pass_time(999 * MS), PersistVoters) == []
    [write] = done(bench.pass_time(2 * MS), PersistVoters)
    bench.core.handle(VotersPersisted(write.record), now_ns=bench.now)
    assert bench.core.voters.error == ""
    assert bench.core.voters.next == FOUR
