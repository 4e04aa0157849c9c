"""The compiler's view of a cluster from one gateway: interfaces, VIPs, peers, networks. Pure."""

from __future__ import annotations

from collections.abc import Collection, Hashable, Iterable
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from hafw.base.errors import RefusedError
from hafw.config.attraction import gated_device_groups, node_methods
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig, NodeConfig
from hafw.config.segments import segment_paths
from hafw.policy.compiler.address_sets import AddressSets
from hafw.policy.compiler.entry_ids import limit_names
from hafw.policy.compiler.expressions import Expression
from hafw.policy.compiler.hours import RuleHours
from hafw.policy.compiler.rule_names import RuleNumbers
from hafw.policy.compiler.segment_networks import segment_networks, shared_interfaces
from hafw.policy.schema.addresses import AddressList, list_of
from hafw.policy.schema.macs import ethernet_segments
from hafw.policy.schema.model import Policy, Service
from hafw.policy.schema.nat import Pool
from hafw.policy.schema.places import bare_segments

Ip = IPv4Address | IPv6Address
Net = IPv4Network | IPv6Network

LINK_LOCAL = IPv6Network("fe80::/10")


@dataclass(frozen=True, slots=True)
class InterfacePeers:
    """This node's addresses on one interface, and those of the cluster peers reachable there."""

    device: str
    own: tuple[Ip, ...]
    others: tuple[Ip, ...]


@dataclass(frozen=True, slots=True, eq=False)
class Placement:
    """A filter chain in which a rule belongs, and the conditions for its zones there.

    Rules with equal zones share their placements, which are therefore compared by identity.
    """

    chain: str
    matches: list[Expression]
    family: int | None = None
    """The IP version that the conditions imply. None stands for both."""


class GatewayView:
    """The policy and cluster configuration as seen from one gateway, with lookups for the
    compiler.

    A "place" is a segment or an entry of `devices`. Link-local VIPs do not count as VIPs here:
    nothing is translated to them, and other networks may use the same address. Raises RefusedError
    if the node is unknown or is not a gateway.
    """

    def __init__(
        self,
        policy: Policy,
        cluster: ClusterConfig,
        node_name: str,
        hours: RuleHours | None = None,
    ) -> None:
        if node_name not in cluster.nodes:
            known = ", ".join(cluster.nodes)
            raise RefusedError(f"no node is named {node_name}; the cluster has {known}")
        self.name = node_name
        self.node: NodeConfig = cluster.nodes[node_name]
        if self.node.role != "gateway":
            raise RefusedError(f"{node_name} is a {self.node.role}: only gateways have a policy")
        self.cluster = cluster
        self.policy = policy
        self.groups: dict[str, GroupConfig] = {
            name: group for name, group in cluster.groups.items() if node_name in group.order
        }
        self._methods = node_methods(cluster, node_name)
        self.ingress = {name: method.ingress(self.node) for name, method in self._methods.items()}
        """Where each group's packets arrive, by group name and segment."""
        self.group_interfaces = [
            interface
            for method in self._methods.values()
            for interface in method.interfaces(self.node)
        ]
        """The interfaces that hafwd creates for this node's groups."""
        self._services: dict[str, Service] = {}
        self.shared_interfaces = shared_interfaces(self.node)
        """The routed segments of each interface that has more than one."""
        self.compiled_zones: dict[Hashable, list[Placement]] = {}
        self.compiled_services: dict[Hashable, list[tuple[int | None, list[Expression]]]] = {}
        """The conditions that rules with equal zones or services share. Do not modify them."""
        self.hours = hours
        """The time for which the rules are compiled. Only `compile_policy` needs one."""
        self.lists = AddressSets(policy)
        self.names = RuleNumbers(policy, cluster)
        self.required_events = (
            ("destroy",) if cluster.accounting and cluster.accounting.flows else ()
        )
        """The conntrack events that every forwarded flow must report."""
        self.marked_devices: dict[str, int] = gated_device_groups(cluster, node_name)
        """The interfaces on which the gate only marks packets, each with the index of its
        group.
        """
        self.providers = cluster.providers_of(node_name)
        self.bare_segments = bare_segments(cluster)
        """The segments that only carry a provider's line. They are in no zone, not even `any`."""
        self.line_interfaces = [self.egress_device(name) for name in self.providers]
        """The interfaces that have the addresses and routes of this node's providers."""
        self.delegated: list[str] = []
        """This node's segments that get a network of a provider's prefix."""
        self.fixed_lines: dict[Ip, str] = {}
        """The provider of each fixed public address."""
        for name, provider in cluster.providers.items():
            self.delegated += [place for place in provider.delegate if place in self.node.segments]
            if provider.address:
                self.fixed_lines[provider.address.ip] = name

    @property
    def segments(self) -> list[str]:
        """The names of this node's segments."""
        return list(self.node.segments)

    def device(self, segment: str) -> str:
        """Return the name of this node's physical interface on a segment."""
        return self.node.segments[segment].device

    def virtual_devices(self, segment: str) -> list[str]:
        """Return the groups' interfaces on a segment, where packets to be forwarded arrive."""
        return [
            interface.name for interface in self.group_interfaces if interface.segment == segment
        ]

    @property
    def ethernet_interfaces(self) -> list[str]:
        """The interfaces on which the packets of this node's Ethernet segments arrive."""
        found = set()
        for segment in self.node.segments.keys() & ethernet_segments(self.cluster):
            found |= {self.device(segment), *self.virtual_devices(segment)}
        return sorted(found)

    def ingress_devices(self, places: Iterable[str]) -> list[str]:
        """Return the interfaces on which packets from these places arrive to be forwarded for a
        group.
        """
        found = set()
        for place in places:
            if place in self.node.segments:
                found |= {
                    *self.virtual_devices(place),
                    *({self.device(place)} & set(self.marked_devices)),
                }
            elif self.has(place) and self.egress_device(place) in self.marked_devices:
                found.add(self.egress_device(place))
        return sorted(found)

    def has(self, place: str) -> bool:
        """Return True if the name is a segment of this node or an entry of `devices`."""
        return place in self.node.segments or place in self.cluster.devices

    def egress_device(self, place: str) -> str:
        """Return the outgoing interface for a segment or an entry of `devices`, which may end in
        ``*``.
        """
        if place in self.node.segments:
            return self.device(place)
        return self.cluster.devices[place].on(self.name)

    def forwarded_families(self, place: str, group: str) -> set[int]:
        """Return the IP versions that a group forwards for a segment or an entry of `devices`."""
        if place in self.cluster.devices:
            return {4, 6} if self.cluster.devices[place].group == group else set()
        of_vips: set[int] = {vip.version for vip in self.groups[group].vips.get(place, [])}
        if place in self.cluster.routed_segments_of(self.groups[group]):
            listed = self.cluster.routed.segments[place].networks
            return (
                of_vips
                | self.node.segments[place].families
                | {network.version for network in listed}
            )
        if place in self.ingress[group] and self.ingress[group][place].next_hop:
            return {4, 6}
        return of_vips

    def segment_of(self, address: Ip) -> str | None:
        """Return the segment whose networks contain an address, or None."""
        for segment in self.segments:
            if any(address in network for network in self.networks(segment)):
                return segment
        return None

    def zone_segments(self, zone: str) -> list[str]:
        """Return the segments of a zone that this node has. The zone `any` has all of them."""
        if zone == "any":
            return [segment for segment in self.segments if segment not in self.bare_segments]
        return [s for s in self.policy.zones[zone] if s in self.node.segments]

    @cached_property
    def limit_names(self) -> dict[int, str]:
        """The name for the state of each rule that has a limit, by the rule's number."""
        return limit_names(self.policy)

    def service(self, name: str) -> Service:
        """Return `Policy.service` for this name, cached."""
        if name not in self._services:
            self._services[name] = self.policy.service(name)
        return self._services[name]

    def zone_places(self, zone: str) -> list[str]:
        """Return a zone's segments followed by its entries of `devices`. The zone `any` has
        all.
        """
        devices = self.cluster.devices
        named = [d for d in devices if zone == "any" or d in self.policy.zones[zone]]
        return [*self.zone_segments(zone), *named]

    def incoming(self, zone: str) -> list[str]:
        """Return the interfaces on which packets from a zone arrive, physical and virtual."""
        virtual = [d for s in self.zone_segments(zone) for d in self.virtual_devices(s)]
        return [*self.outgoing(zone), *virtual]

    def outgoing(self, zone: str) -> list[str]:
        """Return the interfaces through which packets to a zone leave.

        An interface that the zone shares with another segment is left out, here and in `incoming`.
        """
        places = self.zone_places(zone)
        partial = self.partial_interfaces(places)
        return [
            device
            for device in dict.fromkeys(map(self.egress_device, places))
            if device not in partial
        ]

    def partial_interfaces(self, places: Collection[str]) -> list[str]:
        """Return the interfaces that have segments both inside and outside of `places`."""
        return [
            device
            for device, segments in self.shared_interfaces.items()
            if 0 < sum(segment in places for segment in segments) < len(segments)
        ]

    def vips(self, group: GroupConfig, segment: str, family: int) -> list[Ip]:
        """Return a group's VIPs of one IP version on a segment."""
        return [vip for vip in group.routable_vips.get(segment, []) if vip.version == family]

    def vips_on(self, segments: Iterable[str]) -> list[Ip]:
        """Return the VIPs on these segments, including those of groups that this node is not
        in.
        """
        groups = self.cluster.groups.values()
        return [
            vip for group in groups for s in segments for vip in group.routable_vips.get(s, [])
        ]

    @cached_property
    def group_of_vip(self) -> dict[Ip, str]:
        """A mapping from every VIP of the cluster to the name of its group."""
        return {
            vip: name
            for name, group in self.cluster.groups.items()
            for vips in group.routable_vips.values()
            for vip in vips
        }

    @cached_property
    def contested_segments(self) -> dict[str, list[str]]:
        """The groups of each routed segment that has several, ordered by their index."""
        groups = sorted(self.cluster.groups.items(), key=lambda item: item[1].index)
        return {
            segment: names
            for segment in self.cluster.routed.segments
            if len(names := [name for name, group in groups if segment in group.vips]) > 1
        }

    @cached_property
    def group_networks(self) -> dict[str, AddressList]:
        """The `networks` of each group of the cluster that has some."""
        groups = self.cluster.groups.items()
        return {name: list_of(group.networks) for name, group in groups if group.networks}

    def group_of_pool(self, pool: Pool) -> str | None:
        """Return the group whose `networks` contain a whole NAT pool, if there is one."""
        groups = self.group_networks.items()
        return next((name for name, own in groups if not pool.addresses.without(own).count), None)

    def all_vips(self, family: int) -> list[Ip]:
        """Return the VIPs and implicit addresses of one IP version in this node's groups."""
        found: list[Ip] = [
            vip
            for group in self.groups.values()
            for segment in group.vips
            for vip in self.vips(group, segment, family)
        ]
        for method in self._methods.values():
            found += [
                address for address in method.implicit_addresses() if address.version == family
            ]
        return sorted(set(found), key=int)

    def networks(self, segment: str) -> list[Net]:
        """Return the networks of a segment's hosts, except link-local ones."""
        return self._networks[segment]

    @cached_property
    def _networks(self) -> dict[str, list[Net]]:
        """The networks of each segment."""
        return segment_networks(self.cluster, self.node)

    def other_gateways(self, family: int) -> list[Ip]:
        """Return the other gateways' own segment addresses of one IP version."""
        return sorted(
            {
                address.ip
                for name, node in self.cluster.nodes.items()
                if name != self.name
                for port in node.segments.values()
                for address in port.addresses
                if address.version == family and not address.ip.is_link_local
            },
            key=int,
        )

    @property
    def link_families(self) -> list[int]:
        """The IP versions of this node's links."""
        return sorted({link.address.version for link in self.node.links.values()})

    @cached_property
    def dedicated_link_devices(self) -> list[str]:
        """The interfaces that carry a link and no segment."""
        links = {link.device for link in self.node.links.values()}
        return sorted(links.difference(map(self.device, self.segments)))

    def replicas(self) -> list[InterfacePeers]:
        """Return the other gateways on each link, with which this node replicates."""
        return self._link_peers(frozenset({"gateway"}))

    def fallback_peers(self) -> list[InterfacePeers]:
        """Return the other gateways on each segment that carries replication while the links are
        down.
        """
        return [
            InterfacePeers(way.device, (way.own,), tuple(way.peers.values()))
            for way in segment_paths(self.cluster, self.name)
        ]

    def peers(self) -> list[InterfacePeers]:
        """Return the heartbeat peers on each interface: links first, then segments."""
        found = self._link_peers(frozenset({"gateway", "witness"}))
        unused = {*self.cluster.silent_segments, *self.cluster.segment_links.values()}
        for segment, port in self.node.segments.items():
            if segment in unused:
                continue
            own = [address.ip for address in port.addresses]
            others_on = [
                address.ip
                for name, node in self.cluster.nodes.items()
                if name != self.name and segment in node.segments
                for address in node.segments[segment].addresses
            ]
            found.append(InterfacePeers(port.device, tuple(own), tuple(others_on)))
        return found

    def _link_peers(self, roles: frozenset[str]) -> list[InterfacePeers]:
        """Return the other nodes with one of these roles on each of this node's links."""
        found: list[InterfacePeers] = []
        for link, config in self.node.links.items():
            others = [
                node.links[link].address.ip
                for name, node in self.cluster.nodes.items()
                if name != self.name and link in node.links and node.role in roles
            ]
            found.append(InterfacePeers(config.device, (config.address.ip,), tuple(others)))
        return found
