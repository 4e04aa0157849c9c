"""Keep a gate closed until a look on the wire has found no other holder (ADR 0073). Pure.

A *look* is a series of rounds. In each, the shell asks for the group's VIPs by ARP and neighbour
discovery. The look is *clear* after `CLEAR_ROUNDS` consecutive short rounds without an obstacle.
Each round asks gateways on all segments. The ARP requests, which hosts and earlier releases answer
too, may be spread over several rounds, and a look also needs `CLEAR_ROUNDS` such *passes*.
While a gateway waits out its partner's silence, *early* rounds may send all passes but the last.
They do not count as clear rounds.

Anybody can forge the answers, so they never close a gate. A gate needs a clear look to open:

1. If the gateway acts on a permission from before its start, or from before its ports were dead.
2. If a node with another key runs, unless this gateway directly succeeds a known holder.
3. With `quorum: fallback` or `take-over`, unless the partner cannot open its own gate.

The requests of a short round carry a rank. Of two gateways that look at once, the one with the
worse rank stands back. If that one has already finished, the other's last round finds its VIPs.

A request on a provider's line comes from the line's MAC, and draws the holder's traffic until the
holder answers. The lines are therefore asked only when nothing else holds the gateway back.

A gateway's answer is always an obstacle. So is a host's or an ARP proxy's, unless its segment is
in `ignore_conflicts`, or most voters are reachable and know no holder (ADR 0073).
"""

from __future__ import annotations

from msgspec.structs import replace

from cluster.lease.events import (
    NS_PER_MS,
    Effect,
    ForeignAnswer,
    GroupParams,
    LogEvent,
    LookResult,
    LookRound,
)
from cluster.lease.ground import OWN_VOTE_SUFFICES, Ground
from cluster.lease.proposer import Claim
from cluster.lease.view import NodeView, PeerView
from cluster.lease.wire import LeaseAccepted

CLEAR_ROUNDS = 3
ROUNDS_AFTER_RIVAL = 8
"""A rival may stall while it opens its gate. With the default timers, these outlast its lease."""
ROUND_NS_MIN = 20 * NS_PER_MS
ROUND_NS_MAX = 100 * NS_PER_MS
LONG_ROUND_NS = 500 * NS_PER_MS
"""Switches limit the rate of ARP, so a look that takes long asks twice a second."""
FAILED_ROUNDS_MAX = 5
"""After this many rounds with an obstacle, each further one is followed by a long round."""
CLEAR_ROUNDS_MAX = 20
"""A gateway that does not use a clear look makes way for its rivals after this many rounds."""
SEGMENTS_MAX = 8
QUICK_SEGMENTS_MAX = 2
"""On this many segments, all passes fit into the budget of ARP at once."""
PATIENCE_NS = 60_000 * NS_PER_MS
"""How long a permission waits for a neighbour. Spanning tree blocks a port for up to 50 s."""
ABSENCE_NS = 10_000 * NS_PER_MS
"""A process that was suspended for this much longer than a lease is like a new one."""
SILENT_LEASES = 2
"""No gateway takes over without a majority before its partner has been silent for this long."""


class Rounds:
    """The schedule and the findings of one look."""

    def __init__(self, round_ns: int, now_ns: int) -> None:
        self.started_ns = now_ns
        self.has_neighbour = False
        self.obstacle: LookResult | None = None
        """The result of the last failed round, until a whole pass has found nothing."""
        self.is_running = False
        self._round_ns = round_ns
        self._clear = 0
        self._passes = 0
        self._is_pass_clear = True
        self._is_early = False
        self._asks_by_arp = True
        self._may_ask_lines = False
        self._needed = CLEAR_ROUNDS
        self._failed = 0
        self._unused = 0
        """The consecutive clear rounds since the passes were complete."""
        self._sent_ns = now_ns
        self._fresh_until_ns = 0

    @property
    def is_stuck(self) -> bool:
        """True if the obstacle has outlasted the short rounds."""
        return self.obstacle is not None and self._failed >= FAILED_ROUNDS_MAX

    def is_clear(self, now_ns: int) -> bool:
        """Return True if no other gateway has the VIPs, or is about to take them."""
        is_complete = self._clear >= self._needed and self._passes >= CLEAR_ROUNDS
        return is_complete and now_ns < self._fresh_until_ns

    def begin(
        self,
        group: int,
        segments: tuple[str, ...],
        now_ns: int,
        *,
        needs_neighbour: bool,
        is_early: bool = False,
    ) -> LookRound:
        """Begin the next round, and return the effect that carries it out."""
        self.is_running = True
        self._sent_ns = now_ns
        self._is_early = is_early
        if is_early:
            self._clear = 0
            self._passes = min(self._passes, CLEAR_ROUNDS - 1)
        self._asks_by_arp = not is_early or self._passes < CLEAR_ROUNDS - 1
        is_short = not self.is_stuck and self._unused < CLEAR_ROUNDS_MAX
        obstacle = self.obstacle
        is_held_by_line = bool(obstacle and obstacle.rival and obstacle.segment not in segments)
        return LookRound(
            group,
            segments,
            length_ns=self._round_ns if is_short else LONG_ROUND_NS,
            competes=is_short and not is_early,
            asks_neighbours=needs_neighbour and not self.has_neighbour,
            asks_lines=is_held_by_line or self._may_ask_lines,
            asks_by_arp=self._asks_by_arp,
        )

    def end(self, result: LookResult, now_ns: int, *, needs_neighbour: bool) -> None:
        """Count a round. A long or late one starts the count again, since a rival fits into it."""
        self.is_running = False
        self._fresh_until_ns = self._sent_ns + self._round_ns * 5 // 2
        self.has_neighbour = self.has_neighbour or result.neighbour
        is_blind = result.unsent or (needs_neighbour and not self.has_neighbour)
        ends_pass = result.ends_pass and self._asks_by_arp
        if result.vip or result.rival or is_blind:
            self.obstacle = result
            self.has_neighbour = False  # The obstacle may vanish only because the port dies.
            if not self._is_early:  # The partner's lease may still be running then.
                self._failed += 1
            self._needed = ROUNDS_AFTER_RIVAL if result.rival and not result.vip else CLEAR_ROUNDS
            self._clear = 0
            self._passes = 0
            self._unused = 0
            self._is_pass_clear = ends_pass
            self._may_ask_lines = False
            return
        if ends_pass:
            if self._is_pass_clear:
                self.obstacle = None
                self._passes += 1
            self._is_pass_clear = True
        if self.obstacle is not None:
            return
        counts = now_ns < self._fresh_until_ns and not self._is_early
        self._clear = self._clear + 1 if counts else 0
        self._unused = self._unused + 1 if counts and self._passes >= CLEAR_ROUNDS else 0
        self._may_ask_lines = counts or self._is_early


class Look:
    """The rules for when one group's gate needs a look on this node."""

    def __init__(self, group: GroupParams, view: NodeView) -> None:
        self.group = group
        self.rounds: Rounds | None = None
        self.is_open = False
        """True from the opening of the gate to the end of the lease, whatever its epochs."""
        self._view = view
        self._round_ns = min(max(view.params.heartbeat_ns, ROUND_NS_MIN), ROUND_NS_MAX)
        self._has_been_away = True
        """True if this node may have missed that another gateway has replaced it."""
        self._is_waived = False
        self._segments: tuple[str, ...] = ()
        self._ticked_ns = 0
        self._open_ns = 0
        self._peer_held_ns = 0
        self._wanted_ns: int | None = None
        self._unpermitted_ns: int | None = None
        self._prepared_ns: int | None = None
        self._unreadable_until_ns = 0
        self._released_until_ns = 0
        self._granted_epoch = 0
        self._granted_ns = 0
        """When the last renewal that the partner has granted was sent."""
        self._renewal = (0, 0)
        """The number and the time of the last renewal of a lease that has not opened yet."""
        self._sole_epoch = 0

    # ---- questions, each of which starts a look if it needs one -------------------------------

    def may_claim(self, now_ns: int) -> bool:
        """Return True if a claim that starts now could open the gate."""
        if not self._applies():
            return True
        if not self._may_be_replaced(now_ns):
            partner = self._partner()
            if partner is None or self._is_bound(partner, now_ns) or self._votes(partner, now_ns):
                return True
        return self._is_clear(now_ns)

    def may_open(self, claim: Claim, now_ns: int) -> bool:
        """Return True if the gate may open under a granted claim."""
        if self.is_open or not self._applies():
            return True
        view = self._view
        if view.ground is not Ground.MAJORITY:
            self._sole_epoch = claim.epoch
        partner = self._partner()
        if partner is not None and (partner.forced_ns or 0) > self._open_ns:
            claim.contiguous = False  # The voters know nothing of what the partner held alone.
        if not self._may_be_replaced(now_ns):
            if partner is None or self._is_granted(claim, now_ns):
                return True
            if claim.epoch != self._sole_epoch and self._is_bound(partner, now_ns):
                return True
            if self._votes(partner, now_ns) and now_ns < claim.started_ns + self._round_ns:
                return False  # The partner's grant is probably on its way.
        claim.contiguous = False
        return self._is_clear(now_ns)

    def must_abandon(self, claim: Claim, now_ns: int) -> bool:
        """Return True if a claim that may not open should free its voters for another gateway."""
        if self._view.active_peer(self.group.index, now_ns)[0]:
            return True
        is_obstructed = self.rounds is not None and self.rounds.obstacle is not None
        return is_obstructed and now_ns >= claim.started_ns + self._view.params.lease_ns // 2

    def finds_group_orphaned(self, now_ns: int) -> bool:
        """Return True if a neighbour answers and the VIPs do not."""
        self._unpermitted_ns = now_ns
        return self._is_clear(now_ns) and self.rounds is not None and self.rounds.has_neighbour

    def prepare(self, now_ns: int) -> None:
        """Send early rounds, if the budget of ARP would delay `finds_group_orphaned`.

        The partner must answer copies, because only one pass is sure to follow its silence.
        """
        partner = self._partner()
        if partner is None or not partner.report.spares_arp:
            return
        if len(self._live_segments()) > QUICK_SEGMENTS_MAX:
            self._unpermitted_ns = now_ns
            self._prepared_ns = now_ns
            self._wanted_ns = now_ns

    def is_unplugged(self, now_ns: int) -> bool:
        """Return True if a sole voter has no carrier and no peer, and may be replaced unseen."""
        view = self._view
        return (
            view.ground in OWN_VOTE_SUFFICES
            and self._applies()
            and view.fitness.has_only_dead_ports(self.group.index)
            and not view.alive_peers(now_ns)
        )

    @property
    def obstacle(self) -> LookResult | None:
        """What has kept the look from being clear for some time, or None."""
        return self.rounds.obstacle if self.rounds is not None and self.rounds.is_stuck else None

    def is_only_obstacle(self, now_ns: int) -> bool:
        """Return True if a claim that is held back has its votes, and no peer knows a holder."""
        if self.obstacle is None or self._peer_knows_holder(now_ns):
            return False
        return self._view.voters_ready(self.group.index, now_ns)

    # ---- events -------------------------------------------------------------------------------

    def waive(self) -> None:
        """Let the gate open once without a look, on an operator's word."""
        self._is_waived = True

    def on_renewal(self, request: int, now_ns: int) -> None:
        """Record a request to renew a lease whose gate is still closed."""
        self._renewal = request, now_ns

    def on_grant(self, sender: int, grant: LeaseAccepted) -> None:
        """Record a voter's grant, if the voter is the partner."""
        partner = self._partner()
        if partner is not None and sender == partner.node_id:
            self._granted_epoch = grant.epoch
            request, sent_ns = self._renewal
            if grant.request == request:
                self._granted_ns = sent_ns

    def on_release(self, now_ns: int) -> None:
        """Record that the peer to which this node had granted the group has given it up."""
        self._released_until_ns = now_ns + self._view.params.lease_ns

    def on_unreadable(self, now_ns: int) -> None:
        """Record that a node with another key runs, which may act on an outdated permission."""
        self._unreadable_until_ns = now_ns + SILENT_LEASES * self._view.params.lease_ns

    def on_result(self, result: LookResult, now_ns: int) -> list[Effect]:
        """Count a finished round, and log an obstacle that begins to last."""
        rounds = self.rounds
        if rounds is None or not rounds.is_running:
            return []
        for answer in result.foreign:
            if not (result.vip or result.rival) and self._is_obstacle(answer, now_ns):
                result = replace(result, segment=answer.segment, vip=answer.vip, mac=answer.mac)
        was_stuck = rounds.is_stuck
        if self._unpermitted_ns is not None:
            needs_neighbour = True
        elif self._segments:
            is_patient = result.expects_neighbour and now_ns < rounds.started_ns + PATIENCE_NS
            needs_neighbour = is_patient and self._doubts_ports()
        else:
            needs_neighbour = self._view.fitness.has_only_dead_ports(self.group.index)
        rounds.end(result, now_ns, needs_neighbour=needs_neighbour)
        if was_stuck or not rounds.is_stuck:
            return []
        facts = (("group", self.group.index), ("vip", result.vip), ("mac", result.mac))
        return [LogEvent("claim_held_back", facts)]

    # ---- time ---------------------------------------------------------------------------------

    def observe(self, holder: int, now_ns: int) -> None:
        """Note what this node has missed or caught up with. Call this before any question."""
        view = self._view
        if view.fitness.has_only_dead_ports(self.group.index):
            self._has_been_away = True
        elif self.is_open or (holder and view.ground not in OWN_VOTE_SUFFICES):
            self._has_been_away = False
        elif now_ns - self._ticked_ns > ABSENCE_NS + view.params.lease_ns:
            self._has_been_away = True
        self._ticked_ns = now_ns
        if self._is_waived:
            is_used = holder and not view.fitness.has_only_dead_ports(self.group.index)
            self._is_waived = not is_used and view.voters_ready(self.group.index, now_ns)
        if self.is_open:
            self._open_ns = now_ns
        elif holder:
            self._peer_held_ns = now_ns
        if self.rounds is not None and self._segments != self._live_segments():
            self.rounds = None

    def tick(self, now_ns: int, *, is_free: bool) -> list[Effect]:
        """Begin the next round or end the look. `is_free` is False while a peer has the lease."""
        if self._unpermitted_ns != now_ns:
            self._unpermitted_ns = None
        if self._is_about_to_claim_alone(now_ns):
            self._wanted_ns = now_ns
        if self._wanted_ns is None:
            return []
        # An obstacle is remembered across the pause between two claims. The look that has led to
        # a permission goes on until the claim, or its passes would have to be sent again.
        has_obstacle = self.rounds is not None and self.rounds.obstacle is not None
        has_permission = self.rounds is not None and self._view.ground is Ground.SILENCE
        lingers = is_free and (has_obstacle or has_permission)
        until_ns = self._wanted_ns + (2 * self._view.params.step_ns if lingers else 0)
        if self.is_open or now_ns > until_ns:
            self._wanted_ns = None
            self.rounds = None
            return []
        if self.rounds is None:
            self.rounds = Rounds(self._round_ns, now_ns)
            self._segments = self._live_segments()
        if self.rounds.is_running:
            return []
        asks = self._unpermitted_ns is not None or self._doubts_ports()
        effect = self.rounds.begin(
            self.group.index,
            self._segments,
            now_ns,
            needs_neighbour=asks,
            is_early=self._prepared_ns == now_ns,
        )
        return [effect]

    def on_pending_claim(self, now_ns: int) -> None:
        """Keep a look going while the claim that it has allowed collects its votes."""
        if self.rounds is not None:
            self._wanted_ns = now_ns

    # ---- facts --------------------------------------------------------------------------------

    def _applies(self) -> bool:
        """Return False on routed segments, in two-node mode, and after an operator's command."""
        has_pledges = self._view.params.pledges is not None
        return bool(self.group.look_segments) and has_pledges and not self._is_waived

    def _is_clear(self, now_ns: int) -> bool:
        """Start or continue the look, and return True if it is clear."""
        self._wanted_ns = now_ns
        if self._view.active_peer(self.group.index, now_ns)[0]:
            return False
        return self.rounds is not None and self.rounds.is_clear(now_ns)

    def _is_obstacle(self, answer: ForeignAnswer, now_ns: int) -> bool:
        """Return True if an answer without a gateway's MAC or mark keeps the gate closed."""
        ignored = self.group.ignore_conflicts
        if answer.segment in ignored and not ignored.issuperset(self._segments):
            return False
        if answer.may_be_gateway and not self._holder_would_mark(now_ns):
            return True
        if answer.segment in ignored:
            return False
        return self._peer_knows_holder(now_ns) or not self._view.reaches_most_voters(now_ns)

    def _holder_would_mark(self, now_ns: int) -> bool:
        """Return True if each gateway that may hold the group is known to mark its answers."""
        if now_ns < self._unreadable_until_ns:
            return False
        partner = self._partner()
        for peer in self._view.peers.values():
            may_hold = peer is partner or peer.node_id in self.group.order
            if may_hold and not peer.report.marks_answers:
                return False
        return True

    def _peer_knows_holder(self, now_ns: int) -> bool:
        """Return True if a reachable peer holds the group, or knows another node that does."""
        view = self._view
        for peer in view.alive_peers(now_ns):
            beat = peer.groups.get(self.group.index)
            if beat is not None and (beat.active or beat.holder not in (0, view.params.node_id)):
                return True
        return False

    def _may_be_replaced(self, now_ns: int) -> bool:
        """Return True if the votes cannot show that no other gateway has taken over."""
        if now_ns < self._released_until_ns:
            return False
        if self._has_been_away and self._view.ground is not Ground.MAJORITY:
            return True
        is_failover = now_ns < self._peer_held_ns + self._view.params.lease_ns
        return now_ns < self._unreadable_until_ns and not is_failover

    def _doubts_ports(self) -> bool:
        """Return True if only a neighbour's answer shows that the VIPs' silence means anything."""
        ground = self._view.ground
        return ground is Ground.SILENCE or (ground in OWN_VOTE_SUFFICES and self._has_been_away)

    def _partner(self) -> PeerView | None:
        """Return the other gateway, if it or this node has the fallback.

        It need not be a candidate in this node's cluster.yaml, because its own may be older.
        """
        view = self._view
        partner = view.params.pledges.partner if view.params.pledges else 0
        for peer in view.peers.values():
            if peer.node_id == partner or peer.pledge.falls_back:
                return peer
        return None

    def _votes(self, partner: PeerView, now_ns: int) -> bool:
        """Return True if the partner can be expected to grant a claim."""
        view = self._view
        if partner.echoed_ns is None or not partner.votes:
            return False
        return view.alive(partner.node_id, now_ns) and not view.is_deaf(partner.node_id)

    def _is_granted(self, claim: Claim, now_ns: int) -> bool:
        """Return True if the partner has granted the claim, and has not begun to look since."""
        asked_ns = max(claim.started_ns, self._granted_ns)
        is_recent = now_ns < asked_ns + self._view.params.lease_ns // 2
        return is_recent and claim.epoch == self._granted_epoch

    def _is_bound(self, partner: PeerView, now_ns: int) -> bool:
        """Return True if both gateways need a majority, as they do in an ordinary failover."""
        view = self._view
        if {view.ground, partner.ground} != {Ground.MAJORITY} or not partner.pledge.term:
            return False
        if not partner.has_voted:
            return False  # Its previous process may have opened the gate alone.
        own_ns = view.params.lease_ns
        shorter_ns, longer_ns = sorted((own_ns, partner.report.lease_ns or own_ns))
        maybe_alone_ns = max(partner.session_ns, partner.forced_ns or 0)
        if now_ns < maybe_alone_ns + SILENT_LEASES * view.params.shorter(longer_ns):
            return False
        silence_ns = SILENT_LEASES * view.params.shorter(shorter_ns)
        return partner.echoed_ns is not None and now_ns < partner.echoed_ns + silence_ns

    def _is_about_to_claim_alone(self, now_ns: int) -> bool:
        """Return True if a paired gateway should look while it waits out its partner's silence."""
        view = self._view
        index = self.group.index
        return (
            view.pair is not None
            and self._applies()
            and view.alone(index, now_ns, holding=True)
            and view.pair.alone(now_ns + CLEAR_ROUNDS * self._round_ns, holding=False)
            and view.synced(view.params.node_id, index, now_ns)
        )

    def _live_segments(self) -> tuple[str, ...]:
        """Return the segments on which to look."""
        dead = self._view.fitness.faults.dead
        return tuple(name for name in self.group.look_segments if name not in dead)[:SEGMENTS_MAX]
