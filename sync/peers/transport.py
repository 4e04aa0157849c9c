"""The UDP sockets of hafw-syncd: multicast and unicast on every link, unicast on segments.

Each link has two sockets, both bound to its device. One is bound to the link's own address; it
sends everything and receives unicast. The other is bound to the multicast group, and is absent if
`sync.transport` is `unicast`. Both accept datagrams only from the addresses of the link's peers.
If a link's device or address is missing, or returns with another interface index, the link is
reopened once a second while the others keep working.

Routed links, IPv6 links and links on a segment carry only unicast. So do all links of a cluster
with routed segments, because its deltas are only for some peers (`sync.peers.audience`).

A datagram for all peers goes to the multicast group of each link, and by unicast to each peer that
multicast does not reach (`sync.peers.link_state`).

A segment has one unicast socket, which normally carries only probes. When no link reaches a peer
(`sync.peers.detour`), everything for that peer also goes over a segment.

This module does not parse datagrams.
"""

from __future__ import annotations

import errno
import fcntl
import socket
import struct
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from ipaddress import ip_address

import msgspec

from hafw.base.conditions import Condition, syncd
from hafw.config.model import ClusterConfig
from hafw.config.segments import segment_paths
from hafw.kernel.socket_filter import attach_filter, peer_filter
from sync.peers.detour import is_segment, segment_name
from sync.peers.link_state import ArrivalPath
from sync.peers.segment_turns import PeerSegments

DATAGRAM_BYTES_MAX = 2048
RCVBUF_BYTES = 16 << 20
SNDBUF_BYTES = 4 << 20
REOPEN_S = 1.0
PRIORITY = 6
"""TC_PRIO_INTERACTIVE, which sch_prio and pfifo_fast send before bulk traffic."""
_SO_RCVBUFFORCE = 33
_SO_SNDBUFFORCE = 32
_SO_BINDTODEVICE = 25
_SIOCGIFINDEX = 0x8933
_IFREQ = struct.Struct("=16si20x")


class _Link(msgspec.Struct):
    """The sockets and addresses of one link or segment."""

    name: str
    device: str
    address: str
    index: int = 0
    own: socket.socket | None = None
    group: socket.socket | None = None
    problem: str = ""
    peers: tuple[str, ...] = ()
    """The peers' addresses on this link."""
    segment: bool = False
    multicasts: bool = False

    @property
    def family(self) -> socket.AddressFamily:
        """The address family of this node's address on the link."""
        return socket.AF_INET6 if ":" in self.address else socket.AF_INET

    def close(self) -> None:
        """Close the link's unicast and multicast sockets."""
        for sock in (self.own, self.group):
            if sock is not None:
                sock.close()
        self.own = self.group = None


class Transport:
    """Sends and receives replication datagrams over all links and segments of this node."""

    def __init__(self, config: ClusterConfig, node_name: str) -> None:
        node = config.nodes[node_name]
        self._port = config.sync.port
        self._multicast = str(config.sync.multicast)
        self._peers: dict[int, dict[str, str]] = {
            peer.id: {name: str(link.address.ip) for name, link in peer.links.items()}
            for name, peer in config.nodes.items()
            if name != node_name and peer.role == "gateway"
        }
        self.unicast_only = config.sync.transport == "unicast" or bool(config.routed.segments)
        self._links = [
            _Link(
                name, link.device, str(link.address.ip),
                peers=tuple(k[name] for k in self._peers.values() if name in k),
                multicasts=not self.unicast_only and link.address.version == 4
                and name not in config.routed.links and name not in config.segment_links,
            )
            for name, link in sorted(node.links.items())
        ]  # fmt: skip
        self._away: dict[int, str] = {}
        self._by_unicast: frozenset[tuple[int, str]] = frozenset()
        self._idle: PeerSegments = frozenset()
        self._confirmed: PeerSegments = frozenset()
        self._listeners = frozenset(self._peers)
        self._ways: dict[socket.socket, ArrivalPath] = {}
        self._next_reopen = 0.0
        self.counters: Counter[str] = Counter()
        self.generation = 0
        """A counter that changes whenever a socket is opened or closed."""
        self._destination_callback: Callable[[list[tuple[int, bytes, int]]], None] | None = None
        self._destinations: list[tuple[_Link, str]] = []
        self.use_segments(config, node_name)

    def use_segments(self, config: ClusterConfig, node_name: str) -> None:
        """Take the segments of a configuration. Those that have not changed keep their sockets.

        New ones are opened by the next `refresh`.
        """
        old = {
            (link.name, link.device, link.address, link.peers): link
            for link in self._links
            if link.segment
        }
        self._links = [link for link in self._links if not link.segment]
        for peer, known in self._peers.items():
            self._peers[peer] = {
                name: address for name, address in known.items() if not is_segment(name)
            }
        for way in segment_paths(config, node_name):
            name = segment_name(way.segment)
            addresses = {
                peer: str(address) for peer, address in way.peers.items() if peer in self._peers
            }
            for peer, address in addresses.items():
                self._peers[peer][name] = address
            new = _Link(
                name, way.device, str(way.own), peers=tuple(addresses.values()), segment=True
            )
            self._links.append(old.pop((name, new.device, new.address, new.peers), new))
        for link in old.values():
            self._close_link(link)
            self.generation += 1
        self._away = {peer: name for peer, name in self._away.items() if name in self._peers[peer]}
        self._update_destinations()

    @property
    def peer_ids(self) -> list[int]:
        """The node ids of the other gateways, in ascending order."""
        return sorted(self._peers)

    @property
    def shared(self) -> dict[int, list[str]]:
        """The names of the links shared with each peer."""
        names = {link.name for link in self._links if not link.segment}
        return {
            peer: sorted(names & addresses.keys())
            for peer, addresses in sorted(self._peers.items())
        }

    @property
    def unicast_links(self) -> list[str]:
        """The names of the links on which multicast is not used."""
        return [link.name for link in self._links if not (link.segment or link.multicasts)]

    @property
    def segments(self) -> dict[int, list[str]]:
        """The path names of the segments shared with each peer, in order of preference."""
        names = [link.name for link in self._links if link.segment]
        return {
            peer: [n for n in names if n in addresses]
            for peer, addresses in sorted(self._peers.items())
        }

    def set_detours(self, away: Mapping[int, str]) -> None:
        """Set the peers that no link reaches, each with the segment to use instead.

        Datagrams for such a peer also go over that segment. `unicast_everywhere` uses all
        segments that are not idle.
        """
        if away != self._away:
            self._away = dict(away)
            self._update_destinations()

    def pace_segments(self, idle: PeerSegments, confirmed: PeerSegments) -> None:
        """Set the segments that get no probes for now, and those whose probes confirm the MAC."""
        self._idle = idle
        self._confirmed = confirmed

    def addresses_to(self, peer_id: int) -> list[tuple[str, str, str]]:
        """Return the name, local address and peer address of each path to a peer.

        The paths are the links, or the segment that replaces them.
        """
        over = self._away.get(peer_id)
        addresses = self._peers[peer_id]
        return [
            (link.name, link.address, addresses[link.name])
            for link in self._links
            if link.name in addresses and (link.name == over if over else not link.segment)
        ]

    def addresses_on(self, segments: Collection[str]) -> set[str]:
        """Return this node's addresses on the named paths."""
        return {link.address for link in self._links if link.name in segments}

    def device(self, link_name: str) -> str:
        """Return the network device of a link or segment."""
        return next(link.device for link in self._links if link.name == link_name)

    def way(self, sock: socket.socket) -> ArrivalPath | None:
        """Return the link that a socket receives on, and whether it receives multicast."""
        return self._ways.get(sock)

    def set_unicast_peers(self, by_unicast: frozenset[tuple[int, str]]) -> None:
        """Set the (peer, link) pairs to which `to_all` sends a unicast copy."""
        if by_unicast != self._by_unicast:
            self._by_unicast = by_unicast
            self._update_destinations()

    def set_listeners(self, listeners: frozenset[int]) -> None:
        """Limit the unicast copies of `to_all` to these peers."""
        if listeners != self._listeners:
            self._listeners = listeners
            self._update_destinations()

    @property
    def link_count(self) -> int:
        """The number of sync links, not counting segments that stand in for them."""
        return sum(not link.segment for link in self._links)

    def watch_destinations(self, aim: Callable[[list[tuple[int, bytes, int]]], None]) -> None:
        """Register a callback that receives the destinations of `to_all`, now and after each
        change.

        Each destination is a file descriptor, a packed address and a port.
        """
        self._destination_callback = aim
        self._update_destinations()

    def _update_destinations(self) -> None:
        """Recompute the destinations of `to_all` and pass them to the registered callback."""
        self._destinations = self._list_destinations()
        if self._destination_callback is None:
            return
        self._destination_callback([
            (link.own.fileno(), ip_address(address).packed, self._port)
            for link, address in self._destinations if link.own is not None
        ])  # fmt: skip

    def _list_destinations(self) -> list[tuple[_Link, str]]:
        """Return the (link, address) pairs that `to_all` sends to, for open links only."""
        return [
            (link, address)
            for link in self._links
            if link.own is not None
            for address in (
                *((self._multicast,) if link.multicasts else ()),
                *(
                    addresses[link.name]
                    for peer, addresses in self._peers.items()
                    if peer in self._listeners
                    if (peer, link.name) in self._by_unicast or self._away.get(peer) == link.name
                ),
            )
        ]

    def on_failed(self, failures: Sequence[tuple[int, int, int]]) -> None:
        """Count the native codec's send errors. Each is (destination index, errno, datagrams)."""
        for place, code, count in failures:
            name = errno.errorcode.get(code, "E?")
            self.counters[
                f"send_{self._destinations[place][0].name.replace(' ', '_')}_{name}"
            ] += count

    def sockets(self) -> list[socket.socket]:
        """Return all open sockets."""
        return [s for link in self._links for s in (link.own, link.group) if s is not None]

    def conditions(self) -> list[Condition]:
        """Return a condition for each link that cannot be used."""
        return [
            syncd.SYNC_LINK_UNUSABLE(
                link=link.name, interface=link.device, address=link.address, error=link.problem
            )
            for link in self._links
            # hafw-leased and hafwd report the faults of segments.
            if link.problem and not link.segment
        ]

    def refresh(self, *, now: float) -> None:
        """Open links that are closed or whose device has changed, at most once a second."""
        if now < self._next_reopen:
            return
        self._next_reopen = now + REOPEN_S
        before = self.generation
        self._reopen()
        if self.generation != before:
            self._update_destinations()

    def _reopen(self) -> None:
        """Check the device and address of each link, and reopen its sockets if necessary."""
        for link in self._links:
            try:
                index = _device_index(link)
            except OSError as error:
                # The device cannot be queried, as when descriptors run out. Keep open sockets.
                self._count_error("device_index", error)
                if link.own is None:
                    link.problem = f"{error.strerror or error}"
                continue
            if link.own is not None and link.index == index:
                link.problem = "" if _has_address(link) else "the device has no such address"
                continue
            if link.own is not None:
                self._close_link(link)
                self.generation += 1
            link.index = index
            if index == 0:
                link.problem = "device does not exist"
                continue
            try:
                self._open(link)
            except OSError as error:
                self._close_link(link)
                link.problem = f"{error.strerror or error}"
            else:
                link.problem = ""
                self.generation += 1

    def _close_link(self, link: _Link) -> None:
        """Close the sockets of one link, and forget them."""
        link.close()
        self._ways = {sock: way for sock, way in self._ways.items() if way[0] != link.name}

    def close(self) -> None:
        """Close the replication sockets of all links."""
        for link in self._links:
            self._close_link(link)
        self._update_destinations()

    def receive(self, sock: socket.socket, limit: int) -> list[bytes]:
        """Read up to `limit` pending datagrams from a socket, without blocking."""
        datagrams: list[bytes] = []
        for _ in range(limit):
            try:
                datagrams.append(sock.recv(DATAGRAM_BYTES_MAX))
            except BlockingIOError:
                break
            except OSError as error:
                self.receive_failed(error)
                break
        return datagrams

    def receive_failed(self, error: OSError) -> None:
        """Count a receive error. If the link is gone, `refresh` reopens it later."""
        self._count_error("receive", error)

    def to_all(self, datagram: bytes) -> None:
        """Send a datagram to all listeners over every link and detour. They drop duplicates."""
        for link, address in self._destinations:
            self._send(link, datagram, address)

    def to_one(self, peer_id: int, datagram: bytes) -> None:
        """Send a datagram to one peer by unicast, over every link and its detour."""
        addresses = self._peers[peer_id]
        over = self._away.get(peer_id)
        for link in self._links:
            if link.name in addresses and (not link.segment or link.name == over):
                self._send(link, datagram, addresses[link.name])

    def send_over(self, peer_id: int, link_name: str, datagram: bytes) -> None:
        """Send a datagram to one peer by unicast, over the named path unless that is idle."""
        if (peer_id, link_name) in self._idle:
            return
        flags = socket.MSG_CONFIRM if (peer_id, link_name) in self._confirmed else 0
        for link in self._links:
            if link.name == link_name:
                self._send(link, datagram, self._peers[peer_id][link_name], flags)

    def unicast(self, peer_id: int, datagram: bytes, *, attempt: int) -> None:
        """Send a datagram to one peer over one link, which `attempt` selects in rotation.

        If no link reaches the peer, the datagram also goes over the detour segment.
        """
        addresses = self._peers[peer_id]
        over = self._away.get(peer_id)
        ways = [k for k in self._links if k.own is not None and k.name in addresses]
        usable = [link for link in ways if not link.segment]
        chosen = [usable[attempt % len(usable)]] if usable else []
        chosen += [link for link in ways if link.name == over]
        if not chosen:
            self.counters["send_no_link"] += 1
        for link in chosen:
            self._send(link, datagram, addresses[link.name])

    def unicast_everywhere(self, peer_id: int, datagram: bytes) -> None:
        """Send a datagram to one peer over every link, for the few messages that all else waits
        for.

        If no link reaches the peer, the datagram also goes over every segment that is not idle,
        because a segment counts as working only after it has carried an answer.
        """
        for link in self._links:
            address = self._peers[peer_id].get(link.name)
            stands_in = peer_id in self._away and (peer_id, link.name) not in self._idle
            if address is not None and (not link.segment or stands_in):
                self._send(link, datagram, address)

    def _send(self, link: _Link, datagram: bytes, address: str, flags: int = 0) -> None:
        """Send a datagram over a link if the link is open. Errors are counted, not raised."""
        if link.own is None:
            return
        try:
            link.own.sendto(datagram, flags, (address, self._port))
        except OSError as error:
            # A full buffer or a link without carrier is ordinary loss, and is repaired as such.
            self._count_error(f"send_{link.name.replace(' ', '_')}", error)

    def _count_error(self, what: str, error: OSError) -> None:
        """Increment the counter for this operation and errno."""
        self.counters[f"{what}_{errno.errorcode.get(error.errno or 0, 'E?')}"] += 1

    def _open(self, link: _Link) -> None:
        """Open the sockets of a link or segment, and join the multicast group if it is used."""
        link.own = self._socket(link, link.address)
        self._ways[link.own] = link.name, False
        if link.segment:
            _keep_on_segment(link.own)
        if not link.multicasts:
            return
        for option, value in (
            (socket.IP_MULTICAST_TTL, struct.pack("=I", 1)),
            (socket.IP_MULTICAST_LOOP, struct.pack("=I", 0)),
            # struct ip_mreqn: group, local address, interface index.
            (socket.IP_MULTICAST_IF, struct.pack("=4s4si", bytes(4), bytes(4), link.index)),
        ):
            link.own.setsockopt(socket.IPPROTO_IP, option, value)
        link.group = self._socket(link, self._multicast)
        self._ways[link.group] = link.name, True
        membership = struct.pack("=4s4si", socket.inet_aton(self._multicast), bytes(4), link.index)
        link.group.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, membership)

    def _socket(self, link: _Link, address: str) -> socket.socket:
        """Create a non-blocking UDP socket on the link's device that accepts only the link's
        peers.
        """
        sock = socket.socket(link.family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC)
        try:
            sock.setblocking(False)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            sock.setsockopt(socket.SOL_SOCKET, _SO_BINDTODEVICE, link.device.encode() + b"\0")
            sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, RCVBUF_BYTES)
            sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, SNDBUF_BYTES)
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PRIORITY)
            attach_filter(sock, peer_filter(link.peers))
            sock.bind((address, self._port))
        except OSError:
            sock.close()
            raise
        return sock


def _keep_on_segment(sock: socket.socket) -> None:
    """Set the TTL or hop limit to 1, so that no router forwards the socket's datagrams."""
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_TTL, 1)


def _has_address(link: _Link) -> bool:
    """Return True if this node still has the link's address.

    An existing socket cannot tell: it stays bound after its address is removed.
    """
    try:
        with socket.socket(link.family, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
            if link.segment:  # The address may be in a VRF.
                sock.setsockopt(socket.SOL_SOCKET, _SO_BINDTODEVICE, link.device.encode() + b"\0")
            sock.bind((link.address, 0))
    except OSError as error:
        return error.errno != errno.EADDRNOTAVAIL
    return True


def _device_index(link: _Link) -> int:
    """Return the interface index of the link's device, or 0 if the device does not exist.

    Raises OSError if the query itself fails. `if_nametoindex` is not used because it creates a
    socket on each call, and does not distinguish that failure from a missing device.
    """
    request = _IFREQ.pack(link.device.encode(), 0)
    try:
        if link.own is not None:
            answer = fcntl.ioctl(link.own, _SIOCGIFINDEX, request)
        else:
            with socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_CLOEXEC) as sock:
                answer = fcntl.ioctl(sock, _SIOCGIFINDEX, request)
    except OSError as error:
        if error.errno in (errno.ENODEV, errno.ENXIO):
            return 0
        raise
    index: int = _IFREQ.unpack(answer)[1]
    return index
