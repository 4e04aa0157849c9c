"""Install the ip rules and routing tables of the policy's uplinks. Shell.

The uplinks are read from the ruleset in the kernel (`hafw.policy.compiler.marks`), so they are
those of the policy in force, however it was loaded. A packet marked with an uplink's id meets::

    32000   the main table without its default route: inner networks and tunnels
    32001   table 74100 + id, which has the uplink's default route
    32002   the same table, for the lookup whether the uplink takes a new flow; absent while down
    32003   no route: with this uplink's address as the source, another uplink is of no use

A socket that is bound to an uplink's device, such as that of an upstream check, meets::

    32004   the main table without its default route
    32005   the table of the uplink on that device, or of the one with the lowest id

A provider's router is that of the line's default route in the main table, which every gateway has.

The lookup for a new flow must not meet rule 32000, because on Linux 7.3 nft's `fib` suppresses no
IPv6 route. Until the rules exist, flows get no uplink and follow the main table. Rules and routes
stay when hafwd exits.
"""

from __future__ import annotations

import errno
import struct
from collections.abc import Collection, Iterator
from ipaddress import ip_address
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.kernel import sysctl
from hafw.kernel.device_list import index_of, is_up
from hafw.kernel.netlink import text
from hafw.kernel.nft.messages import (
    element_key,
    read_elements,
)
from hafw.kernel.nft.tables import inet_table_exists
from hafw.kernel.routes import MAIN_TABLE, own_routes, set_uplink_route, uplink_route
from hafw.kernel.rules import (
    UPLINK_ASKED,
    UPLINK_BITS,
    UplinkRule,
    set_uplink_rule,
    uplink_mark,
    uplink_rules,
)
from hafw.policy.compiler.names import (
    CHECKED_UPLINK_SET,
    LINE_ROUTERS,
    POLICY_TABLE,
)

PRIORITY = 32000
TABLES_FROM = 74100


class LoadedUplink(NamedTuple):
    """One uplink of the policy in one address family. `router` is empty on a tunnel."""

    id: int
    family: int
    device: str
    router: str
    has_route: bool = True
    """False for a provider that gives no default route of this family now."""

    def rules(self, *, down: bool) -> Iterator[UplinkRule]:
        """Yield the uplink's ip rules, without the one for new flows if the uplink is `down`."""
        mark = uplink_mark(self.id)
        table = TABLES_FROM + self.id
        yield UplinkRule(PRIORITY, self.family, mark, UPLINK_BITS, MAIN_TABLE, but_default=True)
        yield UplinkRule(PRIORITY + 1, self.family, mark, UPLINK_BITS, table)
        if not down:
            yield UplinkRule(PRIORITY + 2, self.family, mark | UPLINK_ASKED, UPLINK_BITS, table)
        yield UplinkRule(PRIORITY + 3, self.family, mark, UPLINK_BITS ^ UPLINK_ASKED)

    def device_rules(self) -> Iterator[UplinkRule]:
        """Yield the ip rules that send sockets which are bound to the device to this router."""
        yield UplinkRule(PRIORITY + 4, self.family, 0, 0, MAIN_TABLE, True, self.device)
        yield UplinkRule(PRIORITY + 5, self.family, 0, 0, TABLES_FROM + self.id, oif=self.device)


class NamedUplink(NamedTuple):
    """The id and the interface of an uplink that a check of cluster.yaml names."""

    id: int
    device: str


class RouteUpdate(NamedTuple):
    """The result of updating the uplinks' routes: whether any changed, and the kernel's
    refusals.
    """

    changed: bool
    refusals: list[str]


def loaded_uplinks() -> list[LoadedUplink] | None:
    """Return the uplinks of the policy in the kernel; None without a policy. Raises
    KernelError.
    """
    found = []
    for family in (4, 6) if sysctl.has_ipv6() else (4,):
        try:
            keys = list(map(element_key, read_elements(POLICY_TABLE, f"uplinks{family}")))
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
            return [] if inet_table_exists(POLICY_TABLE) else None
        for key in keys:
            number, device = struct.unpack_from("=I16s", key)
            router = str(ip_address(key[20:])) if any(key[20:]) else ""
            way = LoadedUplink(number, family, text(device), router)
            found.append(_with_line_router(way) if router == LINE_ROUTERS[family] else way)
    return sorted(found)


def _with_line_router(way: LoadedUplink) -> LoadedUplink:
    """Return a provider's uplink with the router that the line has now. Raises KernelError."""
    index = index_of(way.device)
    for route in own_routes(MAIN_TABLE):
        if route.default and route.family == way.family and route.ifindex == index:
            return way._replace(router="" if route.on_link else route.via[0])
    return way._replace(router="", has_route=False)


def named_uplinks(names: Collection[str]) -> dict[str, NamedUplink] | None:
    """Return those of the checks' uplinks that the policy in the kernel has; None without a
    policy. Raises KernelError.
    """
    found = {}
    for name in names:
        try:
            for element in read_elements(POLICY_TABLE, CHECKED_UPLINK_SET.format(name)):
                number, device = struct.unpack_from("=I16s", element_key(element))
                found[name] = NamedUplink(number, text(device))
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
            if not inet_table_exists(POLICY_TABLE):
                return None
    return found


def update_uplink_routes(
    ways: Collection[LoadedUplink], down: Collection[LoadedUplink | str | int] = ()
) -> RouteUpdate:
    """Install the ip rules and routes of exactly these uplinks, and remove those of all others.

    Uplinks that are in `down`, themselves or by their device or id, take no new flows. Raises
    KernelError, but a refused route is only reported in the result.
    """
    changed = False
    refusals = []
    for way in ways:
        try:
            changed |= _update_route(way)
        except KernelError as error:
            if way.router or way.family == 4:  # A tunnel may be without IPv6.
                refusals.append(f"the uplink by {way.device} has no route: {error}")
    wanted: set[UplinkRule] = set()
    for way in ways:
        is_down = way in down or way.device in down or way.id in down
        wanted.update(way.rules(down=is_down))
    first = {(way.family, way.device): way for way in sorted(ways, reverse=True) if way.router}
    wanted |= {rule for way in first.values() for rule in way.device_rules()}
    found = {rule for rule in uplink_rules() if not rule.iif}  # The others are a detour's.
    for rule in sorted(wanted - found):
        set_uplink_rule(rule, present=True)
    for rule in sorted(found - wanted, reverse=True):
        # The route goes first: once its rule is gone, nothing points to its table.
        if rule.priority == PRIORITY + 1 and uplink_route(rule.family, rule.table):
            set_uplink_route(rule.family, rule.table, None)
        set_uplink_rule(rule, present=False)
    return RouteUpdate(changed or wanted != found, refusals)


def _update_route(way: LoadedUplink) -> bool:
    """Set an uplink's default route, or remove it if its device is down; return True if it
    changed.
    """
    wanted = (index_of(way.device), way.router) if way.has_route and is_up(way.device) else None
    if wanted and way.family == 4:
        why = "the main table leads to the Internet by another device"
        sysctl.apply([sysctl.Sysctl(f"net/ipv4/conf/{way.device}/rp_filter", "0", why)])
    differs = uplink_route(way.family, TABLES_FROM + way.id) != wanted
    if differs:
        set_uplink_route(way.family, TABLES_FROM + way.id, wanted)
    return differs
