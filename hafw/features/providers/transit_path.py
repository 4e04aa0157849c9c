"""Set up the transit interfaces, and route a BACKUP's own traffic through them (ADR 0085). Shell.

A BACKUP has the routes of its lines, but their gate is closed. So these ip rules precede those of
`hafw.features.uplinks.own_route`, and like them they ignore lookups with the mark `PAST_DETOUR`::

    32761   iif lo, from a tunnel's `vip_port`: the main table, as on the ACTIVE gateway
    32762   iif lo: table 74099 without its default route, for the providers' own networks
    32763   iif lo: the main table without its default route
    32764   iif lo: table 74099

All functions may raise KernelError.
"""

from __future__ import annotations

import errno
import os  # noqa: TID251 - a shell
from collections.abc import Collection, Iterable, Mapping, Sequence
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.config.providers import line_interface
from hafw.config.transit import (
    TRANSIT_PREFIX,
    transit_address,
    transit_families,
    transit_interface,
)
from hafw.features.uplinks import own_route
from hafw.kernel import sysctl, uapi
from hafw.kernel.device_list import DeviceState, index_of, read_devices
from hafw.kernel.links import LinkEditor
from hafw.kernel.netlink import attribute, change_routing, open_socket, u32
from hafw.kernel.routes import MAIN_TABLE, own_routes, routes_of_protocol
from hafw.kernel.rtnetlink import (
    PAST_DETOUR,
    link_header,
    lookup_route,
    neighbour_body,
    route_header,
    unassigned_address,
)
from hafw.kernel.rules import FAMILIES, UPLINK_PROTOCOL, UplinkRule, set_uplink_rule, uplink_rules

PRIORITIES = range(own_route.PRIORITY - 4, own_route.PRIORITY)
TABLE = own_route.TABLE - 1
_KIND = "macvlan"
_DEFAULT = {4: "0.0.0.0/0", 6: "::/0"}
_MTU_WITHOUT_IPV6 = 1279
_REPLACE = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE


class TransitRoute(NamedTuple):
    """A route to a network through the ACTIVE gateway."""

    to: str
    ifindex: int
    router: str
    source: str


class Way(NamedTuple):
    """A line that another gateway holds, and the IP versions in which it has an address."""

    provider: str
    holder: str
    families: tuple[int, ...]


# ---- interfaces ---------------------------------------------------------------------------------


def set_up_interfaces(config: ClusterConfig, node: str, providers: Collection[str]) -> None:
    """Create or repair the transit interfaces of these providers, and delete all others."""
    with LinkEditor() as links:
        devices = {device.name: device for device in links.devices()}
        wanted = set(map(transit_interface, providers))
        for device in devices.values():
            if _is_transit(device) and device.name not in wanted:
                links.delete(device.name)
        for provider in providers:
            _set_up_interface(links, devices, config, node, provider)


def _is_transit(device: DeviceState) -> bool:
    """Return True if an interface has the kind and the name of a transit interface."""
    return device.kind == _KIND and device.name.startswith(TRANSIT_PREFIX)


def _set_up_interface(
    links: LinkEditor,
    devices: Mapping[str, DeviceState],
    config: ClusterConfig,
    node: str,
    provider: str,
) -> None:
    """Create one transit interface again unless it is right. A missing port is skipped."""
    name = transit_interface(provider)
    line = config.providers[provider]
    port = devices.get(config.nodes[node].segments[line.segment].device)
    if port is None or not port.up:
        return
    families = transit_families(config, provider)
    addresses = {str(transit_address(config, provider, node, family)) for family in families}
    mtu = min(port.mtu, line.pppoe.mtu) if line.pppoe else port.mtu
    found = devices.get(name)
    if found and _is_transit(found):
        has = found.up, found.parent_ifindex, found.mtu, {own.text for own in found.addresses}
        if has == (True, port.ifindex, mtu, addresses):
            return
        links.delete(name)
    # A new interface with IPv6 joins the all-routers group before its flags are set, and would
    # report that by multicast. With a small MTU it gets IPv6 only afterwards (addrconf_notify).
    settings = u32(uapi.IFLA_LINK, port.ifindex) + u32(uapi.IFLA_MTU, _MTU_WITHOUT_IPV6)
    settings += attribute(uapi.IFLA_ADDRESS, _random_mac())
    mode = u32(uapi.IFLA_MACVLAN_MODE, uapi.MACVLAN_MODE_PRIVATE)
    links.create_standalone(name, _KIND, settings, mode)
    silent = link_header(links.ifindex(name), uapi.IFF_NOARP, uapi.IFF_MULTICAST)
    change_routing(uapi.RTM_NEWLINK, 0, silent, f"the flags of {name}")
    links.set_mtu(name, mtu)
    ipv6 = sysctl.WITH_IPV6 if 6 in families else sysctl.SILENT
    sysctl.apply(sysctl.device_sysctls((*sysctl.VIRTUAL, *ipv6), name))
    links.set_up(name, up=True)
    for address in sorted(addresses):
        links.add_address(name, address)


def _random_mac() -> bytes:
    """Return a locally administered unicast MAC that nobody can guess."""
    octets = os.urandom(6)
    return bytes([octets[0] & 0xFC | 0x02]) + octets[1:]


def renew_mac(provider: str) -> None:
    """Give a transit interface another MAC. The kernel then forgets its neighbours."""
    name = transit_interface(provider)
    if index := index_of(name):
        body = link_header(index) + attribute(uapi.IFLA_ADDRESS, _random_mac())
        change_routing(uapi.RTM_NEWLINK, 0, body, f"the MAC of {name}")


def set_neighbour(config: ClusterConfig, provider: str, peer: str, mac: bytes) -> None:
    """Record the MAC of another gateway's transit interface permanently."""
    name = transit_interface(provider)
    if index := index_of(name):
        for family in transit_families(config, provider):
            address = transit_address(config, provider, peer, family)
            body = neighbour_body(index, address.packed, mac, uapi.NUD_PERMANENT)
            change_routing(uapi.RTM_NEWNEIGH, _REPLACE, body, f"the neighbour {peer} on {name}")


# ---- routes -------------------------------------------------------------------------------------


def wanted_routes(
    config: ClusterConfig, node: str, ways: Sequence[Way], down: Collection[str]
) -> set[TransitRoute]:
    """Return the routes that replace those of the lines in `ways`, of which the best is first.

    `down` has the interfaces of the uplinks that are down.
    """
    if not ways:
        return set()
    main = routes_of_protocol(MAIN_TABLE, uapi.RTPROT_KERNEL) + own_routes(MAIN_TABLE)
    closed = {index_of(line_interface(way.provider)) for way in ways}
    unusable = closed.union(map(index_of, down))
    needs_default = {family for family in (4, 6) if not _has_own_way(family, unusable)}
    found: set[TransitRoute] = set()
    for provider, holder, families in ways:
        index = index_of(transit_interface(provider))
        line_index = index_of(line_interface(provider))
        for family in families if index else ():
            networks = []
            for route in main:
                is_of_line = route.family == family and route.ifindex == line_index
                if is_of_line and not route.default and not ip_network(route.to).is_link_local:
                    networks.append(route.to)
            if family in needs_default:
                needs_default.remove(family)
                networks.append(_DEFAULT[family])
            router = str(transit_address(config, provider, holder, family).ip)
            source = str(transit_address(config, provider, node, family).ip)
            taken = {route.to for route in found}
            found |= {TransitRoute(to, index, router, source) for to in set(networks) - taken}
    return found


def _has_own_way(family: int, unusable: Collection[int]) -> bool:
    """Return True if the gateway's own default route avoids these interfaces, or refuses all."""
    for route in own_routes(own_route.TABLE):
        if route.family == family:
            return route.ifindex not in unusable
    try:
        with open_socket(uapi.NETLINK_ROUTE) as sock:
            selector = u32(uapi.RTA_MARK, PAST_DETOUR)
            anywhere = unassigned_address(family)
            default = lookup_route(sock, anywhere, selector, flags=uapi.RTM_F_FIB_MATCH)
    except OSError as error:
        return error.errno != errno.ENETUNREACH
    return not any(index in unusable for index, _ in default.next_hops())


def set_routes(routes: Collection[TransitRoute], tunnel_ports: Iterable[int] = ()) -> bool:
    """Install exactly these routes, with their ip rules. Return True if anything has changed."""
    families = {ip_network(route.to).version for route in routes}
    wanted = set(_rules(families, list(tunnel_ports)))
    present = {rule for rule in uplink_rules() if rule.priority in PRIORITIES}
    for rule in sorted(present - wanted, reverse=True):
        set_uplink_rule(rule, present=False)
    found = {
        TransitRoute(route.to, route.ifindex, ",".join(route.via), route.source)
        for route in own_routes(TABLE)
    }
    for route in found:
        if all(route.to != other.to for other in routes):
            _change_route(uapi.RTM_DELROUTE, 0, route)
    for route in set(routes) - found:
        _change_route(uapi.RTM_NEWROUTE, _REPLACE, route)
    for rule in sorted(wanted - present):
        set_uplink_rule(rule, present=True)
    return present != wanted or found != set(routes)


def _rules(families: Iterable[int], tunnel_ports: Collection[int]) -> Iterable[UplinkRule]:
    """Yield the ip rules for these IP versions."""
    tunnels, near, inner, default = PRIORITIES
    for family in families:
        for port in tunnel_ports:
            yield UplinkRule(tunnels, family, 0, PAST_DETOUR, MAIN_TABLE, iif="lo", sport=port)
        yield UplinkRule(near, family, 0, PAST_DETOUR, TABLE, but_default=True, iif="lo")
        yield UplinkRule(inner, family, 0, PAST_DETOUR, MAIN_TABLE, but_default=True, iif="lo")
        yield UplinkRule(default, family, 0, PAST_DETOUR, TABLE, iif="lo")


def _change_route(kind: int, flags: int, route: TransitRoute) -> None:
    """Add or delete a route of the transit table."""
    to = ip_network(route.to)
    family = FAMILIES[to.version]
    body = route_header(family, to.prefixlen, protocol=UPLINK_PROTOCOL, kind=uapi.RTN_UNICAST)
    body += u32(uapi.RTA_TABLE, TABLE) + attribute(uapi.RTA_DST, to.network_address.packed)
    if kind == uapi.RTM_NEWROUTE:
        body += u32(uapi.RTA_OIF, route.ifindex)
        body += attribute(uapi.RTA_GATEWAY, ip_address(route.router).packed)
        body += attribute(uapi.RTA_PREFSRC, ip_address(route.source).packed)
    change_routing(kind, flags, body, f"the route to {to} in table {TABLE}")


def remove_transit() -> list[str]:
    """Remove the transit interfaces with their routes and ip rules; describe each interface."""
    set_routes(())
    names = [device.name for device in read_devices() if _is_transit(device)]
    with LinkEditor() as links:
        for name in names:
            links.delete(name)
    return [f"removed {name}" for name in names]
