"""What hafwd itself sends and hears on a line. Shell.

All of it passes the line's interface, whose gate drops it on a BACKUP. Nothing that hafwd sends
goes further than the provider's router.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, ip_address
from pathlib import Path

from hafw.base import frames
from hafw.features.providers.healing import Remote, Sample
from hafw.kernel import tap
from hafw.kernel.socket_filter import Line, Op, assemble, attach_filter

_ETH_PPPOE_DISCOVERY = 0x8863
_VERSION_AND_TYPE = 0x11
_PADT = 0xA7
SESSIONS = Path("/proc/thread-self/net/pppoe")
_REPLIES_MAX = 64
_PROTOCOL = 0xFFFFF000
"""The offset at which a filter loads a packet's protocol (SKF_AD_OFF + SKF_AD_PROTOCOL)."""
_ETHERTYPES = {4: 0x0800, 6: 0x86DD}
_ETHERNET_BYTES = 14
_HEADERS_BYTES = 96
_ROUTER_SOLICITATION = 133
_NEIGHBOUR_SOLICITATION = 135
_NEIGHBOUR_ADVERTISEMENT = 136
_ON_LINK_HOPS = 255
_ECHO_REQUESTS = {socket.IPPROTO_ICMP: 8, socket.IPPROTO_ICMPV6: 128}
_ECHO_REPLIES = {socket.IPPROTO_ICMP: 0, socket.IPPROTO_ICMPV6: 129}
_ANSWERED_UDP_PORTS = (53, 123, 443)
_TCP_RST = 0x04
_DHCP_SERVER_PORT = 67
_DHCP_CLIENT_PORT = 68
_DHCP_CHADDR = 28
_DHCP_OPTIONS = 240
_DHCP_MESSAGE_TYPE = 53
_DHCP_NAK = b"\x06"
_UDP_BYTES = 8


def read_session(interface: str) -> tuple[int, str] | None:
    """Return the number and the access concentrator's MAC of an interface's PPPoE session."""
    with suppress(OSError):
        for line in SESSIONS.read_text().splitlines()[1:]:
            number, mac, device, *_ = line.split()
            if device == interface:
                # pppoe_seq_show prints the number without converting it from network byte order.
                return socket.ntohs(int(number, 16)), mac
    return None


def end_session(interface: str, mac: str, number: int, concentrator: str) -> None:
    """Send the PADT for a session that may be another gateway's (RFC 2516, section 5.5)."""
    frame = frames.mac_octets(concentrator) + frames.mac_octets(mac)
    frame += struct.pack("!HBBHH", _ETH_PPPOE_DISCOVERY, _VERSION_AND_TYPE, _PADT, number, 0)
    with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as sender:
        sender.sendto(frame, socket.MSG_DONTWAIT, (interface, 0))


class RouterProbe:
    """The ARP requests by which the ACTIVE gateway learns that a line's router is there."""

    def __init__(self, interface: str, mac: str, address: str, router: str) -> None:
        """Open the socket. Raises OSError."""
        self._request = frames.request_frame(
            frames.mac_octets(mac), IPv4Address(address), IPv4Address(router)
        )
        self._router_mac = b""
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        try:
            attach_filter(self._socket, _replies_of(IPv4Address(router)))
            self._socket.bind((interface, frames.ETH_ARP))
        except OSError:
            self._socket.close()
            raise

    def ask(self) -> None:
        """Send a request. It is a broadcast only if the previous one was not answered."""
        frame = (self._router_mac or self._request[:6]) + self._request[6:]
        self._router_mac = b""
        with suppress(BlockingIOError):
            self._socket.send(frame)

    def has_answered(self) -> bool:
        """Return True if the router has answered since the last call."""
        has_answered = False
        for reply in _drain(self._socket):
            self._router_mac = reply[frames.ARP_SENDER_MAC : frames.ARP_SENDER]
            has_answered = True
        return has_answered

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def _replies_of(router: IPv4Address) -> bytes:
    """Return a filter for a router's ARP replies. A provider's network has many broadcasts."""
    return assemble(
        [
            (Op.LOAD_HALF, "", "", frames.ARP_OPERATION),
            (Op.IF_EQUAL, "", "drop", frames.ARP_REPLY),
            (Op.LOAD_WORD, "", "", frames.ARP_SENDER),
            (Op.IF_EQUAL, "pass", "drop", int(router)),
        ]
    )


def _open_discovery(interface: str) -> socket.socket:
    """Open a socket for neighbour discovery, which receives advertisements. Raises OSError."""
    kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
    opened = socket.socket(socket.AF_INET6, kind, socket.IPPROTO_ICMPV6)
    try:
        wanted = [
            (Op.LOAD_BYTE, "", "", 0),
            (Op.IF_EQUAL, "pass", "drop", _NEIGHBOUR_ADVERTISEMENT),
        ]
        attach_filter(opened, assemble([*wanted]))
        opened.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
        for option in (socket.IPV6_UNICAST_HOPS, socket.IPV6_MULTICAST_HOPS):
            opened.setsockopt(socket.IPPROTO_IPV6, option, _ON_LINK_HOPS)
    except OSError:
        opened.close()
        raise
    return opened


def solicit_routers(interface: str) -> None:
    """Send one router solicitation (RFC 4861, section 4.1). dhcpcd hears the answer."""
    with suppress(OSError), _open_discovery(interface) as sender:
        sender.sendto(struct.pack("!B7x", _ROUTER_SOLICITATION), ("ff02::2", 0))


class Router6Probe:
    """The neighbour solicitations that show whether a line's IPv6 router is there."""

    def __init__(self, interface: str, router: str) -> None:
        """Open the socket. Raises OSError."""
        self._router = ip_address(router)
        self._socket = _open_discovery(interface)

    def ask(self) -> None:
        """Send a solicitation."""
        message = struct.pack("!B7x", _NEIGHBOUR_SOLICITATION) + self._router.packed
        with suppress(OSError):
            self._socket.sendto(message, (str(self._router), 0))

    def has_answered(self) -> bool:
        """Return True if the router has answered since the last call."""
        return self._router.packed in {reply[8:24] for reply in _drain(self._socket)}

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def _drain(receiver: socket.socket) -> Iterator[bytes]:
    """Yield the messages that wait in a socket."""
    with suppress(OSError):
        for _ in range(_REPLIES_MAX):
            yield receiver.recv(1500)


class NakListener:
    """A receiver of the NAKs to a renewal, which are broadcast (RFC 2131, section 4.1).

    dhcpcd misses them, because it listens only on the leased address by then. Its manager mode
    would hear them, but it takes the port for all interfaces, and so from a second line.
    """

    def __init__(self, interface: str, mac: str) -> None:
        """Open the socket. Raises OSError."""
        octets = frames.mac_octets(mac)
        for_line: list[Line | str] = [
            (Op.LOAD_WORD, "", "", _UDP_BYTES + _DHCP_CHADDR),
            (Op.IF_EQUAL, "", "drop", int.from_bytes(octets[:4])),
            (Op.LOAD_HALF, "", "", _UDP_BYTES + _DHCP_CHADDR + 4),
            (Op.IF_EQUAL, "pass", "drop", int.from_bytes(octets[4:])),
        ]
        self._socket = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        try:
            attach_filter(self._socket, assemble(for_line))
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
            self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, interface.encode())
            self._socket.bind(("255.255.255.255", _DHCP_CLIENT_PORT))
        except OSError:
            self._socket.close()
            raise

    def has_heard(self) -> bool:
        """Return True if a NAK has arrived since the last call."""
        return any(map(is_nak, list(_drain(self._socket))))

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def is_nak(message: bytes) -> bool:
    """Return True if a DHCP message has the type DHCPNAK (RFC 2132, section 9.6)."""
    options = message[_DHCP_OPTIONS:]
    while len(options := options.lstrip(b"\0")) > 2:
        code, length = options[:2]
        if code == _DHCP_MESSAGE_TYPE:
            return options[2:3] == _DHCP_NAK
        options = options[2 + length :]
    return False


class TrafficTap:
    """A source of samples of what passes a line's router in one IP version.

    A tap also sees the packets of the fast path. Its queue is full after a few packets, and it
    takes outgoing ones only while nothing comes in, so a busy line pays only for the filter.
    """

    def __init__(self, interface: str, router: str, *, is_ppp: bool) -> None:
        """Open the socket. A PPP interface shows its packets without a header. Raises OSError."""
        self._padding = bytes(_ETHERNET_BYTES if is_ppp else 0)
        self._socket = tap.open_tap(_traffic_filter(ip_address(router), is_ppp=is_ppp))
        try:
            if not tap.bind_tap(self._socket, interface, ()):
                raise OSError
        except OSError:
            self._socket.close()
            raise

    def sample(self) -> Sample:
        """Return some of the packets since the last call. Raises OSError."""
        received: list[Remote] = []
        requests: list[Remote] = []
        others: list[Remote] = []
        with suppress(BlockingIOError):
            for _ in range(_REPLIES_MAX):
                frame, (_, _, kind, *_) = self._socket.recvfrom(_HEADERS_BYTES)
                is_sent = kind == socket.PACKET_OUTGOING
                remote, is_part_of_exchange = remote_end(self._padding + frame, is_sent=is_sent)
                if is_sent:
                    (requests if is_part_of_exchange else others).append(remote)
                elif is_part_of_exchange:
                    received.append(remote)
        # If outgoing packets have filled the queue, answers may be lost, so only listen next.
        has_overflowed = tap.count_drops(self._socket) > 0
        tap.take_outgoing(self._socket, is_wanted=not (received or has_overflowed))
        return Sample(received, requests, others)

    def close(self) -> None:
        """Close the socket."""
        self._socket.close()


def remote_end(frame: bytes, *, is_sent: bool) -> tuple[Remote, bool]:
    """Return a frame's far end, and whether it calls for an answer if sent, or else is one.

    An ICMP error is no answer, because the provider sends those when it cannot forward.
    """
    packet = frame[_ETHERNET_BYTES:].ljust(_HEADERS_BYTES, b"\0")
    if packet[0] >> 4 == 4:
        protocol = packet[9]
        address = packet[16:20] if is_sent else packet[12:16]
        payload = packet[4 * (packet[0] & 0x0F) :]
    else:
        protocol = packet[6]
        address = packet[24:40] if is_sent else packet[8:24]
        payload = packet[40:]
    if protocol in _ECHO_REQUESTS:
        wanted = _ECHO_REQUESTS if is_sent else _ECHO_REPLIES
        is_echo = payload[0] == wanted[protocol]
        return Remote(address, protocol, 0 if is_echo else 1), is_echo
    if protocol not in (socket.IPPROTO_TCP, socket.IPPROTO_UDP):
        return Remote(address, protocol, 0), not is_sent
    port = int.from_bytes(payload[2:4] if is_sent else payload[:2])
    remote = Remote(address, protocol, port)
    if protocol == socket.IPPROTO_TCP:
        return remote, not (is_sent and payload[13] & _TCP_RST)
    return remote, port in _ANSWERED_UDP_PORTS if is_sent else port != _DHCP_SERVER_PORT


def _traffic_filter(router: frames.Address, *, is_ppp: bool) -> bytes:
    """Return a filter for the headers of the unicast packets that go beyond a router."""
    lines: list[Line | str] = [
        (Op.LOAD_HALF, "", "", _PROTOCOL),
        (Op.IF_EQUAL, "", "drop", _ETHERTYPES[router.version]),
    ]
    start = 0
    if not is_ppp:
        start = _ETHERNET_BYTES
        lines += [(Op.LOAD_BYTE, "", "", 0), (Op.IF_ANY_BIT, "drop", "", 1)]
    if router.version == 4:
        for offset in (12, 16):
            lines.append((Op.LOAD_WORD, "", "", start + offset))
            lines.append((Op.IF_EQUAL, "drop", "", int(router)))
    else:
        for offset in (8, 24):
            lines.append((Op.LOAD_HALF, "", "", start + offset))
            lines.append((Op.IF_EQUAL, "drop", "", 0xFE80))
    return assemble([*lines, (Op.RETURN, "", "", _HEADERS_BYTES)])
