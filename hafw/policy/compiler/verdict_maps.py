"""Merge similar rules into verdict maps, so that 10,000 rules cost a packet no more than 10. Pure.

A rule that only matches addresses and services is split into *entries*, one per source,
destination and port. Each entry has a `Shape`: zones, family, prefix lengths and protocol. Entries
of one shape are the keys of one hash map; for duplicate keys the first rule wins.

A run of such rules becomes a sequence of maps. An entry joins the last map of its shape, which
moves it ahead of all later maps. That is allowed only if none of those could give one of its
packets a different verdict; otherwise the entry starts a new map. Every packet thus gets the
verdict that the order in the file gives it. If two rules with the same verdict match, either may
count the packet.

Each element carries its rule's counter and comment. A small map is written out as rules.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from functools import cache, partial
from itertools import groupby, product
from typing import Any, NamedTuple

from msgspec.json import decode, encode

from hafw.policy.compiler.expressions import (
    COMMENT_BYTES_MAX,
    DROP,
    Expression,
    TableWriter,
    count,
    goto,
    ports_in,
    truncate_utf8,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.matches import service_matches
from hafw.policy.compiler.rule import add_reject_chain, comment_of, write_rule
from hafw.policy.compiler.sync_classes import accept_as
from hafw.policy.compiler.zones import ROUTED, TO_GATEWAYS, rule_placements
from hafw.policy.schema.addresses import Entry, address_text
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import PLAIN_KEYS, Rule

RUN_MIN = 16
"""Shorter runs of rules are not merged, because plain rules are easier to read."""
MAP_MIN = 8
"""A map with fewer entries is written out as rules."""
ENTRIES_MAX = 64
"""A rule with more entries is not merged."""
SHAPES_MAX = 256
"""Maximum number of maps that are open for new entries at one time."""
MAPS_MAX = 1024
"""Maximum number of maps, because the kernel finds a set by linear search."""

_KEYS = PLAIN_KEYS | {"sync", "source_ports", "log"}
_REJECTED = "rules_reject"
_ANYBODY = [(0, 0, "")]
Key = tuple[str, str, int]
"""The source, destination and port of a map entry. Parts that the shape does not use are empty."""


class Shape(NamedTuple):
    """The properties that entries must share to go into one verdict map: zones, family, prefix
    lengths and protocol.
    """

    from_: tuple[str, ...]
    to: tuple[str, ...]
    family: int
    source_length: int
    destination_length: int
    protocol: str
    by_port: bool
    """True if a single destination port is part of the key."""
    rest: bytes
    """The remaining conditions, as JSON."""

    def overlaps(self, other: Shape) -> bool:
        """Return True if one packet could match both shapes."""
        return (
            self.family == other.family
            and (self.protocol == other.protocol or not (self.protocol and other.protocol))
            and all(
                not {*zones}.isdisjoint(other_zones) or "any" in (*zones, *other_zones)
                for zones, other_zones in ((self.from_, other.from_), (self.to, other.to))
            )
        )


@dataclass(slots=True)
class _VerdictMap:
    """A verdict map under construction: the entries of one shape and its position among the
    maps.
    """

    shape: Shape
    place: int
    entries: dict[Key, int] = field(default_factory=dict)
    """The number of the policy rule for each key."""
    actions: set[str] = field(default_factory=set)
    behind: set[str] = field(default_factory=set)
    """The actions of later maps that could match the same packets."""


def write_rules(table: TableWriter, site: GatewayView, *, merged: bool) -> None:
    """Add the enabled rules of the policy to the table; with `merged`, runs of simple rules become
    maps.
    """
    rules = site.policy.rules
    names = (f"rules_map_{n}" for n in range(MAPS_MAX))
    reader = _RuleSplitter(site)
    merged = merged and len(rules) >= RUN_MIN
    entries = {number: reader.entries(rule) if merged else [] for number, rule in enabled(rules)}
    if any(found and rules[number].action == "reject" for number, found in entries.items()):
        add_reject_chain(table, site, _REJECTED)
    before = table.rules
    for plain, found in groupby(entries, key=lambda number: bool(entries[number])):
        row = list(found)
        if plain and len(row) >= RUN_MIN:
            for vmap in _build_maps(
                [(n, rules[n].action + rules[n].sync, entries[n]) for n in row]
            ):
                _add_map(
                    table, site, vmap, next(names, None) if len(vmap.entries) >= MAP_MIN else None
                )
        else:
            for number in row:
                write_rule(table, site, number, rules[number])
    for rule in rules:
        if rule.disabled and rule.jump:  # An nft file may add to the chain without declaring it.
            table.users_chain(rule.jump)
    table.split_long_chains(before, ("forward", TO_GATEWAYS, "input", ROUTED, "output"))


class _RuleSplitter:
    """A splitter that turns policy rules into verdict map entries, caching shapes and ports."""

    def __init__(self, site: GatewayView) -> None:
        # A cached method would be a reference cycle, which keeps the whole policy in memory.
        self._ports = cache(partial(_service_ports, site))
        self._shape = cache(Shape)

    def entries(self, rule: Rule) -> list[tuple[Shape, Key]]:
        """Return the map entries of a rule, or an empty list if the rule cannot be merged."""
        if rule.action == "continue" or rule.log or not rule.model_fields_set <= _KEYS:
            return []
        sources = _networks(rule.source)
        destinations = _networks(rule.destination)
        ports = self._ports(tuple(rule.all_services or ()), tuple(rule.source_ports or ()))
        if len(sources) * len(destinations) * len(ports) > ENTRIES_MAX or sources is destinations:
            return []
        zones = tuple(rule.from_), tuple(rule.to)
        found = []
        for (source_family, bits, source), (
            destination_family,
            other_bits,
            destination,
        ) in product(sources, destinations):
            family = source_family or destination_family
            for only, protocol, port, rest in ports if destination_family in (0, family) else ():
                if only in (None, family):
                    shape = self._shape(*zones, family, bits, other_bits, protocol, port > 0, rest)
                    found.append((shape, (source, destination, port)))
        return found


def _service_ports(
    site: GatewayView, names: Sequence[str], sent_from: Sequence[tuple[int, int]]
) -> list[tuple[int | None, str, int, bytes]]:
    """Return (family, protocol, single port or 0, other conditions) for each case of the
    services.
    """
    found = []
    for family, matches in service_matches(site, names or None, [*sent_from] or None):
        header = matches[-1]["match"]["left"].get("payload", {}) if matches else {}
        protocol = header.get("protocol", "")
        if header.get("field") != "dport":
            found.append((family, protocol, 0, encode(matches)))
            continue
        for low, high in (p for n in names for p in getattr(site.service(n), protocol)):
            span = [ports_in(protocol, "dport", [(low, high)])] if low < high else []
            found.append((family, protocol, 0 if span else low, encode(matches[:-1] + span)))
    return found


def _networks(entries: Sequence[Entry] | None) -> list[tuple[int, int, str]]:
    """Return (family, prefix length, address) for each network of a rule's address list.

    The result is empty if the list cannot be merged: it is long, has a /0, or names another list.
    """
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


def _build_maps(row: Sequence[tuple[int, str, list[tuple[Shape, Key]]]]) -> list[_VerdictMap]:
    """Group the entries of consecutive rules into maps without changing any packet's verdict."""
    maps: list[_VerdictMap] = []
    last: dict[Shape, _VerdictMap] = {}
    overlaps = cache(Shape.overlaps)
    for number, action, entries in row:
        for shape, key in entries:
            vmap = last.pop(shape, None)
            if vmap is None or not vmap.behind <= {action}:
                maps.append(vmap := _VerdictMap(shape, len(maps)))
            if action not in vmap.actions:
                vmap.actions.add(action)
                for ahead in last.values():
                    if ahead.place < vmap.place and overlaps(shape, ahead.shape):
                        ahead.behind.add(action)
            vmap.entries.setdefault(key, number)
            last[shape] = vmap
            if len(last) > SHAPES_MAX:
                del last[next(iter(last))]
    return maps


def _add_map(table: TableWriter, site: GatewayView, vmap: _VerdictMap, name: str | None) -> None:
    """Add a verdict map and its lookup rules to the table, or plain rules if `name` is None."""
    shape = vmap.shape
    rules = site.policy.rules
    key_fields = list(_key_fields(shape))
    rest = decode(shape.rest)
    first = next(iter(vmap.entries.values()))
    ways = [
        (c, way)
        for c, way, only in rule_placements(site, rules[first])
        if only in (None, shape.family)
    ]
    elements = []
    for key, number in vmap.entries.items():
        rule = rules[number]
        values = [value for value in key if value]
        verdict = _verdict(rule)
        comment = comment_of(number, rule)
        if rule.action == "accept":
            verdict = site.names.accepting(table, rule.comment or comment, verdict)
        if name is None:
            matches = [
                {"match": {"op": "==", "left": left, "right": value}}
                for (left, _), value in zip(key_fields, values, strict=True)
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
            comment = truncate_utf8(comment, COMMENT_BYTES_MAX) if rule.comment else comment
            elements.append(
                [{"elem": {"val": _concatenated(values), "comment": comment}}, verdict]
            )
    if name is not None:
        table.verdict_map(name, [key_type for _, key_type in key_fields], elements)
        lookup = {
            "vmap": {"key": _concatenated([left for left, _ in key_fields]), "data": f"@{name}"}
        }
        for chain, way in ways:
            table.rule(chain, *way, *rest, lookup, comment=f"rules.{first} and its like")


def _verdict(rule: Rule) -> Expression:
    """Return the verdict for a rule's elements in a verdict map."""
    if rule.action == "accept":
        return accept_as(rule.sync)
    return DROP if rule.action == "drop" else goto(_REJECTED)


def _concatenated(parts: list[Any]) -> Any:
    """Return a single expression as it is, and several as an nft concatenation."""
    return parts[0] if len(parts) == 1 else {"concat": parts}


def _key_fields(shape: Shape) -> Iterator[tuple[Expression, str]]:
    """Yield the packet expression and nft type of each field in the map key of a shape."""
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
