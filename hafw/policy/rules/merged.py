"""Like rules as one map, so that a first packet costs the same with 10,000 of them as with 10.
Part of table hafw_policy. Pure.

Theory of operation: a rule that only accepts or drops some addresses and ports is a few *entries*,
one for each source, destination and port. An entry has a `Shape`: zones, family, prefix lengths,
protocol. Entries of one shape are keys of one hash, of which the first counts.

A row of such rules becomes a row of maps. An entry joins the last map of its shape, and so moves
ahead of the maps behind that one. It may if none of these could say otherwise of one of its
packets; else it begins a new map. So every packet gets the verdict that the file's order gives it.
Where two rules with the same verdict match, either may count it.

An element has its rule's counter and comment. A map of few entries is written out as rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache
from itertools import groupby, product
from typing import Any, NamedTuple

from hafw.policy.file.addresses import Entry, address_text
from hafw.policy.file.model import PLAIN_KEYS, Rule
from hafw.policy.rules.rule import comment_of, write_rule
from hafw.policy.tables.expressions import (
    ACCEPT,
    COMMENT_BYTES_MAX,
    DROP,
    Expression,
    TableWriter,
    count,
    cut_bytes,
    ports_in,
)
from hafw.policy.tables.matches import TRANSPORTS
from hafw.policy.tables.site import Site
from hafw.policy.tables.ways import rule_ways

ROW_MIN = 16
"""Fewer rules stay as they are, and are read more easily."""
MAP_MIN = 8
"""Entries."""
ENTRIES_MAX = 64
"""Of one rule."""
SHAPES_MAX = 256
"""Maps that take entries at a time."""
MAPS_MAX = 1024
"""The kernel finds a set by looking through all of them."""

_VERDICTS = {"accept": ACCEPT, "drop": DROP}
_ANYBODY = [(0, 0, "")]
Ports = tuple[int, int] | None
Key = tuple[str, str, int]
"""Source, destination and port; what the shape does not ask for is empty."""


class Shape(NamedTuple):
    from_: tuple[str, ...]
    to: tuple[str, ...]
    family: int
    source_length: int
    destination_length: int
    protocol: str
    ports: Ports
    """A range. A single port is a part of the key."""

    def meets(self, other: Shape) -> bool:
        """Whether one packet may have both. What is for another gateway is in a zone, too."""
        return (
            self.family == other.family
            and (self.protocol == other.protocol or not (self.protocol and other.protocol))
            and all(
                not {*ours}.isdisjoint(its) or not {"any", "self"}.isdisjoint((*ours, *its))
                for ours, its in ((self.from_, other.from_), (self.to, other.to))
            )
        )


@dataclass(slots=True)
class _Map:
    shape: Shape
    place: int
    entries: dict[Key, int] = field(default_factory=dict)
    """The number of each one's rule."""
    actions: set[str] = field(default_factory=set)
    barred: set[str] = field(default_factory=set)
    """Actions that a map behind it may contradict."""


def write_rules(table: TableWriter, site: Site, *, merged: bool) -> None:
    rules, names = site.policy.rules, (f"rules_map_{n}" for n in range(MAPS_MAX))
    reader = _Entries(site)
    entries = [reader.of(rule) if merged and len(rules) >= ROW_MIN else [] for rule in rules]
    for plain, found in groupby(range(len(rules)), key=lambda number: bool(entries[number])):
        row = list(found)
        if plain and len(row) >= ROW_MIN:
            for made in _maps([(n, rules[n].action, entries[n]) for n in row]):
                _write(
                    table, site, made, next(names, None) if len(made.entries) >= MAP_MIN else None
                )
        else:
            for number in row:
                write_rule(table, site, number, rules[number])


class _Entries:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._ports = cache(self._read_ports)
        self._shape = cache(Shape)

    def of(self, rule: Rule) -> list[tuple[Shape, Key]]:
        """None of a rule that stays by itself."""
        if rule.action not in _VERDICTS or not rule.model_fields_set <= PLAIN_KEYS:
            return []
        sources, destinations = _networks(rule.source), _networks(rule.destination)
        ports = self._ports(*rule.services or ())
        if len(sources) * len(destinations) * len(ports) > ENTRIES_MAX or sources is destinations:
            return []
        zones = tuple(rule.from_), tuple(rule.to)
        return [
            (
                self._shape(*zones, family or other, bits, other_bits, protocol, span),
                (source, destination, port),
            )
            for (family, bits, source), (other, other_bits, destination), (
                protocol,
                span,
                port,
            ) in product(sources, destinations, ports)
            if family == other or not (family and other)
        ]

    def _read_ports(self, *names: str) -> list[tuple[str, Ports, int]]:
        if not names:
            return [("", None, 0)]
        services = [self._site.service(name) for name in names]
        if any(kind not in TRANSPORTS for service in services for kind in service.given):
            return []
        return [
            (protocol, None, first) if first == last else (protocol, (first, last), 0)
            for service in services
            for protocol in service.given
            for first, last in getattr(service, protocol)
        ]


def _networks(entries: Sequence[Entry] | None) -> list[tuple[int, int, str]]:
    """Family, prefix length and address; none if there is a named list."""
    if entries is None:
        return _ANYBODY
    found = []
    for net in entries:
        if isinstance(net, str) or not net.prefixlen or len(found) > ENTRIES_MAX:
            return []
        found.append(
            (net.version, net.prefixlen, address_text(int(net.network_address), net.version))
        )
    return found


def _maps(row: Sequence[tuple[int, str, list[tuple[Shape, Key]]]]) -> list[_Map]:
    maps: list[_Map] = []
    last: dict[Shape, _Map] = {}
    meets = cache(Shape.meets)
    for number, action, entries in row:
        for shape, key in entries:
            made = last.pop(shape, None)
            if made is None or action in made.barred:
                maps.append(made := _Map(shape, len(maps)))
            if action not in made.actions:
                made.actions.add(action)
                for ahead in last.values():
                    if ahead.place < made.place and meets(shape, ahead.shape):
                        ahead.barred.add("drop" if action == "accept" else "accept")
            made.entries.setdefault(key, number)
            last[shape] = made
            if len(last) > SHAPES_MAX:
                del last[next(iter(last))]
    return maps


def _write(table: TableWriter, site: Site, made: _Map, name: str | None) -> None:
    """As rules, if it gets no name."""
    shape, rules = made.shape, site.policy.rules
    asked = list(_asked(shape))
    ports = ports_in(shape.protocol, "dport", [shape.ports]) if shape.ports else None
    first = next(iter(made.entries.values()))
    ways = [
        (c, way) for c, way, only in rule_ways(site, rules[first]) if only in (None, shape.family)
    ]
    elements = []
    for key, number in made.entries.items():
        rule, values = rules[number], [value for value in key if value]
        verdict, comment = _VERDICTS[rule.action], comment_of(number, rule)
        if name is None:
            matches = [
                {"match": {"op": "==", "left": left, "right": value}}
                for (left, _), value in zip(asked, values, strict=True)
            ]
            for chain, way in ways:
                table.rule(
                    chain,
                    *way,
                    *matches,
                    ports,
                    count() if rule.counter else None,
                    verdict,
                    comment=comment,
                )
        else:
            comment = cut_bytes(comment, COMMENT_BYTES_MAX) if rule.comment else comment
            elements.append([{"elem": {"val": _joined(values), "comment": comment}}, verdict])
    if name is not None:
        table.verdict_map(name, [of for _, of in asked], elements)
        look = {"vmap": {"key": _joined([left for left, _ in asked]), "data": f"@{name}"}}
        for chain, way in ways:
            table.rule(chain, *way, ports, look, comment=f"rules.{first} and its like")


def _joined(parts: list[Any]) -> Any:
    return parts[0] if len(parts) == 1 else {"concat": parts}


def _asked(shape: Shape) -> Iterator[tuple[Expression, str]]:
    """The parts of a key in a packet, and their types."""
    protocol, bits = ("ip", 32) if shape.family == 4 else ("ip6", 128)
    for name, length in (("saddr", shape.source_length), ("daddr", shape.destination_length)):
        address: Expression = {"payload": {"protocol": protocol, "field": name}}
        if 0 < length < bits:
            address = {
                "&": [address, address_text((1 << bits) - (1 << bits - length), shape.family)]
            }
        if length:
            yield address, f"ipv{shape.family}_addr"
    if shape.protocol and not shape.ports:
        yield {"payload": {"protocol": shape.protocol, "field": "dport"}}, "inet_service"
