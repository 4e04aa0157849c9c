"""What `hafwctl trace` asks for, and what it gets back. Pure.

The compiler is slow to import, so hafwd's warm worker does the work, and this module stays light.
"""

from __future__ import annotations

import re
from typing import Any

import msgspec

from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.features.operations.flow_query import parse_flow
from hafw.policy.trace.packets import WITH_PORTS
from sync.conntrack.selection import ICMP

DEFAULT_SOURCE_PORT = 49152


class TraceTask(msgspec.Struct, frozen=True):
    """The arguments of `hafw.features.operations.trace.trace_flow`, and the command's scope."""

    nodes: list[str]
    config_file: str
    packet: Tuple
    host: bytes | None
    """The MAC of the host whose address is to be the packet's source."""
    mac: bytes | None
    way: str | None
    group: str | None
    at: str | None
    header: dict[str, int]


class TraceReport(msgspec.Struct, frozen=True):
    """The document of a trace, or why there is none."""

    row: dict[str, Any] = {}
    warnings: list[str] = []
    error: str = ""


def parse_packet(words: tuple[str, ...], icmp_type: int | None, icmp_code: int) -> Tuple:
    """Parse a protocol, a source and a destination into a conntrack tuple. Raises ValueError."""
    if unknown := [word for word in words if re.match("--?[a-z]", word)]:
        raise ValueError(f"there is no option {unknown[0]}")
    typed = parse_flow(text := " ".join(words))
    protocols = typed.protocols or [n for n, w in ((6, ": Flags ["), (17, ": UDP")) if w in text]
    if len(typed.between) != 2 or not protocols:
        raise ValueError("name a protocol, a source and a destination")
    (src, sport), (dst, dport) = typed.between
    family = AF_INET if len(src) == 4 else AF_INET6
    proto = protocols[0 if family == AF_INET else -1]
    if proto in ICMP:
        kind = (8 if family == AF_INET else 128) if icmp_type is None else icmp_type
        return Tuple(family, proto, src, dst, (*typed.ports, 1)[0], kind << 8 | icmp_code)
    if proto not in WITH_PORTS:
        if sport or dport:
            raise ValueError("this protocol has no ports")
        return Tuple(family, proto, src, dst, 0, 0)
    if dport is None:
        raise ValueError("name the destination's port, as ADDRESS:PORT or [ADDRESS]:PORT")
    return Tuple(family, proto, src, dst, DEFAULT_SOURCE_PORT if sport is None else sport, dport)
