"""Read the policy routing rules (`ip rule`), and set those of uplinks."""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator
from dataclasses import dataclass
from ipaddress import ip_address
from typing import NamedTuple

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, change_routing, dump, string, u32
from hafw.kernel.rtnetlink import FIB_RULE_HDR, IP_VERSIONS, RuleMessage, parse_rule

FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
UPLINK_PROTOCOL = 141
"""The routing protocol number of the uplinks' rules and routes. No routing daemon uses it."""
UPLINK_BITS, UPLINK_ASKED = 0xFF000000, 0x80000000
"""The bits of a packet mark for uplinks. The top one asks whether the uplink accepts new flows,
and the others hold the uplink's id."""
TO_TABLE = uapi.FR_ACT_TO_TBL
BLACKHOLE = uapi.FR_ACT_BLACKHOLE

_CONFIGURED = (uapi.RTPROT_UNSPEC, uapi.RTPROT_BOOT, uapi.RTPROT_STATIC)
"""The protocols of rules that come from iproute2 or from the system's network configuration."""


@dataclass(frozen=True, slots=True)
class RoutingRule:
    """A routing rule that selects a table, without its priority, ports and user ids.

    `source` and `to` are networks, or empty for all. `mark` is written as by `ip rule`."""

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
    """A routing rule that sends marked packets to an uplink's table, or drops them (table 0)."""

    priority: int
    family: int
    mark: int
    mask: int
    table: int = 0
    but_default: bool = False
    """Whether the table's default route is ignored."""
    oif: str = ""
    """If set, the rule is for the sockets that are bound to this interface."""
    iif: str = ""
    """If this is ``lo``, the rule is for the packets that the machine itself sends."""
    sport: int = 0
    """If set, the rule is for the packets with this source port."""


def uplink_mark(uplink_id: int) -> int:
    """Return the packet mark that routes a packet by this uplink."""
    return uplink_id << 24


def read_rules() -> list[RoutingRule]:
    """Return the configured rules that select a table, in their order. Raises KernelError."""
    return [
        RoutingRule(
            family=IP_VERSIONS[rule.family],
            table=rule.table,
            source=_format_network(*rule.source),
            to=_format_network(*rule.destination),
            mark=_format_mark(rule.mark, rule.mask),
            iif=rule.iif,
            oif=rule.oif,
            inverted=rule.inverted,
        )
        for rule in dump_rules()
        if rule.action == TO_TABLE and rule.protocol in _CONFIGURED
    ]


def uplink_rules() -> set[UplinkRule]:
    """Return the rules of uplinks that the kernel has. Raises KernelError."""
    return {
        UplinkRule(
            priority=rule.priority,
            family=IP_VERSIONS[rule.family],
            mark=rule.mark,
            mask=rule.mask,
            table=rule.table,
            but_default=rule.suppresses_default,
            oif=rule.oif,
            iif=rule.iif,
            sport=rule.sport,
        )
        for rule in dump_rules()
        if rule.protocol == UPLINK_PROTOCOL
    }


def set_uplink_rule(rule: UplinkRule, *, present: bool) -> None:
    """Add a rule of an uplink if `present`, or else delete it. Raises KernelError."""
    action = TO_TABLE if rule.table else BLACKHOLE
    body = FIB_RULE_HDR.pack(FAMILIES[rule.family], 0, 0, 0, action, 0)
    body += u32(uapi.FRA_PRIORITY, rule.priority) + u32(uapi.FRA_TABLE, rule.table)
    body += u32(uapi.FRA_FWMARK, rule.mark) + u32(uapi.FRA_FWMASK, rule.mask)
    body += u32(uapi.FRA_SUPPRESS_PREFIXLEN, 0) if rule.but_default else b""
    body += string(uapi.FRA_OIFNAME, rule.oif) if rule.oif else b""
    body += string(uapi.FRA_IIFNAME, rule.iif) if rule.iif else b""
    if rule.sport:
        body += attribute(uapi.FRA_SPORT_RANGE, struct.pack("=H", rule.sport) * 2)
    body += attribute(uapi.FRA_PROTOCOL, bytes([UPLINK_PROTOCOL]))
    kind, flags = (uapi.RTM_NEWRULE, uapi.NLM_F_CREATE) if present else (uapi.RTM_DELRULE, 0)
    change_routing(kind, flags, body, f"IPv{rule.family} rule {rule.priority}")


def dump_rules() -> Iterator[RuleMessage]:
    """Yield all IPv4 routing rules, then all IPv6 ones. Raises KernelError."""
    for family in FAMILIES.values():
        query = FIB_RULE_HDR.pack(family, 0, 0, 0, 0, 0)
        for _, body in dump(uapi.NETLINK_ROUTE, uapi.RTM_GETRULE, query, "rules for routes"):
            if (rule := parse_rule(body)) and rule.family == family:
                yield rule


def _format_network(address: bytes, prefix_length: int) -> str:
    """Return a network in CIDR notation, or an empty string if there is no address."""
    return f"{ip_address(address)}/{prefix_length}" if address else ""


def _format_mark(mark: int, mask: int) -> str:
    """Return a mark and its mask as `ip rule` prints them, or an empty string if either is 0."""
    if not (mark and mask):
        return ""
    return f"{mark:#x}" if mask == 0xFFFFFFFF else f"{mark:#x}/{mask:#x}"
