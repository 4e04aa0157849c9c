"""Find sample packets that rules match, and the rule that decides about each. Pure.

A check that warns only when it has a packet which passes stays silent if another rule closes the
gap. Live lists count with their fixed entries only, and nft files are not evaluated. A sample
comes from a host whose MAC the policy does not name.
"""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable, Iterator, Sequence
from functools import cache, cached_property
from ipaddress import ip_network
from operator import itemgetter
from typing import NamedTuple

from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.lint.shadowed import Services, named_service_resolver
from hafw.policy.schema.addresses import AddressList, Entry, Range, list_of, union_of
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Rule

STEPS_MAX = 200_000
"""Maximum number of comparisons in one check. Later findings are omitted."""
UNDECLARED = ""
"""The zone and the place of an interface that cluster.yaml does not declare."""
EVERYTHING = list_of([ip_network("0.0.0.0/0"), ip_network("::/0")])
_PUBLIC = list_of([ip_network("64.0.0.0/3"), ip_network("2400::/6")])
"""Addresses of ordinary Internet hosts, which no list of private or reserved networks has."""

Entries = Sequence[Entry] | None
Port = tuple[str, int]
"""A key of `Services` and a destination port, which is 0 for a protocol without ports."""


class StepsExhaustedError(Exception):
    """Ends a check that has made `STEPS_MAX` comparisons."""


class SamplePacket(NamedTuple):
    """The first packet of a flow, as the filter rules see it."""

    from_zone: str
    to_zone: str
    family: int
    source: int
    destination: int
    port: Port


def next_range(ranges: Sequence[Range], address: int) -> Range | None:
    """Return the range that contains an address, or else the next higher range, or None."""
    index = bisect_left(ranges, address, key=itemgetter(1))
    return ranges[index] if index < len(ranges) else None


def range_around(ranges: Sequence[Range], address: int) -> Range | None:
    """Return the range that contains an address, or None."""
    found = next_range(ranges, address)
    return found if found and found[0] <= address else None


def overlaps(ranges: Sequence[Range], others: Sequence[Range]) -> bool:
    """Return True if two sorted lists of ranges have a number in common."""
    for first, last in others:
        found = next_range(ranges, first)
        if found and found[0] <= last:
            return True
    return False


def refuses(rule: Rule) -> bool:
    """Return True if a rule drops or rejects."""
    return rule.action in ("drop", "reject")


def matches_zones(rule: Rule, from_zone: str, to_zone: str) -> bool:
    """Return True if a rule's `from` and `to` match packets between two zones."""
    if UNDECLARED in (from_zone, to_zone):
        return "any" in rule.from_ and "any" in rule.to
    if from_zone not in rule.from_ and "any" not in rule.from_:
        return False
    return to_zone in rule.to or (to_zone != "self" and "any" in rule.to)


def yaml_list(values: Iterable[object]) -> str:
    """Format names or addresses as a list that can be pasted into policy.yaml."""
    texts = dict.fromkeys(map(str, values))
    return "[" + ", ".join(f'"{text}"' if ":" in text else text for text in texts) + "]"


def has_port(services: Services, port: Port) -> bool:
    """Return True if services match a port."""
    if services is None:
        return True
    ranges = services.get(port[0])
    return ranges is not None and (not ranges or range_around(ranges, port[1]) is not None)


def _overlap(services: Services, others: Services) -> bool:
    """Return True if some packet belongs to both sets of services."""
    if services is None or others is None:
        return True
    for key in services.keys() & others.keys():
        if not services[key] or overlaps(services[key], others[key]):
            return True
    return False


class RuleSampler:
    """A bounded search of one gateway's filter rules. Its methods raise StepsExhaustedError."""

    def __init__(self, site: GatewayView) -> None:
        self.site = site
        self._steps = 0
        self._live_lists = frozenset({*site.policy.live_lists, *site.lists.host_sets})
        self._services = named_service_resolver(site.policy)
        self._addresses: dict[int, AddressList] = {}
        """The contents of each address condition, by its `id()` in the policy."""
        self._rule_services: dict[int, tuple[Rule, Services]] = {}
        """The services of each rule by its `id()`, which stays unique while the rule is held."""
        self._union_of_lists = cache(self._join_lists)
        self.rules_between = cache(self._find_rules_between)

    def spend(self, steps: int = 1) -> None:
        """Count work against `STEPS_MAX`."""
        if self._steps > STEPS_MAX:
            raise StepsExhaustedError
        self._steps += steps

    def zone_of(self, place: str | None) -> str:
        """Return the zone of a segment or device, or `any` if it has none."""
        return self._zones.get(place, "any")

    @cached_property
    def _zones(self) -> dict[str | None, str]:
        """The zone of each place that has one."""
        zones: dict[str | None, str] = {"self": "self", UNDECLARED: UNDECLARED}
        for zone, places in self.site.policy.zones.items():
            zones.update(dict.fromkeys(places, zone))
        return zones

    @cached_property
    def networks(self) -> dict[str, AddressList]:
        """The addresses of each segment."""
        return {segment: list_of(self.site.networks(segment)) for segment in self.site.segments}

    @cached_property
    def _remote(self) -> list[AddressList]:
        """The addresses outside all segments: first some public ones, then all."""
        local = union_of(self.networks.values())
        return [_PUBLIC.without(local), EVERYTHING.without(local)]

    def hosts(self, place: str, family: int) -> list[Range]:
        """Return the addresses that hosts behind a place may have, the most typical first."""
        if place == "self":
            return list(EVERYTHING.of(family))
        found = list(self.networks.get(place, AddressList()).of(family))
        for addresses in self._remote:
            found += addresses.of(family)
        return found

    def ranges(self, entries: Sequence[Entry], family: int) -> Sequence[Range]:
        """Return the addresses of one IP version in a condition of the policy."""
        if id(entries) not in self._addresses:
            names = frozenset(entry for entry in entries if isinstance(entry, str))
            found = self._union_of_lists(names)
            if networks := [entry for entry in entries if not isinstance(entry, str)]:
                self.spend(20 + found.count // 4)
                found = union_of([found, list_of(networks)]) if names else list_of(networks)
            self._addresses[id(entries)] = found
        return self._addresses[id(entries)].of(family)

    def possible(self, entries: Entries) -> Entries:
        """Return a condition, or None if a live list or a MAC lets it match any address."""
        if self.site.policy.macs_in(entries):
            return None
        return entries if self._live_lists.isdisjoint(entries or ()) else None

    def _join_lists(self, names: frozenset[str]) -> AddressList:
        """Return the addresses of some named lists."""
        return union_of(self.site.policy.listed(name) for name in names)

    def addresses(
        self,
        hosts: Iterable[Range],
        family: int,
        only: Iterable[Entries],
        excepted: Iterable[Entries],
    ) -> Iterator[int]:
        """Yield from each range of `hosts` the first address that meets all given conditions."""
        required = [self.ranges(entries, family) for entries in only if entries]
        forbidden = [self.ranges(entries, family) for entries in excepted if entries]
        for address, last in hosts:
            while address <= last:
                self.spend(2)
                tried = address
                for ranges in required:
                    found = next_range(ranges, address)
                    address = max(address, found[0] if found else last + 1)
                for ranges in forbidden:
                    if found := range_around(ranges, address):
                        address = found[1] + 1
                if address == tried:
                    yield address
                    break

    def services(self, rule: Rule) -> Services:
        """Return the services that a rule names."""
        if id(rule) not in self._rule_services:
            self.spend(20)
            self._rule_services[id(rule)] = rule, self._services(rule.all_services)
        return self._rule_services[id(rule)][1]

    def ports(self, rules: Sequence[Rule], wanted: Services = None) -> list[Port]:
        """Return samples of the `wanted` ports that all of the rules match."""
        if not _overlap(self.services(rules[0]), wanted):
            return []
        candidates: list[Port] = [("tcp", 65535), ("udp", 65535)]
        for services in (wanted, *(self.services(rule) for rule in rules)):
            for key, ranges in (services or {}).items():
                candidates += [(key, first) for first, _ in ranges or [(0, 0)]]
        self.spend(10 + 2 * len(candidates))
        return [
            port
            for port in dict.fromkeys(candidates)
            if has_port(wanted, port) and all(self.matches_port(rule, port) for rule in rules)
        ]

    def matches_port(self, rule: Rule, port: Port) -> bool:
        """Return True if a rule's services match a port."""
        if rule.except_services and has_port(self._services(rule.except_services), port):
            return False
        return has_port(self.services(rule), port)

    def matches_destination(self, rule: Rule, family: int, address: int) -> bool:
        """Return True if a rule's destination conditions match an address."""
        return self._admits(rule.destination, rule.except_destination, family, address)

    def _admits(self, only: Entries, excepted: Entries, family: int, address: int) -> bool:
        """Return True if an address meets a condition and its exception."""
        if only and not range_around(self.ranges(only, family), address):
            return False
        return not (excepted and range_around(self.ranges(excepted, family), address))

    def _find_rules_between(self, from_zone: str, to_zone: str) -> list[tuple[int, Rule]]:
        """Return the rules that may decide about packets between two zones, with their numbers."""
        self.spend(len(self.site.policy.rules) // 4)
        return [
            (number, rule)
            for number, rule in enabled(self.site.policy.rules)
            if matches_zones(rule, from_zone, to_zone) and rule.action != "continue"
        ]

    def deciding_rule(self, packet: SamplePacket, assumed: Rule | None = None) -> int | None:
        """Return the number of the first rule that is sure to match a packet, or None.

        The further conditions of the rule `assumed`, such as its `limit`, count as met.
        """
        for number, rule in self.rules_between(packet.from_zone, packet.to_zone):
            self.spend(2)
            if (
                self.matches_port(rule, packet.port)
                and self.matches_destination(rule, packet.family, packet.destination)
                and self._admits(rule.source, rule.except_source, packet.family, packet.source)
                and (rule is assumed or not rule.is_conditional)
            ):
                return number
        return None
