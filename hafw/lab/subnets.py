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

from hafw.config.model import ClusterConfig
from hafw.errors import RefusedError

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
        return next((at.ip for at in self.addresses if at.version == version), None)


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
        return tuple(dict.fromkeys(at for member in self.members for at in member.segments))

    def router_address(self, version: int) -> Address | None:
        """Return the router's first address of a family, if it has one."""
        return next((at.ip for at in self.addresses if at.version == version), None)


def plan_subnets(config: ClusterConfig) -> list[Subnet]:
    """Return all subnets of all routers. Raises RefusedError if a host finds no address."""
    members = [
        SubnetMember(host, f"{segment}0", _host_addresses(config, segment), (segment,))
        for segment, host in HOSTS.items()
        if segment in config.routed.segments
    ]
    members += _node_members(config)
    routers = _router_names(members)
    taken = _vips(config) | {at.ip for member in members for at in member.addresses}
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
        networks = dict.fromkeys(at.network for member in joined for at in member.addresses)
        addresses = dict.fromkeys(_router_address(at, taken, number) for at in networks)
        device = f"eth{sum(subnet.router == router for subnet in found)}"
        found.append(Subnet(router, device, tuple(addresses), tuple(joined)))
    return found


def _node_members(config: ClusterConfig) -> Iterator[SubnetMember]:
    """Yield each interface of a node that has a routed segment or link."""
    for name, node in config.nodes.items():
        ports = {at: port for at, port in node.segments.items() if at in config.routed.segments}
        links = {at: link for at, link in node.links.items() if at in config.routed.links}
        devices = [port.device for port in ports.values()] + [at.device for at in links.values()]
        for device in dict.fromkeys(devices):
            segments = tuple(at for at, port in ports.items() if port.device == device)
            over = tuple(at for at, link in links.items() if link.device == device)
            addresses = [address for at in segments for address in ports[at].addresses]
            addresses += [links[at].address for at in over]
            yield SubnetMember(name, device, tuple(dict.fromkeys(addresses)), segments, over)


def _router_names(members: list[SubnetMember]) -> dict[str, str]:
    """Return the router of each segment and link."""
    routers = {at: f"r-{at}" for member in members for at in member.places}
    for member in members:
        merged = {routers[at] for at in member.places}
        name = next(router for router in routers.values() if router in merged)
        routers = {at: name if router in merged else router for at, router in routers.items()}
    return routers


def _are_neighbours(one: SubnetMember, other: SubnetMember) -> bool:
    """Return True if one interface expects to reach the other without a router."""
    return any(
        a.ip in b.network or b.ip in a.network
        for a in one.addresses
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
    return {vip for group in config.groups.values() for at in group.vips.values() for vip in at}


def _host_network(config: ClusterConfig, segment: str, version: int) -> Network:
    """Choose a network behind a segment's router for the client or the server."""
    declared = [at for at in config.routed.segments[segment].networks if at.version == version]
    choices = [at for at in map(ip_network, _USUAL[segment]) if at.version == version]
    if declared:
        choices = [at for at in choices if any(at[0] in of and at[-1] in of for of in declared)]
        for network in declared:
            parts = network.subnets(new_prefix=max(network.prefixlen, _HOST_PREFIX[version]))
            choices += islice(parts, _SUBNETS_TRIED_MAX)
    used = [at for name, of in config.routed.segments.items() if name != segment
            for at in of.networks]  # fmt: skip
    for node in config.nodes.values():
        used += [at.network for port in node.segments.values() for at in port.addresses]
        used += [link.address.network for link in node.links.values()]
    for choice in choices:
        if not any(at[0] in choice or choice[0] in at for at in used):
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
    named = [at[0] for of in config.groups.values() for at in of.networks if at.num_addresses == 1]
    for version, numbers in _HOST_NUMBERS.items():
        network = _host_network(config, segment, version)
        wanted: list[Address] = [network[0] + numbers[0]]
        if segment == "lan":
            wanted += [network[0] + numbers[1], *named]
            wanted += [network[0] + number for number in SHARDED_HOSTS if config.shards]
        usable = [at for at in wanted if at in network and at != network[-1] and at not in vips]
        usable = usable or list(islice((at for at in network.hosts() if at not in vips), 1))
        found += [ip_interface((at, network.prefixlen)) for at in dict.fromkeys(usable)]
    return tuple(found)


def networks_behind(config: ClusterConfig, segment: str) -> list[Network]:
    """Return the networks that gateways reach over a segment. The WAN has the default routes."""
    if segment not in config.routed.segments:
        ports = [of.segments[segment] for of in config.nodes.values() if segment in of.segments]
        return [at.network for at in ports[0].addresses if not at.is_link_local]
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
            inside = (at for at in group.vips if at != segment)
            wanted += [network for at in inside for network in networks_behind(config, at)]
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
    served = sorted({at for of in subnets if of.router == router for at in of.segments})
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
    outside = (at for at in far if not any(at.ip in mine.network for mine in own))
    return [f"-{at.version} route replace {at.ip} dev {device}" for at in outside]


def _member_routes(config: ClusterConfig, subnet: Subnet, member: SubnetMember) -> Iterator[str]:
    """Yield the routes of a node, the client or the server over one interface."""
    yield from _on_link(subnet.addresses, member.addresses, member.device)
    own = {at.network for at in member.addresses}
    is_node = member.host in config.nodes
    if is_node:
        wanted = [network for at in member.segments for network in networks_behind(config, at)]
        wanted += [
            link.address.network
            for node in config.nodes.values()
            for at, link in node.links.items()
            if at in member.links
        ]
    else:
        near = [vip for vip in _vips(config) if any(vip in network for network in own)]
        wanted = [*DEFAULT.values(), *map(ip_network, near)]
    for to in dict.fromkeys(wanted):
        if to not in own and (source := member.address(to.version)):
            via = f"via {subnet.router_address(to.version)} dev {member.device}"
            yield f"-{to.version} route replace {to} {via}{'' if is_node else f' src {source}'}"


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
                for at in member.addresses:
                    yield f"-{at.version} route replace throw {at.ip} table {table}"
