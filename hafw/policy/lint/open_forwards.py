"""Find port forwards that take more traffic than the rules suggest. Pure.

Rules see the translated destination, and a port forward accepts what no rule refuses. So neither
an accept rule nor a rule for the public address or port limits a port forward.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from operator import attrgetter

from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.samples import (
    Port,
    RuleSampler,
    SamplePacket,
    has_port,
    matches_zones,
    range_around,
    refuses,
    yaml_list,
)
from hafw.policy.lint.shadowed import Services, covers_services
from hafw.policy.schema.conditions import TRANSPORTS, enabled, families_of
from hafw.policy.schema.fields import TargetAddress, merge_ranges
from hafw.policy.schema.model import Dnat, Rule
from hafw.policy.schema.nat import public_places

_FEW_HOSTS = 64
"""A `destination` range up to this size is taken to mean certain hosts, and not a network."""
_LIMITS = attrgetter(
    "source", "except_source", "further_conditions", "limit_per_source", "connections_per_source"
)
_SSH = ("tcp", 22)
_USUAL_OWN_PORTS = (("udp", 53), ("tcp", 53), ("udp", 123), _SSH)
"""The ports on which a gateway is assumed to serve if a rule accepts all ports."""


def missed_port_forwards(sampler: RuleSampler) -> Iterator[Gap]:
    """Yield a gap for each rule that seems to limit a port forward, but does not."""
    policy = sampler.site.policy
    if not policy.nat.dnat:
        return
    limits = [(number, rule) for number, rule in enabled(policy.rules) if _may_be_a_limit(rule)]
    for index, dnat in enabled(policy.nat.dnat if limits else ()):
        for place, target in product(filter(sampler.site.has, dnat.on), dnat.to):
            forward = _Forward(sampler, f"nat.dnat.{index}", dnat, place, target)
            for number, rule in limits:
                if warning := forward.check(number, rule):
                    paths = f"rules.{number}", f"nat.dnat.{index}"
                    yield Gap(paths, warning + forward.split_note(rule))


def _may_be_a_limit(rule: Rule) -> bool:
    """Return True if a rule names a server or port, and does not admit all of its clients."""
    if not (rule.destination or rule.all_services) or rule.action == "continue":
        return False
    if refuses(rule) or _drops_excess(rule):
        return True
    has_other_purpose = rule.sync != "always" or rule.owner or rule.handoff or rule.inspect
    return _selects_clients(rule) and not has_other_purpose


def _selects_clients(rule: Rule) -> bool:
    """Return True if a rule matches only some of the connections to a service."""
    return bool(rule.source or rule.except_source) or rule.is_conditional


def _drops_excess(rule: Rule) -> bool:
    """Return True if an accept rule drops the connections above a limit."""
    return bool(rule.limit_per_source or rule.connections_per_source)


def _public_ports(dnat: Dnat) -> Services:
    """Return the protocols and ports that a port forward translates."""
    if "any" in dnat.protocol:
        return None
    others = {"icmp": "icmp echo-request"}
    found: dict[str, list[tuple[int, int]]] = {}
    for protocol, ports in dnat.traffic:
        if protocol in TRANSPORTS:
            found[protocol] = merge_ranges(ports or [(1, 65535)])
        else:
            found[others.get(protocol, f"protocols {protocol}")] = []
    return found


def _target_zone(sampler: RuleSampler, target: TargetAddress) -> str:
    """Return the zone of a port forward's target, or `any` if only the routes tell."""
    sampler.spend(10 + len(sampler.site.segments))
    if target.address in sampler.site.group_of_vip:
        return "self"
    return sampler.zone_of(sampler.site.segment_of(target.address))


class _Forward:
    """The traffic of a port forward from one segment or device to one target."""

    def __init__(
        self, sampler: RuleSampler, path: str, dnat: Dnat, place: str, target: TargetAddress
    ) -> None:
        self._sampler = sampler
        self._path = path
        self._dnat = dnat
        self._target = target
        self._family = target.address.version
        self._address = int(target.address)
        self._clients = sampler.hosts(place, self._family)
        self._from_zone = sampler.zone_of(place)
        self._to_zone = _target_zone(sampler, target)
        self._is_routed = self._to_zone == "any" and not sampler.site.segment_of(target.address)
        self._public_ports = _public_ports(dnat)
        self._target_ports = self._public_ports
        if target.port is not None:
            self._target_ports = {key: [(target.port, target.port)] for key, _ in dnat.traffic}
        if dnat.destination:
            ranges = sampler.ranges(dnat.destination, self._family)
            self._public = [first for first, _ in ranges[:_FEW_HOSTS]]
        else:
            site = sampler.site
            vips = dnat.vip or site.vips_on(public_places(site.policy, site.cluster, dnat))
            self._public = [int(vip) for vip in vips if vip.version == self._family]

    def check(self, number: int, rule: Rule) -> str | None:
        """Return a warning if a rule is meant to limit this traffic, and fails to."""
        self._sampler.spend(3)
        if self._from_zone not in rule.from_ and "any" not in rule.from_:
            return None
        ports = self._sampler.ports([rule], self._target_ports)
        if ports and self._matches_server(rule):
            return self._check_matching(number, rule, ports)
        cause, ports = self._mismatch(rule, ports)
        if not ports:
            return None
        if refuses(rule) or _drops_excess(rule):
            return self._check_missing(number, rule, ports, cause)
        return self._check_accept(number, rule, ports)

    def split_note(self, rule: Rule) -> str:
        """Return further advice if a rule is meant for only some of the port forward's ports."""
        services = self._sampler.services(rule)
        for ports in (self._public_ports, self._target_ports):
            if covers_services(services, ports):
                return ""
        return "; first move the ports that must stay open to a port forward of their own"

    def _check_matching(self, number: int, rule: Rule, ports: list[Port]) -> str | None:
        """Check a rule that matches the translated packets."""
        is_inbound = self._from_zone != self._to_zone and {*rule.from_, *rule.to} != {"any"}
        names_server = self._names(rule, self._family, self._address)
        if not (names_server or (rule.all_services and is_inbound)):
            return None
        if not refuses(rule):
            return self._check_accept(number, rule, ports)
        if rule.limit and None in self._deciding_rules(rule, self._matched_clients(rule), ports):
            return (
                f"rules.{number} does not limit {self._path}, because it refuses only the "
                "connections up to its `limit`: make it accept them, and add "
                f"{self._closing_rule()} after it"
            )
        return None

    def _check_missing(self, number: int, rule: Rule, ports: list[Port], cause: str) -> str | None:
        """Check a rule that would refuse the packets if it matched them."""
        rules = self._sampler.site.policy.rules
        deciding = self._deciding_rules(rule, self._matched_clients(rule), ports)
        # An earlier rule that accepts the packets states an exception.
        passes = (
            other is None or (other > number and not refuses(rules[other])) for other in deciding
        )
        if not any(passes) or self._is_repeated(rule, ports):
            return None
        remedy = f"to close the port forward, add `disabled: true` to {self._path}"
        if _selects_clients(rule) or _drops_excess(rule):
            remedy = (
                f"match `{self._translated_keys()}` instead, or list the allowed clients under "
                f"`source` in {self._path}"
            )
        return (
            f"rules.{number} does not refuse what {self._path} forwards to {self._target}, "
            f"because {cause}: {remedy}"
        )

    def _is_repeated(self, rule: Rule, ports: list[Port]) -> bool:
        """Return True if another rule sets the same limit for the translated packets."""
        for _, other in self._sampler.rules_between(self._from_zone, self._zone_for(rule)):
            self._sampler.spend()
            if (
                refuses(other) == refuses(rule)
                and _LIMITS(other) == _LIMITS(rule)
                and self._matches_server(other)
                and all(self._sampler.matches_port(other, port) for port in ports)
            ):
                return True
        return False

    def _check_accept(self, number: int, rule: Rule, ports: list[Port]) -> str | None:
        """Check an accept rule, after which the port forward may accept the other clients."""
        clients = self._matched_clients(rule)
        start = f"rules.{number} does not limit {self._path}, which accepts what no rule refuses"
        if rule.is_conditional and None in self._deciding_rules(rule, clients, ports):
            return (
                f"{start}: let the rule match `{self._translated_keys()}`, and add "
                f"{self._closing_rule()} after it"
            )
        if self._dnat.source or not clients:
            return None
        for key, entries, only, excepted in (
            ("source", rule.source, None, rule.source),
            ("except_source", rule.except_source, rule.except_source, None),
        ):
            if not entries or (key == "except_source" and _drops_excess(rule)):
                continue
            others = self._sampler.addresses(
                self._clients, self._family, [only], [excepted, self._dnat.except_source]
            )
            if None in self._deciding_rules(rule, list(others), ports):
                is_short = len(entries) <= 4
                addition = f"`{key}: {yaml_list(entries)}`" if is_short else f"the rule's `{key}`"
                return f"{start}: add {addition} to {self._path}{self._family_note(rule)}"
        return None

    def _family_note(self, rule: Rule) -> str:
        """Return further advice if a port forward would be invalid with a rule's `source`."""
        unused = {target.address.version for target in self._dnat.to} - families_of(rule.source)
        return f", and remove its IPv{unused.pop()} targets" if unused else ""

    def _mismatch(self, rule: Rule, target_ports: list[Port]) -> tuple[str, list[Port]]:
        """Return why a rule misses this traffic, and the translated ports that it is meant for.

        There are no ports if the rule is meant for other traffic.
        """
        public_ports = target_ports
        if self._target.port is not None:
            public_ports = self._sampler.ports([rule], self._public_ports)
        ports = [(key, self._target.port or port) for key, port in public_ports]
        if ports and rule.all_services and self._matches_server(rule):
            return "rules see the translated port", ports
        if ports and self._means_public_address(rule, public_ports):
            return "rules see the translated address", ports
        if target_ports and refuses(rule) and self._names_other_family(rule):
            return f"its destination lacks the IPv{self._family} target", target_ports
        return "", []

    def _means_public_address(self, rule: Rule, ports: list[Port]) -> bool:
        """Return True if a rule seems to be written for the address before the translation."""
        if not rule.all_services and not refuses(rule):
            return False
        if rule.destination:
            return any(self._names(rule, self._family, address) for address in self._public)
        # A rule for ssh, or for all clients, is meant for the gateways' own addresses.
        is_limit = _selects_clients(rule) or _drops_excess(rule)
        names_port = any(public for _, public in self._dnat.traffic) and ports != [_SSH]
        return "self" in rule.to and is_limit and names_port and self._from_zone != self._to_zone

    def _names_other_family(self, rule: Rule) -> bool:
        """Return True if a rule's destination has only targets of the other IP version."""
        if not rule.destination or self._sampler.ranges(rule.destination, self._family):
            return False
        addresses = (target.address for target in self._dnat.to)
        return any(self._names(rule, address.version, int(address)) for address in addresses)

    def _names(self, rule: Rule, family: int, address: int) -> bool:
        """Return True if a rule's destination has an address, and not as part of a network."""
        if not rule.destination:
            return False
        self._sampler.spend()
        found = range_around(self._sampler.ranges(rule.destination, family), address)
        return found is not None and found[1] - found[0] < _FEW_HOSTS

    def _zone_for(self, rule: Rule) -> str:
        """Return the target's zone. Behind a router, that is taken to be the rule's zone."""
        if self._is_routed:
            return next((zone for zone in rule.to if zone not in ("self", self._from_zone)), "any")
        return self._to_zone

    def _matches_server(self, rule: Rule) -> bool:
        """Return True if a rule's zones and destination match the translated packets."""
        if not matches_zones(rule, self._from_zone, self._zone_for(rule)):
            return False
        return self._sampler.matches_destination(rule, self._family, self._address)

    def _matched_clients(self, rule: Rule) -> list[int]:
        """Return samples of the sources that both a rule and the port forward match."""
        only = [self._dnat.source, rule.source]
        excepted = [self._dnat.except_source, rule.except_source]
        found = list(self._sampler.addresses(self._clients, self._family, only, excepted))
        if not found:
            possible = [self._dnat.source, self._sampler.possible(rule.source)]
            found = list(self._sampler.addresses(self._clients, self._family, possible, excepted))
        return found

    def _deciding_rules(
        self, rule: Rule, clients: list[int], ports: list[Port]
    ) -> Iterator[int | None]:
        """Yield the deciding rule for each client and port, or None where no rule decides."""
        zones = self._from_zone, self._zone_for(rule)
        for client, port in product(clients, ports):
            packet = SamplePacket(*zones, self._family, client, self._address, port)
            yield self._sampler.deciding_rule(packet)

    def _translated_keys(self) -> str:
        """Return the keys with which a rule matches the port forward's translated packets."""
        targets = self._dnat.to
        zones = yaml_list(_target_zone(self._sampler, target) for target in targets)
        keys = [f"to: {zones}", f"destination: {yaml_list(target.address for target in targets)}"]
        ranges: dict[str, list[tuple[int, int]]] = {}
        for target in targets:
            for protocol, ports in self._dnat.target_traffic(target):
                ranges.setdefault(protocol, []).extend(ports or ())
        for protocol, spans in ranges.items() if all(ranges.values()) else ():
            texts = (low if low == high else f"{low}-{high}" for low, high in spans)
            keys.append(f"{protocol}: {yaml_list(texts)}")
        return ", ".join(keys)

    def _closing_rule(self) -> str:
        """Return a rule that drops the rest of the port forward's traffic."""
        return f"`{{from: {self._from_zone}, {self._translated_keys()}, action: drop}}`"


def diverted_services(sampler: RuleSampler) -> Iterator[Gap]:
    """Yield a gap for each hairpin forward that takes a port from the gateway's own service.

    Without `vip`, a port forward translates the VIPs of all segments in `on`.
    """
    site = sampler.site
    for index, dnat in enabled(site.policy.nat.dnat):
        if dnat.vip or dnat.destination or len(dnat.on) == 1:
            continue
        if any(_target_zone(sampler, target) == "self" for target in dnat.to):
            continue
        outside = _outside_places(site, dnat)
        families = {target.address.version for target in dnat.to}
        public = [vip for vip in site.vips_on(outside) if vip.version in families]
        for place in dnat.on if public else ():
            if place not in outside and (taken := _own_service(sampler, dnat, place)):
                yield Gap(
                    (f"nat.dnat.{index}",),
                    f"nat.dnat.{index} also forwards {taken}: to forward only the public "
                    f"address, add `vip: {yaml_list(public)}`",
                )


def _outside_places(site: GatewayView, dnat: Dnat) -> list[str]:
    """Return the places in a port forward's `on` that seem to have its public addresses."""
    servers = {site.segment_of(target.address) for target in dnat.to}
    others = [place for place in dnat.on if place not in servers]
    uplinks = {uplink.segment for uplink in site.policy.uplinks.values()}
    for _, rule in site.policy.nat.sources:
        for zone in rule.to:
            uplinks.update(site.zone_places(zone))
    return [place for place in others if place in uplinks] or others


def _own_service(sampler: RuleSampler, dnat: Dnat, place: str) -> str | None:
    """Describe a port of a segment's VIP that a port forward takes although a rule opens it."""
    zone = sampler.zone_of(place)
    vips = [vip for vip in sampler.site.vips_on([place]) if dnat.shares(vip.version)]
    for (number, rule), vip in product(sampler.rules_between(zone, "self"), vips):
        sampler.spend(5)
        ports = sampler.ports([rule], _public_ports(dnat))
        if refuses(rule) or not ports:
            continue
        if not rule.all_services:
            ports = [port for port in _USUAL_OWN_PORTS if has_port(_public_ports(dnat), port)]
        clients = sampler.addresses(
            sampler.hosts(place, vip.version),
            vip.version,
            [rule.source, dnat.source],
            [rule.except_source, dnat.except_source],
        )
        for client, port in product(clients, ports):
            packet = SamplePacket(zone, "self", vip.version, client, int(vip), port)
            if port[0] in TRANSPORTS and sampler.deciding_rule(packet, rule) == number:
                return (
                    f"{port[0]} port {port[1]} of {vip} on {place}, where rules.{number} "
                    "accepts it for the gateway itself"
                )
    return None
