"""Find out whose port is dead when probes do not cross a segment. Pure.

Two gateways cannot tell that by themselves, so both ask the segment's hosts for their MAC
addresses (ADR 0033). A node calls its own port *dead* if, `DEAD_ROUNDS` times in a row, nobody has
answered it while one of the same hosts has answered a peer. Silence alone is no evidence.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Iterable, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address

from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import FAMILIES, Ip, probe_address
from hafw.features.selftest.wire import HOSTS_MAX, AskHosts, HostsHeard

DEAD_ROUNDS = 6
ALIVE_ROUNDS = 3
"""The consecutive rounds with an answer after which a dead port works again."""
FAST_ROUND_S = 0.3
SLOW_ROUND_S = 1.0
FAST_ROUNDS_MAX = 20
"""After this many rounds, they are fast only while the verdict is about to change."""
LISTEN_S = 2.5
"""How long a node listens on a segment after it has asked hosts there."""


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

    def judge(self) -> None:
        """Count the round that has just ended."""
        if self.is_dead:
            contradicts = self.is_answered
        else:
            contradicts = self.is_peer_answered and not self.is_answered
        self.streak = self.streak + 1 if contradicts else 0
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
    ) -> None:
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
        return min((inquiry.due_at for inquiry in self._inquiries.values()), default=math.inf)

    def tick(
        self, doubted: Collection[str], usable: Collection[str], *, now: float
    ) -> list[SolicitHosts]:
        """Run the rounds that are due. Probes fail on `doubted`, and `usable` have a carrier."""
        for segment in doubted:
            self._inquiries.setdefault(segment, _Inquiry(now))
        effects = []
        for segment, inquiry in list(self._inquiries.items()):
            if segment not in usable or not (segment in doubted or inquiry.is_dead):
                del self._inquiries[segment]
            elif now >= inquiry.due_at:
                inquiry.judge()
                effects.append(self._begin_round(segment, inquiry, now))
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
        hosts = dict.fromkeys((*_unpack(request.hosts), *self._choose_hosts(segment, [])))
        return [SolicitHosts(segment, tuple(hosts), (peer,), HostsHeard(request.ticket, heard))]

    def _begin_round(self, segment: str, inquiry: _Inquiry, now: float) -> SolicitHosts:
        """Ask some hosts and the other gateways, and have the peers ask the same hosts."""
        is_fast = inquiry.streak or inquiry.rounds < FAST_ROUNDS_MAX
        inquiry.due_at = now + (FAST_ROUND_S if is_fast else SLOW_ROUND_S)
        inquiry.ticket = self._draw_ticket()
        inquiry.asked = self._choose_hosts(segment, inquiry.reported)
        peers = self._peers[segment]
        gateways = [
            address
            for peer in peers
            for family in FAMILIES
            if (address := probe_address(self._cluster, peer, segment, family))
        ]
        request = AskHosts(inquiry.ticket, segment, tuple(host.packed for host in inquiry.asked))
        answering = inquiry.answering
        inquiry.answering = ()
        return SolicitHosts(segment, (*inquiry.asked, *gateways), peers, request, answering)

    def _choose_hosts(self, segment: str, reported: list[Ip]) -> tuple[Ip, ...]:
        """Return two hosts that have answered this node, two of `reported`, and new ones."""
        answered = list(self._answers[segment])
        hosts = dict.fromkeys((*answered[-2:], *reported[-2:], *self._draw_hosts(segment)))
        return tuple(host for host in hosts if host not in self._cluster_addresses)[:HOSTS_MAX]


def _unpack(hosts: Iterable[bytes]) -> list[Ip]:
    """Return the valid addresses in a peer's message."""
    return [ip_address(host) for host in hosts if len(host) in (4, 16)]
