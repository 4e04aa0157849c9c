"""Like rules as one map, so that a first packet costs the same with 10,000 of them as with 10.
Part of table hafw_policy. Pure.

Theory of operation: a rule that only decides about some addresses and services is a few
*entries*, one for each source, destination and port. An entry has a `Shape`: zones, family, prefix
lengths, protocol. Entries of one shape are keys of one hash, of which the first counts.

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

from msgspec.json import decode, encode

from hafw.policy.file.addresses import Entry, address_text
from hafw.policy.file.model import PLAIN_KEYS, Rule
from hafw.policy.rules.rule import comment_of, rejecting_chain, write_rule
from hafw.policy.tables.expressions import (
    COMMENT_BYTES_MAX,
    DROP,
    Expression,
    TableWriter,
    count,
    cut_bytes,
    goto,
    ports_in,
)
from hafw.policy.tables.matches import service_matches
from hafw.policy.tables.site import Site
from hafw.policy.tables.sync_classes import accept_as
from hafw.policy.tables.ways import ROUTED, rule_ways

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

_KEYS = PLAIN_KEYS | {"sync", "source_ports", "log"}
_REJECTED = "rules_reject"
_ANYBODY = [(0, 0, "")]
Key = tuple[str, str, int]
"""Source, destination and port; what the shape does not ask for is empty."""


class Shape(NamedTuple):
    from_: tuple[str, ...]
    to: tuple[str, ...]
    family: int
    source_length: int
    destination_length: int
    protocol: str
    by_port: bool
    """A single destination port is a part of the key."""
    rest: bytes
    """Other conditions, as JSON."""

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
    behind: set[str] = field(default_factory=set)
    """Actions of later maps that its packets may meet."""


def write_rules(table: TableWriter, site: Site, *, merged: bool) -> None:
    rules, names = site.policy.rules, (f"rules_map_{n}" for n in range(MAPS_MAX))
    reader = _Entries(site)
    entries = [reader.of(rule) if merged and len(rules) >= ROW_MIN else [] for rule in rules]
    if any(found and rule.action == "reject" for rule, found in zip(rules, entries, strict=True)):
        rejecting_chain(table, site, _REJECTED)
    before = table.rules
    for plain, found in groupby(range(len(rules)), key=lambda number: bool(entries[number])):
        row = list(found)
        if plain and len(row) >= ROW_MIN:
            for made in _maps([(n, rules[n].action + rules[n].sync, entries[n]) for n in row]):
                _write(
                    table, site, made, next(names, None) if len(made.entries) >= MAP_MIN else None
                )
        else:
            for number in row:
                write_rule(table, site, number, rules[number])
    table.in_pieces(before, ("forward", "input", ROUTED, "output"))


class _Entries:
    def __init__(self, site: Site) -> None:
        self._site = site
        self._ports = cache(self._read_ports)
        self._shape = cache(Shape)

    def of(self, rule: Rule) -> list[tuple[Shape, Key]]:
        """None of a rule that stays by itself."""
        if rule.action == "continue" or rule.log or not rule.model_fields_set <= _KEYS:
            return []
        sources, destinations = _networks(rule.source), _networks(rule.destination)
        ports = self._ports(tuple(rule.services or ()), tuple(rule.source_ports or ()))
        if len(sources) * len(destinations) * len(ports) > ENTRIES_MAX or sources is destinations:
            return []
        zones = tuple(rule.from_), tuple(rule.to)
        found = []
        for (one, bits, source), (other, other_bits, destination) in product(
            sources, destinations
        ):
            family = one or other
            for only, protocol, port, rest in ports if other in (0, family) else ():
                if only in (None, family):
                    shape = self._shape(*zones, family, bits, other_bits, protocol, port > 0, rest)
                    found.append((shape, (source, destination, port)))
        return found

    def _read_ports(
        self, names: Sequence[str], sent_from: Sequence[tuple[int, int]]
    ) -> list[tuple[int | None, str, int, bytes]]:
        """Family, protocol, single port and the rest."""
        found = []
        for family, matches in service_matches(self._site, names or None, [*sent_from] or None):
            said = matches[-1]["match"]["left"].get("payload", {}) if matches else {}
            protocol = said.get("protocol", "")
            if said.get("field") != "dport":
                found.append((family, protocol, 0, encode(matches)))
                continue
            for low, high in (p for n in names for p in getattr(self._site.service(n), protocol)):
                span = [ports_in(protocol, "dport", [(low, high)])] if low < high else []
                found.append((family, protocol, 0 if span else low, encode(matches[:-1] + span)))
        return found


def _networks(entries: Sequence[Entry] | None) -> list[tuple[int, int, str]]:
    """Family, prefix length and address; none if there is a named list."""
    if entries is None:
        return _ANYBODY
    found: list[tuple[int, int, str]] = []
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
            if made is None or not made.behind <= {action}:
                maps.append(made := _Map(shape, len(maps)))
            if action not in made.actions:
                made.actions.add(action)
                for ahead in last.values():
                    if ahead.place < made.place and meets(shape, ahead.shape):
                        ahead.behind.add(action)
            made.entries.setdefault(key, number)
            last[shape] = made
            if len(last) > SHAPES_MAX:
                del last[next(iter(last))]
    return maps


def _write(table: TableWriter, site: Site, made: _Map, name: str | None) -> None:
    """As rules, if it gets no name."""
    shape, rules = made.shape, site.policy.rules
    asked = list(_asked(shape))
    rest = decode(shape.rest)
    first = next(iter(made.entries.values()))
    ways = [
        (c, way) for c, way, only in rule_ways(site, rules[first]) if only in (None, shape.family)
    ]
    elements = []
    for key, number in made.entries.items():
        rule, values = rules[number], [value for value in key if value]
        verdict, comment = _verdict(rule), comment_of(number, rule)
        if rule.action == "accept":
            verdict = site.names.accepting(table, rule.comment or comment, verdict)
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
                    *rest,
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
            table.rule(chain, *way, *rest, look, comment=f"rules.{first} and its like")


def _verdict(rule: Rule) -> Expression:
    if rule.action == "accept":
        return accept_as(rule.sync)
    return DROP if rule.action == "drop" else goto(_REJECTED)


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
    if shape.by_port:
        yield {"payload": {"protocol": shape.protocol, "field": "dport"}}, "inet_service"
