"""A cluster as one gateway's ruleset sees it: devices, VIPs, peers, networks. Pure."""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass
from functools import cached_property
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network

from hafw.config.gated_devices import judged_devices
from hafw.config.model import ClusterConfig, GroupConfig, NodeConfig
from hafw.config.segments import segment_ways
from hafw.errors import RefusedError
from hafw.policy.file.model import Policy, Service
from hafw.policy.file.services import BUILT_IN
from hafw.policy.tables.address_sets import AddressSets
from hafw.policy.tables.rule_names import RuleNames

Ip = IPv4Address | IPv6Address
Net = IPv4Network | IPv6Network


def virtual_link_local(vrid: int) -> IPv6Address:
    """fe80::200:5eff:fe00:1VV, the modified EUI-64 of 00:00:5e:00:01:VV."""
    return IPv6Address(f"fe80::200:5eff:fe00:1{vrid:02x}")


@dataclass(frozen=True, slots=True)
class Peers:
    """Who may speak hafw's protocols to this node on one of its devices."""

    device: str
    own: tuple[Ip, ...]
    others: tuple[Ip, ...]


class Site:
    """Raises RefusedError for a node that has no ruleset."""

    def __init__(self, policy: Policy, cluster: ClusterConfig, node_name: str) -> None:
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
        self._services: dict[str, Service] = {}
        self.lists = AddressSets(policy)
        self.names = RuleNames(policy, cluster)
        self.told = ("destroy",) if cluster.accounting and cluster.accounting.flows else ()
        """Events that no forwarded flow is without."""
        self.judged: dict[str, int] = judged_devices(cluster, node_name)
        """Devices beside the virtual ones that forward for a group, and its index."""

    @property
    def segments(self) -> list[str]:
        return list(self.node.segments)

    def device(self, segment: str) -> str:
        """Where packets to a segment leave, and where the node's own packets come in."""
        return self.node.segments[segment].device

    def virtual_devices(self, segment: str) -> list[str]:
        """The virtual MAC devices of this node's groups on a segment: forwarded packets come in
        by these."""
        return [g.device(segment) for g in self.groups.values() if segment in g.vips]

    def ways_in(self, places: Iterable[str]) -> list[str]:
        """Devices by which packets from some segments or devices come in to be forwarded for a
        group."""
        found = set()
        for place in places:
            if place in self.node.segments:
                found |= {*self.virtual_devices(place), *({self.device(place)} & set(self.judged))}
            elif self.has(place) and self.way_out(place) in self.judged:
                found.add(self.way_out(place))
        return sorted(found)

    def has(self, place: str) -> bool:
        """Whether this node has the segment, or the device is declared."""
        return place in self.node.segments or place in self.cluster.devices

    def way_out(self, place: str) -> str:
        """The device by which packets to a segment or a device leave; one of `devices` may end in
        ``*``."""
        if place in self.node.segments:
            return self.device(place)
        return self.cluster.devices[place].on(self.name)

    def families_by(self, place: str, group: str) -> set[int]:
        """Of what comes from a segment or a device by a group."""
        if place in self.cluster.devices:
            return {4, 6} if self.cluster.devices[place].group == group else set()
        if place in self.groups[group].own_next_hop:
            return {4, 6}
        return {vip.version for vip in self.groups[group].vips.get(place, [])}

    def segment_of(self, address: Ip) -> str | None:
        """The segment that has an address in its networks."""
        for segment in self.segments:
            if any(address in network for network in self.networks(segment)):
                return segment
        return None

    def zone_segments(self, zone: str) -> list[str]:
        """`any` is every segment of the node. A segment the node does not have is left out."""
        if zone == "any":
            return self.segments
        return [s for s in self.policy.zones[zone] if s in self.node.segments]

    def service(self, name: str) -> Service:
        """The policy's own, or the built-in one."""
        if name not in self._services:
            own = self.policy.services.get(name)
            self._services[name] = own or Service.model_validate(BUILT_IN[name])
        return self._services[name]

    def zone_places(self, zone: str) -> list[str]:
        """A zone's segments, then its devices that are on no segment; `any` is all that are
        declared."""
        devices = self.cluster.devices
        named = [d for d in devices if zone == "any" or d in self.policy.zones[zone]]
        return [*self.zone_segments(zone), *named]

    def incoming(self, zone: str) -> list[str]:
        """Devices by which a zone's packets come in."""
        virtual = [d for s in self.zone_segments(zone) for d in self.virtual_devices(s)]
        return [*self.outgoing(zone), *virtual]

    def outgoing(self, zone: str) -> list[str]:
        """Devices by which packets to a zone leave."""
        return [self.way_out(place) for place in self.zone_places(zone)]

    def vips(self, group: GroupConfig, segment: str, family: int) -> list[Ip]:
        return [vip for vip in group.vips.get(segment, []) if vip.version == family]

    def vips_on(self, segments: Iterable[str]) -> list[Ip]:
        """Every group's VIPs on some segments, other nodes' groups too."""
        groups = self.cluster.groups.values()
        return [vip for group in groups for s in segments for vip in group.vips.get(s, [])]

    @cached_property
    def group_of_vip(self) -> dict[Ip, str]:
        """Every VIP of the cluster and its group."""
        return {
            vip: name
            for name, group in self.cluster.groups.items()
            for vips in group.vips.values()
            for vip in vips
        }

    def all_vips(self, family: int) -> list[Ip]:
        """Every VIP of this node's groups, the virtual link-local addresses included."""
        found: list[Ip] = [
            vip
            for group in self.groups.values()
            for segment in group.vips
            for vip in self.vips(group, segment, family)
        ]
        if family == 6:
            found += [virtual_link_local(group.vrid) for group in self.groups.values()]
        return sorted(set(found), key=int)

    def networks(self, segment: str) -> list[Net]:
        """The networks of a segment, without link-local ones."""
        return [
            address.network
            for address in self.node.segments[segment].addresses
            if not address.ip.is_link_local
        ]

    def other_gateways(self, family: int) -> list[Ip]:
        """Their own addresses on segments."""
        return sorted(
            (
                address.ip
                for name, node in self.cluster.nodes.items()
                if name != self.name
                for port in node.segments.values()
                for address in port.addresses
                if address.version == family and not address.ip.is_link_local
            ),
            key=int,
        )

    def replicas(self) -> list[Peers]:
        """The other gateways by link: who replicates with this node."""
        return self._linked(frozenset({"gateway"}))

    def stand_ins(self) -> list[Peers]:
        """The other gateways by segment, where one may carry replication while links are cut."""
        return [
            Peers(way.device, (way.own,), tuple(way.peers.values()))
            for way in segment_ways(self.cluster, self.name)
        ]

    def peers(self) -> list[Peers]:
        """By device: links first, then segments, which heartbeats go over too."""
        found = self._linked(frozenset({"gateway", "witness"}))
        for segment, port in self.node.segments.items():
            own = [address.ip for address in port.addresses]
            others_on = [
                address.ip
                for name, node in self.cluster.nodes.items()
                if name != self.name and segment in node.segments
                for address in node.segments[segment].addresses
            ]
            found.append(Peers(port.device, tuple(own), tuple(others_on)))
        return found

    def _linked(self, roles: frozenset[str]) -> list[Peers]:
        found: list[Peers] = []
        for link, config in self.node.links.items():
            others = [
                node.links[link].address.ip
                for name, node in self.cluster.nodes.items()
                if name != self.name and link in node.links and node.role in roles
            ]
            found.append(Peers(config.device, (config.address.ip,), tuple(others)))
        return found
