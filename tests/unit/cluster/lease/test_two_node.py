"""Test when one of two nodes without a witness may decide alone.

These are the cases that the simulation does not cover.
"""

from itertools import combinations, product
from random import Random

import pytest
from msgspec.structs import replace

from cluster.lease.core import LeaseCore
from cluster.lease.events import (
    EnvelopeReceived,
    EraFailed,
    GroupParams,
    HeavyWorkUntil,
    OwnFaults,
    SetGate,
    StopRequested,
    UnreadableDatagram,
)
from cluster.lease.two_node import PeerSilenceTimer, would_hear_peer
from cluster.lease.wire import (
    AdvertisedVoters,
    Beat,
    GroupBeat,
    LeaseAccepted,
    Propose,
    SessionAck,
)
from tests.support.lease_fixture import (
    BOTH,
    HEARTBEAT,
    KEPT,
    MS,
    PAIR,
    START,
    VOTING,
    Alone,
    Peer,
    T,
    params,
    sent,
)


def beat(*, votes=True, active=0, synced=True, able=True):
    group = GroupBeat(1, active, active, 0, synced, True, "")
    told = AdvertisedVoters(BOTH.id, BOTH.members)
    return Beat(3, votes, able, [group], [], told, None)


def envelope(*messages):
    return Peer(2, 7, BOTH).envelope(*messages, heard=[])


class Watched:
    """A `PeerSilenceTimer` driven by a loop that is late only on request."""

    def __init__(self):
        self.now = START
        self.pair = PeerSilenceTimer(PAIR, START)
        self.pass_time(10_000 * MS)

    def pass_time(self, duration_ns, *, late_ns=0):
        end = self.now + duration_ns
        while self.now < end:
            self.pair.turn(self.now, votes=True)
            self.pair.ticked(self.now, self.now + HEARTBEAT)
            self.pair.wait(self.now)
            self.now = min(end, self.pair._due_ns + late_ns)

    def alone(self):
        """Return whether the node may decide alone as a holder, and as a claimant."""
        return (
            self.pair.alone(self.now, holding=True),
            self.pair.alone(self.now, holding=False),
        )


def test_silence_of_half_a_lease_holds_and_of_a_lease_claims():
    watched = Watched()
    watched.pair.on_envelope(envelope(beat()), watched.now)
    watched.pass_time(T // 2 - 1)
    assert watched.alone() == (False, False)
    watched.pass_time(1)
    assert watched.alone() == (True, False)
    watched.pass_time(KEPT - T // 2 - 1)
    assert watched.alone() == (True, False)
    watched.pass_time(1)
    assert watched.alone() == (True, True)


@pytest.mark.parametrize(
    ("said", "counts"),
    [
        ((beat(),), True),
        ((beat(votes=False),), False),
        ((beat(votes=False, active=1 << 40),), True),
        ((beat(votes=False), LeaseAccepted(1, 1 << 40, 5)), True),
        ((), True),
    ],
    ids=["voter", "starter", "open gate", "answer", "nothing"],
)
def test_who_counts_as_there(said, counts):
    watched = Watched()
    assert watched.alone() == (True, True)
    watched.pair.on_envelope(envelope(*said), watched.now)
    assert watched.alone() == ((False, False) if counts else (True, True))


def test_a_late_loop_begins_the_silence_anew():
    watched = Watched()
    watched.pass_time(60 * MS, late_ns=watched.pair.late_ns)
    assert watched.alone() == (True, True)
    watched.pass_time(60 * MS, late_ns=watched.pair.late_ns + 1)
    assert watched.alone() == (False, False)


def test_work_that_takes_long_begins_the_silence_anew():
    watched = Watched()
    watched.pair.turn(watched.now, votes=True)
    watched.pair.ticked(watched.now, watched.now + HEARTBEAT)
    watched.now += watched.pair.late_ns + 1
    watched.pair.wait(watched.now)
    assert watched.alone() == (False, False)


def test_a_late_node_outwaits_a_renewal_that_crossed_its_heartbeat():
    watched = Watched()
    watched.now += T
    sent_ns = watched.pair.late_ns
    read_ns = sent_ns + HEARTBEAT // 4 + watched.pair.late_ns
    watched.pass_time(read_ns + KEPT - 1)
    assert watched.alone() == (True, False)
    watched.pass_time(1)
    assert watched.alone() == (True, True)


def test_a_new_voter_claims_alone_two_leases_later():
    watched = Watched()
    watched.pair.turn(watched.now, votes=False)
    watched.pair.turn(watched.now, votes=True)
    watched.pass_time(VOTING - 1)
    assert watched.alone() == (True, False)
    watched.pass_time(1)
    assert watched.alone() == (True, True)


def test_the_gaps_of_a_claimant_are_no_silence_for_a_holder():
    for heartbeat_ms, lease_ms in ((20, 100), (10, 40), (5, 20), (25, 100)):
        timed = replace(PAIR, heartbeat_ns=heartbeat_ms * MS, lease_ns=lease_ms * MS)
        pair = PeerSilenceTimer(timed, START)
        gap_ns = timed.heartbeat_ns + 3 * pair.late_ns + timed.heartbeat_ns // 4
        assert pair.late_ns > 0
        assert gap_ns <= timed.lease_ns // 2


# ---- in the core --------------------------------------------------------------------------------


def test_own_vote_is_enough_for_an_unsynced_node_whose_peer_is_gone():
    alone = Alone()
    assert alone.core.view.counters["unsynced_claims"] == 1
    shut = [e for e in alone.run(20 * T) if isinstance(e, SetGate) and not e.announce_ns]
    assert not shut


@pytest.mark.parametrize(
    "event",
    [OwnFaults(frozenset({"lan"})), UnreadableDatagram()],
    ids=["carrier", "unreadable"],
)
def test_what_ends_being_alone_ends_the_lease(event):
    alone = Alone()
    begun = alone.now
    while alone.active:
        alone.core.handle(event, now_ns=alone.now)
        alone.run(HEARTBEAT)
        assert alone.now - begun <= T + HEARTBEAT
    assert alone.core.view.counters["leases_lost"] == 1


def test_unproven_words_of_a_voter_end_the_lease_and_of_a_starter_do_not():
    alone = Alone()
    for _ in range(10):
        alone.hears(beat(votes=False))
        alone.run(HEARTBEAT)
    assert alone.active
    for _ in range(7):
        alone.hears(beat())
        alone.run(HEARTBEAT)
    assert not alone.active


def test_a_node_that_cannot_write_stays_active_alone():
    alone = Alone()
    alone.core.handle(EraFailed(4, "disk full"), now_ns=alone.now)
    alone.run(2 * T)
    assert alone.active


def test_heavy_work_makes_no_lease_longer_than_silence_is_weighed_against():
    alone = Alone()
    alone.core.handle(HeavyWorkUntil(alone.now + 60_000 * MS), now_ns=alone.now)
    shut = [e.announce_ns - alone.now for e in alone.run(20 * T) if isinstance(e, SetGate)]
    assert shut, "it goes on renewing"
    assert alone.core.groups[1].gate_ns - alone.now <= T
    assert alone.core.view.lease_asked_ns(alone.now, opened=True) == T


def test_a_twin_is_no_silence():
    alone = Alone()
    for _ in range(7):
        twin = Peer(1, 99, BOTH).envelope(beat(), heard=[])
        alone.core.handle(EnvelopeReceived(1, twin), now_ns=alone.now)
        alone.run(HEARTBEAT)
    assert not alone.active


class Stopping(Alone):
    """A holder that is asked to stop after the given messages from its peer."""

    def __init__(self, *messages):
        super().__init__()
        self.epoch = self.core.groups[1].role.epoch
        self.receive(*messages)
        self.core.handle(StopRequested(), now_ns=self.now)

    def receive(self, *messages):
        heard = [SessionAck(1, self.core.view.sessions.own, True)]
        event = EnvelopeReceived(2, self.peer.envelope(*messages, heard=heard))
        return self.core.handle(event, now_ns=self.now)

    def may_exit(self):
        return self.core.may_exit(now_ns=self.now)


def test_a_stopping_holder_votes_until_its_peer_is_active():
    node = Stopping(beat())
    assert not node.active
    assert not node.may_exit()
    peer_epoch = node.epoch + 1
    assert sent(node.receive(Propose(1, peer_epoch, 1, T, False)), LeaseAccepted)
    assert not node.may_exit()
    node.receive(beat(active=peer_epoch))
    assert node.may_exit()


def test_a_stopping_holder_waits_for_at_most_a_lease():
    node = Stopping(beat())
    for _ in range(T // HEARTBEAT):
        assert not node.may_exit()
        node.run(HEARTBEAT)
        node.receive(beat())
    assert node.may_exit()


@pytest.mark.parametrize(
    "messages",
    [(), (beat(synced=False),), (beat(able=False),)],
    ids=["no heartbeat", "unsynced", "stopping too"],
)
def test_a_stopping_holder_does_not_wait_for_a_peer_that_is_not_ready(messages):
    assert Stopping(*messages).may_exit()


def test_a_majority_is_asked_of_anybody_else():
    core = LeaseCore(params(1, BOTH), era=3, era_durable=True, rng=Random(1), now_ns=START)
    for step in range(2000):
        core.tick(now_ns=START + step * 5 * MS)
    assert not core.groups[1].active
    assert core.view.counters["claims_started"] == 0


def test_upstream_checks_that_flap_are_no_news_of_the_peer():
    alone = Alone()
    for turn in range(20):
        unanswered = frozenset({(1, "lan")} if turn % 2 else ())
        alone.core.handle(OwnFaults(frozenset(), unanswered), now_ns=alone.now)
        alone.run(HEARTBEAT)
    assert alone.active
    both = OwnFaults(frozenset({"dmz"}), frozenset({(1, "lan")}))
    alone.core.handle(both, now_ns=alone.now)
    assert not alone.core.view.alone(1, alone.now, holding=True), "a carrier went as well"


def test_nodes_that_may_both_act_alone_hear_each_other_or_share_no_segment():
    names = frozenset("abcd")
    subsets = [frozenset(subset) for size in range(5) for subset in combinations(names, size)]
    ports = tuple((name, name) for name in names)
    for heartbeats, optional in product(subsets, repeat=2):
        weights = tuple((name, 0) for name in optional)
        group = GroupParams(1, (1, 2), ports, weights=weights, heartbeat_segments=heartbeats)
        damaged = [names - dead for dead in subsets if would_hear_peer(group, dead)]
        intact = [names - dead for dead in subsets if dead <= optional]
        assert frozenset() not in damaged
        for own, other in product(damaged, damaged + intact):
            assert own & other & heartbeats or not own & other
