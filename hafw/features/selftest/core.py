"""The rounds of the self-test, as the tested gateway and as its peer. Pure.

Each gateway tests itself, and a peer lends it a place on the wire (ADR 0033)::

    tested node                                peer
    admits the ticket in its ruleset
                     ── Invite (link) ──►      sends the probe to the node's MAC on `ingress`
                     ◄── Sent (link) ───
    forwards the probe to `egress` ─────►
    waits `TRANSIT_S`
                     ── Query (link) ───►      empties its sockets
                     ◄── Outcome (link) ─

A probe counts as lost only if the peer says so, so a slow or missing daemon raises no alarm. A
lost probe makes its path suspected. The following rounds on that path are diagnoses: they add the
packets of `hafw.features.selftest.wire.Diagnosis`, and the node taps its own interfaces.
`hafw.features.selftest.verdict` draws the conclusions, and `hafw.features.selftest.ports` finds a
dead port.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from itertools import groupby
from typing import NamedTuple, assert_never

from hafw.base.conditions import Condition, self_test
from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import (
    FAMILIES,
    HOP_LIMIT,
    ROUTED_HOP_LIMIT_MIN,
    Ip,
    ProbePath,
    entrances,
    probe_address,
    probe_paths,
)
from hafw.features.selftest.contract import BACKUP_BIT
from hafw.features.selftest.ports import HostAnswered, PortTest, SolicitHosts
from hafw.features.selftest.verdict import (
    CONDITIONS_MAX,
    RESIGN_ROUNDS,
    Evidence,
    Finding,
    Hop,
    PathRecord,
    Resignation,
    alarm_conditions,
    locate,
    recovery_s,
)
from hafw.features.selftest.wire import (
    PACKET_BYTES_MAX,
    SMALL_BYTES,
    AskHosts,
    Diagnosis,
    HostsHeard,
    Invite,
    Outcome,
    ProbeMessage,
    Query,
    Sent,
    probe_packet,
)
from hafw.kernel.neighbours.budget import TakeFrames, unlimited

INTERVAL_S = 1.0
"""The time between two steps of a group's rotation, and between rounds on a failed path."""
TRANSIT_S = 0.2
"""The time that a probe gets to return, counted from the peer's confirmation."""
ROUND_S_MAX = 2.0
"""The age at which a round is abandoned. The ruleset keeps a ticket for longer."""
FRESH_S = 3.0
"""The age up to which a passed probe shows that this node could take a group."""
STALE_S = 10.0
"""The time without a complete round after which a failure is no longer reported."""
ROUNDS_MAX, SERVED_MAX = 24, 64
"""The most rounds at a time as the tested node and as a peer. Their tickets fill one filter."""
COUNTERS = ("passed", "lost", "inconclusive", "resignations")


class Port(NamedTuple):
    """A segment's interface that has a carrier."""

    mac: str
    mtu: int
    is_veth: bool = False


# ---- events ------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class HostRead:
    """The working interfaces by segment, and whether the conntrack table is nearly full."""

    ports: Mapping[str, Port]
    conntrack_full: bool = False


@dataclass(frozen=True, slots=True)
class TermsRead:
    """The gate's term of each group that is ACTIVE here."""

    terms: Mapping[str, int]


@dataclass(frozen=True, slots=True)
class MessageReceived:
    """An authenticated message. Submit it after the packets that were queued before it."""

    peer: str
    message: ProbeMessage


@dataclass(frozen=True, slots=True)
class TicketReceived:
    """A datagram with this ticket has been delivered to this node."""

    ticket: int


@dataclass(frozen=True, slots=True)
class PacketTapped:
    """An IP packet with this ticket has come in on an interface, or has left by it."""

    ticket: int
    interface: str
    outgoing: bool
    packet: bytes


@dataclass(frozen=True, slots=True)
class EffectFailed:
    """This node could not do its part of the round with this ticket, or of any round if 0."""

    ticket: int = 0


Event = (
    HostRead
    | TermsRead
    | MessageReceived
    | TicketReceived
    | PacketTapped
    | HostAnswered
    | EffectFailed
)


# ---- effects -----------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class AdmitTickets:
    """Make the ruleset forward one probe for each ticket. The first one names the round."""

    tickets: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class SendMessage:
    """Send a message to a peer over all links."""

    peer: str
    message: ProbeMessage


@dataclass(frozen=True, slots=True)
class SendProbe:
    """Send an IP packet to a MAC address, past this node's routes, for the round `ticket`."""

    ticket: int
    interface: str
    mac: str
    packet: bytes
    routed_to: Ip | None = None
    """If set, the packet follows the interface's route to this address instead."""


@dataclass(frozen=True, slots=True)
class SendDatagram:
    """Send a ticket to a neighbour through the IP stack. An error counts as a loss."""

    ticket: int
    interface: str
    source: Ip
    destination: Ip


Effect = AdmitTickets | SendMessage | SendProbe | SendDatagram | SolicitHosts


@dataclass(slots=True)
class _Round:
    """A round in which this node is tested."""

    path: ProbePath
    invite: Invite
    entrance: str
    expires_at: float
    size: int = 0
    """The size of the full probe; 0 until the peer has confirmed it."""
    query_at: float | None = None
    asked: bool = False
    came_in: set[int] = field(default_factory=set)
    left: set[int] = field(default_factory=set)
    altered: bool = False
    inward_arrived: bool = False


@dataclass(slots=True)
class _Served:
    """A round in which this node is the peer. `mirror` is the same path through this node."""

    mirror: ProbePath
    expected: frozenset[int]
    expires_at: float
    seen: set[int] = field(default_factory=set)


class SelfTest:
    """One gateway's self-test. `draw_ticket` returns a random 31-bit number other than 0.

    `draw_hosts` returns some of the neighbours on a segment.
    """

    def __init__(
        self,
        cluster: ClusterConfig,
        node: str,
        draw_ticket: Callable[[], int],
        draw_hosts: Callable[[str], Sequence[Ip]] = lambda _: (),
        may_prune: Callable[[str, str], bool] = lambda _peer, _segment: False,
        take: TakeFrames = unlimited,
    ) -> None:
        self._may_prune = may_prune
        self._port_test = PortTest(cluster, node, draw_ticket, draw_hosts, take)
        self._cluster = cluster
        self._node = node
        self._draw_ticket = draw_ticket
        self._entrances = entrances(cluster, node)
        self._addresses = {
            (name, segment, family): address
            for name, config in cluster.nodes.items()
            for segment in config.segments
            for family in FAMILIES
            if (address := probe_address(cluster, name, segment, family))
        }
        self._records = {path: PathRecord() for path in probe_paths(cluster, node)}
        self._rotations: dict[str, deque[list[ProbePath]]] = {}
        """Each group's steps. A step has the paths that differ only in family and way out."""
        for (group, *_), step in groupby(self._records, key=lambda path: path[:3]):
            self._rotations.setdefault(group, deque()).append(list(step))
        self._host = HostRead({})
        self._terms = dict[str, int]()
        self._due: dict[ProbePath, float] = {}
        self._rounds: dict[int, _Round] = {}
        self._served: dict[int, _Served] = {}
        self._rotate_at = 0.0
        self._answered_at: float | None = None
        self._resignations: dict[str, Resignation] = {}
        self._times_resigned = Counter[str]()
        self._resigned_peers: set[tuple[str, str]] = set()
        """The group and peer of each resignation that a peer's latest answer has reported."""
        self.counters = Counter(dict.fromkeys(COUNTERS, 0))

    def handle(self, event: Event, *, now: float) -> list[Effect]:
        """Apply one event and return the effects, in the order they must be carried out."""
        self._expire(now)
        match event:
            case HostRead():
                self._host = event
            case TermsRead(terms):
                self._on_terms(terms)
            case MessageReceived(peer, message):
                return self._on_message(peer, message, now)
            case TicketReceived(ticket):
                self._on_ticket(ticket)
            case PacketTapped():
                self._on_tapped(event)
            case HostAnswered():
                self._port_test.on_answer(event, now=now)
            case EffectFailed(ticket):
                self._served.pop(ticket, None)
                for known in [running for running in self._rounds if ticket in (0, running)]:
                    self._abandon(known)
            case _:
                assert_never(event)
        return []

    def deadline(self) -> float:
        """Return when `tick` must be called next."""
        times = [round_.query_at or round_.expires_at for round_ in self._rounds.values()]
        if len(self._rounds) < ROUNDS_MAX:
            times += self._due.values()
        return min([self._rotate_at, self._port_test.deadline(), *times])

    def tick(self, *, now: float) -> list[Effect]:
        """Ask for the outcomes that are due, and begin the next rounds."""
        self._expire(now)
        effects: list[Effect] = []
        for ticket, round_ in self._rounds.items():
            if round_.query_at is not None and now >= round_.query_at:
                round_.query_at = None
                round_.asked = True
                effects.append(SendMessage(round_.path.peer, Query(ticket)))
        if now >= self._rotate_at:
            self._rotate_at = now + INTERVAL_S
            self._rotate(now)
        for path, due_at in sorted(self._due.items(), key=lambda item: item[1]):
            if due_at <= now and len(self._rounds) < ROUNDS_MAX:
                del self._due[path]
                effects += self._begin(path, now)
        effects += self._port_test.tick(self._doubted_segments(), self._host.ports, now=now)
        return effects

    # ---- what the shell reads ------------------------------------------------------------------

    def next_step_at(self) -> float:
        """Return when the groups' rotations take their next step."""
        return self._rotate_at

    def expected_tickets(self) -> frozenset[int]:
        """Return the tickets that may be delivered to this node now."""
        inward = (diagnosis.inward for _, diagnosis in self._diagnoses())
        return frozenset(inward).union(*(served.expected for served in self._served.values()))

    def tapped_tickets(self) -> frozenset[int]:
        """Return the tickets that the tap must report. Without any, no tap is needed."""
        return frozenset(
            ticket
            for round_, more in self._diagnoses()
            for ticket in (round_.invite.ticket, more.small)
        )

    def conditions(self, *, now: float) -> list[Condition]:
        """Return the failures, and a note on how many paths pass."""
        dead = [self_test.PORT_DEAD(segment=segment) for segment in self.dead_segments()]
        del dead[CONDITIONS_MAX:]
        if self._answered_at is None or now - self._answered_at > STALE_S:
            return [*dead, self_test.IDLE()]
        alarms = alarm_conditions(
            (path, alarm, path.group in self._terms) for path, alarm in self._alarms().items()
        )
        passing = sum(record.passes for record in self._records.values())
        return [*dead, *alarms, self_test.PASSES(count=passing, limit=len(self._records))]

    def failing_paths(self) -> int:
        """Return the number of paths with an alarm."""
        return len(self._alarms())

    def dead_segments(self) -> list[str]:
        """Return the segments whose hosts have answered only other gateways."""
        return self._port_test.dead_segments()

    def unfit(self) -> dict[str, Condition]:
        """Return the reason for each group that this node has resigned from."""
        return {group: resignation.reason for group, resignation in self._resignations.items()}

    # ---- as the tested node --------------------------------------------------------------------

    def _alarms(self) -> dict[ProbePath, Finding]:
        """Return the paths' alarms, except those that source pruning at the peer can explain.

        `hafw.features.selftest.reach` judges a port whose virtual MAC the peer does not hear.
        """
        found = {}
        for path, record in self._records.items():
            if record.alarm is None:
                continue
            if record.alarm.hop is not Hop.DELIVERY or not self._may_prune(path.peer, path.egress):
                found[path] = record.alarm
        return found

    def _doubted_segments(self) -> set[str]:
        """Return the segments on which the latest diagnosis of a path has found a cut.

        Routed segments are left out, because the gateways have no hosts in common there.
        """
        findings = (record.latest for record in self._records.values())
        cut = {finding.segment for finding in findings if finding and finding.hop is Hop.SEGMENT}
        return cut.difference(self._cluster.routed.segments)

    def _diagnoses(self) -> list[tuple[_Round, Diagnosis]]:
        """Return the running rounds that are diagnoses."""
        return [
            (round_, round_.invite.diagnosis)
            for round_ in self._rounds.values()
            if round_.invite.diagnosis
        ]

    def _on_terms(self, terms: Mapping[str, int]) -> None:
        """Forget all results of the groups whose role or term has changed."""
        changed = {
            group for group in self._rotations if terms.get(group) != self._terms.get(group)
        }
        self._terms = dict(terms)
        if changed:
            for ticket in [
                ticket for ticket, round_ in self._rounds.items() if round_.path.group in changed
            ]:
                self._abandon(ticket)
            self._records |= {
                path: PathRecord() for path in self._records if path.group in changed
            }

    def _expire(self, now: float) -> None:
        """Drop the rounds that have taken too long."""
        for ticket in [
            ticket for ticket, round_ in self._rounds.items() if now >= round_.expires_at
        ]:
            self._abandon(ticket)
        self._served = {
            ticket: served for ticket, served in self._served.items() if now < served.expires_at
        }

    def _abandon(self, ticket: int) -> None:
        """End a round without a result."""
        del self._rounds[ticket]
        self.counters["inconclusive"] += 1

    def _rotate(self, now: float) -> None:
        """Schedule each group's next step and every path in doubt, and drop stale failures."""
        for steps in self._rotations.values():
            for path in steps[0]:
                self._due.setdefault(path, now)
            steps.rotate(-1)
        for path, record in self._records.items():
            resignation = self._resignations.get(path.group)
            if record.judged_at is not None and record.suspected:
                if now - record.judged_at > STALE_S:
                    self._records[path] = PathRecord()
                self._due.setdefault(path, now)
            elif resignation and resignation.concerns(path):
                self._due.setdefault(path, now)

    def _begin(self, path: ProbePath, now: float) -> list[Effect]:
        """Invite the path's peer to send probes, unless the path cannot be tested now."""
        is_active = path.group in self._terms
        ports = self._host.ports
        running = any(round_.path == path for round_ in self._rounds.values())
        if running or path.ingress not in ports or path.egress not in ports:
            return []
        role = 0 if is_active else BACKUP_BIT
        ticket, *more = (self._draw_ticket() | role for _ in range(4))
        diagnosis = Diagnosis(*more) if self._records[path].suspected else None
        interface, mac = self._entrances[path.group, path.ingress, is_active]
        mac = mac or ports[path.ingress].mac
        invite = Invite(
            ticket, path.group, path.ingress, path.egress, 4 if path.family == 4 else 6, mac,
            diagnosis,
        )  # fmt: skip
        self._rounds[ticket] = _Round(path, invite, interface, now + ROUND_S_MAX)
        admitted = (ticket, diagnosis.small) if diagnosis else (ticket,)
        return [AdmitTickets(admitted), SendMessage(path.peer, invite)]

    def _on_message(self, peer: str, message: ProbeMessage, now: float) -> list[Effect]:
        """Handle a peer's message. Each arrives once per link, and only the first copy counts."""
        round_ = self._rounds.get(message.ticket)
        match message:
            case Invite():
                return self._serve(peer, message, now)
            case Query():
                return self._answer(peer, message.ticket, now)
            case AskHosts():
                return [*self._port_test.on_request(peer, message, now=now)]
            case HostsHeard():
                self._port_test.on_report(message)
            case Sent(size=size):
                if round_ and round_.path.peer == peer and not round_.size:
                    round_.size = size
                    round_.query_at = now + TRANSIT_S
                    if more := round_.invite.diagnosis:
                        return [self._datagram(round_.path, round_.path.egress, more.outward)]
            case Outcome():
                if round_ and round_.path.peer == peer and round_.asked:
                    self._judge(self._rounds.pop(message.ticket), message, now)
            case _:
                assert_never(message)
        return []

    def _on_ticket(self, ticket: int) -> None:
        """Note a delivered datagram in the round that waits for it."""
        for round_, diagnosis in self._diagnoses():
            round_.inward_arrived |= ticket == diagnosis.inward
        for served in self._served.values():
            served.seen |= served.expected & {ticket}

    def _on_tapped(self, tapped: PacketTapped) -> None:
        """Note that a probe has entered by its entrance, or has left by its egress segment."""
        for round_, diagnosis in self._diagnoses():
            if tapped.ticket not in (round_.invite.ticket, diagnosis.small):
                continue
            if tapped.outgoing and tapped.interface == self._device(round_.path.egress):
                round_.left.add(tapped.ticket)
            elif not tapped.outgoing and tapped.interface == round_.entrance:
                round_.came_in.add(tapped.ticket)
                # A host that intercepts a probe could pass on a copy that must be dropped.
                if tapped.ticket == diagnosis.small:
                    round_.altered |= not self._is_genuine(round_.path, tapped)

    def _is_genuine(self, path: ProbePath, tapped: PacketTapped) -> bool:
        """Return True if a small probe has come in as it was sent, apart from routers' hops."""
        hop_limit = HOP_LIMIT
        if path.ingress in self._cluster.routed.segments:
            hop_limit = max(tapped.packet[8 if path.family == 4 else 7], ROUTED_HOP_LIMIT_MIN)
        # A BACKUP taps its own interface, where the probe is still wrapped.
        via = self._routed_address(self._node, path) if tapped.ticket & BACKUP_BIT else None
        return tapped.packet == self._packet(
            path.peer, path, tapped.ticket, SMALL_BYTES, via=via, hop_limit=hop_limit
        )

    def _judge(self, round_: _Round, outcome: Outcome, now: float) -> None:
        """Record the result of a complete round, and schedule a diagnosis if it needs one."""
        path = round_.path
        more = round_.invite.diagnosis
        record = self._records[round_.path]
        self._answered_at = now
        self._resigned_peers.discard((path.group, path.peer))
        if outcome.resigned:
            self._resigned_peers.add((path.group, path.peer))
        returned = outcome.ticket in outcome.seen
        self.counters["passed" if returned else "lost"] += 1
        if returned:
            record.add(None, now=now)
        elif more is None:
            record.suspected = True
            record.judged_at = now
        else:
            evidence = Evidence(
                size=round_.size,
                full_came_in=outcome.ticket in round_.came_in,
                small_came_in=more.small in round_.came_in,
                small_left=more.small in round_.left,
                small_returned=more.small in outcome.seen,
                inward_arrived=round_.inward_arrived,
                outward_arrived=more.outward in outcome.seen,
                conntrack_full=self._host.conntrack_full,
            )
            finding = locate(path, evidence)
            if finding.hop is Hop.GROUP_MAC and path.ingress in self._cluster.routed.segments:
                finding = finding._replace(hop=Hop.SEGMENT)  # No switch knows the group's MAC.
            record.add(finding, unaltered=not round_.altered, now=now)
        if record.suspected and (record.alarm is None or 0 < record.proven < RESIGN_ROUNDS):
            self._due[path] = now
        self._decide(path, record, outcome, now)

    def _decide(self, path: ProbePath, record: PathRecord, outcome: Outcome, now: float) -> None:
        """Resign from the path's group if the fault is this node's alone, or end a resignation."""
        group = path.group
        active = path.group in self._terms
        if resignation := self._resignations.get(group):
            if resignation.concerns(path) and resignation.is_ended_by(
                record, active=active, now=now
            ):
                del self._resignations[group]
        elif (
            active
            and self._cluster.self_test.failover
            and record.proven >= RESIGN_ROUNDS
            and outcome.forwards
            and all(resigned_group != group for resigned_group, _ in self._resigned_peers)
        ):
            needed_s = recovery_s(self._times_resigned[group])
            self._resignations[group] = Resignation(path, needed_s, now)
            self._times_resigned[group] += 1
            self.counters["resignations"] += 1

    # ---- as the peer ---------------------------------------------------------------------------

    def _serve(self, peer: str, invite: Invite, now: float) -> list[Effect]:
        """Send the probes that a peer asks for. Without a working interface, stay silent."""
        mirror = ProbePath(invite.group, peer, invite.ingress, invite.egress, invite.family)
        segments = (invite.ingress, invite.egress)
        ports = self._host.ports
        if (
            invite.ticket in self._served
            or len(self._served) >= SERVED_MAX
            or (
                invite.ingress in self._cluster.routed.segments
                and invite.group not in self._cluster.groups
            )
            or not all(segment in ports for segment in segments)
            or not all(
                (node, segment, invite.family) in self._addresses
                for node in (self._node, peer)
                for segment in segments
            )
        ):
            return []
        size = max(
            SMALL_BYTES, min(PACKET_BYTES_MAX, *(ports[segment].mtu for segment in segments))
        )
        sizes = {invite.ticket: size}
        more = invite.diagnosis
        sizes |= {more.small: SMALL_BYTES} if more else {}
        device = self._device(invite.ingress)
        via = self._routed_address(peer, mirror)
        effects: list[Effect] = []
        for probe in sizes.items():
            packet = self._packet(self._node, mirror, *probe, via=via)
            effects.append(SendProbe(invite.ticket, device, invite.mac, packet, via))
        expected = frozenset((*sizes, more.outward) if more else sizes)
        self._served[invite.ticket] = _Served(mirror, expected, now + ROUND_S_MAX)
        if more:
            effects.append(self._datagram(mirror, invite.ingress, more.inward))
            # The peer may need to know whether this node does better on the same path.
            record = self._records.get(mirror)
            if record and (record.judged_at is None or now - record.judged_at > INTERVAL_S):
                self._due.setdefault(mirror, now)
        return [*effects, SendMessage(peer, Sent(invite.ticket, size))]

    def _answer(self, peer: str, ticket: int, now: float) -> list[Effect]:
        """Tell a peer which of its packets have arrived, and how this node's own test stands."""
        served = self._served.get(ticket)
        if served is None or served.mirror.peer != peer:
            return []
        del self._served[ticket]
        group = served.mirror.group
        own = self._records.get(served.mirror, PathRecord())
        resigned = group in self._resignations
        forwards = (
            own.passes
            and self._has_all_ports(group)
            and own.judged_at is not None
            and now - own.judged_at <= FRESH_S
            and not resigned
            and not any(
                record.proven for path, record in self._records.items() if path.group == group
            )
        )
        return [SendMessage(peer, Outcome(ticket, frozenset(served.seen), forwards, resigned))]

    def _has_all_ports(self, group: str) -> bool:
        """Return True if the group's required segments work here.

        A resignation outweighs a dead segment, and must not send the group to a worse node.
        """
        config = self._cluster.groups[group]
        working = self._host.ports.keys() - self.dead_segments()
        return working >= set(config.segments) - set(config.optional_segments)

    # ---- addresses -----------------------------------------------------------------------------

    def _device(self, segment: str) -> str:
        """Return this node's own interface on a segment."""
        return self._cluster.nodes[self._node].segments[segment].device

    def _routed_address(self, node: str, path: ProbePath) -> Ip | None:
        """Return a node's address on the path's way in, if that segment is routed."""
        if path.ingress not in self._cluster.routed.segments:
            return None
        return self._addresses[node, path.ingress, path.family]

    def _packet(
        self,
        sender: str,
        path: ProbePath,
        ticket: int,
        size: int,
        *,
        via: Ip | None,
        hop_limit: int = HOP_LIMIT,
    ) -> bytes:
        """Build the probe that `sender` sends to itself along a path, wrapped if `via` is set."""
        source, destination = (
            self._addresses[sender, segment, path.family]
            for segment in (path.ingress, path.egress)
        )
        wrapping = None
        if via:
            wrapping = via, 0 if ticket & BACKUP_BIT else self._cluster.groups[path.group].index
        port = self._cluster.self_test.probe_port
        return probe_packet(
            source, destination, port, ticket, size, via=wrapping, hop_limit=hop_limit
        )

    def _datagram(self, path: ProbePath, segment: str, ticket: int) -> SendDatagram:
        """Return the effect that sends a ticket straight to the path's peer on a segment."""
        own, other = (
            self._addresses[node, segment, path.family] for node in (self._node, path.peer)
        )
        return SendDatagram(ticket, self._device(segment), own, other)
