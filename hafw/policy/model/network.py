"""The network that cluster.yaml describes around an ACTIVE gateway, as sets of packets. Pure.

It is the network of `hafw.policy.testing.network`. A packet's field `entry` says at which place
and on which interface it arrives. The machine's routes are not known, so the field `exit` says to
which place remote addresses are routed, and a question can ask about every choice.
"""

from __future__ import annotations

from ipaddress import ip_interface
from typing import NamedTuple

from hafw.base.flow import IPPROTO_ICMP, IPPROTO_ICMPV6
from hafw.config.attraction import group_interfaces
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.model.space import Packets, Space
from hafw.policy.testing.ranges import Ranges, of_ports, of_values, union, without
from hafw.policy.testing.traffic import SiteTraffic, example_lines, of_networks
from hafw.policy.trace.packets import WITH_PORTS

_EXTENSION_HEADERS = (0, 43, 44, 59, 60)
"""The numbers that IPv6 does not use for an upper layer (RFC 8200, section 4)."""
_WEEK_S = 7 * 24 * 3600


class Entry(NamedTuple):
    """A segment or device, and an interface on which its packets arrive."""

    place: str
    interface: str


class Network:
    """The places of one gateway, its own addresses and its routes."""

    def __init__(self, space: Space, site: GatewayView, traffic: SiteTraffic) -> None:
        self.space = space
        self.site = site
        self.traffic = traffic
        self.lines = example_lines(site.cluster)
        self.places = [place for place in traffic.networks if site.has(place)]
        self.devices = {
            place: site.egress_device(place).replace("*", "0") for place in self.places
        }
        self.entries: list[Entry] = []
        for place, device in self.devices.items():
            interfaces = device, *site.virtual_devices(place)
            self.entries += [Entry(place, interface) for interface in interfaces]
        self._own = self._own_addresses()
        self.local = union([*self._own.values(), self._shared_addresses()])
        """The addresses whose packets are for the gateway itself."""
        self.routes: dict[str, Ranges] = {}
        """The addresses that are routed to each segment."""
        self._add_routes()
        self.near = union([*traffic.networks.values(), of_values(traffic.gateways)])
        """The site's own addresses. Of a very long list, the model knows only these."""
        self.unreachable = without(
            of_networks([self.lines.prefix] if self.lines.prefix else []),
            union(self.routes.values()),
        )
        self.first_packets = self._first_packets()

    def _own_addresses(self) -> dict[str, Ranges]:
        """Return the addresses of each interface."""
        site = self.site
        found: dict[str, list[int]] = {entry.interface: [] for entry in self.entries}
        for port in site.node.segments.values():
            found.setdefault(port.device, []).extend(int(own.ip) for own in port.addresses)
        for provider, public in self.lines.public.items():
            found[self.devices[provider]] += map(int.from_bytes, public)
        for address, (owner, segment) in self.lines.gateways(site.cluster).items():
            if owner == site.name:
                found[site.device(segment)].append(int(address))
        for interface in group_interfaces(site.cluster, site.name):
            found[interface.name] = [int(ip_interface(own).ip) for own in interface.addresses]
        return {name: of_values(addresses) for name, addresses in found.items()}

    def _shared_addresses(self) -> Ranges:
        """Return the segments' broadcast addresses, and their anycast addresses for routers."""
        ports = self.site.node.segments.values()
        networks = [own.network for port in ports for own in port.addresses]
        networks += self.lines.networks.values()
        return of_values(
            int(network[-1 if network.version == 4 else 0])
            for network in networks
            if network.num_addresses > 2
        )

    def _add_routes(self) -> None:
        """Fill `routes`. The longest prefix wins."""
        networks = [(net, name) for name in self.site.segments for net in self.site.networks(name)]
        networks += [(net, name) for name, net in self.lines.networks.items()]
        taken: Ranges = ()
        for network, segment in sorted(networks, key=lambda pair: -pair[0].prefixlen):
            if segment in self.devices:
                addresses = of_networks([network])
                own = self.routes.get(segment, ())
                self.routes[segment] = union([own, without(addresses, taken)])
                taken = union([taken, addresses])

    def _first_packets(self) -> Packets:
        """Return all values of the fields that a packet can have."""
        space = self.space
        impossible = [of_ports(protocol, [(0, 0)]) for protocol in WITH_PORTS]
        impossible += [of_ports(icmp, [(256, 65535)]) for icmp in (IPPROTO_ICMP, IPPROTO_ICMPV6)]
        not_ipv6 = union(map(of_ports, (IPPROTO_ICMP, *_EXTENSION_HEADERS)))
        foreign = space.family[6].ite(
            space.services(not_ipv6), space.services(of_ports(IPPROTO_ICMPV6))
        )
        return (
            space.field("entry", 0, len(self.entries) - 1)
            & space.field("exit", 0, len(self.places) - 1)
            & ~(space.services(union(impossible)) | foreign)
            & space.field("ttl", 2, 255)
            & space.field("time", 0, _WEEK_S - 1)
        )

    def arriving(self, place: str) -> Packets:
        """Return the packets that the hosts at a place send, on the interfaces that get them.

        Hosts send to a group's interface, except to the gateway's own address on their segment.
        """
        space = self.space
        entries = {n: e.interface for n, e in enumerate(self.entries) if e.place == place}
        if not entries:
            return space.none
        direct = self._own[self.devices[place]]
        if place in self.site.cluster.routed.segments:
            vips = of_values(map(int, self.site.group_of_vip))
            direct = without(self.local, vips)
        parts = []
        for number, interface in entries.items():
            addressed = space.all
            if interface != self.devices[place]:
                others = [self._own[name] for name in entries.values() if name != interface]
                addressed = ~space.addresses("destination", union([direct, *others]))
            elif len(entries) > 1:
                addressed = space.addresses("destination", direct)
            parts.append(space.field("entry", number) & addressed)
        return space.union(parts) & self._behind(place) & self.first_packets

    def _behind(self, place: str) -> Packets:
        """Return the sources that belong to a place, and not to another one on its interface."""
        sharing = self.site.shared_interfaces.get(self.devices[place])
        if not sharing:
            return self.space.all
        if self.site.cluster.routed.segments[place].networks:
            return self.space.addresses("source", self.traffic.networks[place])
        others = union(self.traffic.networks[other] for other in sharing if other != place)
        return ~self.space.addresses("source", others)

    def entering(self, place: str) -> Packets:
        """Return the packets on any interface of a place."""
        numbers = [number for number, entry in enumerate(self.entries) if entry.place == place]
        return self.space.within(self.space.bits["entry"], of_values(numbers))

    def remote_behind(self, place: str) -> Packets:
        """Return the packets for which remote addresses are routed to a place."""
        if place not in self.devices:
            return self.space.none
        return self.space.field("exit", self.places.index(place))
