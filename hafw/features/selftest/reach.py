"""Test whether hosts can reach a gateway at another MAC address than its own. Pure.

A *target* is a group's VIPs on one segment, which only the holder tests, or the gateway's spare
MAC there. Rounds run as in `hafw.features.selftest.core`, so a slow or missing peer gives no
evidence::

    tested node                                       peer
                        ── ReachInvite (link) ──►     asks for the VIPs by ARP and ND,
                        ◄── ReachSent (link) ───      and sends its markers
    sends its markers,
    waits `TRANSIT_S`   ── ReachQuery (link) ───►     empties its tap
                        ◄── ReachOutcome (link) ─

After a failure, the rounds are diagnoses with every `hafw.features.selftest.wire.Marker`. Any host
can divert the frames for a MAC address that it knows. A port therefore counts as *refusing* only
if it loses what no host can divert: a broadcast, or a frame to a secret address (ADR 0033).

The peer has the virtual MAC too, and a card with *source pruning* drops frames from its own
addresses. If only those frames are missing, hosts must decide, and without one nothing is proven.

A switch may keep a virtual MAC at its previous port until a gratuitous ARP arrives, and ignore
those for `SWITCH_WAIT_S` (`cluster.leased.arp_schedule`). If the frames are lost in that way, the
holder announces the MAC again, and outwaits the switch before it blames its port.

ARP is subject to the gateway's budget. A round waits for it briefly, and then relies on its
markers if they can decide.

A spare MAC can trip a switch's port security, so it needs `self_test.spare_mac`. A veth leads to a
software switch, and is probed without that key too. Such an *unasked* probe can only prove a port.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import dataclass, field
from enum import Enum, auto
from ipaddress import ip_address
from itertools import islice, zip_longest
from typing import assert_never

from hafw.base.conditions import Condition, self_test
from hafw.base.frames import unused_address
from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import Ip, Marker, ReachTarget, probe_address, reach_targets
from hafw.features.selftest.contract import ReachReport
from hafw.features.selftest.core import (
    INTERVAL_S,
    ROUND_S_MAX,
    SERVED_MAX,
    STALE_S,
    TRANSIT_S,
    EffectFailed,
    HostRead,
    Port,
    TermsRead,
)
from hafw.features.selftest.verdict import ALARM_ROUNDS, CONDITIONS_MAX
from hafw.features.selftest.wire import (
    HOSTS_MAX,
    SMALL_BYTES,
    ReachInvite,
    ReachMessage,
    ReachOutcome,
    ReachQuery,
    ReachSent,
    probe_packet,
)
from hafw.kernel.neighbours.budget import Share, TakeFrames, unlimited

SWEEP_S, SWEEP_SEGMENTS = 5.0, 4
"""How often targets that have passed are tested again, and on how many segments at a time."""
REACH_ROUNDS_MAX = 16
"""The most rounds at a time as the tested node. Their frames must fit into the tap's queue."""
FAST_FAILURES_MAX = 3 * ALARM_ROUNDS
"""The failures after which a diagnosis slows down, even if they have been of different kinds."""
ASKED_HOSTS_MAX = 3
"""The most hosts that one round asks."""
HOST_ROUNDS_MIN = 2
"""After this many failed rounds with hosts, a round may reuse what the hosts have shown."""
ARP_WAIT_S, ARP_RETRY_S = 1.5, 0.1
"""How long a round waits for the budget, and how often it tries."""
SWITCH_WAIT_S = 6.0
SWITCH_DELAY_S = 0.5
"""How long a switch may take to act on an announcement."""
BROADCAST = "ff:ff:ff:ff:ff:ff"


@dataclass(frozen=True, slots=True)
class ReachMessageReceived:
    """An authenticated message. Submit it after the frames that were queued before it."""

    peer: str
    message: ReachMessage


@dataclass(frozen=True, slots=True)
class MarkerTapped:
    """A marker of the round with this ticket has come in on an interface."""

    interface: str
    ticket: int
    marker: int


@dataclass(frozen=True, slots=True)
class AnswerTapped:
    """An ARP reply or neighbour advertisement for `to_mac` says that `address` is at `mac`."""

    interface: str
    to_mac: str
    address: Ip
    mac: str


ReachEvent = (
    HostRead | TermsRead | ReachMessageReceived | MarkerTapped | AnswerTapped | EffectFailed
)


@dataclass(frozen=True, slots=True)
class SendReachMessage:
    """Send a message to a peer, unless an earlier effect of its round has failed."""

    peer: str
    message: ReachMessage


@dataclass(frozen=True, slots=True)
class SendMarker:
    """Send an IP packet from one MAC address to another."""

    ticket: int
    interface: str
    from_mac: str
    to_mac: str
    packet: bytes


@dataclass(frozen=True, slots=True)
class ResolveAddress:
    """Ask for the MAC of `address` by ARP or neighbour discovery, as the host `source` would."""

    ticket: int
    interface: str
    from_mac: str
    source: Ip
    address: Ip


ReachEffect = SendReachMessage | SendMarker | ResolveAddress


class _Failure(Enum):
    """Why a round has not passed."""

    UNEXPLAINED = auto()
    """The round was no diagnosis."""
    CUT = auto()
    """The node's own MAC or address fares no better, so the round says nothing about the other."""
    REFUSED = auto()
    UNHEARD = auto()
    """Only the peer misses the frames from the virtual MAC, and its card may have dropped them."""
    DIVERTED = auto()
    """Frames to the MAC do not arrive, and the port is not shown to be at fault."""
    UNRESOLVED = auto()


@dataclass(slots=True)
class _TargetRecord:
    """The results of one target since it last passed."""

    failures: int = 0
    latest: _Failure | None = None
    streak: int = 0
    """The number of consecutive rounds with the result `latest`."""
    judged_at: float = 0.0
    alarm: Condition | None = None
    next_decoy: str = ""
    """It is drawn one round ahead, because a card takes some time to accept a new address."""
    has_lost_markers: bool = False
    """True if the latest round has failed for a reason that shows without ARP."""
    host_rounds: int = 0
    has_control_answered: bool = False
    waiting_since: float | None = None
    """Since when the next round has waited for the budget."""
    held_since: float | None = None
    """Since when the frames have been lost as if a switch kept the MAC at another port."""
    announced_at: float = -math.inf
    unlocked_at: float = math.inf
    """When the MAC was first announced after the switch's wait."""

    def awaits_switch(self, now: float) -> bool:
        """Return True while a switch's wait explains the failures."""
        return self.held_since is not None and now < self.unlocked_at + SWITCH_DELAY_S


@dataclass(slots=True)
class _OwnRound:
    """A round in which this node is tested."""

    target: ReachTarget
    peer: str
    invite: ReachInvite
    expires_at: float
    query_at: float | None = None
    asked: bool = False
    markers: set[int] = field(default_factory=set)
    hosts: Sequence[Ip] = ()
    has_host_answered: bool = False
    """True if a host has answered the virtual MAC."""
    has_control_answered: bool = False
    """True if a host has answered the card's own MAC."""
    lacks_hosts: bool = False
    """True if the budget has allowed no request to a host, although the verdict needs one."""


@dataclass(slots=True)
class _PeerRound:
    """A round in which this node is the peer. It is kept until it expires, against replays."""

    peer: str
    interface: str
    own_mac: str
    expected_macs: dict[Ip, str]
    expires_at: float
    markers: set[int] = field(default_factory=set)
    resolved: set[bytes] = field(default_factory=set)
    is_open: bool = True


class ReachTest:
    """One gateway's test of its targets. `earlier` is the last report of the daemon before."""

    def __init__(
        self,
        cluster: ClusterConfig,
        node: str,
        draw_ticket: Callable[[], int],
        draw_hosts: Callable[[str], Sequence[Ip]],
        earlier: ReachReport,
        take: TakeFrames = unlimited,
    ) -> None:
        self._take = take
        self._cluster = cluster
        self._node = node
        self._draw_ticket = draw_ticket
        self._draw_hosts = draw_hosts
        self._plans = reach_targets(cluster, node)
        self._peers = {target: deque(plan.families) for target, plan in self._plans.items()}
        self._segments = deque(sorted({target.segment for target in self._plans}))
        self._records = {target: _TargetRecord() for target in self._plans}
        spares = {target for target in self._plans if not target.group}
        self._unasked = set() if cluster.self_test.spare_mac else spares
        self._refused = {target for target in earlier.refused if target in self._plans}
        self._refused -= self._unasked
        self._doubted = {target for target in earlier.doubted if target in self._plans}
        self._reached = {target: term for target, term in earlier.reached if target in self._plans}
        self._inconclusive = {target for target in earlier.inconclusive if target in self._plans}
        self._helpful_hosts: dict[str, Ip] = {}
        """The host of each segment that has last answered."""
        self._gateway_addresses: set[Ip] = set()
        for config in cluster.nodes.values():
            for port in config.segments.values():
                self._gateway_addresses.update(address.ip for address in port.addresses)
        self._peer_macs: dict[tuple[str, str], str] = {}
        """The MAC of each peer on each segment, which gives away its further addresses."""
        self._hearing_peers: dict[ReachTarget, str] = {}
        """The peer that has received a frame from each virtual MAC in the latest round."""
        self._followed_late: dict[ReachTarget, int] = {}
        """The seconds for which a switch has kept each virtual MAC away in this term."""
        self._ports: Mapping[str, Port] = {}
        self._terms: dict[str, int] = {}
        self._due: dict[ReachTarget, float] = {}
        self._rounds: dict[int, _OwnRound] = {}
        self._served: dict[int, _PeerRound] = {}
        self._sweep_at = 0.0

    def handle(self, event: ReachEvent, *, now: float) -> list[ReachEffect]:
        """Apply one event and return the effects, in the order they must be carried out."""
        self._expire(now)
        match event:
            case HostRead(ports):
                self._test_at_once(ports.keys() - self._ports.keys())
                self._ports = ports
            case TermsRead(terms):
                self._on_terms(terms)
            case ReachMessageReceived(peer, message):
                return self._on_message(peer, message, now)
            case MarkerTapped():
                self._on_marker(event)
            case AnswerTapped():
                self._on_answer(event)
            case EffectFailed(ticket):
                for failed in [ticket] if ticket else [*self._rounds, *self._served]:
                    if round_ := self._rounds.pop(failed, None):
                        self._due[round_.target] = now + INTERVAL_S
                    if served := self._served.get(failed):
                        served.is_open = False
            case _:
                assert_never(event)
        return []

    def deadline(self) -> float:
        """Return when `tick` must be called next. A sweep waits for the daemon's own tick."""
        times = [round_.query_at or round_.expires_at for round_ in self._rounds.values()]
        if len(self._rounds) < REACH_ROUNDS_MAX:
            times += self._due.values()
        return min(times, default=math.inf)

    def tick(self, *, now: float) -> list[ReachEffect]:
        """Ask for the outcomes that are due, and begin the next rounds."""
        self._expire(now)
        effects: list[ReachEffect] = []
        for ticket, round_ in self._rounds.items():
            if round_.query_at is not None and now >= round_.query_at:
                round_.query_at = None
                round_.asked = True
                effects.append(SendReachMessage(round_.peer, ReachQuery(ticket)))
        if now >= self._sweep_at:
            self._sweep_at = now + SWEEP_S
            self._sweep(now)
        for target, due_at in sorted(self._due.items(), key=lambda item: item[1]):
            if due_at <= now and len(self._rounds) < REACH_ROUNDS_MAX:
                del self._due[target]
                effects += self._begin(target, now)
        return effects

    # ---- what the shell reads ------------------------------------------------------------------

    def needs_tap(self) -> bool:
        """Return True while a round waits for frames."""
        return bool(self._rounds) or any(served.is_open for served in self._served.values())

    def extra_macs(self) -> set[tuple[str, str]]:
        """Return each spare and decoy MAC, after the interface whose card must accept it."""
        macs = [(round_.target, round_.invite.decoy) for round_ in self._rounds.values()]
        macs += [(target, record.next_decoy) for target, record in self._records.items()]
        macs += [(target, target.mac) for target in self._plans if self._uses_spare(target)]
        return {(self._device(target.segment), mac) for target, mac in macs if mac and target.mac}

    def may_prune_probes(self, peer: str, segment: str) -> bool:
        """Return True if forwarded probes leave from a virtual MAC that a peer may not hear.

        Frames to a gateway have that source only on a segment in `send_from_virtual_mac`.
        """
        for target, hearing in self._hearing_peers.items():
            if (target.segment, hearing) == (segment, peer):
                return False
        groups = self._cluster.groups.values()
        return any(segment in group.send_from_virtual_mac for group in groups)

    def report(self) -> ReachReport:
        """Return what is known about the targets."""
        suspected = {target.group for target in self._records if self._is_suspected(target)}
        alarms = [
            (target, record.alarm) for target, record in self._records.items() if record.alarm
        ]
        return ReachReport(
            reached=frozenset(self._reached.items()),
            refused=frozenset(self._refused),
            doubted=frozenset(self._doubted),
            inconclusive=frozenset(self._inconclusive),
            terms=self._terms,
            suspected=frozenset(suspected),
            alarms=alarms,
            awaited=frozenset(
                target
                for target, record in self._records.items()
                if record.awaits_switch(record.judged_at)
            ),
        )

    def notes(self) -> list[Condition]:
        """Return a note for each segment on which a switch has delayed the latest takeover."""
        return [
            self_test.SWITCH_WAITED(group=target.group, segment=target.segment, count=waited_s)
            for target, waited_s in islice(self._followed_late.items(), CONDITIONS_MAX)
        ]

    # ---- as the tested node --------------------------------------------------------------------

    def _is_reached(self, target: ReachTarget) -> bool:
        """Return True if a target has passed, and a group's has done so in the current term."""
        return self._reached.get(target) == self._terms.get(target.group, 0)

    def _is_suspected(self, target: ReachTarget) -> bool:
        """Return True if a group's target has failed in a way that its port may have caused."""
        latest = self._records[target].latest
        is_settled = latest is _Failure.UNHEARD and target in self._inconclusive
        return bool(target.group) and latest not in (None, _Failure.CUT) and not is_settled

    def _uses_spare(self, target: ReachTarget) -> bool:
        """Return True for a spare MAC that is to be tested. An unasked one is until it passes."""
        if target not in self._unasked:
            return not target.group
        port = self._ports.get(target.segment)
        return port is not None and port.is_veth and not self._is_reached(target)

    def _test_at_once(self, segments: set[str]) -> None:
        """Schedule the targets on these segments ahead of all others."""
        for target in self._plans:
            if target.segment in segments:
                self._due[target] = 0.0

    def _on_terms(self, terms: Mapping[str, int]) -> None:
        """Restart the tests of the groups whose role or term has changed. Refusals remain.

        One refusing port can end a term before another one's diagnosis, which leaves a doubt.
        """
        if terms == self._terms:
            return
        changed = set()
        refused_groups = {target.group for target in self._refused}
        for target in self._plans:
            if terms.get(target.group) != self._terms.get(target.group):
                if target.mac and target.group in refused_groups and self._is_suspected(target):
                    self._doubted.add(target)
                changed.add(target)
                self._followed_late.pop(target, None)
                self._records[target] = _TargetRecord()
        for ticket, round_ in list(self._rounds.items()):
            if round_.target in changed:
                del self._rounds[ticket]
        self._terms = dict(terms)
        self._test_at_once({target.segment for target in changed})

    def _expire(self, now: float) -> None:
        """Drop the rounds that have taken too long, and try another peer where that is urgent."""
        for ticket, round_ in list(self._rounds.items()):
            if now >= round_.expires_at:
                del self._rounds[ticket]
                target = round_.target
                self._peers[target].rotate(-1)
                if self._records[target].failures or not self._is_reached(target):
                    self._due[target] = now + INTERVAL_S
        for ticket, served in list(self._served.items()):
            if now >= served.expires_at:
                del self._served[ticket]

    def _sweep(self, now: float) -> None:
        """Schedule the targets on the next few segments, and drop stale failures."""
        segments = set(islice(self._segments, SWEEP_SEGMENTS))
        self._segments.rotate(-SWEEP_SEGMENTS)
        for target, record in self._records.items():
            if record.failures and now - record.judged_at > STALE_S:
                self._records[target] = _TargetRecord()
            if target.segment in segments:
                self._due.setdefault(target, now)

    def _begin(self, target: ReachTarget, now: float) -> list[ReachEffect]:
        """Invite a peer, unless the target cannot be tested now."""
        port = self._ports.get(target.segment)
        is_running = any(round_.target == target for round_ in self._rounds.values())
        is_wanted = target.group in self._terms or self._uses_spare(target)
        if port is None or is_running or not is_wanted:
            return []
        plan = self._plans[target]
        peer = self._peers[target][0]
        families = plan.families[peer]
        record = self._records[target]
        vips = self._vips_to_resolve(target, families, now)
        if vips is None:
            self._due[target] = now + ARP_RETRY_S
            return []
        invite = ReachInvite(
            ticket=self._draw_ticket(),
            segment=target.segment,
            family=4 if 4 in families else 6,
            own_mac=port.mac,
            mac=target.mac or port.mac,
            vips=tuple(vip.packed for vip in vips),
            decoy=record.next_decoy or None,
        )
        if record.failures:
            record.next_decoy = self._draw_decoy()
        self._rounds[invite.ticket] = _OwnRound(target, peer, invite, now + ROUND_S_MAX)
        return [*self._announce(target, invite.ticket, now), SendReachMessage(peer, invite)]

    def _vips_to_resolve(
        self, target: ReachTarget, families: Collection[int], now: float
    ) -> list[Ip] | None:
        """Return the VIPs that the peer is to ask for, or None if the round must wait.

        This node's ARP replies count against its own budget.
        """
        vips = [vip for vip in self._plans[target].vips.values() if vip.version in families]
        without_arp: list[Ip] = [vip for vip in vips if vip.version == 6]
        record = self._records[target]
        replies = (len(vips) - len(without_arp)) * (2 if record.next_decoy else 1)
        markers_decide = bool(target.mac) and record.has_lost_markers
        share = Share.INQUIRY if self._is_reached(target) else Share.URGENT
        if self._take(Share.ROUTINE if markers_decide else share, replies):
            record.waiting_since = None
            return vips
        if record.waiting_since is None:
            record.waiting_since = now
        has_waited = now >= record.waiting_since + ARP_WAIT_S
        if markers_decide or (target.mac and has_waited and not record.failures):
            record.waiting_since = None
            return without_arp
        return None

    def _announce(self, target: ReachTarget, ticket: int, now: float) -> list[ResolveAddress]:
        """Return a gratuitous ARP, once a second while a switch may hold the MAC elsewhere."""
        record = self._records[target]
        if record.held_since is None or now < record.announced_at + INTERVAL_S:
            return []
        if not self._take(Share.URGENT, 1):
            return []
        record.announced_at = now
        if now >= record.held_since + SWITCH_WAIT_S:
            record.unlocked_at = min(record.unlocked_at, now)
        address = unused_address(ticket)
        return [
            ResolveAddress(ticket, self._plans[target].interface, target.mac, address, address)
        ]

    def _draw_decoy(self) -> str:
        """Return an unpredictable, locally administered MAC address."""
        return "0e:00:" + self._draw_ticket().to_bytes(4).hex(":")

    def _on_message(self, peer: str, message: ReachMessage, now: float) -> list[ReachEffect]:
        """Handle a peer's message. Each arrives once per link, and only the first copy counts."""
        round_ = self._rounds.get(message.ticket)
        match message:
            case ReachInvite():
                return self._serve(peer, message, now)
            case ReachQuery():
                return self._answer(peer, message.ticket)
            case ReachSent():
                if round_ and round_.peer == peer and not (round_.query_at or round_.asked):
                    round_.query_at = now + TRANSIT_S
                    self._peer_macs[peer, round_.target.segment] = message.mac
                    markers = self._own_markers(round_, message.mac)
                    return [*markers, *self._ask_hosts(round_, message.hosts)]
            case ReachOutcome():
                if round_ and round_.peer == peer and round_.asked:
                    self._judge(self._rounds.pop(message.ticket), message, now)
            case _:
                assert_never(message)
        return []

    def _own_markers(self, round_: _OwnRound, peer_mac: str) -> list[SendMarker]:
        """Return the tested node's markers. The control goes last, where a rate limit hits first.

        A frame from a virtual MAC leaves by the group's interface, so that the gate applies to it.
        """
        invite = round_.invite
        plan = self._plans[round_.target]
        own = probe_address(self._cluster, self._node, invite.segment, invite.family)
        other = probe_address(self._cluster, round_.peer, invite.segment, invite.family)
        assert own is not None
        assert other is not None
        to_mac = BROADCAST if invite.decoy else peer_mac
        effects = []
        if round_.target.mac and (invite.decoy or not invite.vips):
            source = plan.vips.get(invite.family, own)
            packet = self._packet(invite, Marker.FROM_FOREIGN, source, other)
            effects.append(SendMarker(invite.ticket, plan.interface, invite.mac, to_mac, packet))
        if invite.decoy:
            device = self._device(invite.segment)
            packet = self._packet(invite, Marker.FROM_OWN, own, other)
            effects.append(SendMarker(invite.ticket, device, invite.own_mac, to_mac, packet))
        return effects

    def _ask_hosts(self, round_: _OwnRound, named: Sequence[bytes]) -> list[ResolveAddress]:
        """Ask some hosts from a virtual MAC that seems refused, and then from the card's own.

        `named` are the peer's neighbours.
        """
        target = round_.target
        segment = target.segment
        plan = self._plans[target]
        latest = self._records[target].latest
        if not target.group or latest not in (_Failure.REFUSED, _Failure.UNHEARD):
            return []
        of_peer = [ip_address(host) for host in named if len(host) in (4, 16)]
        candidates = [self._helpful_hosts.get(segment)]
        for pair in zip_longest(self._known_hosts(segment), of_peer):
            candidates += pair
        hosts = [host for host in candidates if host and host.version in plan.vips]
        round_.hosts = self._affordable(round_, list(dict.fromkeys(hosts))[:ASKED_HOSTS_MAX])
        invite = round_.invite
        device = self._device(segment)
        requests = []
        controls = []
        for host in round_.hosts:
            vip = plan.vips[host.version]
            own = probe_address(self._cluster, self._node, segment, host.version)
            assert own is not None
            requests.append(ResolveAddress(invite.ticket, plan.interface, target.mac, vip, host))
            controls.append(ResolveAddress(invite.ticket, device, invite.own_mac, own, host))
        return requests + controls

    def _affordable(self, round_: _OwnRound, hosts: list[Ip]) -> list[Ip]:
        """Return the hosts for whose two requests the budget has room."""
        record = self._records[round_.target]
        is_settled = record.host_rounds >= HOST_ROUNDS_MIN
        share = Share.INQUIRY if is_settled else Share.URGENT
        if record.has_control_answered:
            hosts = hosts[:1]  # That host is known to answer.
        asked = [host for host in hosts if host.version == 6 or self._take(share, 2)]
        if asked:
            record.host_rounds += 1
        elif hosts and is_settled:
            round_.has_control_answered = record.has_control_answered
        else:
            round_.lacks_hosts = bool(hosts)
        return asked

    def _on_marker(self, tapped: MarkerTapped) -> None:
        """Note a marker in the round that waits for it. A switch may reflect this node's own."""
        if tapped.marker in (Marker.FROM_FOREIGN, Marker.FROM_OWN):
            served = self._served.get(tapped.ticket)
            if served and served.interface == tapped.interface:
                served.markers.add(tapped.marker)
        else:
            round_ = self._rounds.get(tapped.ticket)
            if round_ and self._device(round_.target.segment) == tapped.interface:
                round_.markers.add(tapped.marker)

    def _on_answer(self, answer: AnswerTapped) -> None:
        """Note an answer in the rounds that have asked for its address."""
        receiver = (answer.interface, answer.to_mac)
        for served in self._served.values():
            is_right = served.expected_macs.get(answer.address) == answer.mac
            if is_right and receiver == (served.interface, served.own_mac):
                served.resolved.add(answer.address.packed)
        for round_ in self._rounds.values():
            segment, _, mac = round_.target
            if answer.address not in round_.hosts or answer.interface != self._device(segment):
                continue
            is_gateway = answer.mac in self._peer_macs.values()
            if answer.to_mac == mac:
                round_.has_host_answered = True
            elif answer.to_mac == round_.invite.own_mac and not is_gateway:
                round_.has_control_answered = True
            else:
                continue
            self._helpful_hosts[segment] = answer.address

    def _judge(self, round_: _OwnRound, outcome: ReachOutcome, now: float) -> None:
        """Record the result of a complete round, and schedule a diagnosis if it has failed."""
        target = round_.target
        self._hearing_peers.pop(target, None)
        if target.group and target.mac and _has_sent(round_, outcome):
            self._hearing_peers[target] = round_.peer
        failure = self._failure_of(round_, outcome)
        if target in self._unasked:
            if failure is None:
                self._reached[target] = 0
            return
        record = self._records[target]
        if failure is None:
            if record.held_since is not None and not (record.alarm or self._is_reached(target)):
                self._followed_late[target] = math.ceil(now - record.held_since)
            self._record_pass(target)
            return
        if round_.lacks_hosts:
            self._due[target] = now + ARP_RETRY_S
            return
        _note_losses(record, round_, outcome, failure, now)
        record.streak = record.streak + 1 if failure is record.latest else 1
        record.latest = failure
        record.failures += 1
        record.judged_at = now
        record.next_decoy = record.next_decoy or self._draw_decoy()
        if failure in (_Failure.CUT, _Failure.UNHEARD):
            self._peers[target].rotate(-1)
        is_certain = record.streak >= ALARM_ROUNDS and not record.awaits_switch(now)
        if is_certain and target.group:
            record.alarm = _alarm(failure, round_, outcome)
        if is_certain and failure is _Failure.REFUSED and target not in self._refused:
            self._record_refusal(target)
        if is_certain and failure is _Failure.UNHEARD:
            # Nothing supports an earlier refusal any more, but the doubt remains.
            self._refused.discard(target)
            self._inconclusive.add(target)
            self._due[target] = now + SWEEP_S
            return
        is_slow = is_certain or record.failures >= FAST_FAILURES_MAX
        self._due[target] = now + INTERVAL_S if is_slow else now

    def _record_refusal(self, target: ReachTarget) -> None:
        """Note that a port has begun to refuse a target. A spare MAC stands for all groups."""
        self._refused.add(target)
        self._inconclusive.discard(target)
        if target.group:
            self._doubted.add(target)
            return
        self._reached.pop(target, None)
        for other in self._plans:
            if other.group and other.mac and other.segment == target.segment:
                self._doubted.add(other)

    def _record_pass(self, target: ReachTarget) -> None:
        """End a target's failure.

        A spare MAC that begins to pass turns the port's refusals into doubts, because the repair
        may have allowed that address alone. One that has passed all along says nothing about a
        refused virtual MAC, and must not bring the group back.
        """
        if not target.group and not self._is_reached(target):
            self._refused = {other for other in self._refused if other.segment != target.segment}
        self._refused.discard(target)
        self._doubted.discard(target)
        self._inconclusive.discard(target)
        self._reached[target] = self._terms.get(target.group, 0)
        self._records[target] = _TargetRecord()

    def _failure_of(self, round_: _OwnRound, outcome: ReachOutcome) -> _Failure | None:
        """Return why a round has failed, or None if it has passed."""
        target = round_.target
        invite = round_.invite
        markers = round_.markers | outcome.markers
        unresolved = [vip for vip in invite.vips if vip not in outcome.resolved]
        receives = Marker.TO_FOREIGN in markers
        sends = _has_sent(round_, outcome)
        if round_.has_host_answered or (sends and receives and not unresolved):
            return None
        if not invite.decoy:
            return _Failure.UNEXPLAINED
        if not markers >= {Marker.TO_OWN, Marker.FROM_OWN}:
            return _Failure.CUT
        if target.mac and not sends:
            may_be_pruned = receives and self._may_be_pruned(round_)
            return _Failure.UNHEARD if may_be_pruned else _Failure.REFUSED
        if target.mac and not receives:
            # Not every switch floods the decoy, so its loss cannot count against a proven holder.
            is_excused = Marker.TO_DECOY in markers or (target.group and self._is_reached(target))
            return _Failure.DIVERTED if is_excused else _Failure.REFUSED
        for vip in unresolved:
            own = probe_address(self._cluster, self._node, target.segment, ip_address(vip).version)
            if own and own.packed in outcome.resolved:
                return _Failure.UNRESOLVED
        return _Failure.CUT

    def _may_be_pruned(self, round_: _OwnRound) -> bool:
        """Return True if the peer has the tested MAC too, and nothing else blames the port."""
        segment, group, _ = round_.target
        if not group or round_.peer not in self._cluster.groups[group].order:
            return False
        is_spare_refused = any(
            target.segment == segment and not target.group for target in self._refused
        )
        return not (round_.has_control_answered or is_spare_refused)

    # ---- as the peer ---------------------------------------------------------------------------

    def _serve(self, peer: str, invite: ReachInvite, now: float) -> list[ReachEffect]:
        """Send what a peer asks for. Without an interface, an address or budget, stay silent."""
        ticket = invite.ticket
        port = self._ports.get(invite.segment)
        is_full = sum(served.is_open for served in self._served.values()) >= SERVED_MAX
        if port is None or is_full or ticket in self._served or peer not in self._cluster.nodes:
            return []
        vips = [ip_address(vip) for vip in invite.vips if len(vip) in (4, 16)]
        ends: dict[int, tuple[Ip, Ip]] = {}
        for family in (invite.family, *(vip.version for vip in vips)):
            own = probe_address(self._cluster, self._node, invite.segment, family)
            other = probe_address(self._cluster, peer, invite.segment, family)
            if own is None or other is None:
                return []
            ends[family] = (own, other)
        expected_macs = dict.fromkeys(vips, invite.mac)
        markers = {Marker.TO_FOREIGN: invite.mac}
        if invite.decoy:
            expected_macs |= {ends[vip.version][1]: invite.own_mac for vip in vips}
            markers |= {Marker.TO_DECOY: invite.decoy, Marker.TO_OWN: invite.own_mac}
        requests = sum(address.version == 4 for address in expected_macs)
        if not self._take(Share.URGENT, requests):
            return []
        device = self._device(invite.segment)
        effects: list[ReachEffect] = []
        for address in expected_macs:
            source = ends[address.version][0]
            effects.append(ResolveAddress(ticket, device, port.mac, source, address))
        for marker, to_mac in markers.items():
            packet = self._packet(invite, marker, *ends[invite.family])
            effects.append(SendMarker(ticket, device, port.mac, to_mac, packet))
        self._served[ticket] = _PeerRound(peer, device, port.mac, expected_macs, now + ROUND_S_MAX)
        self._peer_macs[peer, invite.segment] = invite.own_mac
        hosts = self._known_hosts(invite.segment) if invite.decoy else []
        sent = ReachSent(ticket, port.mac, tuple(host.packed for host in hosts[:HOSTS_MAX]))
        return [*effects, SendReachMessage(peer, sent)]

    def _answer(self, peer: str, ticket: int) -> list[ReachEffect]:
        """Tell a peer which of its markers and answers have arrived."""
        served = self._served.get(ticket)
        if served is None or served.peer != peer or not served.is_open:
            return []
        served.is_open = False
        outcome = ReachOutcome(ticket, frozenset(served.markers), tuple(served.resolved))
        return [SendReachMessage(peer, outcome)]

    # ---- in both roles -------------------------------------------------------------------------

    def _device(self, segment: str) -> str:
        """Return this node's own interface on a segment."""
        return self._cluster.nodes[self._node].segments[segment].device

    def _known_hosts(self, segment: str) -> list[Ip]:
        """Return a random sample of a segment's neighbours, without the gateways."""
        return [host for host in self._draw_hosts(segment) if host not in self._gateway_addresses]

    def _packet(self, invite: ReachInvite, marker: Marker, source: Ip, destination: Ip) -> bytes:
        """Build one marker of a round."""
        port = self._cluster.self_test.probe_port
        return probe_packet(source, destination, port, invite.ticket, SMALL_BYTES, marker=marker)


def _has_sent(round_: _OwnRound, outcome: ReachOutcome) -> bool:
    """Return True if the peer has received a frame from the tested MAC."""
    if Marker.FROM_FOREIGN in outcome.markers:
        return True
    # A switch may answer for a VIP, so an answer alone does not show that the port sends.
    has_answered = any(vip in outcome.resolved for vip in round_.invite.vips)
    return has_answered and Marker.TO_FOREIGN in round_.markers


def _note_losses(
    record: _TargetRecord, round_: _OwnRound, outcome: ReachOutcome, failure: _Failure, now: float
) -> None:
    """Note which frames a failed round has lost."""
    sends = _has_sent(round_, outcome)
    receives = Marker.TO_FOREIGN in round_.markers
    if sends and receives:
        record.has_lost_markers = False
    else:
        # Only a diagnosis, or a round without VIPs, sends a marker from the tested MAC.
        record.has_lost_markers = bool(round_.invite.decoy) or not receives
    record.has_control_answered = round_.has_control_answered
    # The port accepts a foreign MAC, and yet this one passes in neither direction.
    is_held = failure is _Failure.REFUSED and Marker.TO_DECOY in round_.markers
    if (sends or receives) and record.awaits_switch(now):
        return  # The switch may have followed in the middle of this round.
    if not (round_.target.group and is_held and not sends and not receives):
        record.held_since = None
    elif record.held_since is None:
        record.held_since = now


def _alarm(failure: _Failure, round_: _OwnRound, outcome: ReachOutcome) -> Condition | None:
    """Return the condition for a lasting failure of a group's target, if it has one."""
    segment, group, mac = round_.target
    place = {"group": group, "segment": segment, "peer": round_.peer}
    if failure is _Failure.REFUSED:
        return self_test.MAC_REFUSED(segment=segment, group=group, mac=mac)
    if failure is _Failure.DIVERTED:
        return self_test.GROUP_MAC_LOSES(**place, family=0)
    if failure is _Failure.UNRESOLVED:
        vips = [ip_address(vip) for vip in round_.invite.vips if vip not in outcome.resolved]
        return self_test.UNRESOLVED(**place, family=vips[0].version if len(vips) == 1 else 0)
    return None
