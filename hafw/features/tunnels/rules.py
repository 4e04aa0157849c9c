"""Keep the traffic for tunnels' networks off all other interfaces (ADR 0062). Shell.

A network of the main table gets two ip rules, which precede those of uplinks::

    to 10.66.0.0/24 lookup main suppress_prefixlength 23
    to 10.66.0.0/24 blackhole

So only a route that is as specific as the tunnel's counts. The priorities put longer prefixes
first. The gateway's own packets skip these rules if they go to a tunnel's endpoint, or if the
network is a default route. Lookups with the mark `PAST_DETOUR` skip them too.

A network of another table, such as a VRF's, gets a blackhole route with the worst metric there.

Rules and routes stay when hafwd exits. All functions may raise KernelError.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator
from enum import IntEnum
from ipaddress import collapse_addresses, ip_address, ip_network
from typing import Any, NamedTuple

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.paths import NodePaths
from hafw.features.tunnels.networks import WIDE_BITS, TunnelNetwork
from hafw.kernel import sysctl, uapi
from hafw.kernel.netlink import attribute, change_routing, string, u32
from hafw.kernel.routes import MAIN_TABLE, routes_of_protocol
from hafw.kernel.rtnetlink import FIB_RULE_HDR, IP_VERSIONS, PAST_DETOUR, route_header
from hafw.kernel.rules import FAMILIES, dump_rules

PROTOCOL = 142
"""The routing protocol number of these rules and routes. No routing daemon uses it."""
FIRST_PRIORITY = 31400
LAST_PRIORITY = 31999
"""The priority of the rule without an action, to which the gateway's own packets jump."""
_METRIC = 0xFFFFFFFE
_ANYWHERE = {4: "0.0.0.0/0", 6: "::/0"}
_FILE = "tunnel-networks.json"


class _Step(IntEnum):
    """The rules for one prefix length, in their order."""

    SKIP_OWN = 0
    AS_SPECIFIC = 1
    BUT_DEFAULT = 2
    DROP = 3


class _Rule(NamedTuple):
    """An ip rule. Its priority tells its step, and the prefix length of the tunnel's routes."""

    priority: int
    to: str


class StoredNetworks(msgspec.Struct, frozen=True):
    """What a gateway knows about its tunnels after a boot."""

    networks: list[TunnelNetwork] = []
    allowed: list[str] = []
    """The addresses of WireGuard peers whose flows may exist."""


def read_stored(paths: NodePaths) -> StoredNetworks | None:
    """Return the stored networks, or None if the file is missing or damaged."""
    try:
        return msgspec.json.decode((paths.lib / _FILE).read_bytes(), type=StoredNetworks)
    except (OSError, ValueError, msgspec.DecodeError):
        return None


def store(paths: NodePaths, stored: StoredNetworks) -> None:
    """Store the networks for the next boot. Raises StateError."""
    write_atomically(paths.lib / _FILE, msgspec.json.encode(stored), mode=0o600)


def guard_stored_networks(paths: NodePaths) -> None:
    """Guard the networks that the last hafwd has stored."""
    if stored := read_stored(paths):
        guard_networks(stored.networks)


def guard_networks(networks: Collection[TunnelNetwork]) -> bool:
    """Install the rules and routes for exactly these networks. Return True if any has changed."""
    if not sysctl.has_ipv6():
        networks = [entry for entry in networks if entry.network.version == 4]
    rules = set(_rules([entry for entry in networks if entry.table == MAIN_TABLE]))
    present_rules = set(_present_rules())
    for rule in sorted(rules - present_rules):
        _change_rule(uapi.RTM_NEWRULE, uapi.NLM_F_CREATE, rule)
    for rule in sorted(present_rules - rules, reverse=True):
        _change_rule(uapi.RTM_DELRULE, 0, rule)

    routes = {entry.key for entry in networks if entry.table != MAIN_TABLE}
    found = routes_of_protocol(uapi.RT_TABLE_UNSPEC, PROTOCOL)
    present_routes = {(route.table, route.to) for route in found}
    for table, to in routes - present_routes:
        _change_route(uapi.RTM_NEWROUTE, uapi.NLM_F_CREATE, table, to)
    for table, to in present_routes - routes:
        _change_route(uapi.RTM_DELROUTE, 0, table, to)
    return rules != present_rules or routes != present_routes


def _priority(prefix_length: int, step: _Step) -> int:
    """Return the priority of one step for the routes with a prefix length."""
    return FIRST_PRIORITY + (128 - prefix_length) * len(_Step) + step


def _rules(networks: Collection[TunnelNetwork]) -> Iterator[_Rule]:
    """Yield the rules for networks of the main table. Neighbours of one size share their rules."""
    destinations: dict[tuple[int, int], list[Any]] = {}
    for entry in networks:
        network = entry.network
        steps = [_Step.BUT_DEFAULT if entry.is_dynamic else _Step.AS_SPECIFIC, _Step.DROP]
        if network.prefixlen <= WIDE_BITS:
            steps.append(_Step.SKIP_OWN)
        for step in steps:
            priority = _priority(network.prefixlen, step)
            destinations.setdefault((priority, network.version), []).append(network)
        for endpoint in entry.endpoints:
            yield _Rule(FIRST_PRIORITY, endpoint)
        if entry.endpoints or _Step.SKIP_OWN in steps:
            yield _Rule(LAST_PRIORITY, _ANYWHERE[network.version])
    for (priority, _), found in destinations.items():
        for network in collapse_addresses(found):
            yield _Rule(priority, str(network))


def _present_rules() -> Iterator[_Rule]:
    """Yield the rules that the kernel has."""
    for rule in dump_rules():
        if rule.protocol == PROTOCOL:
            address, length = rule.destination
            anywhere = _ANYWHERE[IP_VERSIONS[rule.family]]
            yield _Rule(rule.priority, f"{ip_address(address)}/{length}" if length else anywhere)


def _change_rule(kind: int, flags: int, rule: _Rule) -> None:
    """Add or delete a rule."""
    to = ip_network(rule.to)
    shorter_by, step = divmod(rule.priority - FIRST_PRIORITY, len(_Step))
    settings = u32(uapi.FRA_PRIORITY, rule.priority)
    settings += attribute(uapi.FRA_PROTOCOL, bytes([PROTOCOL]))
    settings += u32(uapi.FRA_FWMASK, PAST_DETOUR)
    if to.prefixlen:
        settings += attribute(uapi.FRA_DST, to.network_address.packed)
    if rule.priority == LAST_PRIORITY:
        action = uapi.FR_ACT_NOP
    elif step == _Step.SKIP_OWN:
        action = uapi.FR_ACT_GOTO
        settings += string(uapi.FRA_IIFNAME, "lo") + u32(uapi.FRA_GOTO, LAST_PRIORITY)
    elif step == _Step.DROP:
        action = uapi.FR_ACT_BLACKHOLE
    else:
        action = uapi.FR_ACT_TO_TBL
        suppressed = 128 - shorter_by - 1
        if step == _Step.BUT_DEFAULT:
            suppressed = min(suppressed, WIDE_BITS)
        settings += u32(uapi.FRA_TABLE, MAIN_TABLE) + u32(uapi.FRA_SUPPRESS_PREFIXLEN, suppressed)
    header = FIB_RULE_HDR.pack(FAMILIES[to.version], to.prefixlen, 0, 0, action, 0)
    change_routing(kind, flags, header + settings, f"the rule for a tunnel's network {to}")


def _change_route(kind: int, flags: int, table: int, destination: str) -> None:
    """Add or delete a blackhole route."""
    to = ip_network(destination)
    family = FAMILIES[to.version]
    body = route_header(family, to.prefixlen, protocol=PROTOCOL, kind=uapi.RTN_BLACKHOLE)
    body += u32(uapi.RTA_TABLE, table) + u32(uapi.RTA_PRIORITY, _METRIC)
    body += attribute(uapi.RTA_DST, to.network_address.packed)
    change_routing(kind, flags, body, f"the blackhole route to {to} in table {table}")
