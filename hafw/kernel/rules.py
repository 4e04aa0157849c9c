"""Which table of routes a packet is looked up in: the rules that somebody set (`ip rule`), and
those of uplinks. In the calling thread's network namespace.

linux/fib_rules.h: fib_rule_hdr (12 bytes: family, lengths of destination and source, tos, table,
two reserved, action, flags), then attributes FRA_*.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

from hafw.kernel.netlink import attribute, attributes, change_routing, dump, text

FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
OF_UPLINKS = 141
"""The protocol of their rules and routes: no routing daemon has it (rtnetlink.h, RTPROT_*)."""
UPLINK_BITS, UPLINK_ASKED = 0xFF000000, 0x80000000
"""Of a packet's mark: the id of its uplink, and a bit for "would it take a new flow?"."""
TO_TABLE, BLACKHOLE = 1, 6

_HEADER = struct.Struct("=8BI")
_GETRULE, _NEWRULE, _DELRULE = 34, 32, 33
_CREATE = 0x400
_PRIORITY, _SUPPRESS_PREFIXLEN = 6, 14
_DST, _SRC, _IIF, _FWMARK, _TABLE, _FWMASK, _OIF, _PROTOCOL = 1, 2, 3, 10, 15, 16, 17, 21
_INVERT = 2
_SET = (0, 3, 4)
"""RTPROT_UNSPEC (iproute2), _BOOT, _STATIC: by hand, or by the system's network files."""


@dataclass(frozen=True, slots=True)
class Rule:
    """`source` and `to` are networks, empty for all; `mark` as `ip rule` has it. Not read: the
    place in the order, ports, users."""

    family: int
    """4 or 6."""
    table: int
    source: str = ""
    to: str = ""
    mark: str = ""
    iif: str = ""
    oif: str = ""
    inverted: bool = False


class UplinkRule(NamedTuple):
    """For packets with a mark. Without a table they are dropped."""

    priority: int
    family: int
    mark: int
    mask: int
    table: int = 0
    but_default: bool = False
    """The table's default route does not count."""


def uplink_mark(uplink_id: int) -> int:
    return uplink_id << 24


def read_rules() -> list[Rule]:
    """Those that lead to a table, in the kernel's order. Raises KernelError."""
    return [rule for _, body in _listed() if (rule := _rule(body))]


def uplink_rules() -> set[UplinkRule]:
    """Raises KernelError."""
    found = set()
    for family, body in _listed():
        said = attributes(body[_HEADER.size :])
        if said.get(_PROTOCOL) == bytes([OF_UPLINKS]):
            priority, mark, mask, table = (
                struct.unpack("=I", said.get(kind, bytes(4)))[0]
                for kind in (_PRIORITY, _FWMARK, _FWMASK, _TABLE)
            )
            but_default = said.get(_SUPPRESS_PREFIXLEN) == bytes(4)
            found.add(UplinkRule(priority, family, mark, mask, table, but_default))
    return found


def set_uplink_rule(rule: UplinkRule, *, present: bool) -> None:
    """Raises KernelError."""
    numbers = {_PRIORITY: rule.priority, _FWMARK: rule.mark, _FWMASK: rule.mask}
    numbers |= {_TABLE: rule.table} | ({_SUPPRESS_PREFIXLEN: 0} if rule.but_default else {})
    body = _HEADER.pack(FAMILIES[rule.family], *bytes(6), TO_TABLE if rule.table else BLACKHOLE, 0)
    body += b"".join(attribute(kind, struct.pack("=I", n)) for kind, n in numbers.items())
    body += attribute(_PROTOCOL, bytes([OF_UPLINKS]))
    request = (_NEWRULE, _CREATE) if present else (_DELRULE, 0)
    change_routing(*request, body, f"IPv{rule.family} rule {rule.priority}")


def _listed() -> Iterator[tuple[int, bytes]]:
    for version, family in FAMILIES.items():
        asked = _HEADER.pack(family, *bytes(7), 0)
        for kind, body in dump(socket.NETLINK_ROUTE, _GETRULE, asked, "rules for routes"):
            if kind == _NEWRULE and len(body) >= _HEADER.size and body[0] == family:
                yield version, body


def _rule(body: bytes) -> Rule | None:
    family, to_bits, source_bits, _, _, _, _, action, flags = _HEADER.unpack_from(body)
    said = attributes(body[_HEADER.size :])
    if action != TO_TABLE or _TABLE not in said or said.get(_PROTOCOL, b"\0")[0] not in _SET:
        return None
    mark = mask = 0
    if _FWMARK in said:
        mark = int(struct.unpack("=I", said[_FWMARK])[0])
        mask = int(struct.unpack("=I", said.get(_FWMASK, b"\xff" * 4))[0])
    return Rule(
        4 if family == socket.AF_INET else 6,
        int(struct.unpack("=I", said[_TABLE])[0]),
        f"{ip_address(said[_SRC])}/{source_bits}" if _SRC in said else "",
        f"{ip_address(said[_DST])}/{to_bits}" if _DST in said else "",
        f"{mark:#x}" + (f"/{mask:#x}" if mask != 0xFFFFFFFF else "") if mask else "",
        text(said.get(_IIF, b"")),
        text(said.get(_OIF, b"")),
        bool(flags & _INVERT),
    )
