"""Test which candidate claims a free group first, and how long an unsynced one waits."""

from random import Random

import pytest
from msgspec import structs
from msgspec.structs import replace

from cluster.lease.candidacy import (
    COLD_START_NS,
    LAST_RESORT_LEASES,
    UNSYNCED_LEASES,
    Candidacy,
    ConditionTimer,
    ranked_successors,
)
from cluster.lease.core import LeaseCore
from cluster.lease.events import GroupParams, SyncdMessageReceived
from cluster.lease.view import COUNTER_MAX
from cluster.lease.wire import AdvertisedVoters, Beat, GroupBeat, LeasePrepare
from hafw.base.human import make_epoch
from hafw.base.ipc.messages import NearlySynced, Placement, SyncBeacon
from hafw.config.sections import VoterSet
from tests.support.lease_fixture import HEARTBEAT, MS, START, VOTED, Bench, T, params, sent
from tests.support.ranking import rank

ORDER = (1, 2, 3)
WAIT = UNSYNCED_LEASES * T


@pytest.mark.parametrize(
    ("node", "alive", "synced", "place"),
    [
        (1, {2, 3}, {1, 2, 3}, 0),
        (2, {1, 3}, {1, 2, 3}, 1),
        (2, {3}, {2, 3}, 0),  # The first is gone.
        (1, {2, 3}, {2, 3}, 2),  # Synced nodes come first, in the group's order.
        (3, {1, 2}, {3}, 0),
        (2, {1, 3}, set(), 1),
        (3, set(), set(), 0),  # A node counts itself as alive.
    ],
)
def test_rank(node, alive, synced, place):
    assert rank(node, ORDER, alive=alive, synced=synced) == place


def test_patience_counts_only_without_a_break():
    patience = ConditionTimer(500)
    assert patience.expires_ns() is None
    patience.observe(True, 100)
    patience.observe(True, 400)
    assert patience.expires_ns() == 600
    patience.observe(False, 601)
    assert patience.expires_ns() is None
    patience.observe(True, 800)
    assert patience.expires_ns() == 1300


@pytest.mark.parametrize(
    ("node", "synced", "last", "place"),
    [
        (1, {1, 2, 3}, {1}, 2),  # A drained node ranks behind all other synced nodes.
        (2, {1, 2, 3}, {1}, 0),
        (1, {1}, {1}, 0),  # Being synced outranks being drained.
        (1, {1, 2, 3}, {1, 2, 3}, 0),
        (2, set(), {1}, 0),
    ],
)
def test_a_drained_node_ranks_behind_those_that_keep_the_flows(node, synced, last, place):
    assert rank(node, ORDER, alive={1, 2, 3}, synced=synced, last=last) == place


# ---- when to claim ------------------------------------------------------------------------------


class Free:
    """The candidacy of node 2, second in the order of a free group, with scripted peers."""

    def __init__(self, *, synced=True, lease_ns=T):
        settings = replace(params(2), lease_ns=lease_ns)
        core = LeaseCore(settings, era=3, era_durable=True, rng=Random(1), now_ns=START)
        self.now = START + 3000 * MS
        self.view = core.view
        self.voter = core.groups[1].acceptor
        self.candidacy = Candidacy(core.groups[1].params, core.view, self.voter)
        self.synced = synced
        seen = GroupBeat(1, 0, 0, 0, synced, synced, "")
        self.said = {1: seen, 9: structs.replace(seen, synced=False)}
        self.voters = {1: VOTED, 9: VOTED}

    def say(self, *nodes, **changes):
        for node in nodes or (1, 9):
            self.said[node] = structs.replace(self.said[node], **changes)

    def listen(self):
        """Deliver a heartbeat from each scripted peer, and a beacon from hafw-syncd."""
        for node, said in self.said.items():
            peer = self.view.peers[node]
            beat = Beat(3, True, node != 9, [said], [], self.voters[node], None)
            peer.take(beat, self.now, self.now)
            peer.heard_ns = self.now
        beacon = SyncBeacon(
            synced={1: self.synced}, reasons={}, applied=[], stale_entries=0
        )  # fmt: skip
        self.view.on_beacon(beacon, self.now)

    def claims_after(self, bound_ns=2 * WAIT):
        """Return the time until the node claims, or None if that exceeds `bound_ns`."""
        begun = self.now
        while self.now <= begun + bound_ns:
            self.listen()
            if self.candidacy.due(self.now, busy=False, retry_ns=0):
                return self.now - begun
            self.now += MS
        return None


def test_the_second_in_order_gives_the_first_a_heartbeat():
    assert Free().claims_after() == HEARTBEAT


def test_who_was_given_the_group_or_held_it_or_is_forced_claims_at_once():
    given = Free()
    given.voter.released, given.voter.released_to = True, 2
    assert given.claims_after() == 0
    restarted = Free()
    restarted.say(9, holder=2)
    assert restarted.claims_after() == 0, "voters count a lease of the process before"
    forced = Free()
    forced.candidacy.force(forced.now + 1)
    assert forced.claims_after() == 0


def test_whose_upstream_fails_is_not_waited_for():
    free = Free()
    free.say(1, upstream=False)
    assert free.claims_after() == 0


def test_nobody_claims_without_a_majority_that_acts_in_the_same_set():
    free = Free()
    free.voters = dict.fromkeys((1, 9), AdvertisedVoters(VOTED.id + 1, VOTED.members))
    assert free.claims_after() is None
    free.voters[9] = VOTED
    assert free.claims_after() == HEARTBEAT


def test_an_unsynced_node_gives_each_before_it_a_lease_and_not_for_ever():
    """The wait of a better-ranked node may start more than a heartbeat later."""
    assert Free(synced=False).claims_after() == WAIT + T
    first = Free(synced=False)
    first.say(1, upstream=False)
    assert first.claims_after() == WAIT
    alone = Free(synced=False)
    del alone.said[1]
    assert alone.claims_after() == WAIT
    despairing = Free(synced=False)
    despairing.say(1, synced=True)
    despairing.say(9, synced_seen=True)
    assert despairing.claims_after(2 * LAST_RESORT_LEASES * T) == LAST_RESORT_LEASES * T


def test_a_long_lease_delays_a_cold_start_only_while_a_gateway_may_have_flows():
    lease_ns = 10 * T
    whole_wait_ns = UNSYNCED_LEASES * lease_ns
    cold = Free(synced=False, lease_ns=lease_ns)
    assert cold.claims_after(2 * whole_wait_ns) == COLD_START_NS + lease_ns
    without_peer = Free(synced=False, lease_ns=lease_ns)
    del without_peer.said[1]
    assert without_peer.claims_after(2 * whole_wait_ns) == whole_wait_ns
    held_before = Free(synced=False, lease_ns=lease_ns)
    held_before.say(9, promised=make_epoch(1, 1, 1))
    assert held_before.claims_after(2 * whole_wait_ns) == whole_wait_ns + lease_ns


def test_an_unsynced_node_waits_for_as_long_as_a_majority_knows_of_nobody():
    for voters, silent, says in (
        (VOTED, False, {1: {"holder": 1}, 9: {"holder": 1}}),
        (AdvertisedVoters(VOTED.id + 1, VOTED.members), False, {9: {"synced_seen": True}}),
        (VOTED, True, {9: {"synced_seen": True}}),
    ):
        free = Free(synced=False)
        free.voters[1] = voters
        for node, changes in says.items():
            free.say(node, **changes)
        if silent:
            free.listen()
            free.now += 10 * HEARTBEAT
            del free.said[1]
        assert free.claims_after() is None, says
        free.voters[1] = VOTED
        free.say(9, holder=0, synced_seen=False)
        assert free.claims_after() == WAIT + T * (not silent), "it begins anew"


def test_the_wait_does_not_begin_while_somebody_is_active_or_the_own_voter_counts_a_lease():
    free = Free(synced=False)
    free.say(active=make_epoch(3, 7, 1))
    assert free.claims_after() is None
    free.say(active=0)
    assert free.claims_after() == WAIT + T
    free = Free(synced=False)
    del free.said[1]  # Node 1 held the group and died.
    free.voter.holder, free.voter.until_ns = 1, free.now + 2 * WAIT
    assert free.claims_after(2 * WAIT) is None
    waited = free.claims_after()
    assert waited is not None
    assert free.now - free.voter.until_ns == WAIT


def test_heirs_are_drained_last_and_sound_before_calm():
    group = GroupParams(1, (1, 2, 3))
    voters = VoterSet(id=1, members=(1, 2, 3))
    core = LeaseCore(
        replace(params(1, voters), groups=(group,)),
        era=3, era_durable=True, rng=Random(1), now_ns=START,
    )  # fmt: skip

    def hear(seq, *, sound):
        for node in (2, 3):
            said = GroupBeat(1, 0, 0, 0, True, True, "", upstream=node == sound)
            peer = core.view.peers[node]
            peer.take(Beat(3, True, True, [said], [], VOTED, None), seq, START)
            peer.heard_ns = START

    hear(1, sound=2)
    assert ranked_successors(core.view, group, START) == [2, 3]
    hear(2, sound=3)
    assert ranked_successors(core.view, group, START) == [3, 2]
    core.view.standing = Placement({}, [3], [])
    assert ranked_successors(core.view, group, START) == [2, 3]


def test_after_the_last_epoch_of_an_era_comes_the_next_era():
    free = Free()
    free.say(9, promised=make_epoch(3, COUNTER_MAX - 1, 9))
    free.listen()
    assert free.view.next_epoch(1, 0) == make_epoch(3, COUNTER_MAX, 2)
    free.say(9, promised=make_epoch(3, COUNTER_MAX, 9))
    free.now += 1
    free.listen()
    assert free.view.next_epoch(1, 0) is None, "not before the era is on disk"
    assert free.view.era_wanted == 4


def test_a_change_of_sync_is_told_before_the_next_heartbeat():
    bench = Bench()
    while not sent(bench.pass_time(MS), Beat):
        pass
    bench.pass_time(HEARTBEAT // 2)
    assert sent(bench.beacon(), Beat), "the first"
    bench.pass_time(HEARTBEAT // 2)
    assert sent(bench.beacon(), Beat) == [], "the same again"
    bench.synced = False
    [beat] = sent(bench.beacon(), Beat)
    assert not beat.groups[0].synced


@pytest.mark.parametrize(
    ("groups", "peer_synced", "waits_ns"),
    [({1}, False, HEARTBEAT), ({1}, True, HEARTBEAT + T), (set(), False, 5 * T)],
)
def test_nearly_synced_candidate_waits_only_for_a_synced_one(groups, peer_synced, waits_ns):
    bench = Bench()
    bench.synced = False

    def report(**state):
        message = SyncdMessageReceived(NearlySynced(frozenset(groups)))
        effects = bench.beacon() + bench.core.handle(message, now_ns=bench.now)
        effects += bench.beat(2, synced=peer_synced, **state)
        return effects + bench.beat(9, synced=peer_synced, holder=state.get("holder", 0))

    bench.pass_time(2100 * MS, lambda: report(active=make_epoch(3, 1, 2), holder=2))
    assert not sent(bench.pass_time(waits_ns - MS, report), LeasePrepare)
    assert sent(bench.pass_time(2 * MS, report), LeasePrepare)
