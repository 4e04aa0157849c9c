"""The steady state, in which native code renews the leases with *pulses* (ADR 0002). Pure.

1. A node on which nothing has changed for a while puts a digest of the *terms* in its heartbeats.
   The terms are the session of every node, the voter set, the timers and the epoch of each group.
2. Once all nodes show the same digest, a node gives a `StandingOrder` to a native `Renewer`, which
   exchanges pulses beside the heartbeats.
3. Once pulses arrive from all peers over all links, the node *rests*: its heartbeats become rare.
4. Any change, or an overdue pulse, cancels the order. The next heartbeat goes out at once and has
   no digest, so the peers cancel theirs.

A pulse is a `Propose` or a `LeaseAccepted` in short form. Leases stay exclusive for these reasons:

- The key of the pulses depends on the terms, so a pulse counts only for the same processes, voters
  and epochs, and means the same length of lease to the holder and its voters.
- The order grants only what the acceptors would grant, and `review` cancels it at the end of the
  call of the core in which that changes.
- `catch_up` writes all grants into the acceptors before the core handles anything else.
"""

from __future__ import annotations

import hashlib
from collections.abc import Mapping
from contextlib import suppress

import msgspec

from cluster.lease.events import Effect, PulseSettings, SendPulse, SetGate
from cluster.lease.group import GroupCore
from cluster.lease.move_requests import MoveRouter
from cluster.lease.stand_in import StandIns
from cluster.lease.view import NodeView
from cluster.lease.voters import VoterChange
from hafw.base.human import epoch_node
from hafw.base.ipc.messages import SyncBeacon

IS_BUILT = False
"""True if the native module exists. Without it, all renewals travel in heartbeats."""
with suppress(ImportError):
    from cluster.native._pulses import Renewer

    IS_BUILT = True

HEARTBEATS_MISSED_MAX = 3
"""A rest ends when this many of a peer's heartbeats are missing, even if its pulses arrive."""


class StandingOrder(msgspec.Struct, frozen=True, kw_only=True):
    """What a `Renewer` may do without asking the core."""

    node: int
    key: bytes
    links: Mapping[int, int]
    """For each peer, a bit for each link over which its pulses must arrive."""
    numbers: Mapping[int, int]
    """The number of each node's last pulse under earlier orders."""
    holders: frozenset[int]
    grants: frozenset[int]
    """The holders whose requests this node grants. A restarted voter refuses older epochs."""
    votes_needed: int
    """The grants of peers that make a majority."""
    interval_ns: int
    silence_ns: int
    """The time after which a link, a holder's request or another peer is overdue."""
    usable_ns: int
    """How long the holder may use a grant, from the time of its request."""


class _Situation(msgspec.Struct, frozen=True):
    """Everything that must stay the same during one steady state."""

    terms: object
    holders: dict[int, int]
    grants: frozenset[int]
    lease_ns: int
    usable_ns: int
    reported: object
    """What the heartbeats say about this node. A change must be sent at the full rate."""


class SteadyState:
    """The part of the lease core that begins, follows and ends the steady state."""

    def __init__(
        self,
        view: NodeView,
        groups: Mapping[int, GroupCore],
        voters: VoterChange,
        moves: MoveRouter,
        stand_ins: StandIns,
    ) -> None:
        self._view = view
        self._groups = groups
        self._voters = voters
        self._moves = moves
        self._stand_ins = stand_ins
        self.settings: PulseSettings | None = None
        """None while the shell does not allow pulses."""
        self.renewer: Renewer | None = None
        self.rests = False
        self.digest = 0
        """The digest of the terms for the next heartbeat, or 0."""
        self._situation: _Situation | None = None
        self._since_ns = self._number = 0
        self._key = b""

    # ---- for the core -------------------------------------------------------------------------

    def catch_up(self) -> None:
        """Apply what the renewer has done to the acceptors, the held leases and the peers."""
        renewer = self.renewer
        situation = self._situation
        view = self._view
        if renewer is None or situation is None:
            return
        for index, holder in situation.holders.items():
            group = self._groups[index]
            if holder in situation.grants and (asked_ns := renewer.progress(holder)[2]):
                group.acceptor.extend(asked_ns, situation.lease_ns)
            if (held := group.proposer.held) is not None:
                held.deadline_ns = group.gate_ns = max(held.deadline_ns, renewer.deadline_ns)
                group.renewals += renewer.renewals
                if self.rests:
                    held.due_ns = renewer.granted_ns + renewer.interval_ns
        for node, peer in view.peers.items():
            peer.pulse_number, heard_ns, _ = renewer.progress(node)
            peer.heard_ns = max(peer.heard_ns, heard_ns)
            if self.rests:  # A peer that had missed our previous pulse would have said so.
                peer.echoed_ns = max(peer.echoed_ns or 0, heard_ns - view.params.heartbeat_ns)
        if self.rests:
            view.observe_delay(renewer.delay_ns, renewer.delayed_until_ns)
        view.flaps.listened_until(renewer.sent_ns)
        view.counters["pulses_sent"] = self._number = renewer.number
        view.counters["pulses_ignored"] += renewer.ignored
        renewer.renewals = renewer.ignored = renewer.delay_ns = 0

    def pulsed_ns(self) -> int:
        """Return when a resting node last sent its request, or else an answer. Otherwise 0."""
        if self.renewer is None or not self.rests:
            return 0
        return self.renewer.progress(self._view.params.node_id)[2] or self.renewer.sent_ns

    def review(self, now_ns: int) -> None:
        """Cancel the order if anything has changed. Before a heartbeat, take the next step."""
        beat_is_due = now_ns >= self._view.pace.next_ns
        if not self.digest and (self.settings is None or not beat_is_due):
            return
        situation = self._assess(now_ns)
        if situation != self._situation or (self.renewer and not self._order_holds(now_ns)):
            self._cancel(now_ns)
            self._situation = situation
        elif beat_is_due and situation is not None:
            self._advance(situation, now_ns)
        if self.renewer is not None:
            self.renewer.deadline_ns = min(self.held_until().values(), default=0)

    # ---- for the shell, between calls of the core ---------------------------------------------

    def held_until(self) -> dict[int, int]:
        """Return the end of each lease that this node holds, as far as the core knows it."""
        leases = ((index, group.proposer.held) for index, group in self._groups.items())
        return {index: held.deadline_ns for index, held in leases if held is not None}

    def deadline(self, first_ns: int) -> int:
        """Return when the core needs a tick unless pulses and beacons arrive, or `first_ns`."""
        if self.renewer is None or not self.rests:
            return first_ns
        first_ns = min(first_ns, self.renewer.doubt_ns())
        view = self._view
        return min(first_ns, view.beacon_overdue_ns()) if view.params.gateway else first_ns

    def take_beacon(self, beacon: SyncBeacon, now_ns: int) -> bool:
        """Store a beacon that has no news during a rest. Return False if the core must see it."""
        old = self._view.beacon
        if not (
            self.rests and old and old.synced == beacon.synced and old.reasons == beacon.reasons
        ):
            return False
        self._view.on_beacon(beacon, now_ns)
        return True

    def on_pulse(self, pulse: bytes, link: int, now_ns: int) -> list[Effect]:
        """Handle a pulse that the native loop has not taken, as that loop would."""
        if (renewer := self.renewer) is None:
            self._view.counters["pulses_ignored"] += 1
            return []
        old_ns = renewer.deadline_ns
        if answer := renewer.receive(pulse, link, now_ns):
            return [SendPulse(answer, renewer.recipient(answer))]
        return [
            SetGate(index, renewer.deadline_ns, renewer.deadline_ns)
            for index, until_ns in self.held_until().items()
            if renewer.deadline_ns > max(old_ns, until_ns)
        ]

    # ---- decisions ----------------------------------------------------------------------------

    def _assess(self, now_ns: int) -> _Situation | None:
        """Describe the present state, or return None if the core has work to do."""
        view = self._view
        params = self._view.params
        if not (self._is_idle(now_ns) and self._peers_are_idle(now_ns)):
            return None
        epochs = {}
        refused = set()
        for index, group in self._groups.items():
            if not group.is_settled:
                return None
            epochs[index] = group.role.epoch
            if not group.would_renew(now_ns):
                refused.add(group.role.holder)
        holders = {index: epoch_node(epoch) for index, epoch in epochs.items()}
        beats = [group.beat(now_ns) for group in self._groups.values()]
        routes = view.fitness.routes, view.fitness.group_routes
        reported = beats, view.era, view.able(), routes, params, self.settings
        grants = frozenset(holders.values()) - refused
        lease_ns = view.length.tuned_ns
        usable_ns = params.shorter(view.slowed(lease_ns, now_ns))
        terms = self._terms(epochs, lease_ns)
        return _Situation(terms, holders, grants, lease_ns, usable_ns, reported)

    def _terms(self, epochs: Mapping[int, int], lease_ns: int) -> object:
        """Return what all nodes must agree on for a pulse to mean the same to each."""
        view = self._view
        params = self._view.params
        sessions = [(node, peer.session) for node, peer in view.peers.items()]
        sessions.append((params.node_id, view.sessions.own))
        timers = params.heartbeat_ns, lease_ns
        return sorted(sessions), view.advertised_voters, timers, sorted(epochs.items())

    def _is_idle(self, now_ns: int) -> bool:
        """Return True if this node votes, has no fault, and waits for nothing."""
        view = self._view
        fitness = self._view.fitness
        return (
            view.pair is None  # Two-node mode acts on silence, so it needs all paths.
            and view.may_vote(now_ns)
            and not view.pledge.is_engaged  # Pulses count votes by the ordinary rules.
            and view.era_wanted <= view.era
            and now_ns >= view.length.heavy_until_ns
            and self._voters.idle
            and self._moves.idle
            and self._stand_ins.idle
            and not (view.stopping or fitness.burdens or fitness.settling.active)
            and not fitness.faults.unfiltered
            and not (view.params.gateway and view.syncd_silent_ns(now_ns))
        )

    def _peers_are_idle(self, now_ns: int) -> bool:
        """Return True if every peer is a voter without faults, shares a link, and is on time."""
        view = self._view
        settings = self.settings
        if settings is None or not view.peers:
            return False
        # The end of a rest discards the grants in flight, which costs up to one more heartbeat.
        trip_ns_max = view.params.shorter(view.lease_ns) - 2 * view.params.heartbeat_ns
        return all(
            settings.links.get(node)
            and peer.typical_rtt_ns < trip_ns_max
            and view.in_set(peer)
            and not peer.burdens
            and now_ns - peer.heard_ns < 2 * view.params.heartbeat_ns
            and now_ns - peer.beat_ns < HEARTBEATS_MISSED_MAX * settings.heartbeat_ns
            for node, peer in view.peers.items()
        )

    def _order_holds(self, now_ns: int) -> bool:
        """Return True if all peers show this node's digest, and no pulse is overdue."""
        if self.rests and self.renewer is not None and now_ns >= self.renewer.doubt_ns():
            return False
        return all(peer.report.terms == self.digest for peer in self._view.peers.values())

    def _advance(self, situation: _Situation, now_ns: int) -> None:
        """Take the next of the steps in the module's docstring, if its condition is met."""
        assert self.settings is not None
        if not self.digest:
            if now_ns - self._since_ns >= self.settings.calm_ns:
                terms = msgspec.msgpack.encode(situation.terms)
                derived = hashlib.blake2b(
                    terms, key=self.settings.key, person=b"hafw pulses 1"
                ).digest()
                self._key = derived[:32]
                self.digest = int.from_bytes(derived[-4:]) or 1
        elif self.renewer is None:
            if self._order_holds(now_ns):
                self.renewer = Renewer(self._order(situation, self.settings), now_ns=now_ns)
        elif not self.rests and now_ns < self.renewer.doubt_ns():
            self.rests = True
            self._view.counters["rests_begun"] += 1
            self._view.pace.set_interval(self.settings.heartbeat_ns, now_ns)

    def _order(self, situation: _Situation, settings: PulseSettings) -> StandingOrder:
        """Build the standing order for the present situation."""
        view = self._view
        own = self._view.params.node_id
        return StandingOrder(
            node=own,
            key=self._key,
            links={node: settings.links[node] for node in view.peers},
            numbers={own: self._number} | {n: peer.pulse_number for n, peer in view.peers.items()},
            holders=frozenset(situation.holders.values()),
            grants=situation.grants,
            votes_needed=view.majority - (own in situation.grants),
            interval_ns=view.params.heartbeat_ns,
            silence_ns=3 * view.params.heartbeat_ns // 2,
            usable_ns=situation.usable_ns,
        )

    def _cancel(self, now_ns: int) -> None:
        """Withdraw the digest and the order, and tell the peers at once if they rely on pulses."""
        if self.renewer is not None:
            self._view.pace.set_interval(self._view.params.heartbeat_ns, now_ns)
        self.renewer = None
        self.rests = False
        self.digest = 0
        self._since_ns = now_ns
