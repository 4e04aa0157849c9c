"""Decide from ARP and neighbour discovery whether segments lead to their hosts and routers. Pure.

Only an answer to this gateway proves that frames pass in both directions. Answers to the kernel's
own requests count, and a request is sent only where there has been none for a while. It goes to a
neighbour that is known already, so no network is scanned (ADR 0021).
"""

from __future__ import annotations

import math
from collections.abc import Collection, Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from hafw.base.conditions import Condition, neighbours
from hafw.base.conditions.model import Need
from hafw.base.frames import Address
from hafw.base.needs import NeedEvidence
from hafw.config.model import ClusterConfig
from hafw.kernel.neighbours.asking import group_senders

ROUTER_S = 10.0
HOST_S = 15.0
"""How long after the last answer a router, or one of a segment's hosts, is asked."""
SEGMENT_S = 2.0
"""With many segments, each one adds this much to the time between two requests for its hosts."""
RETRY_S = 1.9
"""How long an answer may take. It is a little less than two ticks."""
MISSES_MIN = 4
"""The unanswered requests in a row that make a router or a segment silent."""
REQUESTS_MAX = 2
"""The most requests of one tick, on all segments together."""
HOSTS_MAX = 6
"""How many hosts of a segment are remembered."""
TOGETHER_S = 3.0
"""Hosts that still answer this long after the other gateways were lost have not gone with them."""
STRAY_S = 60.0
"""How long a neighbour that was heard on the wrong port is remembered."""
CROSSED_S = 15.0
"""The same for another gateway, which keeps asking for this one."""


class DefaultRouter(NamedTuple):
    """A next hop that carries an IP version to the Internet, for all flows or for an uplink's."""

    segment: str
    address: Address
    family: int
    uplink: int | None = None
    has_fixed_mac: bool = False
    """True if the kernel has a permanent entry for it, so that it need not answer."""


class Request(NamedTuple):
    """Ask for a neighbour's MAC on a segment's port. With `mac`, the request is no broadcast."""

    segment: str
    address: Address
    mac: bytes = b""


@dataclass(slots=True)
class _Inquiry:
    """The requests to one router, or to a segment's hosts, of which any may answer for all."""

    segment: str
    rest_s: float
    silent_s: float
    """The time between two requests once nobody answers."""
    addresses: list[Address] = field(default_factory=list)
    """Whom to ask, the next one first."""
    mac: bytes = b""
    """The MAC of the first address, if that has just answered."""
    answered_at: float = -math.inf
    asked_at: float = -math.inf
    due_at: float = -math.inf
    misses: int = 0
    is_waiting: bool = False
    is_silent: bool = False

    @property
    def answers(self) -> bool:
        """True if somebody has answered, and the requests since have not shown silence."""
        return self.answered_at > -math.inf and not self.is_silent

    def on_answer(self, address: Address, mac: bytes, now: float) -> None:
        """Note an answer."""
        self.prefer(address)
        self.mac = mac
        self.answered_at = now
        self.due_at = now + self.rest_s
        self.excuse()

    def excuse(self) -> None:
        """Forget the unanswered requests."""
        self.misses = 0
        self.is_waiting = False
        self.is_silent = False

    def prefer(self, address: Address) -> None:
        """Ask this address next."""
        others = [other for other in self.addresses if other != address]
        self.addresses = [address, *others][:HOSTS_MAX]
        self.mac = b""

    def hurry(self) -> None:
        """Ask again as soon as the last request has had its time."""
        self.due_at = min(self.due_at, self.asked_at + RETRY_S)

    def judge(self, now: float) -> None:
        """Count the last request as unanswered once its time is over."""
        if self.is_waiting and now - self.asked_at >= RETRY_S:
            self.is_waiting = False
            self.misses += 1
            self.is_silent |= self.misses >= max(MISSES_MIN, len(self.addresses) + 1)

    def on_asked(self, now: float) -> None:
        """Note that the first address has been asked. After a unicast, it gets a broadcast too."""
        if not self.mac:
            self.addresses.append(self.addresses.pop(0))
        self.mac = b""
        self.is_waiting = True
        self.asked_at = now
        self.due_at = now + (self.silent_s if self.is_silent else RETRY_S)


class _Place(NamedTuple):
    """The port on which somebody was heard, and the segment to which its address belongs."""

    port: str
    segment: str


class NeighbourCheck:
    """What one gateway knows about the neighbours on its segments.

    The shell keeps `held` and `dead_lines` up to date.
    """

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self.held: Collection[str] = ()
        """The segments of the groups that are ACTIVE here."""
        self.dead_lines: Collection[str] = ()
        """The segments of the providers that do not answer."""
        self._ports = config.nodes[node].segments
        self._networks = {
            name: [ip_interface(own).network for own in port.addresses]
            for name, port in self._ports.items()
        }
        self._lines = {provider.segment for provider in config.providers.values()}
        self._gateways = {
            address.ip: (name, segment)
            for name, member in config.nodes.items()
            for segment, port in member.segments.items()
            for address in port.addresses
        }
        self._node = node
        self._own: set[Address] = set(self._gateways)
        self._off_subnet = set()
        """The segments with a VIP outside the own networks, whose hosts' network is unknown."""
        for sender in group_senders(config, node):
            self._own.update(map(ip_address, sender.announced))
        required = set()
        for group in config.groups.values():
            if node not in group.order:
                continue
            required.update(set(group.segments) - set(group.optional_segments) - self._lines)
            for segment, vips in group.vips.items():
                self._own.update(vips)
                if any(vip.version == 4 and not self._has(segment, vip) for vip in vips):
                    self._off_subnet.add(segment)
        rest_s = max(HOST_S, SEGMENT_S * len(required))
        self._hosts = {name: _Inquiry(name, rest_s, rest_s / 2) for name in sorted(required)}
        self._defaults: list[DefaultRouter] = []
        self._routers: dict[tuple[str, Address], _Inquiry] = {}
        self._cut_at: dict[str, float] = {}
        self._strays: dict[_Place, tuple[Address, float]] = {}
        self._crossed: dict[tuple[_Place, str], float] = {}
        self._now = 0.0
        self._searches = 0
        self._search_at = 0.0

    # ---- events ---------------------------------------------------------------------------------

    def on_routers(self, routers: Iterable[DefaultRouter]) -> None:
        """Note the default routers that are in use."""
        self._defaults = [router for router in routers if router.address not in self._own]
        known = self._routers
        self._routers = {}
        for segment, address, *_ in self._defaults:
            new = _Inquiry(segment, ROUTER_S, RETRY_S, [address])
            self._routers[segment, address] = known.get((segment, address), new)

    def on_cut(self, segments: Collection[str], *, now: float) -> None:
        """Note the segments on which no other gateway is heard, although one is alive."""
        changed = self._cut_at.keys() ^ set(segments)
        self._cut_at = {segment: self._cut_at.get(segment, now) for segment in segments}
        for inquiry in self._inquiries():
            if inquiry.segment in changed:
                inquiry.hurry()

    def on_known(self, segment: str, hosts: Iterable[Address]) -> None:
        """Note hosts that the kernel knows. Half of the remembered ones stay."""
        inquiry = self._hosts[segment]
        new = [host for host in hosts if self._is_host(segment, host)]
        kept = inquiry.addresses
        merged = dict.fromkeys([*kept[: HOSTS_MAX // 2], *new, *kept])
        inquiry.addresses = list(merged)[:HOSTS_MAX]

    def on_answer(self, port: str, sender: Address, mac: bytes, *, now: float) -> None:
        """Note an ARP reply or a solicited advertisement that was sent to this gateway."""
        if router := self._routers.get((port, sender)):
            router.on_answer(sender, mac, now)
        elif self._is_host(port, sender):
            if port in self._hosts:
                self._hosts[port].on_answer(sender, mac, now)
        elif sender not in self._own:
            self._on_stray(port, sender, now)

    def on_request(self, port: str, sender: Address, wanted: Address, *, now: float) -> None:
        """Note an ARP request. It names a host to ask, or shows where its sender is connected."""
        if sender in self._gateways:
            peer, segment = self._gateways[sender]
            if peer != self._node and segment != port and segment in self._cut_at:
                self._crossed[_Place(port, segment), peer] = now
        elif self._is_host(port, sender):
            self._on_sign_of(port, sender)
        elif sender not in self._own and wanted in self._own:
            self._on_stray(port, sender, now)

    def on_answers_lost(self) -> None:
        """Do not count the open requests, because the socket may have dropped their answers."""
        for inquiry in self._inquiries():
            inquiry.is_waiting = False

    def on_unable(self, request: Request, *, now: float) -> None:
        """Note that a request of `due` cannot be sent now, so that nothing is known there."""
        if inquiry := self._inquiry_of(request):
            inquiry.on_asked(now)
            inquiry.excuse()
            inquiry.answered_at = -math.inf

    def on_asked(self, request: Request, *, now: float) -> None:
        """Note that a request of `due` has been sent."""
        if inquiry := self._inquiry_of(request):
            inquiry.on_asked(now)
        else:
            self._searches += 1
            self._search_at = now + RETRY_S

    def due(self, *, now: float) -> list[Request]:
        """Return the requests that are due, the most urgent first. Send `REQUESTS_MAX` of them."""
        self._now = now
        self._strays = {at: seen for at, seen in self._strays.items() if now - seen[1] < STRAY_S}
        self._crossed = {at: seen for at, seen in self._crossed.items() if now - seen < CROSSED_S}
        inquiries = self._inquiries()
        for inquiry in inquiries:
            inquiry.judge(now)
        due = [inquiry for inquiry in inquiries if inquiry.addresses and now >= inquiry.due_at]
        # A conclusion needs several misses in a row, so an inquiry that has begun goes first.
        due.sort(key=lambda inquiry: (inquiry.is_silent or not inquiry.misses, inquiry.due_at))
        requests = [Request(inquiry.segment, inquiry.addresses[0], inquiry.mac) for inquiry in due]
        return requests + (self._search() if now >= self._search_at else [])

    # ---- results --------------------------------------------------------------------------------

    def lacking_hosts(self) -> list[str]:
        """Return the segments for which the kernel's neighbours should be read."""
        outside = self._outside()
        return [
            segment
            for segment, inquiry in self._hosts.items()
            if segment not in outside and (inquiry.misses or not inquiry.answers)
        ]

    def conditions(self) -> list[Condition]:
        """Return the wrong ports, and as the holder the silent segments and routers."""
        found = [*self._swapped()][:1] + self._crossings()[:1]
        for evidence in self.evidence():
            doubt = evidence.doubt
            if doubt and doubt.kind is not neighbours.NOT_SEEN and evidence.segment in self.held:
                found.append(doubt)
        return list(dict.fromkeys(found))

    def evidence(self) -> list[NeedEvidence]:
        """Return what is known about each default router, and about the hosts of each segment."""
        found = []
        for router in self._defaults:
            doubt = self._router_doubt(router)
            segment, _, family, uplink, _ = router
            found.append(NeedEvidence(Need.INTERNET, doubt, family, segment, uplink=uplink))
        outside = self._outside()
        for segment, inquiry in self._hosts.items():
            # Earlier answers do not outweigh a cut for long, even if no request could be sent.
            cut_at = self._cut_at.get(segment, math.inf)
            since = cut_at if self._now - cut_at > MISSES_MIN * RETRY_S else -math.inf
            if self._answers(segment, since):
                found.append(NeedEvidence(Need.ROUTER, segment=segment))
            elif inquiry.is_silent and segment not in outside:
                found.append(NeedEvidence(Need.ROUTER, self._silence(inquiry), segment=segment))
        return found

    # ---- details --------------------------------------------------------------------------------

    def _outside(self) -> set[str]:
        """Return the segments with a default router. It stands for their hosts."""
        return {router.segment for router in self._defaults}

    def _inquiries(self) -> list[_Inquiry]:
        """Return the inquiries that send requests, those of routers first."""
        outside = self._outside()
        hosts = [inquiry for segment, inquiry in self._hosts.items() if segment not in outside]
        return [*self._routers.values(), *hosts]

    def _inquiries_on(self, segment: str) -> list[_Inquiry]:
        """Return the inquiries that send requests on one segment."""
        routers = [router for router in self._routers.values() if router.segment == segment]
        return routers or ([self._hosts[segment]] if segment in self._hosts else [])

    def _inquiry_of(self, request: Request) -> _Inquiry | None:
        """Return the inquiry that has made a request, or None for one of `_search`."""
        for inquiry in self._inquiries_on(request.segment):
            if inquiry.addresses[:1] == [request.address]:
                return inquiry
        return None

    def _has(self, segment: str, address: Address) -> bool:
        """Return True if an address is in one of this gateway's networks on a segment."""
        return any(address in network for network in self._networks.get(segment, ()))

    def _home_of(self, address: Address) -> str:
        """Return the segment of a default router or of an address in an own network, or ""."""
        homes = [router.segment for router in self._defaults if router.address == address]
        homes += [segment for segment in self._networks if self._has(segment, address)]
        return homes[0] if homes else ""

    def _is_host(self, segment: str, address: Address) -> bool:
        """Return True if an address belongs on a segment, and not to the cluster."""
        if address in self._own or address.is_unspecified or address.is_link_local:
            return False
        if self._has(segment, address):
            return True
        return address.version == 4 and segment in self._off_subnet and not self._home_of(address)

    def _on_sign_of(self, segment: str, host: Address) -> None:
        """Ask a host that is evidently switched on, unless another one answers."""
        inquiry = self._hosts.get(segment)
        if inquiry and (inquiry.misses or not inquiry.answers):
            inquiry.prefer(host)
            inquiry.hurry()

    def _on_stray(self, port: str, sender: Address, now: float) -> None:
        """Note a neighbour on the port of another segment, and ask for it on its own."""
        home = self._home_of(sender) if sender.version == 4 else ""
        if home and home != port:
            self._strays[_Place(port, home)] = sender, now
            self._on_sign_of(home, sender)

    def _answers(self, segment: str, since: float = -math.inf) -> bool:
        """Return True if a neighbour on a segment answers, and has done so after a time."""
        return any(
            inquiry.answers and inquiry.answered_at > since
            for inquiry in self._inquiries_on(segment)
        )

    def _is_silent(self, segment: str) -> bool:
        """Return True if neighbours are expected on a segment, and none of them answers."""
        if segment in self._lines:
            return segment in self.dead_lines
        asked = self._inquiries_on(segment)
        return any(inquiry.is_silent for inquiry in asked) and not self._answers(segment)

    def _search(self) -> list[Request]:
        """Return a request for a silent default router on a port where nobody else answers.

        That shows swapped ports while no host sends anything.
        """
        ports = [port for port in self._hosts if port in self.held]
        requests = [
            Request(port, address)
            for (segment, address), router in self._routers.items()
            if router.is_silent and address.version == 4
            for port in ports
            if port != segment and not self._answers(port)
        ]
        return [requests[self._searches % len(requests)]] if requests else []

    def _swapped(self) -> Iterator[Condition]:
        """Yield the silent segments whose neighbours are heard on a port that has no others.

        Segments may share a switch, and a host may have a wrong address. Both leave a port with
        neighbours of its own.
        """
        for (port, segment), (address, _) in sorted(self._strays.items()):
            is_watched = port in self._hosts or port in self._outside()
            is_empty = not self._answers(port) if is_watched else self._is_silent(port)
            if is_empty and self._is_silent(segment):
                yield neighbours.PORTS_SWAPPED(
                    address=str(address),
                    segment=segment,
                    other=port,
                    interface=self._ports[segment].device,
                    other_interface=self._ports[port].device,
                )

    def _crossings(self) -> list[Condition]:
        """Return the other gateways that are heard on the wrong port, the clear cases first."""
        clear = []
        unclear = []
        for (port, segment), peer in sorted(self._crossed):
            if segment not in self._cut_at:
                continue
            if self._answers(port, since=self._cut_at[segment]):
                clear.append(neighbours.PORT_MISPLACED(peer=peer, segment=port, other=segment))
            else:
                unclear.append(neighbours.PORTS_CROSSED(peer=peer, segment=port, other=segment))
        return clear + unclear

    def _router_doubt(self, router: DefaultRouter) -> Condition | None:
        """Return why a default router is not known to work, or None if it answers."""
        inquiry = self._routers[router.segment, router.address]
        if inquiry.answers:
            return None
        if inquiry.is_silent and not router.has_fixed_mac:
            address = str(router.address)
            return neighbours.DEFAULT_ROUTER_SILENT(router=address, segment=router.segment)
        return neighbours.NOT_SEEN(what=f"the default router {router.address}")

    def _silence(self, hosts: _Inquiry) -> Condition:
        """Return a failure if a segment's hosts and gateways have gone together, else a note."""
        cut_at = self._cut_at.get(hosts.segment, math.inf)
        if cut_at - 2 * hosts.rest_s <= hosts.answered_at <= cut_at + TOGETHER_S:
            return neighbours.SEGMENT_DEAD(segment=hosts.segment)
        return neighbours.HOSTS_SILENT(segment=hosts.segment)
