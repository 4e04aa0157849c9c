"""The sockets of hafw-probed. Shell.

Kernel filters pass only packets with a ticket of a running round, so other packets neither wake
the daemon nor fill its queues. The tap costs every forwarded packet a little, and is therefore
open only during a diagnosis.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Collection, Iterator
from contextlib import ExitStack, suppress
from typing import Any

from hafw.base.process.logs import log_listener_error
from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import HOP_LIMIT, message_detour
from hafw.features.selftest.core import PacketTapped, SendDatagram, SendProbe, TicketReceived
from hafw.features.selftest.wire import MESSAGE_BYTES_MAX, SMALL_BYTES, TICKET, TICKET_OFFSETS
from hafw.kernel import uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.socket_filter import Line, Op, assemble, attach_filter
from hafw.kernel.sysctl import has_ipv6
from hafw.kernel.tap import count_drops

READS_MAX = 512
"""The most packets that are read from one socket at a time."""
_ETH_P_ALL = 3
_ETHERTYPES = {4: 0x0800, 6: 0x86DD}
_UDP_HEADER_BYTES = 8
_IP_PKTINFO = 8


def ticket_filter(tickets: Collection[int], *offsets: int) -> bytes:
    """Return a socket filter that passes packets with one of the tickets at one of the offsets."""
    lines: list[Line | str] = []
    for offset in offsets:
        lines.append((Op.LOAD_WORD, "", "", offset))
        lines += [(Op.IF_EQUAL, "pass", "", ticket) for ticket in tickets]
    return assemble([*lines, (Op.IF_EQUAL, "drop", "drop", 0)])


def _queued(sock: socket.socket, size: int) -> Iterator[tuple[bytes, Any]]:
    """Yield the first `size` bytes and the sender of each packet that waits on a socket."""
    with suppress(OSError):
        for _ in range(READS_MAX):
            yield sock.recvfrom(size)


def _open(family: int, protocol: int = 0) -> socket.socket:
    """Open a non-blocking datagram socket."""
    return socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK, protocol)


def _from_source(address: bytes) -> tuple[int, int, bytes]:
    """Return the control message that sets a datagram's source address (ip(7), RFC 3542)."""
    if len(address) == 4:
        return socket.IPPROTO_IP, _IP_PKTINFO, struct.pack("4x4s4x", address)
    return socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, struct.pack("16s4x", address)


class ProbeSockets:
    """The sockets for messages, probes and the tap. The constructor raises OSError.

    Root must call it, because the ruleset takes no tickets from another user's socket.
    """

    def __init__(self, cluster: ClusterConfig, node: str) -> None:
        self._config = cluster.self_test
        own = cluster.nodes[node]
        self._link_addresses = {
            name: [
                (own.links[name].address.ip, link.address.ip)
                for name, link in peer.links.items()
                if name in own.links
            ]
            for name, peer in cluster.nodes.items()
        }
        families = {link.address.version for link in own.links.values()}
        if detour := message_detour(cluster, node):
            families.add(detour.own.version)
            for peer_id, address in detour.peers.items():
                self._link_addresses[cluster.node_name(peer_id)].append((detour.own, address))
        if 6 in families:
            self.messages = _open(socket.AF_INET6)
            self.messages.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 0)
        else:
            self.messages = _open(socket.AF_INET)
        self.messages.bind(("", self._config.port))
        self._sender = _open(socket.AF_PACKET)
        self._expected = self._tapped = frozenset[int]()
        self._tap: socket.socket | None = None
        self._by_interface = {} if cluster.vrf else {0: self._open_receivers(0)}
        """The sockets for returning probes, by the index of their interface or 0 for all."""

    @property
    def _receivers(self) -> list[socket.socket]:
        """All sockets for returning probes."""
        return [receiver for pair in self._by_interface.values() for receiver in pair]

    def _open_receivers(self, ifindex: int) -> list[socket.socket]:
        """Open the probe port in each family, on one interface or on all. Raises OSError."""
        with ExitStack() as opened:
            receivers = [opened.enter_context(_open(socket.AF_INET))]
            if has_ipv6():
                receivers.append(opened.enter_context(_open(socket.AF_INET6)))
                receivers[1].setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            for receiver in receivers:
                attach_filter(receiver, ticket_filter(self._expected, _UDP_HEADER_BYTES))
                receiver.setsockopt(socket.SOL_SOCKET, uapi.SO_BINDTOIFINDEX, ifindex)
                receiver.bind(("", self._config.probe_port))
            opened.pop_all()
        return receivers

    def receive_on(self, interfaces: Collection[str]) -> set[str]:
        """Receive probes on these interfaces, and return those on which that is possible.

        Only a socket that is bound to its interface gets a packet in a VRF.
        """
        if 0 in self._by_interface:
            return set(interfaces)
        indexes = {index: name for name in interfaces if (index := index_of(name))}
        for index in self._by_interface.keys() - indexes.keys():
            for receiver in self._by_interface.pop(index):
                receiver.close()
        for index in indexes.keys() - self._by_interface.keys():
            try:
                self._by_interface[index] = self._open_receivers(index)
            except OSError as error:
                log_listener_error("self-test probes", indexes[index], error)
        return {indexes[index] for index in self._by_interface}

    def watch(self, expected: frozenset[int], tapped: frozenset[int]) -> None:
        """Let these tickets through the filters, and open the tap if needed. Raises OSError."""
        if expected != self._expected:
            for receiver in self._receivers:
                attach_filter(receiver, ticket_filter(expected, _UDP_HEADER_BYTES))
            self._expected = expected
        if tapped != self._tapped:
            is_new = self._tap is None
            self._tap = self._tap or _open(socket.AF_PACKET, socket.htons(_ETH_P_ALL))
            attach_filter(self._tap, ticket_filter(tapped, *TICKET_OFFSETS.values()))
            if is_new:  # Discard what came before the filter.
                list(_queued(self._tap, 1))
                self.tap_has_overflowed()
            self._tapped = tapped

    def close_idle_tap(self) -> None:
        """Close the tap unless a diagnosis is running."""
        if self._tap is not None and not self._tapped:
            self._tap.close()
            self._tap = None

    def admit(self, ticket: int) -> bool:
        """Add a ticket to the ruleset's set. Return False if the ruleset has not taken it.

        The rule that adds the ticket drops the datagram, which the kernel reports as EPERM.
        """
        try:
            self.messages.sendto(TICKET.pack(ticket), self._message_port("127.0.0.1"))
        except OSError as error:
            return isinstance(error, PermissionError)
        return False

    def send_message(self, peer: str, datagram: bytes) -> None:
        """Send a datagram to a peer over every link that works, and over the detour if any."""
        for own, address in self._link_addresses[peer]:
            destination = self._message_port(str(address))
            with suppress(OSError):
                self.messages.sendmsg([datagram], [_from_source(own.packed)], 0, destination)

    def _message_port(self, address: str) -> tuple[str, int]:
        """Return the port for messages at an address, in the family of their socket."""
        is_mapped = self.messages.family == socket.AF_INET6 and ":" not in address
        return f"::ffff:{address}" if is_mapped else address, self._config.port

    def send_probe(self, probe: SendProbe) -> bool:
        """Send a probe. Return False if this node could not send it. No route means a loss."""
        if probe.routed_to:
            family = socket.AF_INET if probe.routed_to.version == 4 else socket.AF_INET6
            kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
            with suppress(OSError), socket.socket(family, kind, socket.IPPROTO_RAW) as sock:
                sock.setsockopt(
                    socket.SOL_SOCKET, socket.SO_BINDTODEVICE, probe.interface.encode()
                )
                sock.sendto(probe.packet, (str(probe.routed_to), 0))
            return True
        mac = bytes.fromhex(probe.mac.replace(":", ""))
        ethertype = _ETHERTYPES[probe.packet[0] >> 4]
        try:
            self._sender.sendto(probe.packet, (probe.interface, ethertype, 0, 0, mac))
        except OSError:
            return False
        return True

    def send_datagram(self, datagram: SendDatagram) -> None:
        """Send a ticket to a neighbour through the IP stack, ignoring errors."""
        family, level, option = {
            4: (socket.AF_INET, socket.IPPROTO_IP, socket.IP_TTL),
            6: (socket.AF_INET6, socket.IPPROTO_IPV6, socket.IPV6_UNICAST_HOPS),
        }[datagram.source.version]
        with suppress(OSError), _open(family) as sock:
            sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, datagram.interface.encode())
            sock.setsockopt(level, option, HOP_LIMIT)
            sock.bind((str(datagram.source), 0))
            destination = str(datagram.destination), self._config.probe_port
            sock.sendto(TICKET.pack(datagram.ticket), destination)

    def read_messages(self) -> list[bytes]:
        """Return the datagrams that wait on the socket for messages."""
        return [datagram for datagram, _ in _queued(self.messages, MESSAGE_BYTES_MAX)]

    def read_packets(self) -> Iterator[TicketReceived | PacketTapped]:
        """Yield an event for each delivered ticket and each tapped probe that waits."""
        for receiver in self._receivers:
            for content, _ in _queued(receiver, TICKET.size):
                yield TicketReceived(int.from_bytes(content))
        for packet, sender in _queued(self._tap, SMALL_BYTES) if self._tap else ():
            interface, ethertype, kind = sender[:3]
            offset = TICKET_OFFSETS[4 if ethertype == _ETHERTYPES[4] else 6]
            ticket = int.from_bytes(packet[offset : offset + TICKET.size])
            yield PacketTapped(ticket, interface, kind == socket.PACKET_OUTGOING, packet)

    def tap_has_overflowed(self) -> bool:
        """Return True if the tap has lost packets since the last call."""
        return self._tap is not None and count_drops(self._tap) > 0
