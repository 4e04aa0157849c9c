"""The two things that hafwd itself sends on a line: ARP requests, and the end of a session. Shell.

Both leave through the line's interface, whose gate drops them on a BACKUP.
"""

from __future__ import annotations

import socket
import struct
from contextlib import suppress
from ipaddress import IPv4Address
from pathlib import Path

from hafw.base import frames
from hafw.kernel.socket_filter import assemble, attach_filter

_ETH_PPPOE_DISCOVERY = 0x8863
_VERSION_AND_TYPE = 0x11
_PADT = 0xA7
SESSIONS = Path("/proc/thread-self/net/pppoe")
_REPLIES_MAX = 64
_LOAD_WORD = 0x20
_LOAD_HALF_WORD = 0x28
_IF_EQUAL = 0x15


def read_session(interface: str) -> tuple[int, str] | None:
    """Return the number and the access concentrator's MAC of an interface's PPPoE session."""
    with suppress(OSError):
        for line in SESSIONS.read_text().splitlines()[1:]:
            number, mac, device = line.split()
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
        self.ends = address, router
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
        with suppress(OSError):
            for _ in range(_REPLIES_MAX):
                reply = self._socket.recv(frames.ARP_END)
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
            (_LOAD_HALF_WORD, "", "", frames.ARP_OPERATION),
            (_IF_EQUAL, "", "drop", frames.ARP_REPLY),
            (_LOAD_WORD, "", "", frames.ARP_SENDER),
            (_IF_EQUAL, "pass", "drop", int(router)),
        ]
    )
