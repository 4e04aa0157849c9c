"""Route the gateway's own traffic around an uplink that is down (ADR 0062). Shell.

While the system's default route leads to such an uplink, two ip rules precede the main table::

    32765   iif lo: the main table without its default route
    32765   iif lo: table 74100, which has the default route of an uplink that is up

The kernel thus chooses that uplink's address as the source of a new connection. The rules ignore
lookups with the mark `PAST_DETOUR`, by which hafw's checks see the system's own routes.
"""

from __future__ import annotations

import errno
from collections.abc import Collection, Mapping
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.config.sections import GroupConfig, NodeConfig
from hafw.kernel import uapi
from hafw.kernel.device_list import DeviceState, index_of, read_devices
from hafw.kernel.netlink import open_socket, u32
from hafw.kernel.routes import MAIN_TABLE, own_routes, read_routes, set_uplink_route
from hafw.kernel.rtnetlink import PAST_DETOUR, lookup_route, unassigned_address
from hafw.kernel.rules import UplinkRule, set_uplink_rule, uplink_rules
from hafw.policy.loader.uplink_routes import TABLES_FROM, LoadedUplink

PRIORITY = 32765
"""The last priority before the main table, so that the system's own rules come first."""
TABLE = TABLES_FROM
"""No uplink has the id 0."""
_LINE_KINDS = ("", "bond", "bridge", "dsa", "ipvlan", "macvlan", "ppp", "veth", "vlan")
"""The kinds of `devices` that lead to a provider. A tunnel cannot carry its own outer packets."""

Hop = tuple[int, str]
"""An interface index and a router, or "" for no router."""


class Detour(NamedTuple):
    """The uplink for the gateway's own traffic. The kernel chooses an empty `source` itself."""

    uplink: LoadedUplink
    source: str = ""


def choose_detours(
    uplinks: Collection[LoadedUplink],
    down: Collection[int],
    node: NodeConfig,
    held: Collection[GroupConfig],
    closed: Collection[str] = (),
) -> dict[int, Detour]:
    """Return a detour for each IP version that needs and has one. Raises KernelError.

    `down` has the ids of the uplinks that are down, and `held` the groups that are ACTIVE here.
    `closed` has the interfaces of the providers that another gateway uses.
    """
    detours = {}
    for family in (4, 6):
        ways = [way for way in uplinks if way.family == family]
        working = [way for way in ways if way.id not in down]
        if not (working and down and _system_route_fails(family, ways, down)):
            continue
        devices = {device.name: device for device in read_devices()}
        for way in _by_preference(working):
            if way.device not in devices or way.device in closed or not way.has_route:
                continue
            source = _source(way, devices[way.device], node, held)
            if source is not None:
                detours[family] = Detour(way, source)
                break
    return detours


def _system_route_fails(
    family: int, uplinks: Collection[LoadedUplink], down: Collection[int]
) -> bool:
    """Return True if the system's default route is gone, or uses an uplink that is down."""
    try:
        with open_socket(uapi.NETLINK_ROUTE) as sock:
            route = lookup_route(
                sock,
                unassigned_address(family),
                u32(uapi.RTA_MARK, PAST_DETOUR),
                flags=uapi.RTM_F_FIB_MATCH,
            )
    except OSError as error:
        if error.errno == errno.ENETUNREACH:
            return True
        if error.errno in (errno.EHOSTUNREACH, errno.EACCES, errno.EINVAL):
            return False  # The system has an unreachable, prohibit or blackhole route.
        raise KernelError(error.errno or errno.EIO, "a lookup", "the default route") from None
    for index, router in route.next_hops():
        used = _uplinks_of((index, str(ip_address(router)) if router else ""), uplinks)
        if used and all(way.id in down for way in used):
            return True
    return False


def _uplinks_of(hop: Hop, uplinks: Collection[LoadedUplink]) -> list[LoadedUplink]:
    """Return the uplink with this next hop, or else all uplinks on its interface.

    The system may know an uplink's router by another address, such as the link-local one.
    """
    index, router = hop
    on_device = [way for way in uplinks if index_of(way.device) == index]
    return [way for way in on_device if way.router == router] or on_device


def _by_preference(uplinks: list[LoadedUplink]) -> list[LoadedUplink]:
    """Sort the uplinks of one IP version by the metrics of the system's default routes.

    Uplinks without such a route follow, in the order of their ids.
    """
    if len(uplinks) == 1:
        return uplinks
    preferred = []
    for route in sorted(read_routes() + own_routes(MAIN_TABLE), key=lambda route: route.metric):
        if route.default and route.family == uplinks[0].family:
            preferred += _uplinks_of((route.ifindex, ",".join(route.via)), uplinks)
    return list(dict.fromkeys([*preferred, *sorted(uplinks)]))


def _source(
    uplink: LoadedUplink, device: DeviceState, node: NodeConfig, held: Collection[GroupConfig]
) -> str | None:
    """Return the source address for an uplink, "" for the interface's own, or None without any.

    Where the provider gives only one address, that is the VIP, and only its holder can send.
    """
    assigned = (ip_interface(address.text) for address in device.addresses if address.settled)
    own = [a for a in assigned if a.version == uplink.family and not a.ip.is_link_local]
    segments = [name for name, port in node.segments.items() if port.device == device.name]
    if not segments:
        return "" if own and device.kind in _LINE_KINDS else None
    router = ip_address(uplink.router)
    if any(router.is_link_local or router in address.network for address in own):
        return ""
    for group in held:
        for vip in group.routable_vips.get(segments[0], []):
            if vip.version == uplink.family:
                return str(vip)
    return None


def set_detours(detours: Mapping[int, Detour]) -> bool:
    """Install exactly these detours, by IP version. Return True if the kernel had anything else.

    Raises KernelError.
    """
    rules = uplink_rules()
    routes = own_routes(TABLE)
    changed = False
    for family in (4, 6):
        detour = detours.get(family)
        hop = detour and (index_of(detour.uplink.device), detour.uplink.router)
        source = detour.source if detour else ""
        found = [
            ((route.ifindex, "" if route.on_link else ",".join(route.via)), route.source)
            for route in routes
            if route.family == family
        ]
        if found != ([(hop, source)] if hop else []):
            set_uplink_route(family, TABLE, hop, source)
            changed = True
        wanted = _rules(family) if detour else []
        present = [rule for rule in _rules(family) if rule in rules]
        if present != wanted:
            # Rules of one priority apply in the order in which they were added.
            for rule in reversed(present):
                set_uplink_rule(rule, present=False)
            for rule in wanted:
                set_uplink_rule(rule, present=True)
            changed = True
    return changed


def _rules(family: int) -> list[UplinkRule]:
    """Return the ip rules of a detour, in their order."""
    return [
        UplinkRule(PRIORITY, family, 0, PAST_DETOUR, MAIN_TABLE, but_default=True, iif="lo"),
        UplinkRule(PRIORITY, family, 0, PAST_DETOUR, TABLE, iif="lo"),
    ]
