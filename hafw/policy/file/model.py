"""policy.yaml: declared once, here. The reference page and the JSON Schema come from this.

What a zone may send where, which addresses are translated, which helpers look into flows. The
policy names segments; devices, virtual MAC devices and VIPs come from cluster.yaml, so that one
policy is right on every gateway. `hafw.policy.load` reads it, `hafw.policy.compile` compiles it.

What must agree inside it is in `policy_problems`, what between it and cluster.yaml in
`site_problems`. Each problem is ``dotted.path: what is wrong``; all are found. The second needs
the cluster and is asked by `hafw.policy.load` and the compiler.
"""

from __future__ import annotations

import operator
from collections.abc import Iterator, Sequence
from difflib import get_close_matches
from typing import TYPE_CHECKING, Annotated, Literal, Protocol, Self

from pydantic import AfterValidator, Field, model_validator

from hafw.config.fields import (
    COMMENT_PATTERN,
    Address,
    Model,
    Name,
    SegmentName,
    refuse,
    without_scope,
)
from hafw.policy.file.addresses import TAKEN, AddressEntry, NamedAddresses
from hafw.policy.file.fields import (
    Handoff,
    IcmpType,
    Icmpv6Type,
    IfGiven,
    LimitIfGiven,
    OneOrMany,
    OneOrMore,
    PortRange,
    RateLimit,
    ServiceName,
    Target,
    ValueIfGiven,
)
from hafw.policy.file.services import BUILT_IN
from hafw.policy.file.snippets import Snippet

if TYPE_CHECKING:
    from hafw.config.fields import Address
    from hafw.config.model import ClusterConfig
    from hafw.policy.file.addresses import Entry

RELATIONS = (
    "Zones are disjoint; `any` (every segment and device) and `self` (the node) are built in.",
    "Zones, services and lists of addresses that a rule names exist, declared or built in.",
    "The source, destination and services of a rule have an address family in common.",
    "The node's own packets are not translated.",
    "Only a rule that accepts forwarded packets has a class of replication (`sync`); only a rule "
    "that accepts has `limit_per_source`.",
    "`owner` and `handoff` are for forwarded flows that are accepted, with `sync: always`. An "
    "`owner` that is a node is a candidate with an id up to 32, and gets its flows at once.",
    "A rule with `ask` accepts, names a classifier, and has `self` on neither side.",
    "Translations have at most one address a family; never a node's own address.",
    "With a port in `to`, a dnat or redirect has a single port.",
    "Segments exist in cluster.yaml. Where masquerade leads, a group has a VIP.",
    "A dnat's VIPs are the cluster's, one of each family it leads to; those of its segments if "
    "`vip` is left out.",
    "Each segment, zone and address of a translation has an effect on some gateway: packets come "
    "from there by a group, and a new source is a VIP of that group or nobody's.",
)
"""What `policy_problems`, `site_problems` and `hafw.policy.checks.coverage` check, for the
reference page."""

RESERVED_ZONES = ("any", "self")


def policy_problems(policy: Policy) -> list[str]:
    """Empty if the parts agree."""
    return [*_zones(policy), *_lists(policy), *_rules(policy), *_nat(policy), *_wishes(policy)]


def site_problems(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """What the policy says about segments and VIPs that the cluster does not have."""
    return [*_segments(policy, cluster), *_addresses(policy, cluster)]


class _Versioned(Protocol):
    @property
    def version(self) -> int: ...


def families_of(networks: Sequence[_Versioned | str] | None) -> set[int]:
    """Families a list restricts to; both if there is none, or if it names one: what that has may
    change from day to day."""
    if networks is None or any(isinstance(network, str) for network in networks):
        return {4, 6}
    return {network.version for network in networks if not isinstance(network, str)}


def _unknown(path: str, kind: str, name: str, known: Sequence[str]) -> str:
    if kind == "service" and name in ("any", "all"):
        return f"{path}: no service is named {name}; take the key out for all of them"
    close = get_close_matches(name, known, n=1, cutoff=0.6)
    words = f"did you mean {close[0]}?" if close else f"there are {', '.join(sorted(known))}"
    return f"{path}: no {kind} is named {name}; {words}"


def _zones(policy: Policy) -> Iterator[str]:
    seen: dict[str, str] = {}
    for name, segments in policy.zones.items():
        if name in RESERVED_ZONES:
            yield f"zones.{name}: {name} is built in and cannot be declared"
        for segment in segments:
            if segment in seen:
                yield f"zones.{name}: segment {segment} is already in zone {seen[segment]}"
            seen.setdefault(segment, name)


def _lists(policy: Policy) -> Iterator[str]:
    for name in policy.addresses:
        if name in TAKEN:
            yield f"addresses.{name}: the name is taken for everybody"
    for path, entries in conditions(policy):
        for entry in entries:
            if isinstance(entry, str) and entry not in policy.addresses:
                yield _no_list(path, entry, policy)


def _no_list(path: str, name: str, policy: Policy) -> str:
    if policy.addresses:
        return _unknown(path, "list under addresses", name, list(policy.addresses))
    return f"{path}: {name} is neither an address or network nor a list under addresses"


def conditions(policy: Policy) -> Iterator[tuple[str, list[Entry]]]:
    """Every list of addresses that narrows something down, with its dotted path."""
    nat = policy.nat
    parts: list[tuple[str, Sequence[Rule | Masquerade | Dnat | Redirect]]] = [
        ("rules", policy.rules),
        ("nat.snat", nat.snat),
        ("nat.masquerade", nat.masquerade),
        ("nat.dnat", nat.dnat),
        ("nat.redirect", nat.redirect),
    ]
    yield "ssh_from", policy.ssh_from
    for path, items in parts:
        for number, item in enumerate(items):
            for key in ("source", "destination", "except_destination"):
                if entries := getattr(item, key, None):
                    yield f"{path}.{number}.{key}", entries


def _rules(policy: Policy) -> Iterator[str]:
    zones = [*policy.zones, *RESERVED_ZONES]
    known_services = [*policy.services, *BUILT_IN]
    for number, rule in enumerate(policy.rules):
        path = f"rules.{number}"
        for key, names in (("from", rule.from_), ("to", rule.to)):
            for name in names:
                if name not in zones:
                    yield _unknown(f"{path}.{key}", "zone", name, zones)
        if "self" in rule.from_ and "self" in rule.to:
            yield f"{path}.to: from self to self never leaves the node"
        yield from _sync(path, rule)
        yield from _ask(f"{path}.ask", rule, policy)
        unknown = [name for name in rule.services or [] if name not in known_services]
        for name in unknown:
            yield _unknown(f"{path}.services", "service", name, known_services)
        if not unknown and not _possible_families(policy, rule):
            yield f"{path}: source, destination and services have no address family in common"


def _sync(path: str, rule: Rule) -> Iterator[str]:
    if rule.limit_per_source is not None and rule.action != "accept":
        yield f"{path}.limit_per_source: only a rule that accepts has one; the rest is dropped"
    if rule.sync == "always":
        return
    if rule.action != "accept":
        yield f"{path}.sync: a rule that does not accept leaves nothing to replicate"
    elif set(rule.from_) == {"self"} or set(rule.to) == {"self"}:
        yield f"{path}.sync: flows of the node itself are never replicated"


def _ask(path: str, rule: Rule, policy: Policy) -> Iterator[str]:
    if rule.ask is None:
        return
    if not policy.classifiers:
        yield f"{path}: no classifier is named {rule.ask}; declare it under classifiers"
    elif rule.ask not in policy.classifiers:
        yield _unknown(path, "classifier", rule.ask, list(policy.classifiers))
    if rule.action != "accept":
        yield f"{path}: only a rule that accepts asks; the classifier may still drop"
    if "self" in (*rule.from_, *rule.to):
        yield f"{path}: only forwarded packets are asked about; give self a rule of its own"


def _wishes(policy: Policy) -> Iterator[str]:
    for path, rule in policy.wishing:
        key = f"{path}.{'owner' if rule.owner else 'handoff'}"
        if isinstance(rule, Rule) and rule.action != "accept":
            yield f"{key}: a rule that does not accept leaves nothing to hand off"
        elif isinstance(rule, Rule) and {"self"} in (set(rule.from_), set(rule.to)):
            yield f"{key}: flows of the node itself are never handed off"
        elif rule.sync != "always":
            yield f"{key}: a flow with sync: {rule.sync} cannot have one; take one key out"


def _possible_families(policy: Policy, rule: Rule) -> set[int]:
    return (
        families_of(rule.source) & families_of(rule.destination) & service_families(policy, rule)
    )


def service_families(policy: Policy, rule: Rule) -> set[int]:
    """Families that a rule's services have."""
    if rule.services is None:
        return {4, 6}
    found: set[int] = set()
    for name in rule.services:
        item = policy.services.get(name)
        found |= _service_families(item) if item else _built_in_families(BUILT_IN[name])
    return found


def _service_families(item: Service) -> set[int]:
    given = {name for name in type(item).model_fields if getattr(item, name)}
    return _families_of_protocols(given)


def _built_in_families(item: dict[str, list[object]]) -> set[int]:
    return _families_of_protocols(set(item))


def _families_of_protocols(given: set[str]) -> set[int]:
    if given - {"icmp", "icmpv6"}:
        return {4, 6}
    return {4 if name == "icmp" else 6 for name in given}


def _nat(policy: Policy) -> Iterator[str]:
    zones = [*policy.zones, "any"]
    rules: list[tuple[str, Masquerade]] = [
        *((f"nat.snat.{n}", rule) for n, rule in enumerate(policy.nat.snat)),
        *((f"nat.masquerade.{n}", rule) for n, rule in enumerate(policy.nat.masquerade)),
    ]
    for path, rule in rules:
        for key, names in (("from", rule.from_), ("to", rule.to)):
            for name in names:
                if name == "self":
                    yield f"{path}.{key}: the node's own packets are not translated"
                elif name not in zones:
                    yield _unknown(f"{path}.{key}", "zone", name, zones)
        if not families_of(rule.source) & families_of(rule.destination):
            yield f"{path}: source and destination have no address family in common"
    for number, snat in enumerate(policy.nat.snat):
        path = f"nat.snat.{number}.address"
        yield from _one_a_family(path, snat.address)
        possible = families_of(snat.source) & families_of(snat.destination)
        for place, address in enumerate(snat.address):
            if address.version not in possible:
                yield f"{path}.{place}: source or destination has no address of this family"
    for path, dnat in policy.nat.destinations:
        yield from _destination(path, dnat)


def _one_a_family(path: str, addresses: Sequence[Address]) -> Iterator[str]:
    for family in (4, 6):
        if sum(address.version == family for address in addresses) > 1:
            yield f"{path}: more than one IPv{family} address"


def _destination(path: str, dnat: Dnat | Redirect) -> Iterator[str]:
    targets = [target.address for target in dnat.to]
    yield from _one_a_family(f"{path}.to", targets)
    for number, target in enumerate(dnat.to):
        if target.port is not None and (len(dnat.ports) > 1 or len(set(dnat.ports[0])) > 1):
            yield f"{path}.to.{number}: a port is given, so ports must be a single port"
        if not families_of([target.address]) & families_of(dnat.source):
            yield f"{path}.to.{number}: source has no address of this family"


def _segments(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    known = sorted({name for node in cluster.nodes.values() for name in node.segments})
    there = [*known, *cluster.devices]
    kind = "segment or device" if cluster.devices else "segment"
    for zone, segments in policy.zones.items():
        for segment in segments:
            if segment not in there:
                yield _unknown(f"zones.{zone}", kind, segment, there)
    for path, item in policy.nat.destinations:
        for segment in item.on:
            if segment not in there:
                yield _unknown(f"{path}.on", kind, segment, there)


def _segments_of(policy: Policy, zone: str, every: list[str]) -> list[str]:
    return every if zone == "any" else policy.zones.get(zone, [])


def _vips(cluster: ClusterConfig, segments: Sequence[str]) -> list[Address]:
    return [
        vip
        for group in cluster.groups.values()
        for segment in segments
        for vip in group.vips.get(segment, [])
    ]


def _addresses(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    own = {
        str(address.ip): name
        for name, node in cluster.nodes.items()
        for port in node.segments.values()
        for address in port.addresses
    }
    every = sorted({name for node in cluster.nodes.values() for name in node.segments})
    for number, rule in enumerate(policy.nat.masquerade):
        for zone in rule.to:
            for segment in _segments_of(policy, zone, every):
                if segment in cluster.devices:
                    yield (
                        f"nat.masquerade.{number}.to: device {segment} has no VIP; use snat, with "
                        "an address that every gateway has there"
                    )
                elif segment in every and not _vips(cluster, [segment]):
                    yield f"nat.masquerade.{number}.to: no group has a VIP on segment {segment}"
    for number, snat in enumerate(policy.nat.snat):
        yield from _own_address(f"nat.snat.{number}.address", snat.address, own)
        egress = [s for zone in snat.to for s in _segments_of(policy, zone, every)]
        if any(device in cluster.devices for device in egress):
            egress = every  # Any VIP may be routed to a device that has none.
        for place, address in enumerate(snat.address):
            if address in _vips(cluster, every) and address not in _vips(cluster, egress):
                yield f"nat.snat.{number}.address.{place}: {address} is a VIP of another segment"
    for path, item in policy.nat.destinations:
        yield from _own_address(f"{path}.to", [target.address for target in item.to], own)
    for number, dnat in enumerate(policy.nat.dnat):
        vips = _vips(cluster, dnat.on)
        if dnat.vip is None and not vips and any(on in cluster.devices for on in dnat.on):
            yield f"nat.dnat.{number}: which vip? device {dnat.on[0]} has none of its own"
            continue
        for place, vip in enumerate(dnat.vip or []):
            if vip not in _vips(cluster, every):
                known = ", ".join(str(known) for known in vips) or "none"
                yield f"nat.dnat.{number}.vip.{place}: not a VIP there; the VIPs are {known}"
        families = families_of(dnat.vip or vips)
        for place, target in enumerate(dnat.to):
            if target.address.version not in families:
                version = target.address.version
                yield f"nat.dnat.{number}.to.{place}: there is no IPv{version} VIP to translate"


def _own_address(path: str, addresses: Sequence[Address], own: dict[str, str]) -> Iterator[str]:
    for place, address in enumerate(addresses):
        if str(address) in own:
            yield (
                f"{path}.{place}: this is {own[str(address)]}'s own address and would die with "
                "it; use a VIP"
            )


HELPER_PROTOCOLS: dict[str, tuple[str, ...]] = {
    "ftp": ("tcp",),
    "sip": ("udp", "tcp"),
    "tftp": ("udp",),
}
"""The conntrack helpers of this release and the protocols each is assigned for."""

Comment = Annotated[str, Field(pattern=COMMENT_PATTERN)]
HelperName = Literal["ftp", "sip", "tftp"]
SyncClass = Literal["always", "delayed", "never"]
Names = Annotated[list[Name], *OneOrMore]
Segments = Annotated[list[SegmentName], *OneOrMore]
Addresses = Annotated[list[AddressEntry], *OneOrMany, Field(min_length=1)]
Ports = Annotated[list[PortRange], *OneOrMore]
AnyPorts = Annotated[list[PortRange], *OneOrMany]
Services = Annotated[list[ServiceName], *OneOrMore]
OneAddress = Annotated[Address, AfterValidator(without_scope)]
Only = Annotated[Addresses | None, *IfGiven]
OnlyServices = Annotated[Services | None, *IfGiven]
OnlyAddresses = Annotated[Annotated[list[OneAddress], *OneOrMore] | None, *IfGiven]
IpProtocol = Literal["ah", "esp", "gre", "igmp", "ipencap", "ospf", "vrrp"]


class Service(Model):
    """What a service is, by protocol. All that are given belong to it."""

    tcp: AnyPorts = Field(default=[], description="Destination ports.")
    udp: AnyPorts = Field(default=[], description="Destination ports.")
    sctp: AnyPorts = Field(default=[], description="Destination ports.")
    icmp: Annotated[list[IcmpType], *OneOrMany] = Field(
        default=[], description="Types by nft's names (echo-request); `any` is all."
    )
    icmpv6: Annotated[list[Icmpv6Type], *OneOrMany] = Field(
        default=[], description="Types by nft's names; `any` is all."
    )
    protocols: Annotated[list[IpProtocol], *OneOrMany] = Field(
        default=[], description="Whole IP protocols."
    )

    @model_validator(mode="after")
    def _relations(self) -> Self:
        if not any(getattr(self, name) for name in type(self).model_fields):
            refuse(["a service needs at least one of tcp, udp, sctp, icmp, icmpv6, protocols"])
        return self


class Classifier(Model):
    """A Python function that judges first packets ([classifiers](classifier.md))."""

    file: str = Field(min_length=1, description="Its source, relative to policy.yaml.")
    function: str = Field("classify", description="Its name in that file.")
    fail: Literal["drop", "accept"] = Field(
        "drop", description="What becomes of a packet that it does not judge in time."
    )
    timeout_ms: int = Field(100, ge=2, le=1000, description="The longest that a packet waits.")
    queue_packets: int = Field(256, ge=1, le=4096, description="The most packets that wait.")
    _code: str = ""

    @property
    def code(self) -> str:
        """What `file` had when the policy was read."""
        return self._code

    def with_code(self, code: str) -> Self:
        made = self.model_copy()
        made._code = code
        return made


class Rule(Model):
    """What happens to first packets. Rules are tried in file order; the first that matches
    decides. Later packets of an accepted flow, and what is related to it, pass by themselves."""

    from_: Names = Field(
        default=["any"],
        alias="from",
        description="Zones the packet comes from; `any` is every segment and device, `self` the "
        "node.",
    )
    to: Names = Field(
        default=["any"],
        description="Zones it leaves to; `any` is every segment and device, but not the node, "
        "which is `self` (its own addresses and its VIPs).",
    )
    source: Only = Field(None, description="Addresses, networks and lists; both families.")
    destination: Only = Field(None, description="The same, after dnat.")
    services: OnlyServices = Field(None, description="Services; all of them if left out.")
    action: Literal["accept", "drop", "reject"] = Field(
        description="`reject` answers with a TCP reset or an ICMP error; never from a VIP."
    )
    log: bool = Field(
        False, description="Log first packets to the kernel log, at most 10 a second."
    )
    counter: bool = Field(True, description="Count packets and bytes.")
    sync: SyncClass = Field(
        "always",
        description="Of accepted flows: `always` replicated, `never`, or `delayed`: once they are "
        "older than `sync.delay_s` of cluster.yaml.",
    )
    comment: Comment | None = Field(None, description="Shown in `nft list` and in error messages.")
    limit_per_source: Annotated[RateLimit | None, *LimitIfGiven] = Field(
        None,
        description="Of a rule that accepts: new flows from each source address (of IPv6 each "
        "/64). What is more is dropped.",
        exclude_if=operator.not_,
    )
    owner: Annotated[Name | None, *ValueIfGiven] = Field(
        None,
        description="In a balanced group, who forwards these flows: `director`, or a gateway, "
        "which gets them at once.",
        exclude_if=operator.not_,
    )
    handoff: Annotated[Handoff | None, *ValueIfGiven] = Field(
        None,
        description="In a balanced group, when these flows are handed off, in the place of its "
        "`handoff_packets`. Packets are rounded up to 1, 2, 5, 10, 20, 50 and so on.",
        exclude_if=operator.not_,
    )
    ask: Annotated[Name | None, *ValueIfGiven] = Field(
        None,
        description="Of a rule that accepts: the classifier that has the last word.",
        exclude_if=operator.not_,
    )
    nft: list[Snippet] = Field(
        default=[],
        max_length=16,
        description="Further conditions, where this model ends: `match` and `limit` of "
        "libnftables-json(5).",
    )


class Masquerade(Model):
    """Translate the source to the group's VIP on the segment the packet leaves by. Never to the
    device's own address: that would die with the node."""

    from_: Names = Field(alias="from", description="Zones the packet comes from.")
    to: Names = Field(description="Zones it leaves to.")
    source: Only = Field(None, description="Only these sources.")
    destination: Only = Field(None, description="Only these destinations.")
    except_destination: Only = Field(
        None,
        description="None of these destinations: what a VPN between sites leads to.",
        exclude_if=operator.not_,
    )
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class Snat(Masquerade):
    """Translate the source to given addresses. Tried before every masquerade."""

    address: Annotated[list[OneAddress], *OneOrMore] = Field(
        description="One a family: a VIP, or an address that is routed to one."
    )


class Dnat(Model):
    """Translate the destination of what comes to a VIP, and accept it. A rule may still drop or
    reject it first: rules are tried before."""

    on: Segments = Field(description="Segments or devices the packet comes from.")
    vip: OnlyAddresses = Field(
        None, description="VIPs on those segments; all of them if left out."
    )
    source: Only = Field(None, description="Only these sources.")
    protocol: Annotated[list[Literal["tcp", "udp", "sctp"]], *OneOrMore] = Field(
        default=["tcp"], description="Protocols of these ports."
    )
    ports: Ports = Field(description="Destination ports at the VIP.")
    to: Annotated[list[Target], *OneOrMore] = Field(
        description="One a family: address, or address:port."
    )
    sync: SyncClass = Field("always", description="As of a rule.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")
    owner: Annotated[Name | None, *ValueIfGiven] = Field(
        None,
        description="As of a rule. If a rule accepts the flow and has `owner`, `handoff` or "
        "`sync`, the rule's keys count.",
        exclude_if=operator.not_,
    )
    handoff: Annotated[Handoff | None, *ValueIfGiven] = Field(
        None, description="The same.", exclude_if=operator.not_
    )


class Redirect(Model):
    """Send what asks for a port anywhere to one server, and accept it: DNS, time, a web proxy. Not
    what is for the gateways themselves (that is `dnat`), nor what the server asks itself."""

    on: Segments = Field(description="Segments the packet comes from.")
    source: Only = Field(None, description="Only these sources.")
    except_destination: Only = Field(None, description="None of these destinations.")
    protocol: Annotated[list[Literal["tcp", "udp", "sctp"]], *OneOrMore] = Field(
        default=["tcp"], description="Protocols of these ports."
    )
    ports: Ports = Field(description="Destination ports.")
    to: Annotated[list[Target], *OneOrMore] = Field(
        description="One a family: address, or address:port. A VIP is a service of the gateway."
    )
    sync: SyncClass = Field("always", description="As of a rule.")
    comment: Comment | None = Field(None, description="Shown in `nft list`.")


class Nat(Model):
    """Address translation."""

    snat: list[Snat] = Field(default=[], description="Tried before masquerade.")
    masquerade: list[Masquerade] = Field(default=[], description="Sources to VIPs.")
    dnat: list[Dnat] = Field(default=[], description="Destinations, from VIPs.")
    redirect: list[Redirect] = Field(
        default=[],
        description="Destinations, from anywhere. Tried after dnat.",
        exclude_if=operator.not_,
    )

    @property
    def destinations(self) -> list[tuple[str, Dnat | Redirect]]:
        """What translates destinations, with its dotted path, in the order of trial."""
        return [
            *((f"nat.dnat.{number}", rule) for number, rule in enumerate(self.dnat)),
            *((f"nat.redirect.{number}", rule) for number, rule in enumerate(self.redirect)),
        ]


class Policy(Model):
    """The whole file, the same on every node. What no rule accepts is dropped."""

    # Keys that are not there at their default (`exclude_if`) came later than others: a policy
    # without them keeps its hash, so that nodes of two releases can compare theirs.

    zones: dict[Name, Segments] = Field(
        min_length=1,
        description="Zones and their segments and devices. `any` and `self` are built in.",
    )
    services: dict[Name, Service] = Field(
        default={}, description="Services beside the built-in ones; may replace those."
    )
    addresses: dict[Name, NamedAddresses] = Field(
        default={},
        description="Lists of addresses, networks and ranges, of any length, to be named wherever "
        "addresses are. An empty list is nobody.",
        exclude_if=operator.not_,
    )
    rules: list[Rule] = Field(
        default=[], max_length=200_000, description="In order; what none accepts is dropped."
    )
    log_refused: bool = Field(
        False,
        description="Log first packets that no rule accepts, forwarded or to the node, to the "
        "kernel log, at most 10 a second.",
        exclude_if=operator.not_,
    )
    clamp_mss: bool = Field(
        False,
        description="Lower the segment size that forwarded TCP connections ask for to what the "
        "way's MTU allows: for PPPoE and tunnels, where errors about large packets get lost.",
        exclude_if=operator.not_,
    )
    nat: Nat = Field(Nat(), description="Sources and destinations to translate.")
    helpers: dict[HelperName, Ports] = Field(
        default={}, description="Conntrack helpers and the destination ports they look at."
    )
    ssh_from: Annotated[list[AddressEntry], *OneOrMany] = Field(
        default=[],
        description="From here the node's own addresses answer ssh (TCP port 22) on every "
        "device, whatever the rules say.",
    )
    classifiers: dict[Name, Classifier] = Field(
        default={}, max_length=16, description="Whom rules may `ask`.", exclude_if=operator.not_
    )

    @property
    def asked(self) -> dict[str, Classifier]:
        """The classifiers that a rule asks."""
        return {rule.ask: self.classifiers[rule.ask] for rule in self.rules if rule.ask}

    @property
    def wishing(self) -> list[tuple[str, Rule | Dnat]]:
        """What has `owner` or `handoff`, with its dotted path."""
        return [
            *((f"rules.{n}", r) for n, r in enumerate(self.rules) if r.owner or r.handoff),
            *((f"nat.dnat.{n}", r) for n, r in enumerate(self.nat.dnat) if r.owner or r.handoff),
        ]

    @model_validator(mode="after")
    def _relations(self) -> Self:
        refuse(policy_problems(self))
        return self
