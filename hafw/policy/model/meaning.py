"""Say in a policy's own names what it lets through, and what a change of it means. Shell."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from itertools import islice
from typing import Any, Literal

import msgspec

from hafw.base.errors import RefusedError
from hafw.base.flow import IPPROTO_ICMP, IPPROTO_ICMPV6
from hafw.config.model import ClusterConfig
from hafw.policy.model.gateway import Deciders, GatewayModel, gateway_models
from hafw.policy.model.interpreter import BUILT_IN, NO_RULE
from hafw.policy.model.matches import SIDES, Side
from hafw.policy.model.named import Named
from hafw.policy.model.space import Packets, Space, within_budget
from hafw.policy.model.state import ICMP_REQUESTS
from hafw.policy.schema.addresses import address_text, mac_text, parse_range
from hafw.policy.schema.fields import IP_PROTOCOLS
from hafw.policy.schema.hours import times_text
from hafw.policy.schema.model import Policy
from hafw.policy.testing.ranges import FAMILIES, Ranges, common, of_ports, union, without
from hafw.policy.testing.traffic import GATEWAYS
from hafw.policy.timetable import ALWAYS
from hafw.policy.trace.packets import TTL, WITH_PORTS

_SHOWN_MAX = 3
_NAMES = {number: name for name, number in IP_PROTOCOLS.items()} | {1: "icmp", 58: "icmpv6"}
_ICMP = union([of_ports(IPPROTO_ICMP), of_ports(IPPROTO_ICMPV6)])

Verdict = Literal["accepted", "refused", "redirected"]


class Passage(msgspec.Struct, frozen=True, rename={"from_": "from"}):
    """Some connections between two zones, and the entry that decides about them.

    `services` are the ports before NAT. An empty `sources` or `destinations` means all hosts.
    Without `certain`, the verdict depends on a limit, a live list or the like. `times` are the
    days and hours, or empty for all.
    """

    from_: str
    to: str
    services: str
    sources: str
    destinations: str
    verdict: Verdict
    rule: str
    certain: bool
    times: str = ""

    @property
    def text(self) -> str:
        """The sentence for a passage that is new."""
        origin = f"{self.from_} ({self.sources})" if self.sources else self.from_
        target = f"{self.to} ({self.destinations})" if self.destinations else self.to
        verb = "is now" if self.certain else "may now be"
        what = f"{self.services}, {self.times}" if self.times else self.services
        return f"{origin} to {target}, {what}, {verb} {self.verdict} ({self.rule})"


def changed_passages(
    old: tuple[Policy, ClusterConfig], new: tuple[Policy, ClusterConfig]
) -> list[Passage]:
    """Return what a change newly accepts, refuses or sends to another server.

    Raises HafwError if that cannot be known.
    """
    zones = [policy.time_zone for policy, _ in (old, new) if policy.timed_rules]
    if len(set(zones)) > 1:
        raise RefusedError(f"all hours move from the time zone {zones[0]} to {zones[1]}")
    with within_budget():
        space = Space()
        before, after = gateway_models(*old, space), gateway_models(*new, space)
        if [m.network.entries for m in before] != [m.network.entries for m in after]:
            raise RefusedError("the segments or devices change too")
        found = (row for pair in zip(before, after, strict=True) for row in _changes(*pair))
        return list(dict.fromkeys(found))


def meaning_rows(
    old: tuple[Policy, ClusterConfig], new: tuple[Policy, ClusterConfig]
) -> list[dict[str, Any]]:
    """Return `changed_passages` for JSON, each with its `text`. Raises HafwError."""
    return [msgspec.to_builtins(row) | {"text": row.text} for row in changed_passages(old, new)]


def _changes(old: GatewayModel, new: GatewayModel) -> Iterator[Passage]:
    """Yield the differences between two models of one gateway."""
    space = new.space
    before, after = _Words(old), _Words(new)
    gained = new.passed & ~old.passed & after.hosts
    yield from after.passages(gained, new.accepted, "accepted")
    lost = old.passed & ~new.passed & before.hosts
    yield from before.passages(lost, new.refused, "refused")
    same = space.all
    for name, family in (("destination4", 4), ("destination6", 6), ("port", 0)):
        register = new.run.state.registers[name]
        equal = space.union(
            where & register.matching(partial(space.equal, bits))
            for where, bits in old.run.state.registers[name].value.numbers()
        )
        same &= equal | ~space.family.get(family, space.all)
    moved = old.passed & new.passed & ~same & after.hosts
    yield from after.passages(moved, new.accepted, "redirected")


def passages_to(policy: Policy, cluster: ClusterConfig, target: str) -> list[Passage]:
    """Return what can reach a zone, or an address, network or range. Raises HafwError."""
    addresses: Ranges = ()
    if target not in (*policy.zones, "self", "any"):
        try:
            addresses = (parse_range(target)[1],)
        except ValueError:
            zones = ", ".join([*policy.zones, "self"])
            raise RefusedError(f"{target} is neither an address nor one of {zones}") from None
    found: list[Passage] = []
    with within_budget():
        for model in gateway_models(policy, cluster):
            words = _Words(model)
            if addresses:
                packets = words.named.addressed("destination", addresses)
            else:
                packets = words.named.zones("destination", [target])
            packets &= model.passed & words.hosts & ~model.accepted.of(BUILT_IN)
            found += words.passages(packets, model.accepted, "accepted")
    return list(dict.fromkeys(found))


class _Words:
    """The description of sets of packets, by the zones and routes of one model."""

    def __init__(self, model: GatewayModel) -> None:
        self._model = model
        self._space = space = model.space
        self.named = Named(model)
        senders, receivers = (space.union(self.named.plausible(side)) for side in SIDES)
        self._flows = ~space.services(without(_ICMP, ICMP_REQUESTS))
        self.hosts = senders & receivers & self.named.between_places() & self._flows
        """The first packets of the connections between the hosts that the site really has."""
        zones = model.site.policy.zones
        self._zones = {zone: [p for p in zones[zone] if p in self.named.places] for zone in zones}
        zoned = {place for places in zones.values() for place in places}
        self._zones |= {place: [place] for place in model.network.places if place not in zoned}
        self._zones["self"] = [GATEWAYS]

    def passages(self, packets: Packets, rules: Deciders, verdict: Verdict) -> Iterator[Passage]:
        """Yield a row for each rule and pair of zones that have some of these packets."""
        space = self._space
        for origin, share in rules.among(packets):
            rule = "no rule accepts it" if origin in (NO_RULE, BUILT_IN) else origin
            if origin == BUILT_IN and verdict != "refused":
                rule = "a rule of hafw"
            for sender in self._zones:
                if not (sent := share & self._zone("source", sender)).satisfiable():
                    continue
                for receiver in self._zones:
                    for times, part in self._by_time(sent & self._zone("destination", receiver)):
                        space.check_time()
                        passage = self._passage(part, sender, receiver, verdict, rule)
                        yield msgspec.structs.replace(passage, times=times)

    def _by_time(self, packets: Packets) -> Iterator[tuple[str, Packets]]:
        """Yield the words for some times, and the packets that a set has at just those times."""
        space = self._space
        if not packets.satisfiable():
            return
        time = space.variables("time")
        if packets == packets.exists(time) & space.within(space.bits["time"], ALWAYS):
            yield "", packets
            return
        others = space.variables(*(space.bits.keys() - {"time"}))
        while packets.satisfiable():
            first, _ = next(space.values(packets, "time"))
            at_first = (packets & space.field("time", first)).exists(time)
            alike = ~space.possibly(packets ^ at_first).exists(others)
            yield times_text(tuple(space.values(alike, "time"))), packets & alike
            packets &= ~alike

    def _zone(self, side: Side, zone: str) -> Packets:
        """Return the packets from or to a zone, or a place that is in none."""
        return self._space.union(self.named.at(side, place) for place in self._zones[zone])

    def _passage(
        self, packets: Packets, sender: str, receiver: str, verdict: Verdict, rule: str
    ) -> Passage:
        """Describe the packets of one rule between two zones."""
        space = self._space
        sure = space.surely(packets)
        certain = sure.satisfiable()
        packets = sure if certain else space.possibly(packets)
        if (usual := packets & space.field("ttl", TTL)).satisfiable():
            packets = usual
        way = self.hosts & self._zone("source", sender) & self._zone("destination", receiver)
        way = space.possibly(way) & (packets | ~space.possibly(self._model.run.state.translated))
        sources, destinations = (self._hosts(side, packets, way) for side in SIDES)
        services = self._services(packets)
        return Passage(sender, receiver, services, sources, destinations, verdict, rule, certain)

    def _hosts(self, side: Side, packets: Packets, way: Packets) -> str:
        """Return the addresses and MACs of some packets, or "" if they have all of a way's."""
        space = self._space
        parts = []
        is_whole = True
        for family in FAMILIES:
            name = f"{side}{family}"
            others = space.variables(*(space.bits.keys() - {name}))
            some = packets & space.family[family]
            missing = (way & space.family[family]).exists(others)
            if (missing & ~some.exists(others)).satisfiable():
                is_whole = False
                spans = list(islice(space.values(some, name), _SHOWN_MAX + 1))
                parts += [_span(span, partial(address_text, family=family)) for span in spans]
            elif some.satisfiable():
                parts.append(f"all of IPv{family}")
        parts = [] if is_whole else parts
        if side == "source":
            macs = list(islice(space.values(packets, "mac"), _SHOWN_MAX + 1))
            if all(first == last for first, last in macs):
                parts += [mac_text(first) for first, _ in macs]
            elif macs != [(0, 2**48 - 1)]:
                parts.append("not all MACs")
        return _some(parts)

    def _services(self, packets: Packets) -> str:
        """Return the protocols and ports of some packets."""
        space = self._space
        own = packets.exists(space.variables(*(space.bits.keys() - {"protocol", "port"})))
        families = [family for family in space.family.values() if (packets & family).satisfiable()]
        possible = self._model.network.first_packets & self._flows & space.union(families)
        rest = tuple(islice(space.values(possible & ~own, "protocol", "port"), 100))
        if not rest:
            return "all services"
        spans = tuple(islice(space.values(own, "protocol", "port"), 100))
        if len(_protocols(spans)) > len(_protocols(rest)):
            return f"all services except {_service_words(rest)}"
        return _service_words(spans)


def _protocols(services: Ranges) -> list[int]:
    """Return the protocols that have a part in a set of services."""
    numbers = (n for first, last in services for n in range(first >> 16, (last >> 16) + 1))
    return list(dict.fromkeys(numbers))


def _service_words(services: Ranges) -> str:
    """Return a set of services in words, such as ``tcp 80, 443, udp 53``."""
    parts = []
    for protocol in _protocols(services):
        name = _NAMES.get(protocol, f"protocol {protocol}")
        spans = [(a & 0xFFFF, b & 0xFFFF) for a, b in common(services, of_ports(protocol))]
        is_numbered = protocol in (*WITH_PORTS, IPPROTO_ICMP, IPPROTO_ICMPV6)
        if is_numbered and spans not in ([(0, 65535)], [(1, 65535)]):
            name += " " + _some([_span(span, str) for span in spans])
        parts.append(name)
    return _some(parts, 2 * _SHOWN_MAX)


def _span(span: tuple[int, int], text: Callable[[int], str]) -> str:
    """Return one value, or a range as the policy writes it."""
    return "-".join(map(text, dict.fromkeys(span)))


def _some(parts: list[str], count: int = _SHOWN_MAX) -> str:
    """Join the first parts of a list that may be incomplete."""
    return ", ".join(parts[:count]) + (" and more" if parts[count:] else "")
