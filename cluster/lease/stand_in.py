r"""Let a BACKUP carry established connections while the holder is silent (ADR 0089). Pure.

A *stand-in* opens only the accept deadline of its gate, and attracts the virtual MAC. It is then
in the state of the old holder during a planned move: it admits no connection, answers for no VIP
and starts no service. No lease depends on anything in this module.

::

                       /--it wins the election, or the holder hands over--> ACTIVE
    holder silent --> open
                       \--time is up, or it is unfit--> closed --the holder knows--> forgotten

Its heartbeats carry a `StandInReport`, which the other nodes repeat, because the holder may not
hear it directly. A holder that is alive reacts as follows:

=========================================== ====================================================
the stand-in                                the holder
=========================================== ====================================================
hears the holder, and has carried packets   hands the group over, so that the MAC stays there
hears nothing, and has carried nothing      takes the MAC back at once, since it may be deaf
has ended or vanished                       takes the MAC back, and relearns stale TCP windows
=========================================== ====================================================

A BACKUP that was itself cut off has carried nothing, and so does not get the group.
"""

from __future__ import annotations

from collections.abc import Mapping

import msgspec
from msgspec.structs import replace

from cluster.lease.candidacy import best_first, ranked_successors
from cluster.lease.events import (
    NS_PER_MS,
    Attract,
    Effect,
    HolderSilent,
    LogEvent,
    SetGate,
    SignsOfLife,
)
from cluster.lease.ground import Ground
from cluster.lease.group import GroupCore
from cluster.lease.move_budget import wait_for_moves_s
from cluster.lease.tuning import Tuner
from cluster.lease.view import NodeView, PeerView
from cluster.lease.wire import STAND_INS_MAX, StandInReport
from hafw.base.ipc.messages import LeaseLimit, NoStandIn

WAIT_VARIABLE = "HAFW_STAND_IN_WAIT_MS"
"""The environment variable with which labs and tests fix the wait for a sign of life."""
ELECTION_NS_MAX = 500 * NS_PER_MS
"""A stand-in outlasts the holder's lease by one lease, but by no more than this."""
STRAY_MOVES = 2
"""What a false suspicion may add to a group's moves: to the stand-in, and back with any frame that
the holder still sends.
"""


class _OwnStandIn(msgspec.Struct):
    """A stand-in of this node, until its holder knows the outcome."""

    report: StandInReport
    began_ns: int
    until_ns: int
    changed_ns: int


class _PeerStandIn(msgspec.Struct):
    """What a holder knows of a peer's latest stand-in."""

    report: StandInReport
    deaf_at_ns: int | None
    """When to take the MAC back if the peer still hears nothing."""


class StandIns:
    """One node's part in stand-ins: as the BACKUP, as the holder, or as a relay."""

    def __init__(self, view: NodeView, groups: Mapping[int, GroupCore], tuner: Tuner) -> None:
        self._view = view
        self._groups = groups
        self._node_id = view.params.node_id
        self.tuner = tuner
        self.own: dict[int, _OwnStandIn] = {}
        self._peers: dict[tuple[int, int], _PeerStandIn] = {}
        """The stand-ins for this node, by group and peer."""
        self._is_reported = False
        """True if a peer's heartbeat may have a report that needs attention."""
        self._answering: frozenset[int] = frozenset()
        self._silent_since_ns: dict[int, int] = {}
        self.suspected: dict[int, int] = {}
        """For each group, the epoch that a stand-in has ended or is about to end."""
        self.inspects = True
        """False once hafwd has said that the policy inspects no connections."""

    @property
    def idle(self) -> bool:
        """True if no holder is suspected, and no stand-in is known to be in progress."""
        return not (self.own or self._is_reported or self._silent_since_ns)

    # ---- the wait for a sign of life ----------------------------------------------------------

    @property
    def wanted_wait_ms(self) -> int:
        """The wait that this node wants."""
        return self._view.params.stand_in_wait_ms or self.tuner.wanted.lease_ms

    @property
    def is_wait_settled(self) -> bool:
        """False while the wait that this node wants is getting shorter."""
        is_shortening = self.tuner.wanted.limit == LeaseLimit.SHORTENING
        return bool(self._view.params.stand_in_wait_ms) or not is_shortening

    def wait_ms(self, *nodes: int) -> int:
        """Return the longest wait that one of these nodes wants."""
        peers = self._view.peers
        return max(
            peers[node].report.stand_in_wait_ms if node in peers else self.wanted_wait_ms
            for node in nodes
        )

    def watched(self) -> dict[int, int]:
        """Return the holders that the shell must ask for signs of life, with each wait in ns."""
        found = {}
        for group in self._groups.values():
            peer = self._view.peers.get(group.role.holder)
            is_candidate = self._node_id in group.params.order and not group.params.no_stand_in
            if is_candidate and peer is not None and peer.report.stand_in_wait_ms:
                found[peer.node_id] = self.wait_ms(self._node_id, peer.node_id) * NS_PER_MS
        return found

    def on_signs(self, signs: SignsOfLife, now_ns: int) -> None:
        """Store which holders answer, and learn from the longest wait for an answer."""
        self._answering = signs.answering
        self.tuner.observe(signs.silence_ns, now_ns)

    def review_wait(self, now_ns: int) -> None:
        """Shorten the wait if it is time for that. Only time in which a BACKUP asks counts."""
        is_watched = any(group.active for group in self._groups.values())
        self.tuner.review(0, now_ns, is_observing=bool(self._answering) or is_watched)

    def on_heard(self, peer: PeerView, now_ns: int) -> None:
        """Take note of a peer's envelope. A silence that the lease outlasts lengthens the wait."""
        self._is_reported |= bool(peer.report.stand_ins)
        since_ns = self._silent_since_ns.pop(peer.node_id, None)
        if since_ns is not None and now_ns - since_ns < self._view.lease_ns:
            self.tuner.observe(now_ns - since_ns, now_ns)

    # ---- as the BACKUP ------------------------------------------------------------------------

    def obstacle(self, group: GroupCore, now_ns: int) -> NoStandIn | None:
        """Return why this node would not stand in for a group's holder now."""
        view = self._view
        holder = view.peers.get(group.role.holder)
        if group.params.no_stand_in:
            return group.params.no_stand_in
        if self.inspects:
            return NoStandIn.INSPECTION
        if any(peer.beat and not peer.report.stand_in_wait_ms for peer in view.peers.values()):
            return NoStandIn.OLD_RELEASE
        if holder is None or not self._is_successor(group, holder, now_ns):
            return NoStandIn.NOT_READY
        if not self._could_be_elected(holder, now_ns):
            return NoStandIn.NO_VOTES
        if wait_for_moves_s(group.handover.counted_s(now_ns), 1 + STRAY_MOVES, for_fault=True):
            return NoStandIn.MOVES
        recent = group.handover.recent
        if recent.may_be_locked(holder.reannounced_ns, group.params.burst_ns, now_ns):
            return NoStandIn.MOVES
        if self.wait_ms(self._node_id, holder.node_id) * NS_PER_MS >= view.lease_ns:
            return NoStandIn.PAUSES
        return None if holder.node_id in self._answering else NoStandIn.NO_ANSWER

    def _is_fit(self, group: GroupCore) -> bool:
        """Return True if this node can forward a group's packets."""
        view = self._view
        is_faulty = view.fitness.faults.unfiltered or view.fitness.why_not(group.params.index)
        return view.able() and self._node_id in group.params.order and not is_faulty

    def _is_successor(self, group: GroupCore, holder: PeerView, now_ns: int) -> bool:
        """Return True if this node is the best synced BACKUP, and as fit as the holder."""
        view = self._view
        index = group.params.index
        if index in self.own or group.proposer.held is not None or not self._is_fit(group):
            return False
        others = [node for node in view.order(group.params) if node != holder.node_id]
        synced = [node for node in others if view.synced(node, index, now_ns)]
        damped = view.flaps.damped(index, now_ns)
        last = view.standing.last
        costs = view.costs(group.params, now_ns)
        ranked = best_first(synced, synced=synced, last=last, damped=damped, costs=costs)
        return (
            ranked[:1] == [self._node_id]
            and self._node_id not in last
            and costs[self._node_id] <= costs.get(holder.node_id, 0)
        )

    def _could_be_elected(self, holder: PeerView, now_ns: int) -> bool:
        """Return True if this node would get the lease at its end, without the holder's vote."""
        view = self._view
        if not view.may_vote(now_ns):
            return False
        if view.pair is not None:
            return True
        if view.pledge.is_engaged or holder.ground is not Ground.MAJORITY:
            return False
        voters = [peer for peer in view.voting_peers(now_ns) if peer is not holder]
        free = sum(not peer.pledge.to for peer in voters)
        return free + 1 >= view.majority

    def on_silent(self, silent: HolderSilent, now_ns: int) -> list[Effect]:
        """Stand in for each group of a holder whose kernel has stopped answering."""
        self._silent_since_ns[silent.node] = now_ns - silent.waited_ns
        effects: list[Effect] = []
        for group in self._groups.values():
            if group.role.holder != silent.node:
                continue
            if obstacle := self.obstacle(group, now_ns):
                self._view.counters["stand_ins_omitted"] += 1
                facts = (("group", group.params.index), ("why", obstacle.value))
                effects.append(LogEvent("stand_in_omitted", facts))
            else:
                effects += self._begin(group, silent, now_ns)
        self._answering -= {silent.node}
        return effects

    def _begin(self, group: GroupCore, silent: HolderSilent, now_ns: int) -> list[Effect]:
        """Open the accept deadline until the election must be over, and attract the MAC."""
        view = self._view
        index = group.params.index
        lease_ends_ns = max(group.acceptor.until_ns, now_ns + view.params.lease_ns)
        lease_ends_ns = min(lease_ends_ns, now_ns + view.params.longer(view.params.longest_ns))
        until_ns = lease_ends_ns + min(view.params.step_ns, ELECTION_NS_MAX)
        report = StandInReport(index, self._node_id, silent.node, number=now_ns)
        self.own[index] = _OwnStandIn(report, now_ns, until_ns, now_ns)
        self.suspected[index] = group.role.epoch
        view.counters["stand_ins"] += 1
        view.pace.immediately(now_ns)
        facts = (
            ("group", index),
            ("holder_id", silent.node),
            ("waited_ms", silent.waited_ns // NS_PER_MS),
        )
        return [SetGate(index, 0, until_ns), Attract(index), LogEvent("stand_in_began", facts)]

    def on_carried(self, index: int, now_ns: int) -> None:
        """Record that the gate has let in packets of a group since its stand-in began."""
        if (own := self.own.get(index)) is None:
            return
        self._change(own, replace(own.report, has_carried=True), now_ns)
        if not own.report.is_open and index in self._groups:
            self._groups[index].role.stale_windows += 1

    def _change(self, own: _OwnStandIn, report: StandInReport, now_ns: int) -> None:
        """Replace the report of a stand-in, and send it at once."""
        own.report = report
        own.changed_ns = now_ns
        self._view.pace.immediately(now_ns)

    def _advance_own(self, index: int, own: _OwnStandIn, now_ns: int) -> list[Effect]:
        """Close or forget a stand-in of this node, if it is over."""
        group = self._groups.get(index)
        holder = self._view.peers[own.report.holder]
        is_known = not own.report.is_open and (holder.echoed_ns or 0) > own.changed_ns
        if is_known or (group is not None and group.active):
            del self.own[index]
            return []
        if group is None:  # Its removal from cluster.yaml has closed the gate.
            if own.report.is_open:
                self._change(own, replace(own.report, is_open=False), now_ns)
            return []
        if holder.heard_ns > own.began_ns and not own.report.hears_holder:
            self._change(own, replace(own.report, hears_holder=True), now_ns)
            if group.role.holder == holder.node_id:
                group.handover.recent.add_strays(STRAY_MOVES, now_ns)
        is_replaced = group.role.holder not in (0, holder.node_id)
        if own.report.is_open:
            is_over = is_replaced or now_ns >= own.until_ns or not self._is_fit(group)
            return self._close(group, own, now_ns) if is_over else []
        if is_replaced:
            del self.own[index]
        return []

    def _close(self, group: GroupCore, own: _OwnStandIn, now_ns: int) -> list[Effect]:
        """End a stand-in that has not led to the lease."""
        index = group.params.index
        self._change(own, replace(own.report, is_open=False), now_ns)
        group.role.stale_windows += own.report.has_carried
        self.suspected.pop(index, None)
        facts = (("group", index), ("has_carried", own.report.has_carried))
        return [SetGate(index, 0, 0), LogEvent("stand_in_ended", facts)]

    # ---- as the holder ------------------------------------------------------------------------

    def _heard_reports(self, now_ns: int) -> dict[tuple[int, int], StandInReport]:
        """Return the reports of reachable peers by group and node. A node's own one counts."""
        found: dict[tuple[int, int], StandInReport] = {}
        peers = self._view.alive_peers(now_ns)
        direct = {peer.node_id for peer in peers} | {self._node_id}
        for peer in peers:
            for report in peer.report.stand_ins:
                if report.node == peer.node_id or report.node not in direct:
                    found[report.group, report.node] = report
        return found

    def _advance_holder(self, now_ns: int) -> list[Effect]:
        """React to the peers' stand-ins for this node."""
        heard = self._heard_reports(now_ns)
        self._is_reported = bool(heard)
        reports = {key: report for key, report in heard.items() if report.holder == self._node_id}
        effects: list[Effect] = []
        for key in sorted(reports.keys() | self._peers.keys()):
            group = self._groups.get(key[0])
            if group is None or key[1] not in self._view.peers:
                self._peers.pop(key, None)
            elif key in reports:
                effects += self._on_report(group, reports[key], now_ns)
            elif (report := self._peers[key].report).is_open:
                # It may have carried anything. If it is heard again, it counts as a new one.
                del self._peers[key]
                effects += self._take_back(group, replace(report, has_carried=True), now_ns)
        return effects

    def _on_report(self, group: GroupCore, report: StandInReport, now_ns: int) -> list[Effect]:
        """Hand a group over to its stand-in, or take the MAC back."""
        view = self._view
        key = report.group, report.node
        known = self._peers.get(key)
        if known is None or known.report.number != report.number:
            patience_ns = view.params.heartbeat_ns // 2 + view.peers[report.node].typical_rtt_ns
            begun = replace(report, is_open=True, has_carried=False)
            known = self._peers[key] = _PeerStandIn(begun, now_ns + patience_ns)
            view.pace.immediately(now_ns)
            if group.active:
                group.handover.recent.add_strays(STRAY_MOVES, now_ns)
        before = known.report
        if report.hears_holder or report.has_carried or not report.is_open:
            known.deaf_at_ns = None
        if not (report.is_open and before.is_open):
            has_carried = report.has_carried or before.has_carried
            known.report = replace(report, is_open=False, has_carried=has_carried)
            is_news = before.is_open or has_carried != before.has_carried
            return self._take_back(group, known.report, now_ns) if is_news else []
        known.report = report
        if known.deaf_at_ns is not None and now_ns >= known.deaf_at_ns:
            known.deaf_at_ns = None
            return self._take_back(group, report, now_ns)
        is_taken = report.hears_holder and report.has_carried
        if is_taken and report.node in ranked_successors(view, group.params, now_ns):
            self.suspected[report.group] = group.role.epoch
            return group.handover.follow_stand_in(report.node, now_ns)
        return []

    def _take_back(self, group: GroupCore, report: StandInReport, now_ns: int) -> list[Effect]:
        """Announce the group again. Without the packets that went round it, windows are stale."""
        group.role.update(now_ns)  # The heartbeat that lacks the report may name a new holder.
        if group.role.holder not in (0, self._node_id):
            return []
        group.role.stale_windows += report.has_carried
        group.announce_again(now_ns)
        self._view.counters["stand_ins_overruled"] += 1
        facts = (("group", report.group), ("peer_id", report.node))
        return [LogEvent("stand_in_overruled", facts)]

    # ---- for the core -------------------------------------------------------------------------

    def tick(self, now_ns: int) -> list[Effect]:
        """Advance all stand-ins. The groups must have their tick after this one."""
        effects: list[Effect] = []
        for node, since_ns in list(self._silent_since_ns.items()):
            if now_ns - since_ns >= self._view.lease_ns:
                del self._silent_since_ns[node]
        for index, own in list(self.own.items()):
            effects += self._advance_own(index, own, now_ns)
        if self._is_reported:
            effects += self._advance_holder(now_ns)
        reports = {index: own.report for index, own in self.own.items() if own.report.is_open}
        for index, group in self._groups.items():
            group.role.stand_in = reports.get(index)
        return effects

    def deadline(self, first_ns: int) -> int:
        """Return when `tick` must be called next, or `first_ns` if that is earlier."""
        ends_ns = [own.until_ns for own in self.own.values() if own.report.is_open]
        ends_ns += [known.deaf_at_ns for known in self._peers.values() if known.deaf_at_ns]
        return min([first_ns, *ends_ns])

    def reports(self, now_ns: int) -> tuple[StandInReport, ...]:
        """Return this node's stand-ins for a heartbeat, and those that it repeats for others."""
        found = [own.report for own in self.own.values()]
        if self._is_reported:
            for peer in self._view.alive_peers(now_ns):
                own_reports = (item for item in peer.report.stand_ins if item.node == peer.node_id)
                found += [item for item in own_reports if item.holder != self._node_id]
        return tuple(found[:STAND_INS_MAX])

    def obstacles(self, now_ns: int) -> dict[int, NoStandIn]:
        """Return what keeps this BACKUP from standing in, unless cluster.yaml shows it anyway."""
        found = {}
        for index, group in self._groups.items():
            is_backup = self._node_id in group.params.order and not group.active
            if is_backup and not group.params.no_stand_in:
                found[index] = self.obstacle(group, now_ns)
        return {index: obstacle for index, obstacle in found.items() if obstacle}

    def outlook(self, now_ns: int) -> tuple[int, NoStandIn | None]:
        """Return the longest wait of any group's stand-in, or why some group has none."""
        longest_ms = 0
        for group in self._groups.values():
            holder = group.role.holder
            if group.params.no_stand_in or not holder:
                return 0, group.params.no_stand_in or NoStandIn.NOT_READY
            backups = [node for node in self._view.order(group.params) if node != holder]
            obstacles = {node: self._obstacle_of(node, group, now_ns) for node in backups}
            ready = [node for node, obstacle in obstacles.items() if obstacle is None]
            if not ready:
                return 0, next(iter(obstacles.values()), NoStandIn.NOT_READY)
            longest_ms = max(longest_ms, self.wait_ms(holder, *ready))
        return longest_ms, None

    def _obstacle_of(self, node: int, group: GroupCore, now_ns: int) -> NoStandIn | None:
        """Return why a BACKUP would not stand in, as far as this node knows."""
        if node == self._node_id:
            return self.obstacle(group, now_ns)
        if not self._view.alive(node, now_ns):
            return NoStandIn.NOT_READY
        report = self._view.peers[node].report
        if not report.stand_in_wait_ms:
            return NoStandIn.OLD_RELEASE
        reason = report.no_stand_in.get(group.params.index)
        known = {obstacle.value: obstacle for obstacle in NoStandIn}
        return None if reason is None else known.get(reason, NoStandIn.NOT_READY)
