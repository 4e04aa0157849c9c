"""Ask the hosts of a segment for their MAC addresses, for `hafw.selftest.ports`. Shell.

Hosts answer ARP and neighbour discovery even if they ignore pings. Packet sockets keep the result
independent of this node's rules and routes. They are open only while hosts are being asked.
"""

from __future__ import annotations

import random
import socket
import struct
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ipaddress import IPv6Address, ip_address

from cluster.checksum import checksum
from hafw.attraction import group_interfaces
from hafw.attraction.virtual_mac import solicited_node
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.device_list import index_of, mac_of
from hafw.kernel.socket_filter import assemble, attach_filter
from hafw.selftest.paths import Ip, probe_address
from hafw.selftest.ports import LISTEN_S, HostAnswered, SolicitHosts
from hafw.selftest.sockets import READS_MAX
from hafw.selftest.wire import HOP_LIMIT, HOSTS_MAX

NEIGHBOURS_S = 2.0
"""How long a dump of the kernel's neighbours is used."""
_ALL = 3
_IPV4 = 0x0800
_ARP = 0x0806
_IPV6 = 0x86DD
_ARP_REQUEST = 1
_ARP_REPLY = 2
_SOLICITATION = 135
_ADVERTISEMENT = 136
_SOURCE_MAC_OPTION = b"\1\1"
_ANSWERER = {_ARP: slice(14, 18), _IPV6: slice(48, 64)}
"""Where an answer has the address that was asked for."""
_LOAD_WORD = 0x20
_LOAD_HALF = 0x28
_LOAD_BYTE = 0x30
_JUMP_IF_EQUAL = 0x15
_PROTOCOL, _PACKET_TYPE, _VLAN_TAG = 0xFFFFF000, 0xFFFFF004, 0xFFFFF030
"""SKF_AD_OFF plus SKF_AD_PROTOCOL, SKF_AD_PKTTYPE and SKF_AD_VLAN_TAG_PRESENT."""
_ANSWERS = assemble(
    [
        (_LOAD_WORD, "", "", _PACKET_TYPE),
        (_JUMP_IF_EQUAL, "", "drop", socket.PACKET_HOST),
        (_LOAD_WORD, "", "", _VLAN_TAG),
        (_JUMP_IF_EQUAL, "", "drop", 0),
        (_LOAD_WORD, "", "", _PROTOCOL),
        (_JUMP_IF_EQUAL, "arp", "", _ARP),
        (_JUMP_IF_EQUAL, "", "drop", _IPV6),
        (_LOAD_BYTE, "", "", 6),
        (_JUMP_IF_EQUAL, "", "drop", socket.IPPROTO_ICMPV6),
        (_LOAD_BYTE, "", "", 40),
        (_JUMP_IF_EQUAL, "pass", "drop", _ADVERTISEMENT),
        "arp",
        (_LOAD_HALF, "", "", 6),
        (_JUMP_IF_EQUAL, "pass", "drop", _ARP_REPLY),
    ]
)
"""A filter for answers to the interface's own MAC, without those for a VLAN on top of it."""


def solicitation(mac: bytes, own: Ip, host: Ip) -> tuple[int, bytes, bytes]:
    """Return the ethertype, destination and content of a request (RFC 826; RFC 4861, 4.3)."""
    if not isinstance(host, IPv6Address):
        header = struct.pack("!HHBBH", 1, _IPV4, 6, 4, _ARP_REQUEST)
        return _ARP, b"\xff" * 6, header + mac + own.packed + bytes(6) + host.packed
    ends = own.packed + solicited_node(host).packed
    body = struct.pack("!B7x", _SOLICITATION) + host.packed + _SOURCE_MAC_OPTION + mac
    total = checksum(ends + struct.pack("!II", len(body), socket.IPPROTO_ICMPV6) + body)
    header = struct.pack("!IHBB", 6 << 28, len(body), socket.IPPROTO_ICMPV6, HOP_LIMIT)
    return _IPV6, b"\x33\x33" + ends[-4:], header + ends + body[:2] + total.to_bytes(2) + body[4:]


class SegmentHosts:
    """The neighbours on a gateway's segments, and the sockets that ask them."""

    def __init__(self, cluster: ClusterConfig, node: str) -> None:
        self._cluster = cluster
        self._node = node
        self._ports = cluster.nodes[node].segments
        self._virtual = group_interfaces(cluster, node)
        self._sockets: dict[str, socket.socket] = {}
        self._close_at: dict[str, float] = {}
        self._neighbours: dict[int, list[Ip]] = {}
        self._dump_at = 0.0

    def draw(self, segment: str) -> list[Ip]:
        """Return a random sample of a segment's neighbours.

        It has unresolved ones too, because behind a dead port the busiest hosts fail first.
        """
        if time.monotonic() >= self._dump_at:
            self._dump_at = time.monotonic() + NEIGHBOURS_S
            with suppress(KernelError):  # The previous dump is good enough.
                self._neighbours = _read_neighbours()
        device = self._ports[segment].device
        names = [device, *(virtual.name for virtual in self._virtual if virtual.parent == device)]
        hosts = [host for name in names for host in self._neighbours.get(index_of(name), ())]
        return random.sample(hosts, min(len(hosts), 2 * HOSTS_MAX))

    def solicit(self, effect: SolicitHosts) -> bool:
        """Send the requests. Return False if this node could not receive the answers."""
        device = self._ports[effect.segment].device
        try:
            sock = self._listen(effect.segment, device)
        except OSError:
            return False
        mac = bytes.fromhex((mac_of(device) or "").replace(":", ""))
        for host in effect.hosts:
            if own := probe_address(self._cluster, self._node, effect.segment, host.version):
                ethertype, destination, packet = solicitation(mac, own, host)
                with suppress(OSError):  # An interface that cannot send gets no answer.
                    sock.sendto(packet, (device, ethertype, 0, 0, destination))
        return True

    def read_answers(self) -> Iterator[HostAnswered]:
        """Yield the answers that wait, and close the sockets that are no longer needed."""
        for segment, sock in list(self._sockets.items()):
            for _ in range(READS_MAX):
                try:
                    packet, sender = sock.recvfrom(_ANSWERER[_IPV6].stop)
                except OSError:
                    break
                place = _ANSWERER[sender[1]]
                if len(packet) >= place.stop:
                    yield HostAnswered(segment, ip_address(packet[place]))
            if time.monotonic() >= self._close_at[segment]:
                self._sockets.pop(segment).close()

    def _listen(self, segment: str, device: str) -> socket.socket:
        """Return a socket that receives a segment's answers for a while. Raises OSError."""
        self._close_at[segment] = time.monotonic() + LISTEN_S
        if segment not in self._sockets:
            with ExitStack() as opened:
                kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
                sock = opened.enter_context(socket.socket(socket.AF_PACKET, kind))
                attach_filter(sock, _ANSWERS)
                opened.pop_all()
            self._sockets[segment] = sock
        self._sockets[segment].bind((device, _ALL))  # The interface may have been created again.
        return self._sockets[segment]


def _read_neighbours() -> dict[int, list[Ip]]:
    """Return the addresses in the neighbour tables, by interface index. Raises KernelError."""
    found: dict[int, list[Ip]] = {}
    query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETNEIGH]
    for _, body in netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGH, query, "neighbours"):
        family, index, packed = rtnetlink.parse_neighbour(body) or (0, 0, b"")
        if family in (socket.AF_INET, socket.AF_INET6):
            address = ip_address(packed)
            if not (address.is_multicast or address.is_unspecified or address.is_reserved):
                found.setdefault(index, []).append(address)
    return found
