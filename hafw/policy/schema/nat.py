"""The `nat` section of policy.yaml, and its consistency checks."""

from __future__ import annotations

import typing
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from ipaddress import IPv4Network, IPv6Address, IPv6Network, ip_network
from typing import TYPE_CHECKING, Annotated, Any, Literal, Self

from pydantic import BeforeValidator, Field, PlainSerializer, PlainValidator, WithJsonSchema

from hafw.base.errors import Violation
from hafw.config.fields import Address, Model, Name, Network, parse_network, raise_problems
from hafw.policy.schema.addresses import AddressList, from_ranges
from hafw.policy.schema.conditions import (
    SERVICES_DESCRIPTION,
    TRANSPORTS,
    Comment,
    Conditions,
    Names,
    Only,
    OnlyAddresses,
    OnlyPorts,
    OnlyServices,
    Ports,
    Segments,
    Service,
    SyncClass,
    disabled_field,
    families_of,
    optional_field,
)
from hafw.policy.schema.fields import (
    AnyCase,
    Flag,
    Handoff,
    IfGiven,
    OneOrMore,
    PortRange,
    Target,
    TargetAddress,
    ValueIfGiven,
    merge_ranges,
)
from hafw.policy.schema.nptv6 import PREFIX_LENGTH_MAX, NeutralMapping
from hafw.policy.schema.places import lines_with
from hafw.policy.schema.places import segment_names as segment_names
from hafw.policy.schema.places import unknown_places as unknown_places

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig


@dataclass(frozen=True, slots=True)
class Pool:
    """A contiguous range of NAT addresses, often a single one."""

    first: Address
    last: Address

    @classmethod
    def of(cls, network: IPv4Network | IPv6Network) -> Pool:
        """Return the pool of all addresses in a network."""
        return cls(network[0], network[-1])

    @property
    def version(self) -> int:
        """The IP version of the pool's addresses."""
        return self.first.version

    @property
    def size(self) -> int:
        """The number of addresses in the pool."""
        return int(self.last) - int(self.first) + 1

    @property
    def addresses(self) -> AddressList:
        """The pool as an address list."""
        return from_ranges({4: [], 6: [], self.version: [(int(self.first), int(self.last))]})

    def __contains__(self, address: Address) -> bool:
        return address.version == self.version and 0 <= int(address) - int(self.first) < self.size

    def overlaps(self, other: Pool) -> bool:
        """Return True if two NAT address pools share an address."""
        return other.first in self or self.first in other

    def __str__(self) -> str:
        return str(self.first) if self.size == 1 else f"{self.first}-{self.last}"


def parse_pool(value: Any) -> Pool:
    """Parse an address, network or FIRST-LAST range into a NAT pool. Raises ValueError."""
    if isinstance(value, Pool):
        return value
    low, dash, high = str(value).partition("-")
    if not dash:
        return Pool.of(parse_network(low))
    pool = Pool(parse_network(low.strip())[0], parse_network(high.strip())[0])
    if "/" in low + high or pool.last not in pool:
        raise ValueError("a range goes from a lower to a higher address of one family")
    return pool


AddressPool = Annotated[
    Pool,
    PlainValidator(parse_pool),
    PlainSerializer(str),
    WithJsonSchema({"type": "string", "format": "network"}),
]
Weight = Annotated[int, Field(ge=0, le=1000, strict=True)]
Protocol = Annotated[Literal["tcp", "udp", "sctp", "icmp", "gre", "esp", "any"], AnyCase]
Traffic = list[tuple[str, list[tuple[int, int]] | None]]
"""Protocols by name or number, each with its destination ports or None for all."""


class Masquerade(Conditions):
    """A rule that translates the source to the group's VIP on the outgoing segment. It does not
    use the gateway's own address, which would not fail over. On an `active_only` device, it uses
    the device's current IPv4 address.
    """

    from_: Names = Field(alias="from", description="Zones the packet comes from.")
    to: Names = Field(description="Zones the packet goes to.")
    services: OnlyServices = optional_field(SERVICES_DESCRIPTION)
    ports: Annotated[PortRange | None, *ValueIfGiven] = optional_field(
        "The range for translated source ports and ICMP ids. By default a port is kept if it is "
        "free."
    )
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class Snat(Masquerade):
    """A rule that translates the source to given addresses. It is tried before every
    masquerade.
    """

    address: Annotated[list[AddressPool], *OneOrMore] = Field(
        description="The new source address, one per address family. It must be a VIP, or an "
        "address whose route has a VIP as its next hop. You can also give a range or network of "
        "such addresses. A host always gets the same address from a range."
    )


class _ToServers(Model):
    """The keys that `dnat` and `redirect` rules share."""

    from_: Annotated[Names | None, *IfGiven] = Field(
        None, alias="from", exclude=True, description="Zones the packet comes from."
    )
    on: Segments = Field(
        default=[],
        description="Instead of `from`: single segments, devices or providers. Any other name is "
        "taken as a zone.",
    )
    source: Only = Field(None, description="Only these sources.")
    except_source: Only = optional_field("Sources to exclude.")
    services: OnlyServices = optional_field("Services to translate.")
    tcp: OnlyPorts = optional_field("TCP destination ports, in addition to `services`.")
    udp: OnlyPorts = optional_field("UDP destination ports, in addition to `services`.")
    sctp: OnlyPorts = optional_field("SCTP destination ports, in addition to `services`.")
    protocol: Annotated[list[Protocol], *OneOrMore] = Field(
        default=["tcp"],
        description="Instead of services: whole protocols, or those of `ports`. `any` is all "
        "traffic.",
    )
    ports: Annotated[Ports | None, *IfGiven] = Field(
        None, description="Instead of services: the destination ports of `protocol`."
    )
    to: Annotated[list[Target], *OneOrMore] = Field(
        description="Targets, as address or address:port. New connections are spread over the "
        "targets of their address family. To reach a service on the gateway itself, give a VIP as "
        "the target."
    )
    weights: Annotated[list[Weight] | None, *ValueIfGiven] = optional_field(
        "Weights for new connections, one per entry of `to`; equal if omitted."
    )
    sticky: Flag = optional_field(
        "All connections of a source go to the same target.", default=False
    )
    sync: SyncClass = Field(
        "always", description="When these connections are replicated; see `sync` of a rule."
    )
    comment: Comment | None = Field(None, description="Shown in `nft list`.")
    disabled: Flag = disabled_field()

    _traffic: Traffic | None = None

    @property
    def has_services(self) -> bool:
        """True if the entry names its traffic as a filter rule does."""
        return bool(self.services or self.tcp or self.udp or self.sctp)

    @property
    def traffic(self) -> Traffic:
        """The protocols that the entry translates, each with its ports or None for all."""
        return self._traffic or [(protocol, self.ports) for protocol in self.protocol]

    def target_traffic(self, target: TargetAddress) -> Traffic:
        """Return `traffic` with the ports that it has after the translation to a target."""
        if target.port is None:
            return self.traffic
        return [(protocol, [(target.port, target.port)]) for protocol, _ in self.traffic]

    def with_services(self, services: Sequence[Service]) -> Self:
        """Return a copy whose `traffic` is its own ports and the definitions of its services."""
        traffic: dict[str, list[tuple[int, int]] | None] = {}
        for key in TRANSPORTS:
            ports = [span for item in (self, *services) for span in getattr(item, key) or ()]
            if ports:
                traffic[key] = merge_ranges(ports)
        for service in services:
            traffic |= dict.fromkeys(map(str, service.protocols))
            if service.icmp or service.icmpv6:
                traffic["icmp"] = None
        copy = self.model_copy()
        copy._traffic = list(traffic.items())
        return copy

    def shares(self, family: int) -> list[tuple[Target, int]]:
        """Return the targets of one IP version that have a weight above 0, with their weights."""
        weighted = zip(self.to, self.weights or [1] * len(self.to), strict=True)
        return [
            (target, weight)
            for target, weight in weighted
            if weight and target.address.version == family
        ]


class Dnat(_ToServers):
    """A port forward, which sends traffic that arrives for a VIP on to a server. The traffic needs
    no filter rule to accept it. Filter rules are tried first, however, and can drop or reject it.
    """

    vip: OnlyAddresses = Field(
        None,
        description="The VIPs whose traffic is translated. The default is all VIPs of the "
        "segments in `on`. If `on` names a provider, it is the line's current address, and the "
        "VIPs of only those segments that are `uplinks`, or the `to` of source NAT.",
    )
    destination: Only = optional_field(
        "Instead of `vip`: the original destination addresses. Their routes must have a VIP as "
        "the next hop."
    )
    owner: Annotated[Name | None, *ValueIfGiven] = optional_field(
        "The gateway that forwards these connections, like `owner` in a filter rule. If a "
        "filter rule accepts the connection and has `owner`, `handoff` or `sync`, that rule's "
        "keys apply instead."
    )
    handoff: Annotated[Handoff | None, *ValueIfGiven] = optional_field(
        "When these connections are handed off, like `handoff` in a filter rule. A filter "
        "rule can override it, as described for `owner`."
    )
    inspect: Flag = optional_field(
        "Send these connections to the inspection engine, no matter which filter rule accepts "
        "them. This key overrides the accepting rule's `owner`, `handoff` and `sync`.",
        default=False,
    )


class Redirect(_ToServers):
    """A rule that sends all traffic for a port to one server, whatever the original destination.
    Use it for DNS, NTP or a web proxy. The traffic needs no filter rule to accept it. Traffic from
    the server itself is not redirected. For traffic that is addressed to the gateways, use `dnat`,
    because `redirect` does not match it.
    """

    except_destination: Only = Field(None, description="Destinations to exclude.")


class Netmap(Model):
    """A 1:1 mapping between two networks, for connections in both directions. The mapping accepts
    no traffic, so you also need a filter rule. Filter rules match the `inside` addresses.
    """

    on: Segments = Field(
        description="Segments or devices on which the hosts appear under their `outside` "
        "addresses. Any other name is taken as a zone."
    )
    inside: Network = Field(description="The hosts' own addresses.")
    outside: Network = Field(
        description="The translated addresses, a network of the same size as `inside`. They must "
        "be VIPs, or addresses whose routes have a VIP as the next hop."
    )
    checksum_neutral: Flag = optional_field(
        "Map addresses [as RFC 6296 does](nat.md#nptv6-and-rfc-6296), which also changes 16 bits "
        "after the prefix. This needs IPv6 prefixes of /64 or shorter.",
        default=False,
    )
    destination: Only = Field(
        None, description="Translate only traffic with these remote addresses, in both directions."
    )
    except_destination: Only = Field(None, description="Remote addresses to exclude.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")
    disabled: Flag = disabled_field()

    def inside_address(self, address: Address) -> Address | None:
        """Return the inside address for an outside one, or None if the entry does not map it."""
        if address not in self.outside:
            return None
        if not self.checksum_neutral:
            return self.inside[int(address) - int(self.outside[0])]
        translated = NeutralMapping(self.outside, self.inside).translate(int(address))
        return None if translated is None else IPv6Address(translated)

    def outside_ranges(self, first: int, last: int) -> list[tuple[int, int]]:
        """Return the sorted ranges of outside addresses for a range of inside addresses."""
        if self.checksum_neutral:
            return sorted(NeutralMapping(self.inside, self.outside).translate_range(first, last))
        shift = int(self.outside[0]) - int(self.inside[0])
        return [(first + shift, last + shift)]


def _prefix_problem(value: object) -> str:
    """Return what is wrong with a prefix of an `nptv6` entry, or ""."""
    try:
        prefix = ip_network(str(value), strict=False)
    except ValueError:
        return "must be an IPv6 prefix, such as 2001:db8:1::/48"
    if prefix.version == 4:
        return "must be an IPv6 prefix; netmap is for both families"
    if "%" in str(value):
        return "must be an IPv6 prefix without a device (%)"
    if IPv6Address(str(value).partition("/")[0]) != prefix[0]:
        return f"has host bits set; write {prefix}"
    return ""


def _with_ipv6_prefixes(entry: object) -> object:
    """Return an `nptv6` entry. Raises ConstraintError unless its networks are IPv6 prefixes."""
    problems = []
    for key in ("inside", "outside"):
        problem = _prefix_problem(entry[key]) if isinstance(entry, dict) and key in entry else ""
        if problem:
            problems.append(Violation(key, problem))
    raise_problems(problems)
    return entry


class Nat(Model):
    """Address translation ([recipes](nat.md))."""

    snat: list[Snat] = Field(
        default=[], description="Source NAT to given addresses. Tried before masquerade."
    )
    masquerade: list[Masquerade] = Field(default=[], description="Source NAT to the group's VIP.")
    dnat: list[Dnat] = Field(
        default=[],
        description="Port forwards: destination NAT for traffic that is addressed to a VIP.",
    )
    redirect: list[Redirect] = optional_field(
        "Destination NAT regardless of the original destination. Tried after dnat.", []
    )
    netmap: list[Netmap] = optional_field(
        "1:1 NAT of whole networks. Tried before snat, and after redirect.", []
    )
    nptv6: list[Annotated[Netmap, BeforeValidator(_with_ipv6_prefixes)]] = optional_field(
        "1:1 NAT of [IPv6 prefixes](nat.md#nptv6-and-rfc-6296).", []
    )

    def written(self, *keys: str) -> list[tuple[str, Any]]:
        """Return all rules under the given keys, also disabled ones, with their dotted paths."""
        return [(f"nat.{k}.{n}", rule) for k in keys for n, rule in enumerate(getattr(self, k))]

    def _with_paths(self, *keys: str) -> list[tuple[str, Any]]:
        """Return the enabled rules under the given keys, each with its dotted path."""
        return [(path, rule) for path, rule in self.written(*keys) if not rule.disabled]

    @property
    def sources(self) -> list[tuple[str, Masquerade]]:
        """The enabled SNAT and masquerade rules with their paths, in the order they are tried."""
        return self._with_paths("snat", "masquerade")

    @property
    def destinations(self) -> list[tuple[str, Dnat | Redirect]]:
        """The enabled DNAT and redirect rules with their paths, in the order they are tried."""
        return self._with_paths("dnat", "redirect")

    @property
    def maps(self) -> list[tuple[str, Netmap]]:
        """The enabled netmap and NPTv6 rules with their paths, in the order they are tried."""
        return self._with_paths("netmap", "nptv6")


class _OnSegment(typing.Protocol):
    """Any entry of a policy that names one segment."""

    @property
    def segment(self) -> str:
        """The name of the segment, device or provider."""


class _WithNat(typing.Protocol):
    """The sections of a policy that the checks of `nat` read."""

    @property
    def nat(self) -> Nat:
        """The policy's `nat` section."""

    @property
    def zones(self) -> dict[Name, Segments]:
        """The policy's `zones` section."""

    @property
    def uplinks(self) -> Mapping[Name, _OnSegment]:
        """The policy's `uplinks` section."""


def public_places(policy: _WithNat, cluster: ClusterConfig, dnat: Dnat) -> list[str]:
    """Return the places whose addresses a port forward without `vip` translates.

    `vip` cannot name a line's changing address. So beside a provider, an inner segment in `on`
    means hairpin NAT, and its own VIP keeps the port.
    """
    if cluster.providers.keys().isdisjoint(dnat.on):
        return dnat.on
    public = {*cluster.providers, *(uplink.segment for uplink in policy.uplinks.values())}
    for _, rule in policy.nat.sources:
        for zone in set(rule.to).difference(rule.from_):
            public.update(policy.zones.get(zone, ()))
    return [place for place in dnat.on if place in public]


def nat_problems(policy: _WithNat) -> Iterator[Violation]:
    """Yield the errors within the `nat` section, except unknown zones, services and lists."""
    for number, snat in enumerate(policy.nat.snat):
        path = f"nat.snat.{number}.address"
        for family in (4, 6):
            if sum(pool.version == family for pool in snat.address) > 1:
                yield Violation(
                    path, f"more than one IPv{family} address; a pool is a range: FIRST-LAST"
                )
        possible = families_of(snat.source) & families_of(snat.destination)
        for place, pool in enumerate(snat.address):
            if pool.version not in possible:
                yield Violation(
                    f"{path}.{place}", "source or destination has no address of this family"
                )
    for path, dnat in policy.nat.written("dnat", "redirect"):
        if bool(dnat.from_) == ("on" in dnat.model_fields_set):
            yield Violation(path, "give either `from` with zones, or `on` with segments")
        yield from _port_problems(path, dnat)
        yield from _target_problems(path, dnat)
    taken: dict[object, str] = {}
    for path, netmap in policy.nat.written("netmap", "nptv6"):
        yield from _netmap_problems(path, netmap)
    for path, netmap in policy.nat.maps:
        for segment in () if netmap.destination or netmap.except_destination else netmap.on:
            if (first := taken.setdefault((segment, netmap.outside), path)) != path:
                yield (
                    Violation(
                        f"{path}.outside",
                        f"{first} already uses it on {segment}; to share an address "
                        "between hosts, use snat",
                    )
                )


def _port_problems(path: str, dnat: Dnat | Redirect) -> Iterator[Violation]:
    """Yield errors in the ports and protocols of a DNAT or redirect rule."""
    has_protocol = dnat.ports is not None or "protocol" in dnat.model_fields_set
    if not (has_protocol or dnat.has_services):
        # A forgotten line must not expose a whole host.
        yield Violation(
            path,
            "which ports? give `tcp`, `udp` or `services`, or `protocol: any` for the whole "
            "address",
        )
        return
    if has_protocol and dnat.has_services:
        yield Violation(path, "`protocol` and `ports` cannot stand beside services or their ports")
        return
    for protocol in dnat.protocol:
        if dnat.ports and protocol not in ("tcp", "udp", "sctp"):
            yield Violation(
                f"{path}.protocol", f"{protocol} has no ports; give it an entry without them"
            )
    sizes = {sum(high - low + 1 for low, high in ports or ()) for _, ports in dnat.traffic}
    for number, target in enumerate(dnat.to):
        if target.port and sizes != {1}:
            yield Violation(
                f"{path}.to.{number}", "a port is given, so ports must be a single port"
            )


def _target_problems(path: str, dnat: Dnat | Redirect) -> Iterator[Violation]:
    """Yield errors in the targets, weights and destinations of a DNAT or redirect rule."""
    if isinstance(dnat, Dnat) and dnat.vip and dnat.destination:
        yield Violation(
            f"{path}.destination", "cannot be combined with vip; list the VIPs under destination"
        )
    for number, target in enumerate(dnat.to):
        for key in ("source", "destination"):
            if target.address.version not in families_of(getattr(dnat, key, None)):
                yield Violation(f"{path}.to.{number}", f"{key} has no address of this family")
    if dnat.weights is not None and len(dnat.weights) != len(dnat.to):
        yield Violation(
            f"{path}.weights", f"needs one number for each of `to`, which has {len(dnat.to)}"
        )
        return
    for family in sorted({target.address.version for target in dnat.to}):
        if not dnat.shares(family):
            yield Violation(
                f"{path}.weights", f"every IPv{family} target has 0; one must take the flows"
            )


def _netmap_problems(path: str, netmap: Netmap) -> Iterator[Violation]:
    """Yield errors if the inside and outside networks of a netmap rule do not fit together."""
    inside = netmap.inside
    outside = netmap.outside
    if path.startswith("nat.nptv6") and inside.num_addresses == 1 < outside.num_addresses:
        yield Violation(f"{path}.inside", f"needs the length of outside, /{outside.prefixlen}")
    elif (inside.version, inside.prefixlen) != (outside.version, outside.prefixlen):
        yield (
            Violation(
                f"{path}.outside",
                f"must match inside, which is an IPv{inside.version} /{inside.prefixlen}",
            )
        )
    elif inside == outside:
        yield Violation(f"{path}.outside", "is the same as inside, so nothing is translated")
    elif netmap.checksum_neutral and (inside.version != 6 or inside.prefixlen > PREFIX_LENGTH_MAX):
        yield Violation(
            f"{path}.checksum_neutral",
            f"needs IPv6 prefixes of /{PREFIX_LENGTH_MAX} or shorter, but inside is an "
            f"IPv{inside.version} /{inside.prefixlen}",
        )
    if inside.version not in families_of(netmap.destination):
        yield Violation(f"{path}.destination", f"has no IPv{inside.version} address")


def vips_on(cluster: ClusterConfig, segments: Sequence[str]) -> dict[Address, str]:
    """Return the VIPs on the given segments, each mapped to the name of its group."""
    return {
        vip: name
        for name, group in cluster.groups.items()
        for segment in segments
        for vip in group.routable_vips.get(segment, [])
    }


def own_addresses(cluster: ClusterConfig) -> dict[Address, str]:
    """Return the nodes' own segment addresses, each mapped to the name of its node."""
    return {
        address.ip: name
        for name, node in cluster.nodes.items()
        for port in node.segments.values()
        for address in port.addresses
    }


def nat_site_problems(policy: _WithNat, cluster: ClusterConfig) -> Iterator[Violation]:
    """Yield errors for NAT rules whose segments, VIPs or addresses contradict cluster.yaml."""
    every = segment_names(cluster)
    zones = policy.zones | {"any": every}
    for path, rule in policy.nat.sources:
        egress = [place for zone in rule.to for place in zones[zone]]
        if isinstance(rule, Snat):
            for number, pool in enumerate(rule.address):
                yield from _pool_problems(f"{path}.address.{number}", pool, egress, cluster)
            continue
        for place in egress:
            if place in cluster.devices and not cluster.devices[place].active_only:
                yield (
                    Violation(
                        f"{path}.to",
                        f"device {place} has no VIP; use snat, with an address that every "
                        "gateway has there; for an address from DHCP or PPP, give the device "
                        "`active_only: true` in cluster.yaml",
                    )
                )
            elif place in every and not vips_on(cluster, [place]):
                yield Violation(f"{path}.to", f"no group has a VIP on segment {place}")
    for path, netmap in policy.nat.maps:
        yield from unknown_places(f"{path}.on", netmap.on, cluster)
        yield from _pool_problems(f"{path}.outside", Pool.of(netmap.outside), netmap.on, cluster)
    own = own_addresses(cluster)
    for path, dnat in policy.nat.destinations:
        for number, target in enumerate(dnat.to):
            if target.address in own:
                yield Violation(
                    f"{path}.to.{number}", f"this is {own[target.address]}{_NODE_ADDRESS}"
                )
        if isinstance(dnat, Dnat) and not dnat.destination:
            yield from _vip_problems(path, dnat, public_places(policy, cluster, dnat), cluster)


_NODE_ADDRESS = "'s own address and would be lost in a failover; use a VIP"


def _pool_problems(
    path: str, pool: Pool, egress: list[str], cluster: ClusterConfig
) -> Iterator[Violation]:
    """Yield an error if a NAT pool contains a node's address, a VIP of another segment, or a mix
    of VIPs and other addresses.
    """
    every = segment_names(cluster)
    for name, provider in cluster.providers.items():
        if provider.address and provider.address.ip in pool and name not in egress:
            yield Violation(path, f"{provider.address.ip} works only on the line {name}")
    if any(place in cluster.devices for place in egress):
        egress = every  # Any VIP may be routed to a device that has none.
    own = [(address, node) for address, node in own_addresses(cluster).items() if address in pool]
    vips = {vip: group for vip, group in vips_on(cluster, every).items() if vip in pool}
    if own and pool.size == 1:
        yield Violation(path, f"this is {own[0][1]}{_NODE_ADDRESS}")
    elif own:
        yield Violation(
            path, f"{own[0][0]} in it is {own[0][1]}'s own address; take a part without it"
        )
    elif elsewhere := vips.keys() - vips_on(cluster, egress).keys():
        yield Violation(path, f"{min(elsewhere, key=int)} is a VIP of another segment")
    elif vips and (len(vips) < pool.size or len(set(vips.values())) > 1):
        vip, group = next(iter(vips.items()))
        yield (
            Violation(
                path,
                f"{vip} in it is a VIP of group {group}; either all addresses must be VIPs "
                "of one group, or none",
            )
        )


def _vip_problems(
    path: str, dnat: Dnat, public: list[str], cluster: ClusterConfig
) -> Iterator[Violation]:
    """Yield errors if a DNAT rule names an unknown VIP, or has no VIP for a target's IP
    version.
    """
    vips = list(vips_on(cluster, public))
    lines = lines_with(cluster, dnat.on, 4)
    fixed = [line.address.ip for line in cluster.providers.values() if line.address]
    if not (dnat.vip or vips or lines) and any(place in cluster.devices for place in dnat.on):
        yield Violation(path, f"which vip? device {dnat.on[0]} has none of its own")
        return
    for place, vip in enumerate(dnat.vip or []):
        if vip in fixed or vip in vips_on(cluster, segment_names(cluster)):
            continue
        advice = f"the VIPs are {', '.join(map(str, vips)) or 'none'}"
        if lines:
            advice = f"without `vip`, the entry follows the address of {lines[0]}"
        yield Violation(f"{path}.vip.{place}", f"not a VIP there; {advice}")
    for place, target in enumerate(dnat.to):
        version = target.address.version
        has_line = not dnat.vip and lines_with(cluster, dnat.on, version)
        if not has_line and version not in families_of(dnat.vip or vips):
            yield Violation(f"{path}.to.{place}", f"there is no IPv{version} VIP to translate")
