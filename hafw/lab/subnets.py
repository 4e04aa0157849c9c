"""Plan the routers of a lab from the section ``routed`` of its cluster.yaml. Pure.

Each routed segment or link has a router, such as ``r-lan``. Those that share an interface on some
node share a router. Each subnet is a bridge of its own, so nothing but routed unicast gets from
one subnet to another::

    client --- r-lan --+-- gw1 --+-- r-wan --- server
                       +-- gw2 --+

The router takes the first free address of a subnet. If there is none, as with a /32, it takes an
address outside, and both ends get an on-link route.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)
from itertools import islice

from hafw.base.errors import RefusedError
from hafw.config.model import ClusterConfig

Address = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface
Network = IPv4Network | IPv6Network

HOSTS = {"lan": "client", "wan": "server"}
"""The lab's own host on each segment."""
DEFAULT = {4: ip_network("0.0.0.0/0"), 6: ip_network("::/0")}
SHARDED_HOSTS = range(100, 228)
"""The host numbers of the client's further addresses in a cluster with shards."""
_USUAL = {
    "lan": ("192.0.2.0/24", "198.19.1.0/24", "2001:db8:1::/64", "2001:db8:fff1::/64"),
    "wan": ("198.51.100.0/24", "198.19.2.0/24", "2001:db8:2::/64", "2001:db8:fff2::/64"),
}
"""The networks of client and server. The second of a family is used if nodes are in the first."""
_HOST_NUMBERS = {4: (10, 20), 6: (0x10, 0x20)}
_HOST_PREFIX = {4: 24, 6: 64}
_OUTSIDE = {4: ip_address("198.19.128.1"), 6: ip_address("2001:db8:fff0::1")}
_SUBNETS_TRIED_MAX = 256
_FIRST_TABLE = 100
_MAIN_TABLE = 254


@dataclass(frozen=True, slots=True)
class SubnetMember:
    """An interface of a node, the client or the server, with the segments and links it serves."""

    host: str
    device: str
    addresses: tuple[Interface, ...]
    segments: tuple[str, ...]
    links: tuple[str, ...] = ()

    @property
    def places(self) -> tuple[str, ...]:
        """The names of the interface's segments and links."""
        return (*self.segments, *self.links)

    def address(self, version: int) -> Address | None:
        """Return the interface's first address of a family, if it has one."""
        return next((address.ip for address in self.addresses if address.version == version), None)


@dataclass(frozen=True, slots=True)
class Subnet:
    """One interface of a router, with its addresses and the hosts that it reaches directly."""

    router: str
    device: str
    addresses: tuple[Interface, ...]
    members: tuple[SubnetMember, ...]

    @property
    def segments(self) -> tuple[str, ...]:
        """The routed segments that the subnet is part of."""
        return tuple(
            dict.fromkeys(segment for member in self.members for segment in member.segments)
        )

    def router_address(self, version: int) -> Address | None:
        """Return the router's first address of a family, if it has one."""
        return next((address.ip for address in self.addresses if address.version == version), None)


def plan_subnets(config: ClusterConfig) -> list[Subnet]:
    """Return all subnets of all routers. Raises RefusedError if a host finds no address."""
    members = [
        SubnetMember(host, f"{segment}0", _host_addresses(config, segment), (segment,))
        for segment, host in HOSTS.items()
        if segment in config.routed.segments
    ]
    members += _node_members(config)
    routers = _router_names(members)
    taken = _vips(config) | {address.ip for member in members for address in member.addresses}
    ports = [port for node in config.nodes.values() for port in node.segments.values()]
    taken |= {entry.address for port in ports for entry in port.stands_for}
    together: list[list[SubnetMember]] = []
    for member in members:
        for others in together:
            same_router = routers[others[0].places[0]] == routers[member.places[0]]
            if same_router and any(_are_neighbours(member, other) for other in others):
                others.append(member)
                break
        else:
            together.append([member])
    found: list[Subnet] = []
    for number, joined in enumerate(together):
        router = routers[joined[0].places[0]]
        networks = dict.fromkeys(
            address.network for member in joined for address in member.addresses
        )
        addresses = dict.fromkeys(_router_address(network, taken, number) for network in networks)
        device = f"eth{sum(subnet.router == router for subnet in found)}"
        found.append(Subnet(router, device, tuple(addresses), tuple(joined)))
    return found


def _node_members(config: ClusterConfig) -> Iterator[SubnetMember]:
    """Yield each interface of a node that has a routed segment or link."""
    for name, node in config.nodes.items():
        ports = {
            name: port for name, port in node.segments.items() if name in config.routed.segments
        }
        links = {name: link for name, link in node.links.items() if name in config.routed.links}
        devices = [port.device for port in ports.values()] + [
            link.device for link in links.values()
        ]
        for device in dict.fromkeys(devices):
            segments = tuple(segment for segment, port in ports.items() if port.device == device)
            over = tuple(name for name, link in links.items() if link.device == device)
            addresses = [address for segment in segments for address in ports[segment].addresses]
            addresses += [links[name].address for name in over]
            yield SubnetMember(name, device, tuple(dict.fromkeys(addresses)), segments, over)


def _router_names(members: list[SubnetMember]) -> dict[str, str]:
    """Return the router of each segment and link."""
    routers = {place: f"r-{place}" for member in members for place in member.places}
    for member in members:
        merged = {routers[place] for place in member.places}
        name = next(router for router in routers.values() if router in merged)
        routers = {
            place: name if router in merged else router for place, router in routers.items()
        }
    return routers


def _are_neighbours(member: SubnetMember, other: SubnetMember) -> bool:
    """Return True if one interface expects to reach the other without a router."""
    return any(
        a.ip in b.network or b.ip in a.network
        for a in member.addresses
        for b in other.addresses
        if not (a.version == 6 and a.is_link_local)
    )


def _router_address(network: Network, taken: set[Address], number: int) -> Interface:
    """Return the first free address of a network, or else a host address outside it."""
    for address in network.hosts():
        if address not in taken:
            return ip_interface((address, network.prefixlen))
    return ip_interface(_OUTSIDE[network.version] + number)


def _vips(config: ClusterConfig) -> set[Address]:
    """Return the VIPs of all groups."""
    return {
        vip for group in config.groups.values() for vips in group.vips.values() for vip in vips
    }


def _host_network(config: ClusterConfig, segment: str, version: int) -> Network:
    """Choose a network behind a segment's router for the client or the server."""
    declared = [
        network
        for network in config.routed.segments[segment].networks
        if network.version == version
    ]
    choices = [
        network for network in map(ip_network, _USUAL[segment]) if network.version == version
    ]
    if declared:
        choices = [
            choice
            for choice in choices
            if any(choice[0] in network and choice[-1] in network for network in declared)
        ]
        for network in declared:
            parts = network.subnets(new_prefix=max(network.prefixlen, _HOST_PREFIX[version]))
            choices += islice(parts, _SUBNETS_TRIED_MAX)
    used = [network for name, routed in config.routed.segments.items() if name != segment
            for network in routed.networks]  # fmt: skip
    for node in config.nodes.values():
        used += [address.network for port in node.segments.values() for address in port.addresses]
        used += [link.address.network for link in node.links.values()]
    for choice in choices:
        if not any(network[0] in choice or choice[0] in network for network in used):
            return choice
    raise RefusedError(
        f"the lab finds no free IPv{version} network for its {HOSTS[segment]}; add one that no "
        f"node is in to routed.segments.{segment}.networks"
    )


def _host_addresses(config: ClusterConfig, segment: str) -> tuple[Interface, ...]:
    """Return the addresses of the client or the server behind a router.

    The client also gets the single hosts in the groups' `networks`, which port forwards lead to.
    """
    found: list[Interface] = []
    vips = _vips(config)
    named = [
        network[0]
        for group in config.groups.values()
        for network in group.networks
        if network.num_addresses == 1
    ]
    for version, numbers in _HOST_NUMBERS.items():
        network = _host_network(config, segment, version)
        wanted: list[Address] = [network[0] + numbers[0]]
        if segment == "lan":
            wanted += [network[0] + numbers[1], *named]
            wanted += [network[0] + number for number in SHARDED_HOSTS if config.shards]
        usable = [
            address
            for address in wanted
            if address in network and address != network[-1] and address not in vips
        ]
        usable = usable or list(
            islice((address for address in network.hosts() if address not in vips), 1)
        )
        found += [ip_interface((address, network.prefixlen)) for address in dict.fromkeys(usable)]
    return tuple(found)


def networks_behind(config: ClusterConfig, segment: str) -> list[Network]:
    """Return the networks that gateways reach over a segment. The WAN has the default routes."""
    if segment not in config.routed.segments:
        ports = [
            node.segments[segment] for node in config.nodes.values() if segment in node.segments
        ]
        return [address.network for address in ports[0].addresses if not address.is_link_local]
    found = list(config.routed.segments[segment].networks)
    if segment == "wan":
        return list(DEFAULT.values())
    if segment == "lan":
        missing = DEFAULT.keys() - {network.version for network in found}
        found += [_host_network(config, segment, version) for version in sorted(missing)]
    return found


def attracted(config: ClusterConfig, segment: str) -> dict[Network, str]:
    """Return the destinations that a segment's router sends to gateways, each with its group.

    A destination that several groups share goes with the group of the lowest index.
    """
    found: dict[Network, str] = {}
    for name, group in sorted(config.groups.items(), key=lambda item: item[1].index):
        if segment not in group.vips:
            continue
        wanted = [ip_network(vip) for vip in group.vips[segment]]
        if segment == "wan":
            inside = (name for name in group.vips if name != segment)
            wanted += [network for name in inside for network in networks_behind(config, name)]
            wanted += group.networks
        else:
            wanted += DEFAULT.values()
        for network in wanted:
            found.setdefault(network, name)
    return found


def table_of(subnets: list[Subnet], segment: str) -> int:
    """Return the routing table in which a segment's router has its routes to the gateways.

    A router of several segments needs a table for each, or it would connect client and server
    directly.
    """
    router = next(subnet.router for subnet in subnets if segment in subnet.segments)
    served = sorted(
        {segment for subnet in subnets if subnet.router == router for segment in subnet.segments}
    )
    return _MAIN_TABLE if len(served) == 1 else _FIRST_TABLE + served.index(segment)


def routing_commands(config: ClusterConfig, subnets: list[Subnet]) -> dict[str, list[str]]:
    """Return by host the arguments of the `ip` commands that set its permanent routes."""
    found: dict[str, list[str]] = {}
    for subnet in subnets:
        for member in subnet.members:
            found.setdefault(member.host, []).extend(_member_routes(config, subnet, member))
            found.setdefault(subnet.router, []).extend(
                _on_link(member.addresses, subnet.addresses, subnet.device)
            )
            if member.host not in config.nodes:
                found[subnet.router] += _table_rules(config, subnets, subnet)
    return found


def _on_link(far: Iterable[Interface], own: tuple[Interface, ...], device: str) -> list[str]:
    """Return routes to those neighbours that are in none of an interface's own networks."""
    outside = (address for address in far if not any(address.ip in local.network for local in own))
    return [f"-{address.version} route replace {address.ip} dev {device}" for address in outside]


def _member_routes(config: ClusterConfig, subnet: Subnet, member: SubnetMember) -> Iterator[str]:
    """Yield the routes of a node, the client or the server over one interface."""
    yield from _on_link(subnet.addresses, member.addresses, member.device)
    own = {address.network for address in member.addresses}
    is_node = member.host in config.nodes
    if is_node:
        wanted = [
            network for segment in member.segments for network in networks_behind(config, segment)
        ]
        wanted += [
            link.address.network
            for node in config.nodes.values()
            for link_name, link in node.links.items()
            if link_name in member.links
        ]
    else:
        near = [vip for vip in _vips(config) if any(vip in network for network in own)]
        wanted = [*DEFAULT.values(), *map(ip_network, near)]
    for destination in dict.fromkeys(wanted):
        if destination not in own and (source := member.address(destination.version)):
            via = f"via {subnet.router_address(destination.version)} dev {member.device}"
            source_option = "" if is_node else f" src {source}"
            yield f"-{destination.version} route replace {destination} {via}{source_option}"


def _table_rules(config: ClusterConfig, subnets: list[Subnet], behind: Subnet) -> Iterator[str]:
    """Yield the rules that send a host's packets to the table of its segment, if it has one."""
    table = table_of(subnets, behind.segments[0])
    if table == _MAIN_TABLE:
        return
    for version, default in DEFAULT.items():
        yield f"-{version} rule add iif {behind.device} lookup {table}"
        yield f"-{version} route replace blackhole {default} metric 9999 table {table}"
    for subnet in subnets:
        for member in subnet.members:
            if subnet.router == behind.router and member.host in config.nodes:
                for address in member.addresses:
                    yield f"-{address.version} route replace throw {address.ip} table {table}"
