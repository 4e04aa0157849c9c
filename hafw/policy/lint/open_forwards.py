"""Find port forwards that take more traffic than the rules suggest. Pure.

Rules see the translated destination, and a port forward accepts what no rule refuses. So neither
an accept rule nor a rule for the public address or port limits a port forward.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import product
from operator import attrgetter

from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.lint.asking import Asked, Leak, rule_number, yaml_list
from hafw.policy.lint.gap import Gap, drops_excess, may_be_a_limit, refuses, selects_clients
from hafw.policy.model.gateway import Deciders
from hafw.policy.model.space import Packets
from hafw.policy.schema.conditions import TRANSPORTS, enabled, families_of
from hafw.policy.schema.fields import IP_PROTOCOLS, TargetAddress
from hafw.policy.schema.model import Dnat, Rule
from hafw.policy.schema.nat import public_places
from hafw.policy.testing.ranges import (
    FAMILIES,
    Ranges,
    address_of,
    common,
    of_ports,
    of_values,
    union,
)

_FEW_HOSTS = 64
"""A `destination` range up to this size is taken to mean certain hosts, and not a network."""
_LIMITS = attrgetter(
    "source", "except_source", "further_conditions", "limit_per_source", "connections_per_source"
)
_SSH = of_ports("tcp", [(22, 22)])
_USUAL_OWN_PORTS = union(
    [of_ports("udp", of_values([53, 123])), of_ports("tcp", [(53, 53)]), _SSH]
)
"""The ports on which a gateway is assumed to serve if a rule accepts all ports."""

_Advice = tuple[str, Packets]
"""A warning, and the packets that pass."""


def missed_port_forwards(asked: Asked) -> Iterator[Leak]:
    """Yield a gap for each rule that seems to limit a port forward, but does not."""
    policy = asked.policy
    rules = enabled(policy.rules if policy.nat.dnat else ())
    parts = {f"rules.{n}": [_concerned(asked, rule)] for n, rule in rules if may_be_a_limit(rule)}
    limits = Deciders(asked.space, parts)
    for index, dnat in enabled(policy.nat.dnat if parts else ()):
        for place, target in product(filter(asked.site.has, dnat.on), dnat.to):
            forward = _Forward(asked, f"nat.dnat.{index}", dnat, place, target)
            for path, _ in limits.among(forward.packets):
                number = rule_number(path) or 0
                if advice := forward.check(number, policy.rules[number]):
                    text = advice[0] + forward.split_note(policy.rules[number])
                    yield Leak(Gap((path, f"nat.dnat.{index}"), text), advice[1])


def _concerned(asked: Asked, rule: Rule) -> Packets:
    """Return the packets that a rule may be meant for, before NAT or after it."""
    asked.space.check_time()
    services = asked.traffic.every_service(rule)
    found = asked.named.served(services) | asked.before_nat.served(services)
    if rule.destination:
        servers = asked.named.fixed("destination", rule.destination)
        servers |= asked.before_nat.fixed("destination", rule.destination)
        for family, addresses in FAMILIES.items() if refuses(rule) else ():
            if not common(asked.traffic.addresses(rule.destination), addresses):
                servers |= asked.space.family[family]
        found &= servers
    return found & asked.named.zones("source", rule.from_)


def _zone_of(asked: Asked, place: str | None) -> str:
    """Return the zone of a segment or device, or `any` if it has none."""
    return next((zone for zone, places in asked.policy.zones.items() if place in places), "any")


def _target_zone(asked: Asked, target: TargetAddress) -> str:
    """Return the zone of a port forward's target, or `any` if only the routes tell."""
    if target.address in asked.site.group_of_vip:
        return "self"
    return _zone_of(asked, asked.site.segment_of(target.address))


class _Forward:
    """The traffic of a port forward from one segment or device to one target."""

    def __init__(
        self, asked: Asked, path: str, dnat: Dnat, place: str, target: TargetAddress
    ) -> None:
        self._asked = asked
        self._named = asked.named
        self._path = path
        self._dnat = dnat
        self._target = target
        self._server = of_values([int(target.address)])
        self._from_zone = _zone_of(asked, place)
        self._to_zone = _target_zone(asked, target)
        self._is_routed = self._to_zone == "any" and not asked.site.segment_of(target.address)
        self.packets = asked.space.union(asked.model.run.translated_by.get(path, ()))
        self.packets &= asked.anybody("source", place)
        self.packets &= self._named.addressed("destination", self._server)

    def check(self, number: int, rule: Rule) -> _Advice | None:
        """Return a warning if a rule is meant to limit this traffic, and fails to."""
        services = self._asked.traffic.every_service(rule)
        translated = self._packets_for(rule) & self._named.served(services)
        if (translated & self._to_server(rule)).satisfiable():
            return self._check_matching(number, rule, translated)
        public = self._packets_for(rule) & self._asked.before_nat.served(services)
        if rule.all_services and (public & self._to_server(rule)).satisfiable():
            cause, meant = "rules see the translated port", public
        elif public.satisfiable() and self._means_public_address(rule, public):
            cause, meant = "rules see the translated address", public
        elif refuses(rule) and self._names_other_family(rule):
            cause = f"its destination lacks the IPv{self._target.address.version} target"
            meant = translated
        else:
            return None
        if refuses(rule) or drops_excess(rule):
            return self._check_missing(number, rule, meant, cause)
        return self._check_accept(number, rule, meant)

    def split_note(self, rule: Rule) -> str:
        """Return further advice if a rule is meant for only some of the port forward's ports."""
        services = self._asked.traffic.every_service(rule)
        for matches in (self._asked.before_nat, self._named):
            if not (self.packets & ~matches.served(services)).satisfiable():
                return ""
        return "; first move the ports that must stay open to a port forward of their own"

    def _check_matching(self, number: int, rule: Rule, meant: Packets) -> _Advice | None:
        """Check a rule that matches the translated packets."""
        is_inbound = self._from_zone != self._to_zone and {*rule.from_, *rule.to} != {"any"}
        if not (self._names(rule, self._server) or (rule.all_services and is_inbound)):
            return None
        if not refuses(rule):
            return self._check_accept(number, rule, meant)
        passing = self._passing(rule, meant & self._named.addresses("source", rule))
        if rule.limit and passing.satisfiable():
            return (
                f"rules.{number} does not limit {self._path}, because it refuses only the "
                "connections up to its `limit`: make it accept them, and add "
                f"{self._closing_rule()} after it"
            ), passing
        return None

    def _check_missing(
        self, number: int, rule: Rule, meant: Packets, cause: str
    ) -> _Advice | None:
        """Check a rule that would refuse the packets if it matched them."""
        # An earlier rule that accepts the packets states an exception.
        passing = self._passing(rule, meant & self._named.addresses("source", rule), after=number)
        if not passing.satisfiable() or self._is_repeated(rule, meant):
            return None
        remedy = f"to close the port forward, add `disabled: true` to {self._path}"
        if selects_clients(rule) or drops_excess(rule):
            remedy = (
                f"match `{self._translated_keys()}` instead, or list the allowed clients under "
                f"`source` in {self._path}"
            )
        return (
            f"rules.{number} does not refuse what {self._path} forwards to {self._target}, "
            f"because {cause}: {remedy}"
        ), passing

    def _is_repeated(self, rule: Rule, meant: Packets) -> bool:
        """Return True if another rule sets the same limit for the translated packets."""
        for other in self._asked.policy.enabled_rules:
            is_alike = refuses(other) == refuses(rule) and _LIMITS(other) == _LIMITS(rule)
            if is_alike and other.action != "continue":
                matched = self._to_server(other) & self._named.zones("source", other.from_)
                matched &= self._named.served(self._asked.traffic.every_service(other))
                if not (meant & ~matched).satisfiable():
                    return True
        return False

    def _check_accept(self, number: int, rule: Rule, meant: Packets) -> _Advice | None:
        """Check an accept rule, after which the port forward may accept the other clients."""
        clients = meant & self._named.addresses("source", rule)
        start = f"rules.{number} does not limit {self._path}, which accepts what no rule refuses"
        if rule.is_conditional and (passing := self._passing(rule, clients)).satisfiable():
            return (
                f"{start}: let the rule match `{self._translated_keys()}`, and add "
                f"{self._closing_rule()} after it"
            ), passing
        if self._dnat.source or not clients.satisfiable():
            return None
        for key in ("source",) if drops_excess(rule) else ("source", "except_source"):
            if not (entries := getattr(rule, key)):
                continue
            listed = self._named.listed("source", entries)
            passing = self._passing(rule, meant & (~listed if key == "source" else listed))
            if passing.satisfiable():
                is_short = len(entries) <= 4
                addition = f"`{key}: {yaml_list(entries)}`" if is_short else f"the rule's `{key}`"
                return f"{start}: add {addition} to {self._path}{self._family_note(rule)}", passing
        return None

    def _passing(self, rule: Rule, packets: Packets, after: int | None = None) -> Packets:
        """Return the packets that the port forward accepts by itself, or a rule `after` one does.

        Live lists count as empty, unless `rule` has one.
        """
        model = self._asked.model
        found = []
        for origin, share in model.accepted.among(packets & model.passed):
            number = rule_number(origin)
            if number is None or (after is not None and number > after):
                found.append(share)
        passing = model.space.union(found)
        is_live = self._named.live_lists([*(rule.source or ()), *(rule.except_source or ())])
        return passing if is_live else model.space.unlisted(passing)

    def _family_note(self, rule: Rule) -> str:
        """Return further advice if a port forward would be invalid with a rule's `source`."""
        unused = {target.address.version for target in self._dnat.to} - families_of(rule.source)
        return f", and remove its IPv{unused.pop()} targets" if unused else ""

    def _means_public_address(self, rule: Rule, public: Packets) -> bool:
        """Return True if a rule seems to be written for the address before the translation."""
        if not rule.all_services and not refuses(rule):
            return False
        if rule.destination:
            return self._names(rule, self._public_addresses())
        # A rule for ssh, or for all clients, is meant for the gateways' own addresses.
        is_limit = selects_clients(rule) or drops_excess(rule)
        names_port = any(ports for _, ports in self._dnat.traffic)
        names_port &= (public & ~self._asked.before_nat.served(_SSH)).satisfiable()
        return "self" in rule.to and is_limit and names_port and self._from_zone != self._to_zone

    def _public_addresses(self) -> Ranges:
        """Return the addresses of the target's IP version that the port forward translates."""
        site = self._asked.site
        dnat = self._dnat
        vips = dnat.vip or site.vips_on(public_places(site.policy, site.cluster, dnat))
        listed = self._asked.traffic.addresses(dnat.destination or ())
        return common(listed or of_values(map(int, vips)), FAMILIES[self._target.address.version])

    def _names_other_family(self, rule: Rule) -> bool:
        """Return True if a rule's destination has only targets of the other IP version."""
        listed = self._asked.traffic.addresses(rule.destination or ())
        if common(listed, FAMILIES[self._target.address.version]):
            return False
        return self._names(rule, of_values(int(target.address) for target in self._dnat.to))

    def _names(self, rule: Rule, addresses: Ranges) -> bool:
        """Return True if a rule's destination has one of some addresses, not just its network."""
        listed = self._asked.traffic.addresses(rule.destination or ())
        hosts = tuple((first, last) for first, last in listed if last - first < _FEW_HOSTS)
        return bool(common(hosts, addresses))

    def _packets_for(self, rule: Rule) -> Packets:
        """Return the packets. A server behind a router is taken to be in a rule's zone."""
        zones = [zone for zone in rule.to if zone not in ("self", self._from_zone)]
        if self._is_routed and zones:
            return self.packets & self._named.zones("destination", zones[:1])
        return self.packets

    def _to_server(self, rule: Rule) -> Packets:
        """Return the packets whose translated destination a rule matches, with its zone."""
        addresses = self._asked.space.unlisted(self._named.addresses("destination", rule))
        return addresses & self._named.zones("destination", rule.to)

    def _translated_keys(self) -> str:
        """Return the keys with which a rule matches the port forward's translated packets."""
        targets = self._dnat.to
        zones = yaml_list(_target_zone(self._asked, target) for target in targets)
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


def diverted_services(asked: Asked) -> Iterator[Gap]:
    """Yield a gap for each hairpin forward that takes a port from the gateway's own service.

    Without `vip`, a port forward translates the VIPs of all segments in `on`.
    """
    site = asked.site
    for index, dnat in enabled(site.policy.nat.dnat):
        if dnat.vip or dnat.destination or len(dnat.on) == 1:
            continue
        if any(_target_zone(asked, target) == "self" for target in dnat.to):
            continue
        path = f"nat.dnat.{index}"
        outside = _outside_places(site, dnat)
        families = {target.address.version for target in dnat.to}
        public = [vip for vip in site.vips_on(outside) if vip.version in families]
        for place in filter(site.has, dnat.on if public else ()):
            if place not in outside and (taken := _own_service(asked, path, place)):
                yield Gap(
                    (path,),
                    f"{path} also forwards {taken}: to forward only the public "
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


def _own_service(asked: Asked, path: str, place: str) -> str | None:
    """Describe a port of a segment's VIP that a port forward takes although a rule opens it."""
    space = asked.space
    packets = space.union(asked.model.run.translated_by.get(path, ()))
    packets &= asked.anybody("source", place) & space.services(union(map(of_ports, TRANSPORTS)))
    packets &= space.addresses("destination", of_values(map(int, asked.site.vips_on([place]))))
    rules = (
        (number, rule)
        for number, rule in enabled(asked.policy.rules)
        if "self" in rule.to and place in asked.traffic.places(rule.from_)
    )
    for origin, share in asked.before_nat.first_matches(rules).among(packets):
        if not asked.policy.rules[rule_number(origin) or 0].all_services:
            share &= space.services(_USUAL_OWN_PORTS)
        if share.satisfiable():
            sample, _ = asked.model.example(share)
            number, port = divmod(sample.service, 65536)
            protocol = next(name for name in TRANSPORTS if IP_PROTOCOLS[name] == number)
            return (
                f"{protocol} port {port} of {address_of(sample.destination)} on {place}, where "
                f"{origin} accepts it for the gateway itself"
            )
    return None
