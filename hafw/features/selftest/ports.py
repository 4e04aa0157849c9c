"""Find out whose port is dead when probes do not cross a segment. Pure.

Two gateways cannot tell that by themselves, so both ask the segment's hosts for their MAC
addresses (ADR 0033). A node calls its own port *dead* if, `DEAD_ROUNDS` times in a row, nobody has
answered it while one of the same hosts has answered a peer. Silence alone is no evidence.

The rounds wait for the gateway's budget of ARP. They therefore ask few IPv4 hosts, and run on few
segments at a time, so that a dead trunk is found as quickly as a dead port.
"""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import FAMILIES, Ip, probe_address
from hafw.features.selftest.wire import HOSTS_MAX, AskHosts, HostsHeard
from hafw.kernel.neighbours.budget import Share, TakeFrames, unlimited

DEAD_ROUNDS = 6
ALIVE_ROUNDS = 3
"""The consecutive rounds with an answer after which a dead port works again."""
FAST_ROUND_S = 0.3
SLOW_ROUND_S = 1.0
FAST_ROUNDS_MAX = 20
"""After this many rounds, they are fast only while the verdict is about to change."""
LISTEN_S = 2.5
"""How long a node listens on a segment after it has asked hosts there."""
SEGMENTS_AT_ONCE = 2
TURN_ROUNDS = 5
"""After this many rounds, a segment makes way for the next, unless its verdict is changing."""
ARP_RETRY_S = 0.1


@dataclass(frozen=True, slots=True)
class HostAnswered:
    """A neighbour has sent an ARP reply or a neighbour advertisement to this node's own MAC."""

    segment: str
    host: Ip


@dataclass(frozen=True, slots=True)
class SolicitHosts:
    """Ask hosts for their MAC addresses. If answers can be received, send the peers `message`."""

    segment: str
    hosts: tuple[Ip, ...]
    peers: tuple[str, ...]
    message: AskHosts | HostsHeard
    answering: tuple[Ip, ...] = ()
    """The hosts that have answered a peer during the last round."""


@dataclass(slots=True)
class _Inquiry:
    """The rounds in which this node tests its own port on one segment."""

    due_at: float
    rounds: int = 0
    is_dead: bool = False
    streak: int = 0
    """The number of consecutive rounds that contradict `is_dead`."""
    ticket: int = 0
    asked: tuple[Ip, ...] = ()
    is_answered: bool = False
    is_peer_answered: bool = False
    reported: list[Ip] = field(default_factory=list)
    """The hosts that have answered a peer most recently."""
    answering: tuple[Ip, ...] = ()
    """The hosts that a peer has reported during the current round."""

    def next_streak(self) -> int:
        """Return `streak` as it will be if the current round ends now."""
        if self.is_dead:
            contradicts = self.is_answered
        else:
            contradicts = self.is_peer_answered and not self.is_answered
        return self.streak + 1 if contradicts else 0

    def judge(self) -> None:
        """Count the round that has just ended."""
        self.streak = self.next_streak()
        if self.streak >= (ALIVE_ROUNDS if self.is_dead else DEAD_ROUNDS):
            self.is_dead = not self.is_dead
            self.streak = 0
        self.rounds += 1
        self.is_answered = False
        self.is_peer_answered = False


class PortTest:
    """The test of one gateway's ports. `draw_hosts` returns some neighbours on a segment."""

    def __init__(
        self,
        cluster: ClusterConfig,
        node: str,
        draw_ticket: Callable[[], int],
        draw_hosts: Callable[[str], Sequence[Ip]],
        take: TakeFrames = unlimited,
    ) -> None:
        self._take = take
        self._cluster = cluster
        self._draw_ticket = draw_ticket
        self._draw_hosts = draw_hosts
        self._peers = {
            segment: tuple(
                name
                for name, peer in cluster.nodes.items()
                if name != node and segment in peer.segments
            )
            for segment in cluster.nodes[node].segments
            if any(probe_address(cluster, node, segment, family) for family in FAMILIES)
        }
        self._cluster_addresses = {
            address.ip
            for member in cluster.nodes.values()
            for port in member.segments.values()
            for address in port.addresses
        }
        for group in cluster.groups.values():
            for vips in group.vips.values():
                self._cluster_addresses.update(vips)
        self._inquiries: dict[str, _Inquiry] = {}
        self._answers: dict[str, dict[Ip, float]] = {segment: {} for segment in self._peers}
        """When the last `HOSTS_MAX` hosts of each segment have answered, the oldest first."""
        self._served: dict[tuple[str, str], tuple[int, float]] = {}
        """The ticket and time of the last request, by segment and peer."""

    def dead_segments(self) -> list[str]:
        """Return the segments on which this node's port is dead."""
        return sorted(segment for segment, inquiry in self._inquiries.items() if inquiry.is_dead)

    def deadline(self) -> float:
        """Return when `tick` must be called next."""
        return min((self._inquiries[name].due_at for name in self._running()), default=math.inf)

    def tick(
        self, doubted: Collection[str], usable: Collection[str], *, now: float
    ) -> list[SolicitHosts]:
        """Run the rounds that are due. Probes fail on `doubted`, and `usable` have a carrier."""
        for segment in doubted:
            self._inquiries.setdefault(segment, _Inquiry(now))
        for segment, inquiry in list(self._inquiries.items()):
            if segment not in usable or not (segment in doubted or inquiry.is_dead):
                del self._inquiries[segment]
        effects = []
        while due := [name for name in self._running() if now >= self._inquiries[name].due_at]:
            effects += self._next_round(due[0], now)
        return effects

    def on_answer(self, answer: HostAnswered, *, now: float) -> None:
        """Note an answer. Whoever has sent it, the port works."""
        if inquiry := self._inquiries.get(answer.segment):
            inquiry.is_answered = True
        if answer.host not in self._cluster_addresses:
            answers = self._answers[answer.segment]
            answers.pop(answer.host, None)
            answers[answer.host] = now
            if len(answers) > HOSTS_MAX:
                del answers[next(iter(answers))]

    def on_report(self, report: HostsHeard) -> None:
        """Note which hosts have answered a peer. Only those that both have asked are evidence."""
        for inquiry in self._inquiries.values():
            if inquiry.ticket == report.ticket and (hosts := _unpack(report.hosts)):
                inquiry.reported = hosts
                inquiry.answering += tuple(host for host in hosts if host not in inquiry.answering)
                inquiry.is_peer_answered |= any(host in inquiry.asked for host in hosts)

    def on_request(self, peer: str, request: AskHosts, *, now: float) -> list[SolicitHosts]:
        """Ask hosts for a peer, and tell it who has answered since its last request."""
        segment = request.segment
        ticket, served_at = self._served.get((segment, peer), (0, now))
        if peer not in self._peers.get(segment, ()) or ticket == request.ticket:
            return []
        self._served[segment, peer] = (request.ticket, now)
        heard = tuple(
            host.packed
            for host, answered_at in self._answers[segment].items()
            if now - LISTEN_S <= served_at < answered_at
        )
        wanted = _unpack(request.hosts)
        wanted.sort(key=lambda host: host not in self._answers[segment])
        own_choice = self._choose_hosts(segment, [], request.ticket, 0 if heard else 1)
        hosts = [
            host
            for host in dict.fromkeys((*_few_by_arp(wanted, 0, 2), *own_choice))
            if host.version == 6 or self._take(Share.URGENT, 1)
        ]
        return [SolicitHosts(segment, tuple(hosts), (peer,), HostsHeard(request.ticket, heard))]

    def _running(self) -> list[str]:
        """Return the segments whose turn it is. Those whose verdict is changing come first."""
        by_turn = sorted(self._inquiries, key=lambda name: not self._inquiries[name].streak)
        return by_turn[:SEGMENTS_AT_ONCE]

    def _next_round(self, segment: str, now: float) -> list[SolicitHosts]:
        """End a round, and ask hosts and gateways again. The peers ask the same hosts."""
        inquiry = self._inquiries[segment]
        ticket = self._draw_ticket()
        asked = self._choose_hosts(
            segment, inquiry.reported, ticket, 1 if inquiry.answering else 2
        )
        peers = self._peers[segment]
        # One answer in a streak clears a port, so gateways need not be asked by ARP every time.
        families = FAMILIES if inquiry.is_dead or inquiry.rounds % 2 == 0 else (6,)
        gateways = [
            address
            for peer in peers
            for family in families
            if (address := probe_address(self._cluster, peer, segment, family))
        ]
        requests = sum(host.version == 4 for host in (*asked, *gateways))
        share = Share.URGENT if inquiry.next_streak() else Share.INQUIRY
        if not self._take(share, min(requests, Share.INQUIRY)):
            inquiry.due_at = now + ARP_RETRY_S
            return []
        is_unclear = inquiry.rounds < FAST_ROUNDS_MAX and not inquiry.is_answered
        inquiry.judge()
        inquiry.due_at = now + (FAST_ROUND_S if inquiry.streak or is_unclear else SLOW_ROUND_S)
        inquiry.ticket = ticket
        inquiry.asked = asked
        if inquiry.rounds % TURN_ROUNDS == 0:
            self._inquiries[segment] = self._inquiries.pop(segment)
        request = AskHosts(ticket, segment, tuple(host.packed for host in asked))
        answering = inquiry.answering
        inquiry.answering = ()
        return [SolicitHosts(segment, (*asked, *gateways), peers, request, answering)]

    def _choose_hosts(
        self, segment: str, reported: list[Ip], ticket: int, by_arp: int
    ) -> tuple[Ip, ...]:
        """Return hosts of `reported`, hosts that have answered this node, and new ones."""
        answered = list(self._answers[segment])
        known = dict.fromkeys((*reported[-2:], *answered[-2:], *self._draw_hosts(segment)))
        hosts = [host for host in known if host not in self._cluster_addresses]
        keeps_first = bool(reported) or by_arp > 1
        return tuple(_few_by_arp(hosts, ticket, by_arp, keeps_first=keeps_first))[:HOSTS_MAX]


def _few_by_arp(hosts: list[Ip], ticket: int, count: int, *, keeps_first: bool = True) -> list[Ip]:
    """Return `count` of the IPv4 hosts, and then all IPv6 hosts.

    The random `ticket` chooses the IPv4 hosts after the first, so that each has its chance.
    """
    ipv4 = [host for host in hosts if host.version == 4]
    fixed = int(keeps_first)
    others = deque(ipv4[fixed:])
    others.rotate(-ticket)
    return [*ipv4[:fixed], *others][:count] + [host for host in hosts if host.version == 6]


def _unpack(hosts: Iterable[bytes]) -> list[Ip]:
    """Return the valid addresses in a peer's message."""
    return [ip_address(host) for host in hosts if len(host) in (4, 16)]
