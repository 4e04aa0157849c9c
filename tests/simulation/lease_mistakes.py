"""Planted mistakes that the lease simulation must catch, and the faults that expose them."""

from __future__ import annotations

from contextlib import ExitStack, contextmanager

import msgspec

from cluster.lease.acceptor import Acceptor
from cluster.lease.burden import WeighedFault
from cluster.lease.candidacy import Candidacy
from cluster.lease.core import LeaseCore
from cluster.lease.events import LeaseParams, SetGate
from cluster.lease.fitness import FaultScale, FitnessTracker
from cluster.lease.ground import Quorum
from cluster.lease.group import GroupCore
from cluster.lease.handover import HandOver, HandOverTarget
from cluster.lease.proposer import ClaimPhase, Proposer
from cluster.lease.stand_in import StandIns
from cluster.lease.steady import SteadyState
from cluster.lease.tuning import LeaseLength
from cluster.lease.view import NodeView
from cluster.lease.voters import VoterChange
from cluster.lease.wire import Beat, Codec, LeaseAccepted, LeaseRelease, Message, Promise
from hafw.base.human import epoch_node, make_epoch
from tests.simulation import two_node_mistakes
from tests.simulation.lease_node import LEASE_NS, MS
from tests.simulation.runs import patched

FOCUS: dict[str, tuple[str, ...]] = {
    "grants_to_another": ("isolate", "cut_one_way", "deaf"),
    "era_not_persisted": ("all_restart",),
    "no_restart_wait": ("quick_restart", "quick_restart", "pause", "isolate", "cut_one_way"),
    "lease_from_receipt": ("slow_network", "isolate_holder"),
    "relative_deadline": ("late_effects", "pause"),
    "release_of_any_epoch": ("move", "move", "slow_network", "new_epoch"),
    "promise_forgotten": ("cut_one_way", "cut_one_way", "pause", "quick_restart"),
    "old_voters_accepted": ("leave_behind", "stale_voters"),
    "both_majorities_unasked": ("leave_behind",),
    "voters_without_wait": ("leave_behind", "change_voters"),
    "next_voters_replaced": ("rival_voters", "rival_voters", "isolate", "change_voters"),
    "holder_left_behind": ("slow_disk_in_a_change",),
    "rivals_stay": ("rival_voters", "rival_voters", "isolate"),
    "anybody_votes": ("change_voters", "isolate"),
    "voters_told_early": ("leave_behind", "crash_while_writing"),
    "loss_of_voters_unnoticed": ("lose_and_leave_behind", "change_voters"),
    "restarts_while_changing": ("leave_behind", "quick_restart"),
    "unsynced_at_once": ("power_cut", "unsynced"),
    "release_after_restart": ("kill_then_stop", "kill_then_stop", "pause"),
    "renewals_of_old_era_refused": ("slow_disk_and_restart",),
    "renewal_needs_a_disk": ("disks_break",),
    "claim_needs_no_disk": ("disks_break", "all_restart", "new_epoch", "isolate_holder"),
    "failed_disks_and_cuts": ("disks_break", "isolate_holder", "cut_one_way", "quick_restart"),
    "deaf": ("deaf", "unsynced", "kill"),
    "ballot_reused": ("kill", "isolate", "new_epoch"),
    "epoch_unchecked": ("cut_one_way", "slow_network", "clean_stop", "pause", "new_epoch"),
    "era_told_early": ("crash_while_writing",),
    "opened_before_position": ("move", "move", "carrier"),
    "drift_ignored": ("isolate_holder",),
    "voter_not_rejoined": ("lose_voters_in_turn",),
    "renewed_in_hand_over": ("move", "carrier"),
    "release_of_all_groups": ("moves_crossing", "move"),
    "votes_of_any_group": ("kill", "isolate", "moves_crossing"),
    "position_lost_on_the_wire": ("move",),
    "given_to_anybody": ("upstream",),
    "upstream_ignored": ("upstream",),
    "long_grant_cut_short": ("heavy", "heavy", "isolate_holder"),
    "long_accept_kept": ("heavy", "heavy", "move"),
    "long_lease_backdated": ("heavy_and_unheard",),
    "opening_unproven": ("carrier_as_it_opens", "slow_network", "cut_one_way", "power_cut"),
    "open_without_a_policy": ("cannot_forward",),
    "unfit_ignored": ("cannot_forward",),
    "release_untold": ("carrier_as_it_opens", "slow_network", "cut_one_way", "move"),
    "removed_group_forgotten": ("regroup", "reconfigure", "new_epoch"),
    "removed_gate_left_open": ("regroup", "move"),
    "release_while_open": ("slow_disk_and_restart", "new_epoch", "new_epoch", "new_epoch"),
}
"""For each mistake, the faults that expose it sooner than the full mix. Correct code must pass the
same schedules.
"""
COURSES = {
    "both_majorities_unasked": "rivals_in_halves",
    "drift_ignored": "isolate_slow_holder",
    "epoch_unchecked": "renewals_come_late",
    "era_told_early": "era_forgotten",
    "given_to_anybody": "no_upstream_anywhere",
    "grant_ends_with_its_group": "voters_regroup",
    "lease_from_receipt": "answers_late",
    "loss_of_voters_unnoticed": "two_sets_on_and_lost",
    "next_voters_replaced": "rival_comes_late",
    "old_voters_accepted": "two_sets_on",
    "promise_forgotten": "claim_stalls",
    "relative_deadline": "stored_late",
    "release_of_another_set_ignored": "move_between_sets",
    "release_of_any_epoch": "release_comes_late",
    "rival_that_lives_left": "rival_comes_late",
    "unfit_ignored": "unfit_in_the_calm",
    "unsynced_at_once": "power_cut_in_the_calm",
    "upstream_ignored": "no_upstream_in_the_calm",
    "voters_told_early": "two_sets_on_unwritten",
    "voters_without_wait": "two_sets_on_at_once",
    "votes_of_any_group": "new_epochs_of_a_deaf_holder",
}
"""For each mistake, the scenario in `lease_courses` that exposes it. Each is also a focus."""
FOCUS.update({course: (course,) for course in COURSES.values()})
PULSE_FOCUS = {
    "lost_pulses_unnoticed": ("cut_links",),
    "order_outlives_its_terms": ("move", "cannot_forward"),
    "pulse_lease_too_long": ("isolate_holder",),
    "pulse_without_majority": ("isolate_two",),
    "pulses_forgotten": ("isolate_holder", "pause"),
    "pulse_length_unagreed": ("isolate_holder",),
}
"""The focuses in which the nodes use pulses."""
TUNED_FOCUS = {
    "own_length_promised": ("isolate_holder",),
    "pulse_length_unagreed": ("isolate_holder",),
}
"""The focuses in which the length of leases changes."""
STAND_IN_FOCUS = {
    "stand_in_announces": ("pause",),
    "stand_in_unbounded": ("pause",),
    "stand_in_prolonged": ("cut_one_way",),
    "stand_in_despite_strict": ("pause",),
    "stand_in_without_a_policy": ("cannot_forward",),
    "stand_in_forgotten": ("isolate", "cut_one_way"),
    "windows_kept": ("cut_one_way", "isolate"),
}
"""The focuses in which BACKUPs suspect their holders."""
FOCUS.update(STAND_IN_FOCUS)
FOCUS.update(TUNED_FOCUS)
FOCUS.update(PULSE_FOCUS)
FOCUS.update(two_node_mistakes.FOCUS)
UP_TO_TWO = (0, 1, 2)
VOTER_FOCUS = {
    "anybody_votes": UP_TO_TWO,
    "both_majorities_unasked": UP_TO_TWO,
    "holder_left_behind": UP_TO_TWO,
    "loss_of_voters_unnoticed": UP_TO_TWO,
    "move_between_sets": (1,),
    "next_voters_replaced": UP_TO_TWO,
    "old_voters_accepted": UP_TO_TWO,
    "restarts_while_changing": UP_TO_TWO,
    "rival_comes_late": (1,),
    "rivals_in_halves": (1,),
    "rivals_stay": UP_TO_TWO,
    "two_sets_on": (2,),
    "two_sets_on_and_lost": (2,),
    "two_sets_on_at_once": (2,),
    "two_sets_on_unwritten": (2,),
    "voters_told_early": UP_TO_TWO,
    "voters_without_wait": UP_TO_TWO,
}
"""The focuses that change the voter set. They use five nodes; the values are the numbers of spares
to choose from.
"""
GROUPS_FOCUS = frozenset(
    ("new_epochs_of_a_deaf_holder", "release_of_all_groups", "votes_of_any_group")
)
"""The focuses that use two groups."""
WIRE_FOCUS = frozenset(("position_lost_on_the_wire",))
"""The focuses whose datagrams are sealed and opened."""
FOCUS_PACE = {
    **dict.fromkeys(PULSE_FOCUS, (1_500 * MS, 400 * MS)),
    **dict.fromkeys(two_node_mistakes.FOCUS, (800 * MS, 120 * MS)),
    "unsynced_at_once": (2_400 * MS, 1_100 * MS),
    "renewals_of_old_era_refused": (2_400 * MS, 1_100 * MS),
    "renewal_needs_a_disk": (2_400 * MS, 1_100 * MS),
    "era_told_early": (1_500 * MS, 150 * MS),
    "drift_ignored": (2_000 * MS, 200 * MS),
    "voter_not_rejoined": (2_400 * MS, 1_100 * MS),
    "lease_from_receipt": (1_000 * MS, 120 * MS),
    "both_majorities_unasked": (2_000 * MS, 500 * MS),
    "voters_without_wait": (1_500 * MS, 300 * MS),
    "next_voters_replaced": (1_500 * MS, 100 * MS),
    "anybody_votes": (700 * MS, 60 * MS),
    "old_voters_accepted": (2_000 * MS, 500 * MS),
    "voters_told_early": (2_000 * MS, 500 * MS),
    "loss_of_voters_unnoticed": (2_000 * MS, 500 * MS),
    "restarts_while_changing": (2_000 * MS, 300 * MS),
    "given_to_anybody": (2_000 * MS, 400 * MS),
    "unfit_ignored": (2_000 * MS, 800 * MS),
    "upstream_ignored": (2_000 * MS, 800 * MS),
    "holder_left_behind": (2_400 * MS, 1_100 * MS),
    "release_while_open": (700 * MS, 40 * MS),
    "answers_late": (400 * MS, 60 * MS),
    "claim_stalls": (500 * MS, 30 * MS),
    "era_forgotten": (700 * MS, 30 * MS),
    "isolate_slow_holder": (500 * MS, 60 * MS),
    "move_between_sets": (1_000 * MS, 100 * MS),
    "new_epochs_of_a_deaf_holder": (600 * MS, 150 * MS),
    "no_upstream_anywhere": (1_200 * MS, 60 * MS),
    "no_upstream_in_the_calm": (1_100 * MS, 60 * MS),
    "power_cut_in_the_calm": (1_100 * MS, 60 * MS),
    "release_comes_late": (700 * MS, 150 * MS),
    "renewals_come_late": (500 * MS, 60 * MS),
    "rival_comes_late": (700 * MS, 60 * MS),
    "rivals_in_halves": (700 * MS, 60 * MS),
    "stored_late": (500 * MS, 60 * MS),
    "two_sets_on": (1_200 * MS, 60 * MS),
    "two_sets_on_and_lost": (1_200 * MS, 60 * MS),
    "two_sets_on_at_once": (600 * MS, 60 * MS),
    "two_sets_on_unwritten": (1_200 * MS, 60 * MS),
    "unfit_in_the_calm": (1_100 * MS, 60 * MS),
}
"""How long the faults of a focus go on, and the mean gap between them."""


def _from_receipt(self, request, now_ns):
    return now_ns + self._view.params.shorter(LEASE_NS)


def _as_asked_now(self, request, now_ns):
    asked_ns = self._view.lease_asked_ns(now_ns, opened=True)
    return request.sent_ns + self._view.params.shorter(asked_ns)


_propose = Acceptor.propose


def _usual_grant(self, sender, ask, *, era, now_ns):
    usual = msgspec.structs.replace(ask, lease_ns=min(ask.lease_ns, LEASE_NS))
    return _propose(self, sender, usual, era=era, now_ns=now_ns)


def _all_accept_kept(self, _now_ns):
    return SetGate(self._group.params.index, 0, self._group.gate_ns)


def _release_anything(self, sender, release):
    if sender != self.holder:
        return False
    self.released, self.released_to = True, release.to
    return True


def _accept_blindly(self, sender, ask, *, era, now_ns):
    self.accepted_epoch, self.holder, self.opened = ask.epoch, sender, ask.opened
    self.released = False
    self.until_ns = now_ns + self._params.longer(ask.lease_ns)
    return LeaseAccepted(group=ask.group, epoch=ask.epoch, request=ask.request)


def _at_once(self, now_ns, free_since_ns, retry_ns):
    return max(free_since_ns, retry_ns)


def _release_while_open(self, *, retry_ns):
    claim = self.claim
    assert claim is not None
    self.claim = None
    self.retry_ns = max(self.retry_ns, retry_ns)
    return self.give_up(self.held.epoch if self.held is not None else claim.epoch)


def _release_after_restart(self, *, retry_ns):
    claim = self.claim
    assert claim is not None
    self.claim = None
    self.retry_ns = max(self.retry_ns, retry_ns)
    if claim.phase is ClaimPhase.PREPARE or self.held is not None:
        return []
    return self.give_up(claim.epoch)


def _same_epoch(self, group, floor):
    return make_epoch(self.era, 1, self.params.node_id)


def _new_majority(self, follows, now_ns):
    told = {peer.node_id for peer in self._advertisers(follows, now_ns)}
    told.add(self._view.params.node_id)
    return len(told.intersection(follows.members)) >= follows.majority


def _highest(self):
    if self.rival is None or self.next is None:
        return None
    return max(self.rival, self.next, key=lambda voters: voters.members)


def _votes_anyway(self, now_ns):
    return self.era_durable and now_ns >= self.votes_from_ns


def _counts_anybody(self, granted, **_facts):
    return 2 * len(granted) > len(self.voters)


def _waives_for_all(self, _ask, now_ns):
    return self.may_renew(now_ns)


def _in_any_set(self, peer):
    return peer.node_id in self.voters.members


def _refuses_no_epoch(self, sender, epoch, *, era, now_ns):
    return self.blocks(sender, now_ns) > 0


def _refuses_old_era(self, sender, epoch, *, era, now_ns):
    return epoch >> 40 < era or epoch < self.promised or self.blocks(sender, now_ns) > 0


_ON_MESSAGE = LeaseCore._on_message
_OPEN = Codec.open


def _release_all(self, sender, message, seq, now_ns):
    if isinstance(message, LeaseRelease):
        for group in self.groups.values():
            if group.acceptor.holder == sender:
                group.acceptor.released, group.acceptor.released_to = True, message.to
    return _ON_MESSAGE(self, sender, message, seq, now_ns)


def _count_for_all(self, sender, message, seq, now_ns):
    effects = []
    if isinstance(message, Promise | LeaseAccepted):
        for index, group in self.groups.items():
            claim = group.proposer.claim or group.proposer.held
            if index == message.group or claim is None:
                continue
            changes: dict[str, int] = {"group": index, "epoch": claim.epoch}
            if isinstance(message, LeaseAccepted):
                changes["request"] = next(reversed(claim.requests), 0)
            other: Message = msgspec.structs.replace(message, **changes)
            effects += _ON_MESSAGE(self, sender, other, seq, now_ns)
    return effects + _ON_MESSAGE(self, sender, message, seq, now_ns)


def _without_position(self, datagram):
    sender, envelope = _OPEN(self, datagram)
    messages: list[Message] = []
    for message in envelope.messages:
        match message:
            case LeaseRelease():
                messages.append(msgspec.structs.replace(message, position=None))
            case Promise():
                messages.append(msgspec.structs.replace(message, given=None))
            case _:
                messages.append(message)
    return sender, msgspec.structs.replace(envelope, messages=messages)


def _releases_unopened(self, sender, release):
    if epoch_node(release.epoch) != sender:
        return False
    self._dead_epoch = max(self._dead_epoch, release.epoch)
    if release.epoch != self.accepted_epoch:
        return False
    self.released, self.released_to = True, release.to
    return True


def _heard_active(self, given, claim):
    return given.epoch in (claim.succeeds, self._role.epoch)


def _any_heirs(self, heirs, now_ns):
    return heirs


def _weighs_nothing(self, why):
    return WeighedFault(why.code, why, weight=0)


def _store_always(self, deadline_ns):
    self.gate_ns = deadline_ns
    return [SetGate(self.params.index, deadline_ns, deadline_ns)]


_ADD_GROUP = LeaseCore._add_group
_WITHDRAW = GroupCore.withdraw


def _add_afresh(self, params):
    if (removed := self._removed.pop(params.index, None)) is not None:
        self._acceptors.remove(removed.acceptor)
    return _ADD_GROUP(self, params)


def _add_without_grant(self, params):
    group = _ADD_GROUP(self, params)
    group.acceptor.until_ns = 0
    return group


def _withdraw_open(self, now_ns):
    return [effect for effect in _WITHDRAW(self, now_ns) if not isinstance(effect, SetGate)]


MISTAKES: dict[str, str] = {
    "lost_pulses_unnoticed": "a node rests on although no pulse arrives",
    "order_outlives_its_terms": "native code goes on renewing after the core has closed the gate",
    "pulse_lease_too_long": "the holder uses the grant of a pulse for longer than it lasts",
    "pulse_without_majority": "one voter's pulse renews a lease",
    "pulses_forgotten": "a voter forgets what it has granted by pulses",
    "own_length_promised": "a voter promises the fixed lease, and not the one that was requested",
    "pulse_length_unagreed": "each node takes a pulse to mean the lease that it wants itself",
    "stand_in_announces": "a stand-in opens its announce deadline too",
    "stand_in_unbounded": "a stand-in outlasts the election by several leases",
    "stand_in_prolonged": "a stand-in that is not elected renews its deadline",
    "stand_in_despite_strict": "a BACKUP stands in whatever the quorum is",
    "stand_in_without_a_policy": "a BACKUP stands in although it is unfit",
    "stand_in_forgotten": "a BACKUP reports its stand-in only while that is open",
    "windows_kept": "a holder ignores a stand-in that has ended",
    "renewal_needs_a_disk": "a voter that cannot store its era renews no lease",
    "claim_needs_no_disk": "the era is waived for new leases too",
    "no_restart_wait": "a restarted voter votes at once",
    "lease_from_receipt": "the lease counts from when the grant came, not from the request",
    "relative_deadline": "the gate takes durations instead of absolute deadlines",
    "grants_to_another": "a voter grants while its grant to another node runs",
    "era_not_persisted": "the era is the same after each start",
    "old_voters_accepted": "messages that name another voter set are acted on",
    "unsynced_at_once": "an unsynced candidate claims without patience or rank",
    "release_of_any_epoch": "a release frees a later lease of the same node",
    "promise_forgotten": "a voter accepts below what it promised and granted",
    "release_while_open": "a dropped second claim releases the lease of the open gate",
    "release_after_restart": "a restarted node releases voters its predecessor's open gate needs",
    "renewals_of_old_era_refused": "a voter that learned a higher era refuses renewals",
    "ballot_reused": "a node claims again with the ballot of its last claim",
    "epoch_unchecked": "a voter grants below what it has promised",
    "era_told_early": "an era is answered in before it is durable",
    "opened_before_position": "the target of a move opens before it applied the position",
    "drift_ignored": "holder and voters count a lease alike, as if clocks did not drift",
    "voter_not_rejoined": "a holder never claims anew for a voter that started since",
    "renewed_in_hand_over": "renewals open announce again while the position is awaited",
    "both_majorities_unasked": "a voter set comes into force by a majority of the new set alone",
    "voters_without_wait": "a voter set comes into force as soon as both majorities have it",
    "next_voters_replaced": "another next set takes the place of the one stored",
    "rival_that_lives_left": "a higher rival is stored although ours may have its majority",
    "release_of_another_set_ignored": "a release is acted on in the voter set of its sender alone",
    "rivals_stay": "no node ever leaves the next set that it has stored for a rival",
    "holder_left_behind": "a voter set comes into force whether its holder can follow or not",
    "anybody_votes": "newcomers vote, and are counted, before their set is in force",
    "voters_told_early": "a next set is told before it is durable",
    "loss_of_voters_unnoticed": "a node without its voters file goes on with the founders",
    "release_of_all_groups": "a release of one group frees the sender's other groups, too",
    "votes_of_any_group": "a vote for one group counts for the others, too",
    "position_lost_on_the_wire": "the decoder drops the position of a release",
    "given_to_anybody": "a holder without an upstream gives to nodes that have none either",
    "upstream_ignored": "a holder without an upstream keeps its group",
    "open_without_a_policy": "renewals open the gate although no policy is in the kernel",
    "unfit_ignored": "a holder that cannot forward keeps its group",
    "long_grant_cut_short": "a voter counts every grant as a usual lease, long ones too",
    "long_lease_backdated": "a usual lease that was granted counts as long once the work begins",
    "long_accept_kept": "the accept that a long lease opened outlasts a usual one in a move",
    "opening_unproven": "a release whose epoch nobody heard ACTIVE is no reason to wait",
    "release_untold": "voters do not tell of a release that its target may not have heard",
    "removed_group_forgotten": "a group that is added again starts with a new acceptor",
    "grant_ends_with_its_group": "a voter's grant ends when the group leaves its file",
    "removed_gate_left_open": "a holder releases a removed group without closing its gate",
    **two_node_mistakes.MISTAKES,
}


def _assess_until_ordered(self, now_ns, assess=SteadyState._assess):
    return self._situation if self.renewer else assess(self, now_ns)


def _promises_fixed_length(self, sender, ask, propose=Acceptor.propose, **arguments):
    fixed = msgspec.structs.replace(ask, lease_ns=self._params.lease_ns)
    return propose(self, sender, fixed, **arguments)


def _keeps_own_target(self, _targets, agree=LeaseLength.agree):
    agree(self, {self._params.node_id: self.tuner.wanted})


def _terms_without_length(self, epochs, _lease_ns, terms=SteadyState._terms):
    return terms(self, epochs, 0)


def _stand_in_with(gate_for):
    """Return a replacement for `StandIns._begin` that stores other deadlines."""
    begin = StandIns._begin

    def changed(*arguments):
        gate, *others = begin(*arguments)
        return [SetGate(gate.group, *gate_for(gate.accept_ns)), *others]

    return changed


def _prolongs(self, group, own, now_ns):
    own.until_ns = now_ns + LEASE_NS
    return [SetGate(group.params.index, 0, own.until_ns)]


def _forgets_at_once(self, group, _own, _now_ns):
    del self.own[group.params.index]
    return [SetGate(group.params.index, 0, 0)]


def _ignores_the_file(self, event, now_ns, on_silent=StandIns.on_silent):
    for group in self._groups.values():
        group.params = msgspec.structs.replace(group.params, no_stand_in=None)
    return on_silent(self, event, now_ns)


def _watches_any(self):
    return {
        group.role.holder: 0 for group in self._groups.values()
    }.keys() & self._view.peers.keys()


def _order_with(**changes):
    order = SteadyState._order
    return lambda *arguments: msgspec.structs.replace(order(*arguments), **changes)


@contextmanager
def planted(mistake, world=None):
    """Patch one mistake into the code. Mistakes of the shell are switched on in `world`."""
    if world is not None:
        world.no_restart_wait = mistake in ("no_restart_wait", "partner_votes_at_once")
        world.relative_deadlines = mistake == "relative_deadline"
        world.forget_era = mistake == "era_not_persisted"
        world.era_told_early = mistake == "era_told_early"
        world.voters_told_early = mistake == "voters_told_early"
        world.loss_of_voters_unnoticed = mistake == "loss_of_voters_unnoticed"
    patches: dict[str, tuple[type, str, object]] = {
        "lease_from_receipt": (Proposer, "deadline_of", _from_receipt),
        "long_grant_cut_short": (Acceptor, "propose", _usual_grant),
        "long_lease_backdated": (Proposer, "deadline_of", _as_asked_now),
        "long_accept_kept": (HandOver, "_close_announce", _all_accept_kept),
        "grants_to_another": (Acceptor, "blocks", lambda _self, _node, _now: 0),
        "old_voters_accepted": (LeaseCore, "_same_voters", lambda _self, _envelope: True),
        "unsynced_at_once": (Candidacy, "_due_ns", _at_once),
        "release_of_any_epoch": (Acceptor, "release", _release_anything),
        "promise_forgotten": (Acceptor, "propose", _accept_blindly),
        "release_after_restart": (Proposer, "drop", _release_after_restart),
        "renewals_of_old_era_refused": (Acceptor, "_refuses", _refuses_old_era),
        "release_while_open": (Proposer, "drop", _release_while_open),
        "claim_needs_no_disk": (NodeView, "waives_era", _waives_for_all),
        "ballot_reused": (NodeView, "next_epoch", _same_epoch),
        "epoch_unchecked": (Acceptor, "_refuses", _refuses_no_epoch),
        "opened_before_position": (NodeView, "applied", lambda _self, _position: True),
        "drift_ignored": (LeaseParams, "shorter", lambda _self, duration_ns: duration_ns),
        "voter_not_rejoined": (GroupCore, "_reclaim_if_refused", lambda _self, _now_ns: []),
        "both_majorities_unasked": (VoterChange, "_both_majorities", _new_majority),
        "voters_without_wait": (VoterChange, "_old_leases_ns", lambda _self, _now_ns: 0),
        "next_voters_replaced": (VoterChange, "_free", lambda _self: True),
        "rival_that_lives_left": (VoterChange, "_winning_rival", _highest),
        "release_of_another_set_ignored": (
            LeaseCore,
            "_holds_in_any_set",
            lambda _self, message: isinstance(message, Beat),
        ),
        "rivals_stay": (VoterChange, "_winning_rival", lambda _self: None),
        "holder_left_behind": (VoterChange, "_is_held_up", lambda *_: False),
        "anybody_votes": (NodeView, "counts", lambda _self, _node: True),
        "renewed_in_hand_over": (HandOver, "gate_frozen", property(lambda _self: False)),
        "release_of_all_groups": (LeaseCore, "_on_message", _release_all),
        "votes_of_any_group": (LeaseCore, "_on_message", _count_for_all),
        "position_lost_on_the_wire": (Codec, "open", _without_position),
        "given_to_anybody": (HandOver, "_lighter_heirs", _any_heirs),
        "upstream_ignored": (HandOver, "_lighter_heirs", lambda *_: []),
        "open_without_a_policy": (GroupCore, "store_gate", _store_always),
        "unfit_ignored": (FaultScale, "found", _weighs_nothing),
        "opening_unproven": (HandOverTarget, "_is_latest", _heard_active),
        "release_untold": (GroupCore, "_learn", lambda _self, _promise: None),
        "removed_group_forgotten": (LeaseCore, "_add_group", _add_afresh),
        "grant_ends_with_its_group": (LeaseCore, "_add_group", _add_without_grant),
        "removed_gate_left_open": (GroupCore, "withdraw", _withdraw_open),
        "lost_pulses_unnoticed": (SteadyState, "deadline", lambda _self, first_ns: first_ns),
        "order_outlives_its_terms": (SteadyState, "_assess", _assess_until_ordered),
        "pulse_lease_too_long": (SteadyState, "_order", _order_with(usable_ns=LEASE_NS + 10 * MS)),
        "pulse_without_majority": (SteadyState, "_order", _order_with(votes_needed=1)),
        "pulses_forgotten": (Acceptor, "extend", lambda *_: None),
        "own_length_promised": (Acceptor, "propose", _promises_fixed_length),
        "pulse_length_unagreed": (LeaseLength, "agree", _keeps_own_target),
        "stand_in_announces": (StandIns, "_begin", _stand_in_with(lambda ns: (ns, ns))),
        "stand_in_unbounded": (
            StandIns,
            "_begin",
            _stand_in_with(lambda ns: (0, ns + 5 * LEASE_NS)),
        ),
        "stand_in_prolonged": (StandIns, "_close", _prolongs),
        "stand_in_despite_strict": (StandIns, "on_silent", _ignores_the_file),
        "stand_in_without_a_policy": (StandIns, "_is_successor", lambda self, *_: not self.own),
        "stand_in_forgotten": (StandIns, "_close", _forgets_at_once),
        "windows_kept": (StandIns, "_take_back", lambda *_: []),
        **two_node_mistakes.PATCHES,
    }
    with ExitStack() as stack:
        if mistake in patches:
            stack.enter_context(patched(*patches[mistake]))
        if mistake == "pulse_length_unagreed":  # The terms would keep the nodes from resting.
            stack.enter_context(patched(SteadyState, "_terms", _terms_without_length))
        if mistake == "stand_in_despite_strict":
            stack.enter_context(patched(StandIns, "watched", _watches_any))
        if mistake == "stand_in_prolonged":  # It would first end by itself.
            stack.enter_context(
                patched(StandIns, "_begin", _stand_in_with(lambda ns: (0, ns + MS)))
            )
        if mistake == "old_voters_accepted":
            stack.enter_context(patched(NodeView, "in_set", _in_any_set))
        if mistake == "given_to_anybody":  # The shortcut for equal faults would hide it.
            stack.enter_context(patched(NodeView, "all_share", lambda *_: False))
        if mistake in ("renewal_needs_a_disk", "renewals_of_old_era_refused"):
            stack.enter_context(patched(NodeView, "waives_era", lambda *_: False))
        if mistake == "claim_needs_no_disk":
            stack.enter_context(patched(NodeView, "may_vote", NodeView.may_renew))
        if mistake == "opening_unproven":
            stack.enter_context(patched(Acceptor, "release", _releases_unopened))
        if mistake == "anybody_votes":
            stack.enter_context(patched(NodeView, "may_vote", _votes_anyway))
            stack.enter_context(patched(Quorum, "is_met", _counts_anybody))
        if mistake == "carrier_ignored":
            stack.enter_context(patched(FitnessTracker, "has_only_dead_ports", lambda *_: False))
        if mistake == "drift_ignored":
            exact = (LeaseParams, "longer", lambda _self, duration_ns: duration_ns)
            stack.enter_context(patched(*exact))
        if mistake == "release_after_restart":
            # The mistake is harmless if voters distinguish a node's processes.
            stack.enter_context(patched(GroupCore, "_is_another_process", lambda *_: False))
        yield
