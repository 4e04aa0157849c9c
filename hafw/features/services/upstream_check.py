"""Decide from dnsmasq's packets whether all of its upstream servers are silent. Pure."""

from __future__ import annotations

import math
from collections.abc import Collection
from ipaddress import ip_address
from typing import NamedTuple

from hafw.config.fields import Address
from hafw.features.services.probe_wire import DNS_PORT

SILENT_S = 8.0
"""How long queries must go out without any answer. Two or three more seconds pass in sampling."""
NAMES_MIN = 3
"""How many names must have no answer, because a server that works may be silent about one."""
IDLE_S = 20.0
"""After this long without a query, the evidence is out of date."""


class Layout(NamedTuple):
    """The offsets in an IP packet without options."""

    protocol: int
    source: int
    destination: int
    udp: int


LAYOUTS = {4: Layout(9, 12, 16, 20), 6: Layout(6, 8, 24, 40)}
_UDP = 17
_QUESTION_AT = 8 + 12
"""Where the name begins, after the headers of UDP and DNS."""
RCODE_AT = 8 + 3
FAILURES = (2, 5)
"""The response codes SERVFAIL and REFUSED (RFC 1035, section 4.1.1)."""


class Server(NamedTuple):
    """An upstream server that dnsmasq may ask for any name."""

    address: Address
    port: int = DNS_PORT


def parse_server(value: str) -> Server:
    """Return the server in the value of dnsmasq's option `server`. Raises ValueError."""
    place = value.rpartition("/")[2].partition("@")[0]
    address, _, port = place.partition("#")
    return Server(ip_address(address.partition("%")[0]), int(port or DNS_PORT))


def is_exchanged_with(servers: Collection[Server], packet: bytes, *, is_sent: bool) -> bool:
    """Return True if an IP packet is a datagram that goes to one of the servers, or comes back."""
    layout = LAYOUTS.get(packet[0] >> 4) if packet else None
    if layout is None or len(packet) < layout.udp + _QUESTION_AT:
        return False
    if packet[layout.protocol] != _UDP:
        return False
    if is_sent:
        address = packet[layout.destination : layout.udp]
        port = packet[layout.udp + 2 : layout.udp + 4]
    else:
        address = packet[layout.source : layout.destination]
        port = packet[layout.udp : layout.udp + 2]
    return Server(ip_address(address), int.from_bytes(port)) in servers


def is_failure(packet: bytes) -> bool:
    """Return True if the response in an IP packet only says that the server has no answer."""
    return packet[LAYOUTS[packet[0] >> 4].udp + RCODE_AT] & 0xF in FAILURES


def asked_name(packet: bytes) -> bytes:
    """Return the name in a query's IP packet, in lower case because dnsmasq may vary the case."""
    question = packet[LAYOUTS[packet[0] >> 4].udp + _QUESTION_AT :]
    return question.partition(b"\0")[0].lower()


class Silence:
    """The evidence that queries go out and none is answered. It is discarded at an answer."""

    def __init__(self, *, now: float) -> None:
        self.has_failed = False
        self._names: set[bytes] = set()
        self._first_at = math.inf
        self._last_at = now

    def on_unanswered(self, names: Collection[bytes], *, now: float) -> None:
        """Take note of a sample without an answer. Its own queries may still get one."""
        has_lasted = self._last_at - self._first_at >= SILENT_S
        self.has_failed = has_lasted and len(self._names) >= NAMES_MIN
        if not names:
            return
        self._first_at = min(self._first_at, now)
        self._last_at = now
        if len(self._names) < NAMES_MIN:
            self._names.update(names)

    def is_outdated(self, *, now: float) -> bool:
        """Return True if nobody has asked for so long that the servers may be back."""
        return now - self._last_at >= IDLE_S
