r"""Let the last gateway keep forwarding, with a vote that another voter has pledged to it. Pure.

Of two or three voters, one may *pledge* its vote to a gateway. Every majority then includes that
gateway, so its own vote is enough: it is the *sole* voter (ADR 0014). A pledge is made for one
*term*, a number that the gateway stores and raises to give the pledge back. ::

    gateway   asks(t)                        sole ... stores t + 1, waits   shows t + 1
    voter        \-> stores, waits, shows(t) -/                                \-> free

Safety rests on these rules, and not on when a pledge is requested or given back:

1. A pledged voter grants only to its gateway. For its own leases, its vote counts only together
   with the gateway's (`Quorum.is_met`).
2. It shows the pledge only when that is on its disk, and its earlier grants to others have ended.
3. A gateway counts only a pledge for its current term.
4. It shows a higher term only when that is on its disk, and the leases that it held alone have
   ended. Only a higher term frees the voter, or a gateway that can no longer count pledges.
   Until it shows that term, it may go back to the earlier one and count the pledge again.
5. Promises and the era move with the vote, in both directions, so that epochs still grow.
6. Neither node stores a next voter set while the pledge lasts, and no pledge begins during a
   change. No other set can therefore take effect, and a later set shows that the pledge is over.
7. A node that has lost its files may have forgotten a pledge. Beside a sole voter it does not
   found set 1, and it votes again only after it has pledged itself to that node.

An operator can also make a gateway the sole voter without a pledge (ADR 0014). That is safe only
if no other gateway forwards, and it ends as soon as the gateway reaches a majority.

With `quorum: fallback`, a sole voter whose witness is absent pledges its own vote in return
(ADR 0014). A gateway that both gives and counts a pledge is *paired*. It follows the rules of
`cluster.lease.two_node` and ignores the witness. Each of the two pledges follows the rules above.

`take-over` does that too, and a gateway that lacks votes does what an operator would (ADR 0073).
Its partner must have been silent on every path, and a look must find a neighbour but no VIP
(`cluster.lease.look`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from msgspec.structs import replace

from cluster.lease.absence import AbsenceTimers
from cluster.lease.acceptor import Acceptor
from cluster.lease.events import Effect, LogEvent, PledgeParams, PledgeRecord
from cluster.lease.ground import OWN_VOTE_SUFFICES, WITHOUT_CONSENT, Ground, ground_of
from cluster.lease.group import GroupCore
from cluster.lease.look import SILENT_LEASES
from cluster.lease.two_node import PeerSilenceTimer
from cluster.lease.view import COUNTER_MAX, REACHABLE_BEATS, NodeView, PeerView
from cluster.lease.voters import VoterChange
from cluster.lease.wire import NO_PLEDGE, TERM_MAX, PledgeReport
from hafw.base.human import make_epoch

VOTER_COUNTS = (2, 3)
"""The sizes of the voter sets in which a gateway and one pledge are a majority."""
REDUNDANT_VOTERS = 3
"""With fewer voters present, a majority survives no loss, and so a pledge is wanted."""


class Pledges:
    """One node's part in pledges, both as the voter that gives one and as the gateway."""

    def __init__(
        self,
        params: PledgeParams,
        view: NodeView,
        groups: Mapping[int, GroupCore],
        acceptors: Sequence[Acceptor],
        voters: VoterChange,
        now_ns: int,
    ) -> None:
        self._params = params
        self._view = view
        self._groups = groups
        self._acceptors = acceptors
        self._voters = voters
        self._own = view.params.node_id
        stored = voters.record.pledge
        self._term = stored.term
        self._giver = stored.giver
        """The voter whose pledge this node counts, or 0."""
        self._pledged_to = stored.to
        self._asks = False
        self._wants_back = False
        self._commanded = False
        """True if an operator has forced this process, and not only an earlier one."""
        self._by_wire = False
        """True if this process has forced itself (ADR 0073). That is never stored."""
        self._grants_end_ns = view.votes_from_ns
        """When the grants from before this node's pledge end, or 0 once they have ended."""
        self._leases_end_ns = view.votes_from_ns if stored.term > 1 else 0
        """When the leases of earlier terms end, or 0 once they have ended."""
        self._reserve: PledgeRecord | None = None
        """The pledge that this node no longer counts, until it shows the next term."""
        self._renewals = 0
        """How often this node's leases had been renewed at the last review of the reserve."""
        self._absences = AbsenceTimers(params.absent_ns, now_ns)
        self._last_partner = params.partner
        """The partner, also after the fallback was turned off: a survivor must keep forwarding."""
        self._unverified_ns = dict.fromkeys(view.peers, now_ns)
        """When each peer may last have sent a datagram that could not be verified."""
        self._leaving_ns: int | None = None
        self._review_ns = now_ns
        self._drop_outdated()
        self._publish(now_ns)

    # ---- for the core -------------------------------------------------------------------------

    def wake(self) -> None:
        """Make the next tick review the pledges. Otherwise that happens once per heartbeat."""
        self._review_ns = 0

    def configure(self, params: PledgeParams) -> None:
        """Turn the fallback on or off. Pledges are still made and ended only by the rules."""
        self._params = params
        self._last_partner = params.partner or self._last_partner
        self.wake()

    def on_unverified(self, sender: int, now_ns: int) -> None:
        """Record a sign of life from a peer whose session is not verified."""
        self._unverified_ns[sender] = now_ns

    def on_unreadable(self, now_ns: int) -> None:
        """Record a datagram that may be the partner's, with another key."""
        self._unverified_ns = dict.fromkeys(self._view.peers, now_ns)

    def tick(self, now_ns: int) -> list[Effect]:
        """Take the next step, and return the changes to log. `VoterChange` writes the file."""
        view = self._view
        effects: list[Effect] = []
        if view.pledge.falls_back and self._finds_partner_gone(now_ns):
            # The permission ends at once if this node's freed vote completes a majority.
            self._run_alone(by_wire=True)
            effects.append(LogEvent("took_over_alone"))
        if now_ns < self._review_ns and not view.stopping and self._reserve is None:
            return effects
        self._review_ns = now_ns + view.params.heartbeat_ns // 2
        contacts = self._contacts(now_ns)
        present = [peer for peer in contacts if self._is_present(peer)]
        self._observe(contacts, present, now_ns)
        self._drop_outdated()
        self._act_as_voter(contacts, now_ns)
        self._act_as_gateway(contacts, present, now_ns)
        before = view.pledge
        self._publish(now_ns)
        if view.pledge == before:
            return effects
        view.beat_soon = True
        return effects + _changes_to_log(before, view.pledge)

    def deadline(self) -> int | None:
        """Return when a lease will need the pledge that is being given back, or None."""
        if self._reserve is None:
            return None
        leases = [group.proposer.held for group in self._groups.values()]
        margin_ns = self._view.params.heartbeat_ns // 2
        return min((lease.deadline_ns - margin_ns for lease in leases if lease), default=None)

    def force_refusal(self, now_ns: int) -> str:
        """Return why an operator may not make this node the sole voter, or an empty string."""
        view = self._view
        if not view.params.gateway:
            return "it is a witness"
        if not view.is_voter:
            return "it is not a voter"
        if not (view.era_durable or view.params.longest_is_stored):
            return "it cannot write its longer lease.lease_ms to disk"
        if view.stopping or now_ns < view.votes_from_ns:
            return "its hafw-leased is starting or stopping"
        for peer in view.alive_peers(now_ns):
            for beat in peer.groups.values():
                holder = peer.node_id if beat.active else beat.holder
                if holder not in (0, self._own):
                    return f"{view.params.label(holder)} is ACTIVE"
        present = [peer for peer in self._contacts(now_ns) if self._is_present(peer)]
        ready = [peer.node_id for peer in present]
        if view.may_vote(now_ns):
            ready.append(self._own)
        if view.ground not in OWN_VOTE_SUFFICES and view.quorum.is_met(ready):
            return "it reaches a majority of the voters"
        return ""

    def force(self) -> None:
        """Make this node the sole voter on an operator's word, without waiting for the disk."""
        self._view.voters_lost = False
        self._commanded = True
        self._store(replace(self._wanted, forced=True))
        self._run_alone(by_wire=False)

    def _run_alone(self, *, by_wire: bool) -> None:
        """Take this node's vote back and be the sole voter, on a look or an operator's word."""
        self._by_wire = by_wire
        self._pledged_to = 0
        self._store(replace(self._wanted, to=0, to_term=0))
        self._forget_history()
        self.wake()

    def leave(self, now_ns: int) -> None:
        """Tell the peers that this node is stopping, so that they can ask for its vote."""
        if self._leaving_ns is None:
            self._leaving_ns = now_ns

    def may_exit(self, now_ns: int) -> bool:
        """Return True if a stopping node has handed over what the others need, or time is up."""
        view = self._view
        since_ns = self._leaving_ns
        if since_ns is None or not (self._is_enabled() and view.may_renew(now_ns)):
            return True
        staying = [peer for peer in self._contacts(now_ns) if not peer.pledge.leaving]
        if now_ns >= since_ns + self._longest_stay_ns(staying):
            return True
        is_writing = self._wanted != self._voters.record.pledge
        if is_writing or self._leases_end_ns:
            return bool(self._voters.error)
        lingers = now_ns < since_ns + self._params.linger_ns
        if self._pledged_to and lingers and view.alive(self._pledged_to, now_ns):
            return False  # If the whole cluster is stopping, the pledge is about to come back.
        if not any(map(_can_serve, staying)):
            return True
        # Of two nodes that stop at once, at least one learns of the other by waiting for this.
        if any((peer.echoed_ns or 0) < since_ns for peer in staying):
            return False
        if asking := [peer for peer in staying if peer.pledge.asks]:
            return any(peer.ground in OWN_VOTE_SUFFICES for peer in asking)
        free = [peer for peer in staying if peer.votes and peer.pledge.to != self._own]
        return len(free) >= view.majority or not any(peer.able for peer in staying)

    def _longest_stay_ns(self, staying: list[PeerView]) -> int:
        """Return how long this stopping node waits: long only if its exit would stop a gateway."""
        free = [peer for peer in staying if peer.votes and peer.pledge.to != self._own]
        if len(free) >= self._view.majority or any(peer.pledge.sole for peer in staying):
            return self._params.leave_ns_max
        for peer in staying:
            can_help = peer.pledge.to in (0, self._own) and self._pledged_to in (0, peer.node_id)
            if can_help and _can_serve(peer) and self._may_need_vote(peer):
                return self._params.needed_ns_max
        return self._params.leave_ns_max

    def _may_need_vote(self, peer: PeerView) -> bool:
        """Return False if a gateway knows of this node's stop, and does not want its vote.

        The gateway may reach a voter that this node cannot. Otherwise it asks at once, unless an
        earlier pledge or a change of the voters has to end first.
        """
        if peer.beat is None or (peer.echoed_ns or 0) < (self._leaving_ns or 0):
            return True
        is_changing = peer.beat.next is not None or not self._voters.is_stable
        return is_changing or peer.pledge.is_engaged or self._view.pledge.is_engaged

    # ---- facts --------------------------------------------------------------------------------

    @property
    def _wanted(self) -> PledgeRecord:
        """What the voters file holds, or will hold after the pending write."""
        return self._voters.pledge

    def _store(self, record: PledgeRecord) -> None:
        """Have the record written to the voters file."""
        self._voters.store_pledge(replace(record, voters_id=self._view.voters.id))

    def _is_forced(self) -> bool:
        """Return True if an operator or a look lets this node run alone without a pledge."""
        return self._wanted.forced or self._by_wire

    def _is_sole(self) -> bool:
        """Return True if this node counts a pledge, or an operator has forced it."""
        return bool(self._giver) or self._is_forced()

    def _is_diskless(self) -> bool:
        """Return True if this node claims without a stored era.

        The voters file is not enough for that: it may name an emergency that has long ended.
        """
        return self._commanded and self._wanted.forced and not self._view.era_durable

    def _is_enabled(self) -> bool:
        """Return True if the voter set and all nodes allow pledges."""
        view = self._view
        return self._wanted.agreed and view.is_voter and len(view.voters.members) in VOTER_COUNTS

    def _contacts(self, now_ns: int) -> list[PeerView]:
        """Return the other voters of this node's set that acknowledge its heartbeats."""
        view = self._view
        since_ns = now_ns - view.step_ns - view.params.heartbeat_ns
        return [
            peer
            for peer in view.peers.values()
            if peer.echoed_ns is not None and peer.echoed_ns >= since_ns and view.in_set(peer)
        ]

    def _is_present(self, peer: PeerView) -> bool:
        """Return True if a contact could vote for this node, and is not stopping."""
        return peer.votes and not peer.pledge.leaving and peer.pledge.to in (0, self._own)

    def _observe(self, contacts: list[PeerView], present: list[PeerView], now_ns: int) -> None:
        """Record when the voters were last present, and whether all nodes allow pledges."""
        view = self._view
        others = set(view.voters.members) - {self._own} if view.is_voter else set()
        self._absences.update(others, {peer.node_id for peer in present}, now_ns)
        for peer in contacts:
            orders = (group.order for group in view.params.groups)
            if peer.pledge.leaving and any(peer.node_id in order for order in orders):
                self._absences.allow(peer.node_id, self._params.reboot_ns)
        agreed = self._wanted.agreed or len(contacts) + 1 == len(view.voters.members)
        for peer in contacts:
            if _vouches(peer):
                agreed = True
                if peer.pledge.sole:
                    self._absences.stop_waiting()
        agreed = agreed and self._params.enabled and self._peers_are_willing()
        if agreed != self._wanted.agreed and view.is_voter:
            self._voters.store_pledge(replace(self._wanted, agreed=agreed))

    def _peers_are_willing(self) -> bool:
        """Return False if a peer's last heartbeat came from a node that allows no pledges."""
        return all(peer.pledge.willing for peer in self._view.peers.values() if peer.beat)

    def _publish(self, now_ns: int) -> None:
        """Make this node vote by its present state."""
        view = self._view
        view.pledge = self._report()
        if view.ground is not Ground.SILENCE or view.pledge.to != self._last_partner:
            view.pair = None
        elif view.pair is None:
            view.pair = PeerSilenceTimer(view.params, now_ns)

    def _report(self) -> PledgeReport:
        """Return the state by which this node votes, and which its heartbeats show."""
        is_binding = self._pledged_to and not self._grants_end_ns
        return PledgeReport(
            term=0 if self._leases_end_ns else self._term,
            to=self._pledged_to,
            to_term=self._wanted.to_term if is_binding else 0,
            willing=self._params.enabled,
            asks=self._asks,
            sole=self._is_sole(),
            forced=self._is_forced(),
            wants_back=self._wants_back,
            leaving=self._leaving_ns is not None,
            falls_back=bool(self._params.partner),
            diskless=self._is_diskless(),
            by_wire=self._by_wire,
        )

    def _drop_outdated(self) -> None:
        """Forget the pledges of an earlier voter set (rule 6)."""
        wanted = self._wanted
        if wanted.voters_id != self._view.voters.id and (wanted.to or self._giver):
            self._giver = 0
            self._pledged_to = 0
            self._store(replace(wanted, giver=0, to=0, to_term=0))

    def _inherit_promises(self, peer: PeerView) -> bool:
        """Promise all that the peer has promised (rule 5). Return False if the era lags."""
        view = self._view
        beat = peer.beat
        if beat is None or not 0 < beat.era <= view.advertised_era():
            return False
        promised = {group.group: group.promised for group in beat.groups}
        for acceptor in self._acceptors:
            acceptor.promised = max(acceptor.promised, promised.get(acceptor.group, 0))
        self._forget_history()
        return True

    def _forget_history(self) -> None:
        """Keep earlier grants from making a lease contiguous, since they may not be the last."""
        for acceptor in self._acceptors:
            acceptor.in_set = False

    # ---- the voter ----------------------------------------------------------------------------

    def _act_as_voter(self, contacts: list[PeerView], now_ns: int) -> None:
        """Pledge this node's vote, bring the pledge into force, or take the vote back."""
        view = self._view
        if self._wanted.to and not self._pledged_to and self._is_pledge_stored():
            self._pledged_to = self._wanted.to
            self._grants_end_ns = max(view.votes_from_ns, self._last_grant_ns())
        if self._wanted.to and not self._pledged_to:
            self._withdraw_unwanted_pledge(contacts)
        if self._pledged_to and self._grants_have_ended(now_ns):
            self._grants_end_ns = 0
        for peer in contacts:
            if self._wanted.to and self._is_freed_by(peer) and self._inherit_promises(peer):
                self._pledged_to = 0
                self._store(replace(self._wanted, to=0, to_term=0))
            if view.voters_lost and self._pledged_to == peer.node_id and peer.pledge.sole:
                view.voters_lost = False  # Rule 7.
                self._store(self._wanted)
        staying = [peer for peer in contacts if peer.votes and not peer.pledge.leaving]
        sees_all = len(staying) + 1 >= REDUNDANT_VOTERS and not view.stopping
        objects = sees_all or not (self._is_enabled() and self._voters.is_stable)
        self._wants_back = bool(self._pledged_to) and objects and not view.stopping
        if not objects:
            self._pledge_in_return(contacts)
        if not self._may_pledge():
            return
        for peer in contacts:
            report = peer.pledge
            is_needed = report.asks and not (report.sole or report.to or objects)
            # Two gateways that cannot hear each other may both ask.
            is_needed = is_needed and self._first_holder(contacts) in (0, peer.node_id)
            if report.term and (report.sole if view.voters_lost else is_needed):
                self._store(replace(self._wanted, to=peer.node_id, to_term=report.term))
                return

    def _withdraw_unwanted_pledge(self, contacts: list[PeerView]) -> None:
        """Drop a pledge that still waits for the disk, unless its gateway still wants it."""
        wanting = [peer.node_id for peer in contacts if peer.pledge.asks or peer.pledge.sole]
        if self._wanted.to not in wanting:
            self._store(replace(self._wanted, to=0, to_term=0))

    def _may_pledge(self) -> bool:
        """Return True if this voter has no part in a pledge, and none is left on its disk."""
        is_engaged = self._wanted.to or self._asks or self._is_sole() or self._leases_end_ns
        is_stored = self._wanted == self._voters.record.pledge and not self._voters.is_writing
        return self._view.is_voter and is_stored and not is_engaged

    def _is_pledge_stored(self) -> bool:
        """Return True if the wanted pledge is on disk (rule 2)."""
        stored = self._voters.record.pledge
        return (stored.to, stored.to_term) == (self._wanted.to, self._wanted.to_term)

    def _last_grant_ns(self) -> int:
        """Return when the last of this process's grants so far ends."""
        return max((acceptor.until_ns for acceptor in self._acceptors), default=0)

    def _grants_have_ended(self, now_ns: int) -> bool:
        """Return True if no other node can hold a lease from before the pledge (rule 2)."""
        if now_ns >= self._grants_end_ns:
            return True
        blocks = any(acceptor.blocks(self._pledged_to, now_ns) for acceptor in self._acceptors)
        return now_ns >= self._view.votes_from_ns and not blocks

    def _is_freed_by(self, peer: PeerView) -> bool:
        """Return True if the peer has ended the pledge's term, or an operator has replaced it."""
        if peer.node_id == self._wanted.to:
            # A node without pledges votes only after its restart wait, and if its file has none.
            has_no_pledges = peer.pledge == NO_PLEDGE and peer.votes
            return has_no_pledges or peer.pledge.term > self._wanted.to_term
        return peer.ground in WITHOUT_CONSENT

    # ---- the gateway --------------------------------------------------------------------------

    def _act_as_gateway(
        self, contacts: list[PeerView], present: list[PeerView], now_ns: int
    ) -> None:
        """Ask for a pledge, count it, or give it back."""
        view = self._view
        if self._reserve is not None:
            self._review_reserve(self._reserve, now_ns)
        if self._is_sole() and self._is_overruled(contacts, present, now_ns):
            self._giver = 0
            self._forget_history()
            self._end_term(self._term)
        is_unpairing = self._giver and self._pledged_to and self._wanted.term > self._term
        if is_unpairing and self._wants_pair(contacts, present):
            # The partner may have died while the next term was being written.
            self._stay_in_term(self._term, self._giver)
        self._enter_stored_term(now_ns)
        is_ending = self._wanted.term > self._term
        wants = not is_ending and self._wants_pledge(contacts, present)
        if wants != self._wanted.asks:
            self._store(replace(self._wanted, asks=wants))
        self._asks = wants and (
            self._is_sole() or self._could_give_back() or self._is_urgent(contacts, present)
        )
        if is_ending or self._leases_end_ns:
            return
        if self._is_sole():
            if not self._asks and self._may_give_back(contacts, present, now_ns):
                self._end_term(self._term)
            return
        for peer in contacts:
            if peer.pledge.to != self._own or not self._is_current(peer.pledge.to_term):
                continue
            may_count = wants and self._wanted.to in (0, peer.node_id)
            if may_count and peer.pledge.to_term <= self._term:
                self._count_pledge(peer)
            elif now_ns >= view.votes_from_ns:
                # The pledge's term is above this node's if this node has lost its voters file.
                self._end_term(peer.pledge.to_term)
            return

    def _could_give_back(self) -> bool:
        """Return True if the disk works. A pledge would otherwise outlast the voter's absence."""
        return self._view.era_durable and self._voters.record.pledge.asks

    def _is_urgent(self, contacts: list[PeerView], present: list[PeerView]) -> bool:
        """Return True if a stopping node is about to take the majority with it."""
        staying = [peer for peer in contacts if not peer.pledge.leaving]
        # Without a stored era this node only renews, for which no voter needs a disk.
        helping = present if self._view.era_durable else staying
        return len(staying) < len(contacts) and len(helping) + 1 < self._view.majority

    def _count_pledge(self, peer: PeerView) -> None:
        """Begin to count the peer's pledge, unless its era is still being stored (rule 5)."""
        view = self._view
        if self._inherit_promises(peer):
            self._giver = peer.node_id
            self._store(replace(self._wanted, giver=peer.node_id))
        elif not view.era_durable and peer.beat and 0 < peer.beat.era <= view.era_wanted:
            # Only this process counts the pledge, and it stores a higher era before it claims.
            self._giver = peer.node_id
            self._store(self._wanted)
            self._forget_history()
            for group in self._groups.values():
                group.proposer.start_above(make_epoch(peer.beat.era, COUNTER_MAX, self._own))

    def _is_current(self, term: int) -> bool:
        """Return True unless this node has ended the term of a pledge (rule 3)."""
        return term >= self._term

    def _end_term(self, term: int) -> None:
        """Start storing the term after `term`. A pledge still counts until that is done."""
        following = min(max(self._wanted.term, term + 1), TERM_MAX)
        self._by_wire = False
        self._asks = False
        self._store(replace(self._wanted, term=following, giver=0, forced=False, asks=False))

    def _stay_in_term(self, term: int, giver: int) -> None:
        """Go on counting the giver's pledge. No heartbeat may have had a later term (rule 4)."""
        self._term = term
        self._giver = giver
        self._store(replace(self._wanted, term=term, giver=giver))

    def _enter_stored_term(self, now_ns: int) -> None:
        """Stop counting a pledge once the next term is on disk, and then wait (rule 4)."""
        if self._stored_term() > self._term:
            if self._giver and not self._pledged_to:
                self._reserve = replace(self._wanted, term=self._term, giver=self._giver)
            self._term = self._stored_term()
            self._giver = 0
            self._leases_end_ns = max(self._view.votes_from_ns, self._last_grant_ns())
        if self.deadline() is None and self._leases_have_ended(now_ns):
            self._leases_end_ns = 0
            self._reserve = None

    def _review_reserve(self, reserve: PledgeRecord, now_ns: int) -> None:
        """Count the pledge again before a lease ends, or give it up when a majority renews one.

        The next term thus leaves just after an answer, when it is least likely to be lost.
        """
        renewals = sum(group.renewals for group in self._groups.values())
        is_renewed = renewals > self._renewals
        self._renewals = renewals
        needed_ns = self.deadline()
        if not self._voters.is_stable or reserve.voters_id != self._view.voters.id:
            self._reserve = None  # Rule 6.
        elif needed_ns is not None and now_ns >= needed_ns:
            self._reserve = None
            self._stay_in_term(reserve.term, reserve.giver)
        elif is_renewed and self._leases_have_ended(now_ns):
            self._reserve = None
            self._view.pace.immediately(now_ns)

    def _stored_term(self) -> int:
        """Return the term that is on disk, or 0 if a write may replace it by an earlier one."""
        voters = self._voters
        if voters.is_writing or voters.error or self._wanted.term < voters.record.pledge.term:
            return 0
        return voters.record.pledge.term

    def _leases_have_ended(self, now_ns: int) -> bool:
        """Return True if no lease of this node can rest on a pledge of an earlier term."""
        if now_ns >= self._leases_end_ns:
            return True
        holds = any(acceptor.running_for(now_ns) == self._own for acceptor in self._acceptors)
        return now_ns >= self._view.votes_from_ns and not holds

    def _wants_pledge(self, contacts: list[PeerView], present: list[PeerView]) -> bool:
        """Return True if this node should be the sole voter."""
        view = self._view
        if self._is_forced():
            return True
        if self._wanted.to:
            return self._wants_pair(contacts, present)
        if self._holds_wrong_pledge(present):
            return False
        if len(present) + 1 >= REDUNDANT_VOTERS or view.stopping or view.voters_lost:
            return False
        if not (self._is_enabled() and self._voters.is_stable and self._is_preferred(contacts)):
            return False
        if any(peer.pledge.wants_back for peer in present):
            return False
        is_overdue = len(view.voters.members) < REDUNDANT_VOTERS or self._absences.wait_is_over()
        return self._is_sole() or is_overdue or self._is_urgent(contacts, present)

    def _is_preferred(self, contacts: list[PeerView]) -> bool:
        """Return True if this gateway holds the first group, or no other has a better right."""
        if holder := self._first_holder(contacts):
            return holder == self._own
        return self._view.able() and (self._is_sole() or not any(peer.able for peer in contacts))

    def _first_holder(self, contacts: list[PeerView]) -> int:
        """Return the holder of the first group that this node or a contact holds, or 0."""
        others = {peer.node_id for peer in contacts if _can_serve(peer)}
        for index in sorted(self._groups):
            holder = self._groups[index].role.holder
            if holder == self._own or holder in others:
                return holder
        return 0

    def _may_give_back(
        self, contacts: list[PeerView], present: list[PeerView], now_ns: int
    ) -> bool:
        """Return True if ending the term costs no lease, and can help another node."""
        view = self._view
        if view.stopping:
            is_heard = any(peer.node_id == self._giver or peer.able for peer in contacts)
            return is_heard and self._has_other_candidate()
        # A voter that has restarted grants only an epoch of its own era.
        can_claim = view.may_vote(now_ns) and view.era_wanted <= view.era
        return can_claim and len(present) + 1 >= view.majority

    def _has_other_candidate(self) -> bool:
        """Return True if another voter, present or not, could ever hold a group."""
        others = set(self._view.voters.members) - {self._own}
        return any(others.intersection(group.order) for group in self._view.params.groups)

    def _is_overruled(
        self, contacts: list[PeerView], present: list[PeerView], now_ns: int
    ) -> bool:
        """Return True if an emergency is over, or an operator has replaced this sole voter."""
        view = self._view
        electors = len(present) + 1
        if self._is_diskless():
            electors = sum(not peer.pledge.to for peer in present)
        if self._is_forced() and (electors >= view.majority or not view.is_voter):
            return True
        held = {index for index, group in self._groups.items() if group.active}
        for peer in contacts:
            if peer.node_id == self._giver and peer.votes and peer.pledge.to != self._own:
                return True
        for peer in (*contacts, *self._peers_in_later_sets(now_ns)):
            is_rival = any(beat.active for beat in peer.groups.values() if beat.group in held)
            # Between paired gateways, the higher epoch decides instead.
            if is_rival and not self._pledged_to and self._is_newer(peer):
                return True
        return False

    def _peers_in_later_sets(self, now_ns: int) -> list[PeerView]:
        """Return the reachable peers in a voter set that this node has not been able to store."""
        view = self._view
        peers = view.alive_peers(now_ns)
        return [peer for peer in peers if peer.beat and peer.beat.voters.id > view.voters.id]

    def _is_newer(self, peer: PeerView) -> bool:
        """Return True if the peer's heartbeat was sent after this node had claimed its leases."""
        leases = (group.proposer.held for group in self._groups.values())
        return all((peer.echoed_ns or 0) > lease.started_ns for lease in leases if lease)

    # ---- the fallback to the two-node rules ---------------------------------------------------

    def _willing_partner(self, peers: list[PeerView]) -> PeerView | None:
        """Return the other gateway if it is present among `peers`, and both allow the fallback."""
        for peer in peers:
            if peer.node_id == self._params.partner and peer.pledge.falls_back:
                return peer if self._is_present(peer) else None
        return None

    def _is_witness_overdue(self) -> bool:
        """Return True if the witness has been absent for too long, or is no longer a voter."""
        others = set(self._view.voters.members) - {self._own, self._params.partner}
        return all(map(self._absences.is_overdue, others))

    def _holds_wrong_pledge(self, present: list[PeerView]) -> bool:
        """Return True if the lost witness's pledge must make way for that of the partner."""
        if self._giver in (0, self._params.partner) or self._willing_partner(present) is None:
            return False
        return self._is_witness_overdue()

    def _pledge_in_return(self, contacts: list[PeerView]) -> None:
        """Pledge this sole voter's vote to the partner whose pledge it counts, if that asks."""
        partner = self._willing_partner(contacts)
        wanted = self._wanted
        if partner is None or wanted.giver != partner.node_id or wanted.to or self._is_forced():
            return
        if wanted != self._voters.record.pledge or self._voters.is_writing or self._view.stopping:
            return
        report = partner.pledge
        if self._asks and report.asks and report.term and self._is_witness_overdue():
            self._store(replace(wanted, to=partner.node_id, to_term=report.term))

    def _wants_pair(self, contacts: list[PeerView], present: list[PeerView]) -> bool:
        """Return True if this gateway, whose vote is pledged, should count a pledge too."""
        view = self._view
        if view.stopping or view.voters_lost:
            return False
        peer = view.peers.get(self._wanted.to)
        if peer is None or peer not in present:
            return bool(self._giver)
        objects = self._wants_back or peer.pledge.wants_back
        agrees = peer is self._willing_partner(present) and not objects
        if not self._giver:
            return agrees and peer.pledge.sole and peer.pledge.asks
        # The holder gives its pledge back last, so that it outlives its partner throughout. That
        # takes a stored era.
        peer_lags = peer.beat is None or peer.beat.era < view.era
        return agrees or peer_lags or self._first_holder(contacts) == self._own

    # ---- the takeover without a majority ------------------------------------------------------

    def _finds_partner_gone(self, now_ns: int) -> bool:
        """Look while only the votes are missing, and return True once a group is orphaned."""
        view = self._view
        if view.ground is not Ground.MAJORITY:
            return False
        silence_ns = self._partner_silence_ns(now_ns)
        is_gone = silence_ns >= SILENT_LEASES * view.params.longer(view.params.lease_ns)
        if not is_gone and silence_ns < REACHABLE_BEATS * view.params.heartbeat_ns:
            return False
        if not (view.params.may_take_over_alone and view.able() and view.may_vote(now_ns)):
            return False
        if self.force_refusal(now_ns):
            return False
        looks = [group.look for group in self._groups.values() if self._own in group.params.order]
        if not is_gone:
            for look in looks:
                look.prepare(now_ns)
            return False
        # Every look is asked, because one that is not asked ends.
        orphaned = [look for look in looks if look.finds_group_orphaned(now_ns)]
        return bool(orphaned)

    def _partner_silence_ns(self, now_ns: int) -> int:
        """Return how long the partner has been silent, or 0 if it last had no fallback."""
        partner = self._view.peers.get(self._params.partner)
        if partner is None or (partner.beat is not None and not partner.pledge.falls_back):
            return 0
        return now_ns - max(partner.heard_ns, self._unverified_ns[partner.node_id])


def _vouches(peer: PeerView) -> bool:
    """Return True if the peer asks for a pledge, and so knows that all voters allow pledges."""
    return peer.pledge.asks and peer.ground not in WITHOUT_CONSENT


def _can_serve(peer: PeerView) -> bool:
    """Return True if the peer's last heartbeat says that it holds a group, or may hold one."""
    return peer.able or any(beat.active for beat in peer.groups.values())


def _changes_to_log(before: PledgeReport, after: PledgeReport) -> list[Effect]:
    """Return the log events for a change of this node's part in pledges."""
    events: list[Effect] = []
    if before.to and before.to != after.to:
        events.append(LogEvent("vote_taken_back", (("peer_id", before.to),)))
    if after.to and before.to != after.to:
        events.append(LogEvent("vote_pledged", (("peer_id", after.to),)))
    old = ground_of(before)
    new = ground_of(after)
    if new is Ground.SILENCE and old is not Ground.SILENCE:
        events.append(LogEvent("two_node_rules_began"))
    if old is Ground.SILENCE and new is not Ground.SILENCE:
        events.append(LogEvent("two_node_rules_ended"))
    if new in OWN_VOTE_SUFFICES and old not in OWN_VOTE_SUFFICES:
        events.append(LogEvent("sole_voting_began", (("forced", new in WITHOUT_CONSENT),)))
    if old in OWN_VOTE_SUFFICES and new not in OWN_VOTE_SUFFICES:
        events.append(LogEvent("sole_voting_ended"))
    return events
