"""Watch the hosts and the default routers, for `hafw.features.network.neighbour_check`. Shell.

The sockets receive only ARP and the gateway's own ICMPv6, so forwarded packets cost nothing. They
are read on ticks at which hafwd is awake anyway.
"""

from __future__ import annotations

import random  # noqa: TID251 - a shell
import socket  # noqa: TID251 - a shell
import struct
import time  # noqa: TID251 - a shell
from collections.abc import Callable, Collection, Iterator, Mapping
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address, IPv6Address, ip_address

from hafw.base import frames
from hafw.base.conditions import Condition
from hafw.base.errors import KernelError
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.needs import NeedEvidence
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.features.network.neighbour_check import (
    HOSTS_MAX,
    REQUESTS_MAX,
    DefaultRouter,
    NeighbourCheck,
    Request,
)
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.device_list import has_carrier, index_of, mac_of
from hafw.kernel.neighbours.asking import group_senders, read_neighbours, segment_network
from hafw.kernel.neighbours.budget import ArpBudget, Share
from hafw.kernel.socket_filter import Op, assemble, attach_filter
from hafw.kernel.tap import RCVBUF_BYTES, count_drops
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.runtime.component import Component, LeasedPolled, NodeEvent

ROUTES_S = 5.0
TABLE_S = 20.0
"""How often the kernel's neighbours are read, while a segment has no host that answers."""
TABLE_ENTRIES_MAX = 1024
READS_MAX = 512
"""More messages than fit into a socket."""
_PACKET_TYPE = 0xFFFFF004
"""SKF_AD_OFF + SKF_AD_PKTTYPE."""
_IF_EQUAL_X = Op.IF_EQUAL | 0x08
_SOLICITATION = 135
_ADVERTISEMENT = 136
_SOLICITED = 0x40
_ON_LINK_HOPS = 255
_TARGET = slice(8, 24)
_PKTINFO = struct.Struct("=16sI")
_REPLIES = assemble(
    [
        (Op.LOAD_WORD, "", "", _PACKET_TYPE),
        (Op.IF_EQUAL, "", "drop", socket.PACKET_HOST),
        (Op.LOAD_HALF, "", "", frames.ARP_OPERATION),
        (Op.IF_EQUAL, "pass", "drop", frames.ARP_REPLY),
    ]
)
_REQUESTS = assemble(
    [
        (Op.LOAD_WORD, "", "", _PACKET_TYPE),
        (Op.IF_GREATER, "drop", "", socket.PACKET_BROADCAST),
        (Op.LOAD_HALF, "", "", frames.ARP_OPERATION),
        (Op.IF_EQUAL, "", "drop", frames.ARP_REQUEST),
        (Op.LOAD_WORD, "", "", frames.ARP_SENDER),
        (Op.IF_EQUAL, "drop", "", 0),
        (Op.COPY_TO_X, "", "", 0),
        (Op.LOAD_WORD, "", "", frames.ARP_TARGET),
        (_IF_EQUAL_X, "drop", "pass", 0),
    ]
)
"""A filter for requests, without probes, announcements and the frames of unknown VLANs."""
_ADVERTISEMENTS = assemble(
    [
        (Op.LOAD_BYTE, "", "", 0),
        (Op.IF_EQUAL, "", "drop", _ADVERTISEMENT),
        (Op.LOAD_BYTE, "", "", 4),
        (Op.IF_ANY_BIT, "pass", "drop", _SOLICITED),
    ]
)


class _Sockets:
    """The sockets for all segments. Replies have one that no broadcast can fill."""

    def __init__(self, *, has_ipv6: bool) -> None:
        """Open the sockets. Raises OSError."""
        with ExitStack() as opened:

            def open_socket(family: int, protocol: int, program: bytes) -> socket.socket:
                kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
                sock = opened.enter_context(socket.socket(family, kind, protocol))
                attach_filter(sock, program)
                return sock

            arp = socket.htons(frames.ETH_ARP)
            self.replies = open_socket(socket.AF_PACKET, arp, _REPLIES)
            self.requests = open_socket(socket.AF_PACKET, arp, _REQUESTS)
            self.requests.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, RCVBUF_BYTES)
            self.ipv6 = None
            if has_ipv6:
                self.ipv6 = open_socket(socket.AF_INET6, socket.IPPROTO_ICMPV6, _ADVERTISEMENTS)
                self.ipv6.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVPKTINFO, 1)
                self.ipv6.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, _ON_LINK_HOPS)
            self.close = opened.pop_all().close


class NeighbourWatch(Component):
    """The component that reports silent segments and default routers, and swapped ports.

    None of that is a fault for hafw-leased. `uplinks` returns why each uplink is down, or "".
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        silent_providers: Callable[[], Collection[str]],
        uplinks: Callable[[], Mapping[LoadedUplink, str]],
    ) -> None:
        self._config = config
        self._silent_providers = silent_providers
        self._uplinks = uplinks
        self._check = NeighbourCheck(config, node)
        self._budget = ArpBudget(node)
        self._groups = [group for group in config.groups.values() if node in group.order]
        ports = config.nodes[node].segments
        self._networks = {name: segment_network(config, node, name) for name in ports}
        self._senders = group_senders(config, node)
        self._segments = {port.device: name for name, port in ports.items()}
        self._segments |= {own.name: own.segment for own in group_interfaces(config, node)}
        self._forwarded = {segment for group in self._groups for segment in group.segments}
        self._forwarded -= {provider.segment for provider in config.providers.values()}
        self._families: set[int] = {
            own.version for port in ports.values() for own in port.addresses
        }
        for group in self._groups:
            self._families.update(vip.version for vips in group.vips.values() for vip in vips)
        self._active: set[int] = set()
        self._sockets: _Sockets | None = None
        self._routes_at = 0.0
        self._table_at = 0.0

    def on_event(self, event: NodeEvent) -> None:
        """Read the answers on every tick, and send the requests that are due."""
        if not (self._groups and isinstance(event, LeasedPolled) and event.status):
            return
        now = time.monotonic()
        self._sockets = self._sockets or _Sockets(has_ipv6=6 in self._families)
        if now >= self._routes_at:
            self._routes_at = now + ROUTES_S
            self._check.on_routers(self._find_routers())
        self._receive(self._sockets, now)
        self._follow(event.status, now)
        if now >= self._table_at and (lacking := self._check.lacking_hosts()):
            self._table_at = now + TABLE_S
            self._read_table(lacking)
        sent = 0
        for request in self._check.due(now=now):
            if sent < REQUESTS_MAX and self._send(self._sockets, request, now):
                self._check.on_asked(request, now=now)
                sent += 1

    def conditions(self) -> list[Condition]:
        """Return the wrong ports, and the silent segments and routers."""
        return self._check.conditions()

    def evidence(self) -> list[NeedEvidence]:
        """Return what is known about the hosts and the default routers."""
        return self._check.evidence()

    def close(self) -> None:
        """Close the sockets."""
        if self._sockets:
            self._sockets.close()
            self._sockets = None

    def _follow(self, status: LeasedStatus, now: float) -> None:
        """Tell the check the gateway's role, its dead lines, and where no heartbeats arrive."""
        self._active = {group.group for group in status.groups if group.active}
        held = [group for group in self._groups if group.index in self._active]
        self._check.held = {segment for group in held for segment in group.segments}
        providers = self._config.providers
        self._check.dead_lines = [providers[name].segment for name in self._silent_providers()]
        links = [link for peer in status.peers if peer.alive for link in peer.links]
        cut = {link.name for link in links} - {link.name for link in links if link.alive}
        self._check.on_cut(cut & self._networks.keys(), now=now)

    def _find_routers(self) -> list[DefaultRouter]:
        """Return the routers of the working uplinks, and those of the system's default routes.

        A router that is an upstream check's target is left to that check. Raises OSError.
        """
        uplinks = self._uplinks()
        hops: list[tuple[str, str, int, int | None]] = [
            (way.device, way.router, way.family, way.id)
            for way, why_down in uplinks.items()
            if way.router and not why_down
        ]
        left_out = {(way.device, way.router) for way in uplinks}
        for group in self._groups:
            for segment, check in group.upstream.items():
                left_out.add((self._networks[segment].device, str(check.address)))
        found = []
        with netlink.open_socket(uapi.NETLINK_ROUTE) as sock:
            for family in sorted(self._families):
                for device, router in _default_hops(sock, family):
                    if (device, router) not in left_out:
                        hops.append((device, router, family, None))
            for device, router, family, uplink in hops:
                segment = self._segments.get(device, "")
                if segment in self._forwarded and family in self._families:
                    address = ip_address(router)
                    is_fixed = _has_fixed_mac(sock, device, address)
                    found.append(DefaultRouter(segment, address, family, uplink, is_fixed))
        return found

    def _read_table(self, segments: list[str]) -> None:
        """Tell the check some of the hosts whose MAC the kernel knows."""
        with suppress(KernelError):  # The hosts' own requests name them too.
            table = read_neighbours(TABLE_ENTRIES_MAX)
            for segment in segments:
                entries = table.get(index_of(self._networks[segment].device), {})
                hosts = [host for host, has_mac in entries.items() if has_mac]
                hosts = random.sample(hosts, min(len(hosts), 4 * HOSTS_MAX))
                self._check.on_known(segment, sorted(hosts, key=lambda host: host.version))

    def _receive(self, sockets: _Sockets, now: float) -> None:
        """Tell the check what has arrived since the last tick."""
        for segment, frame in self._read_arp(sockets.replies):
            sender = IPv4Address(frame[frames.ARP_SENDER : frames.ARP_MARK])
            mac = frame[frames.ARP_SENDER_MAC : frames.ARP_SENDER]
            self._check.on_answer(segment, sender, mac, now=now)
        if count_drops(sockets.replies):
            self._check.on_answers_lost()
        for segment, frame in self._read_arp(sockets.requests):
            sender = IPv4Address(frame[frames.ARP_SENDER : frames.ARP_MARK])
            wanted = IPv4Address(frame[frames.ARP_TARGET : frames.ARP_END])
            self._check.on_request(segment, sender, wanted, now=now)
        if sockets.ipv6:
            for device, target in _read_advertisements(sockets.ipv6):
                if device in self._segments:
                    self._check.on_answer(self._segments[device], target, b"", now=now)

    def _read_arp(self, sock: socket.socket) -> Iterator[tuple[str, bytes]]:
        """Yield the frames that wait in a socket, each with the segment of its port."""
        with suppress(BlockingIOError):
            for _ in range(READS_MAX):
                frame, (device, *_) = sock.recvfrom(frames.ARP_END)
                if len(frame) == frames.ARP_END and device in self._segments:
                    yield self._segments[device], frame

    def _send(self, sockets: _Sockets, request: Request, now: float) -> bool:
        """Send a request, and return False if this gateway cannot or may not ask there now."""
        segment = request.segment
        device = self._networks[segment].device
        is_kept_quiet = segment in self._config.quiet_segments and segment not in self._check.held
        if is_kept_quiet or not has_carrier(device):
            self._check.on_unable(request, now=now)
            return False
        if request.address.version == 6:
            if sockets.ipv6:
                _solicit(sockets.ipv6, device, request.address)
            return sockets.ipv6 is not None
        interface, frame = self._arp_request(request)
        if not frame:
            self._check.on_unable(request, now=now)
            return False
        if not self._budget.admits(frame, Share.INQUIRY):  # Announcements can use up ROUTINE.
            return False
        try:
            frame = (request.mac or frame[:6]) + frame[6:]
            sockets.replies.sendto(frame, (interface, frames.ETH_ARP))
        except OSError:  # The gate has closed, or the interface has gone down.
            return False
        return True

    def _arp_request(self, request: Request) -> tuple[str, bytes]:
        """Return an interface and a request that the neighbour will answer, or no frame.

        A neighbour outside the own networks may ignore the own address, so the holder asks it from
        a VIP. On a quiet segment, the holder always does.
        """
        network = self._networks[request.segment]
        own = network.own_address(request.address)
        if own is None or request.segment in self._config.quiet_segments:
            for sender in self._senders:
                has_vip = sender.network == network and any(len(vip) == 4 for vip in sender.vips)
                if has_vip and sender.group in self._active:
                    return sender.interface, sender.request(request.address)
        mac = mac_of(network.device)
        if own is None or mac is None:
            return "", b""
        return network.device, frames.request_frame(frames.mac_octets(mac), own, request.address)


def _default_hops(sock: socket.socket, family: int) -> Iterator[tuple[str, str]]:
    """Yield the interface and the router of each next hop of the default route that is in use."""
    with suppress(OSError):  # There is no such route.
        selector = netlink.u32(uapi.RTA_MARK, rtnetlink.PAST_DETOUR)
        far = rtnetlink.unassigned_address(family)
        route = rtnetlink.lookup_route(sock, far, selector, flags=uapi.RTM_F_FIB_MATCH)
        for index, router in route.next_hops():
            if router:
                yield socket.if_indextoname(index), str(ip_address(router))


def _has_fixed_mac(sock: socket.socket, device: str, address: frames.Address) -> bool:
    """Return True if the kernel has a permanent entry for a neighbour."""
    with suppress(OSError):  # It has no entry.
        query = rtnetlink.neighbour_query(index_of(device), address.packed)
        entry = netlink.request(sock, uapi.RTM_GETNEIGH, query)
        return bool(rtnetlink.neighbour_state(entry) & uapi.NUD_PERMANENT)
    return False


def _solicit(sock: socket.socket, device: str, address: frames.Address) -> None:
    """Send a neighbour solicitation by unicast, so that it takes the way of forwarded packets."""
    message = struct.pack("!B7x", _SOLICITATION) + address.packed
    index = index_of(device)
    place = socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, _PKTINFO.pack(b"", index)
    with suppress(OSError):  # Forwarded packets would not leave either.
        sock.sendmsg([message], [place], 0, (str(address), 0, 0, index))


def _read_advertisements(sock: socket.socket) -> Iterator[tuple[str, IPv6Address]]:
    """Yield the interface and the target of each neighbour advertisement that waits."""
    with suppress(OSError):  # No more wait, or an interface has gone.
        for _ in range(READS_MAX):
            message, places, *_ = sock.recvmsg(_TARGET.stop, socket.CMSG_SPACE(_PKTINFO.size))
            if len(message) == _TARGET.stop and message[0] == _ADVERTISEMENT and places:
                _, index = _PKTINFO.unpack(places[0][2])
                yield socket.if_indextoname(index), IPv6Address(message[_TARGET])
