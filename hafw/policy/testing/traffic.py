"""The traffic that each rule and test is about, and where the hosts of a site are. Pure.

This says what an entry names. The model and the kernel say what happens to those packets.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from ipaddress import IPv4Address, IPv6Network, ip_network
from typing import NamedTuple

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.expressions import Net
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, AddressList, Entry, list_of
from hafw.policy.schema.conditions import TRANSPORTS, Conditions, enabled
from hafw.policy.schema.expectations import PolicyTest
from hafw.policy.schema.fields import ANY_TYPE
from hafw.policy.schema.macs import ethernet_segments
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nat import Dnat, Netmap, Redirect
from hafw.policy.schema.places import bare_segments
from hafw.policy.sets.line_addresses import LineAddresses
from hafw.policy.testing.ranges import (
    EVERYTHING,
    FAMILIES,
    Ranges,
    common,
    contains,
    of_list,
    of_ports,
    of_service,
    of_values,
    union,
    without,
)
from hafw.policy.timetable import ALWAYS, Times

GATEWAYS = "(self)"
"""The place of the gateways' addresses and VIPs. Other places are segments and devices."""


def of_networks(networks: Iterable[Net]) -> Ranges:
    """Return the set of the addresses in some networks."""
    return of_list(list_of(networks))


_UNICAST = without(
    of_networks(map(ip_network, ("0.0.0.0/0", "64:ff9b::/32", "2000::/3", "fc00::/7"))),
    of_networks(map(ip_network, ("0.0.0.0/8", "127.0.0.0/8", "169.254.0.0/16", "224.0.0.0/3"))),
)


_EXAMPLE_PREFIX = IPv6Network("3fff:fff:ffff::/48")
_EXAMPLE_ADDRESSES = IPv4Address("192.0.0.201")


def example_lines(cluster: ClusterConfig) -> LineAddresses:
    """Return the addresses that stand in for those which the providers assign."""
    public: dict[str, tuple[bytes, ...]] = {}
    networks = {}
    for position, (name, provider) in enumerate(cluster.providers.items()):
        address = provider.address.ip if provider.address else _EXAMPLE_ADDRESSES + position
        public[name] = (address.packed,)
        if provider.delegate and not provider.pppoe:
            public[name] += ((_EXAMPLE_PREFIX[0] - 1 - position).packed,)
        for segment, number in provider.delegate.items():
            networks[segment] = IPv6Network((_EXAMPLE_PREFIX[number << 64], 64))
    return LineAddresses(public, _EXAMPLE_PREFIX if networks else None, networks)


def _listed(addresses: AddressList, lines: LineAddresses) -> Ranges:
    """Return the addresses of a named list, which may be one host in a delegated network."""
    if host := addresses.delegated:
        return of_values([int(lines.networks[host.segment][host.suffix])])
    return of_list(addresses)


def distinct_gateways(policy: Policy, cluster: ClusterConfig) -> Iterator[GatewayView]:
    """Yield the preferred gateway of each combination of segments and groups."""
    seen = set()
    preferred = [name for group in cluster.groups.values() for name in group.order]
    for name in (*preferred, *cluster.nodes):
        node = cluster.nodes[name]
        groups = [key for key, group in cluster.groups.items() if name in group.order]
        kind = frozenset(node.segments), frozenset(groups)
        if node.role == "gateway" and kind not in seen:
            seen.add(kind)
            yield GatewayView(policy, cluster, name)


class Traffic(NamedTuple):
    """The packets that an entry of the policy is about. No places means that it names none."""

    sources: Ranges = EVERYTHING
    destinations: Ranges = EVERYTHING
    services: Ranges = EVERYTHING
    from_places: frozenset[str] = frozenset()
    to_places: frozenset[str] = frozenset()
    source_port: int | None = None
    times: Times = ALWAYS


class SiteTraffic:
    """The places and addresses of a cluster, and the traffic that its policy mentions.

    `hosts` are the addresses in each place's networks, and `remote` those of no place. `outside`
    are the places that lead to remote addresses. `gateways` maps each VIP and each address of a
    gateway to its group or node, and its segment.

    The senders have the MAC `mac`, which may go with any address of an Ethernet segment. 0 stands
    for a MAC that the policy does not name.
    """

    def __init__(self, policy: Policy, cluster: ClusterConfig, mac: int = 0) -> None:
        self.policy = policy
        self.mac = mac
        self.cluster = cluster
        lines = example_lines(cluster)
        self._lists = {name: _listed(entries, lines) for name, entries in policy.addresses.items()}
        self._services: dict[str, Ranges] = {}
        self.gateways: dict[int, tuple[str, str]] = {}
        self.networks: dict[str, Ranges] = {}
        reserved = []
        for name, node in cluster.nodes.items():
            reserved += [int(link.address.ip) for link in node.links.values()]
            for segment, networks in segment_networks(cluster, node).items():
                known = self.networks.get(segment, ())
                self.networks[segment] = union([known, of_networks(networks)])
                for own in node.segments[segment].addresses:
                    reserved.append(int(own.ip))
                    if own.network.num_addresses > 2:
                        reserved += [int(own.network[0]), int(own.network[-1])]
                    if node.role == "gateway" and not own.ip.is_link_local:
                        self.gateways[int(own.ip)] = name, segment
        for name, group in cluster.groups.items():
            for segment, vips in group.routable_vips.items():
                self.gateways |= dict.fromkeys(map(int, vips), (name, segment))
        self.networks |= dict.fromkeys(cluster.devices, ())
        reserved += self._add_lines(lines)
        self.reserved = of_values([*reserved, *self.gateways])
        self.usable = without(_UNICAST, self.reserved)
        self.hosts = {place: common(own, self.usable) for place, own in self.networks.items()}
        self.ethernet = frozenset(ethernet_segments(cluster)).intersection(self.hosts)
        prefix = of_networks([lines.prefix] if lines.prefix else [])
        self.remote = without(self.usable, union([*self.networks.values(), prefix]))
        self.outside = self._uplinks() | self._nat_exits() | frozenset(cluster.devices)
        self.blocked = self._blocked()
        self.mentioned = list(self._mentioned())

    def _add_lines(self, lines: LineAddresses) -> list[int]:
        """Add the providers' addresses and networks, and return those that no host can have."""
        for segment in bare_segments(self.cluster):
            del self.networks[segment]
        for name, addresses in lines.public.items():
            owner = self.cluster.provider_group(name), name
            self.gateways |= dict.fromkeys(map(int.from_bytes, addresses), owner)
        for address, owner in lines.gateways(self.cluster).items():
            self.gateways[int(address)] = owner
        for segment, network in lines.networks.items():
            self.networks[segment] = union([self.networks[segment], of_networks([network])])
        return [int(network[0]) for network in lines.networks.values()]

    def _nat_exits(self) -> frozenset[str]:
        """Return the places to which source NAT leads."""
        found: set[str] = set()
        translations = [rule for _, rule in self.policy.nat.sources]
        for rule in translations:
            found |= self.places(rule.to)
        for rule in translations:
            found -= self.places(set(rule.from_) - {"any"})
        return frozenset(found & self.networks.keys())

    def _uplinks(self) -> frozenset[str]:
        """Return the places that, by the two files, lead to the Internet."""
        found = set(self._nat_exits() - self.cluster.devices.keys())
        found |= {uplink.segment for uplink in self.policy.uplinks.values()}
        routed = self.cluster.routed.segments
        found |= {name for name in routed if not routed[name].networks}
        found |= {"wan", *self.cluster.providers, *self.policy.zones.get("wan", ())}
        return frozenset(found & self.networks.keys())

    def internet(self, family: Ranges) -> list[str]:
        """Return the places that lead to the Internet in one address family."""
        return sorted(place for place in self._uplinks() if common(self.families(place), family))

    def entrances(self, family: Ranges) -> tuple[str, ...]:
        """Return where remote senders of a family arrive. A tunnel is the last choice."""
        segments = frozenset(self.networks.keys() - self.cluster.devices.keys())
        usual = self._uplinks() or self._nat_exits() or segments
        found = [place for place in usual if common(self.families(place), family)]
        return tuple(sorted(found or self.cluster.devices))

    def _blocked(self) -> Ranges:
        """Return the addresses that the policy blocks. An entry over a segment blocks nothing."""
        listed = self.addresses(BLOCK_LIST_NAMES)
        covered = []
        for networks in self.networks.values():
            covered += [span for span in networks if common((span,), listed) == (span,)]
        firsts = of_values(first for first, _ in covered)
        return tuple(span for span in listed if not common((span,), firsts))

    def families(self, place: str) -> Ranges:
        """Return all addresses of the families that a segment has, or else that the site has."""
        if provider := self.cluster.providers.get(place):
            return union(FAMILIES.values()) if provider.delegate else FAMILIES[4]
        versions: set[int] = set()
        for node in self.cluster.nodes.values():
            for segment, port in node.segments.items():
                if place == segment or place in self.cluster.devices:
                    versions |= {own.version for own in port.addresses}
        for group in self.cluster.groups.values():
            versions |= {vip.version for vip in group.vips.get(place, ())}
        versions |= {key for key in FAMILIES if common(FAMILIES[key], self.networks[place])}
        return union(FAMILIES[version] for version in versions or FAMILIES)

    def places(self, zones: Iterable[str] | None) -> frozenset[str]:
        """Return the places of some zones."""
        found: set[str] = set()
        for zone in zones or ():
            if zone == "self":
                found.add(GATEWAYS)
            else:
                found.update(self.networks if zone == "any" else self.policy.zones[zone])
        return frozenset(found)

    def addresses(self, entries: Sequence[Entry]) -> Ranges:
        """Return the addresses of some networks and lists. Live entries are not included."""
        lists = [self._lists.get(entry, ()) for entry in entries if isinstance(entry, str)]
        networks = [entry for entry in entries if not isinstance(entry, str)]
        return union([*lists, of_networks(networks)])

    def names_mac(self, entries: Sequence[Entry] | None) -> bool:
        """Return True if a condition names the senders' MAC."""
        return bool(self.mac) and self.mac in self.policy.macs_in(entries)

    def _matched(self, item: object, key: str) -> Ranges:
        """Return the addresses that an entry's `source` or `destination` matches."""
        entries = getattr(item, key, None)
        found = self.addresses(entries) if entries else EVERYTHING
        excepted = getattr(item, f"except_{key}", None)
        if self.names_mac(entries):
            found = EVERYTHING
        if self.names_mac(excepted):
            return ()
        return without(found, self.addresses(excepted)) if excepted else found

    def _service(self, name: str) -> Ranges:
        """Return the set of a named service."""
        if name not in self._services:
            self._services[name] = of_service(self.policy.service(name))
        return self._services[name]

    def every_service(self, item: Conditions | PolicyTest) -> Ranges:
        """Return the services of an entry exactly: `any` ICMP type is more than a ping here."""

        def named(names: Iterable[str] | None) -> Ranges:
            """Return the set of some named services."""
            parts = []
            for name in names or ():
                service = self.policy.service(name)
                parts.append(self._service(name))
                for protocol, types in ((1, service.icmp), (58, service.icmpv6)):
                    parts += [of_ports(protocol)] if ANY_TYPE in types else []
            return union(parts)

        ports = [of_ports(key, getattr(item, key)) for key in TRANSPORTS if getattr(item, key)]
        wanted = union([named(item.services), *ports]) or EVERYTHING
        return without(wanted, named(getattr(item, "except_services", None)))

    def traffic_of(self, item: Conditions | PolicyTest) -> Traffic:
        """Return the traffic that a test, or an entry with a rule's conditions, is about."""
        services = [self._service(name) for name in item.services or ()]
        services += [of_ports(key, getattr(item, key)) for key in TRANSPORTS if getattr(item, key)]
        excepted = union(map(self._service, getattr(item, "except_services", None) or ()))
        source_ports = getattr(item, "source_ports", None)
        return Traffic(
            self._matched(item, "source"),
            self._matched(item, "destination"),
            without(union(services) or EVERYTHING, excepted),
            self.places(getattr(item, "from_", None)),
            self.places(getattr(item, "to", None)),
            source_ports[0][1] if source_ports else None,
            getattr(item, "times", ALWAYS),
        )

    def forwarded(self, rule: Dnat | Redirect) -> Traffic:
        """Return the traffic that a port forward or a redirect takes."""
        services = []
        for protocol, ports in rule.traffic:
            if protocol == "any":
                services.append(EVERYTHING)
            elif protocol == "icmp":
                services.append(self._service("icmp"))
            else:
                named = int(protocol) if protocol.isdecimal() else protocol
                services.append(of_ports(named, ports or [(0, 65535)]))
        destinations = self._matched(rule, "destination")
        if isinstance(rule, Dnat) and not rule.destination:
            destinations = of_values(map(int, rule.vip) if rule.vip else self.gateways)
        return Traffic(self._matched(rule, "source"), destinations, union(services))

    def forwarded_families(self, service: int) -> set[int]:
        """Return the IP versions in which port forwards have targets for a service."""
        found: set[int] = set()
        for _, rule in self.policy.nat.destinations:
            if contains(self.forwarded(rule).services, service):
                found |= {target.address.version for target in rule.to}
        return found

    def _mapped(self, netmap: Netmap, rules: list[Traffic]) -> Iterator[Traffic]:
        """Yield the traffic to a 1:1 NAT, and that of the rules for it, by outside addresses."""
        yield Traffic(self._matched(netmap, "destination"), of_networks([netmap.outside]))
        inside = of_networks([netmap.inside])
        for rule in rules:
            if rule.destinations != EVERYTHING and (hosts := common(rule.destinations, inside)):
                outside = union(tuple(netmap.outside_ranges(*span)) for span in hosts)
                yield rule._replace(destinations=outside, to_places=frozenset())

    def _mentioned(self) -> Iterator[Traffic]:
        """Yield the traffic of every entry that can decide about a packet."""
        policy = self.policy
        ssh = of_ports("tcp", [(22, 22)])
        yield Traffic(self.addresses(policy.ssh_from), of_values(self.gateways), ssh)
        for _, forward in policy.nat.destinations:
            yield self.forwarded(forward)
        for _, mark in enabled(policy.marks):
            yield self.traffic_of(mark)
        for _, untracked in enabled(policy.notrack):
            request = self.traffic_of(untracked)
            yield request
            for _, service in request.services:  # Replies pass without a request.
                yield Traffic(
                    request.destinations, request.sources, EVERYTHING,
                    request.to_places, request.from_places, service & 0xFFFF,
                )  # fmt: skip
        rules = [self.traffic_of(rule) for rule in policy.enabled_rules]
        for _, netmap in policy.nat.maps:
            yield from self._mapped(netmap, rules)
        yield from rules
