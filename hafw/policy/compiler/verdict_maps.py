"""Merge similar rules into verdict maps, so that 10,000 rules cost a packet no more than 10. Pure.

A rule that only matches addresses and services is split into *entries*, one per source,
destination and port. Each entry has a `Shape`: zones, family, prefix lengths and protocol. Entries
of one shape are the keys of one hash map; for duplicate keys the first rule wins.

The rules of a chain become a sequence of maps and plain rules (`hafw.policy.compiler.ordering`).
Every packet gets the verdict that the order in the file gives it. Only within a long run of such
rules may two with the same verdict change places, so that either may count a packet.

An element carries its rule's counter and comment. That of a rule with a log or a limit jumps to
the rule's own chain instead, which counts. A small map is written out as rules.

Many rules that make no map, such as those with a named list or a port range, are spread over
chains by the last bits of their destination host.
"""

from __future__ import annotations

from collections import Counter, defaultdict
from collections.abc import Hashable, Iterator, Mapping, Sequence
from functools import cache, partial
from itertools import groupby, product
from typing import Any, NamedTuple

from msgspec.json import decode, encode

from hafw.policy.compiler.expressions import (
    COMMENT_BYTES_MAX,
    DROP,
    Expression,
    TableWriter,
    goto,
    jump,
    ports_in,
    truncate_utf8,
)
from hafw.policy.compiler.gateway_view import GatewayView, Placement
from hafw.policy.compiler.matches import service_matches
from hafw.policy.compiler.names import ZONE_CHAIN_PREFIX
from hafw.policy.compiler.ordering import Item, regroup
from hafw.policy.compiler.rule import (
    PlacedRule,
    RuleWriter,
    accepting,
    add_reject_chain,
    comment_of,
)
from hafw.policy.schema.addresses import Entry, address_text
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import PLAIN_KEYS, Rule

RUN_MIN = 16
"""In a shorter run of simple rules, a packet is always counted by the first that matches."""
MAP_MIN = 8
"""A shape that fewer rules of a chain have gets no map. Nor do fewer entries."""
ENTRIES_MAX = 64
"""A rule with more entries is not merged."""
MAPS_MAX = 1024
"""Maximum number of maps, because the kernel finds a set by linear search."""
SPREAD_MIN = 16
"""Fewer rules are not spread over chains."""
SPREADS_MAX = 256
"""Maximum number of lookups that lead to such chains, each of which needs a map too."""
SPREAD_MASK = 0xF
"""The bits of a destination host that choose its chain."""

_KEYS = (
    PLAIN_KEYS
    | {"except_from", "except_to", "sync", "source_ports"}
    | {"log", "limit", "limit_per_source", "connections_per_source"}
)
_REJECTED = "rules_reject"
_ANYBODY = [(0, 0, "")]
Key = tuple[str, str, int]
"""The source, destination and port of a map entry. Parts that the shape does not use are empty."""


class Shape(NamedTuple):
    """The properties that entries must share to go into one verdict map: zones, family, prefix
    lengths and protocol.
    """

    zones: bytes
    """The conditions for the zones, as JSON."""
    family: int
    source_length: int
    destination_length: int
    protocol: str
    by_port: bool
    """True if a single destination port is part of the key."""
    rest: bytes
    """The remaining conditions, as JSON."""


class _Part(NamedTuple):
    """The entries of a rule that have one shape, or else a whole rule that is not merged."""

    rule: PlacedRule
    shape: Shape | None = None
    keys: Sequence[Key] = ()


class MapWriter:
    """A writer of policy rules that merges the similar rules of a chain into verdict maps."""

    def __init__(self, table: TableWriter, site: GatewayView, writer: RuleWriter) -> None:
        self._table = table
        self._site = site
        self._writer = writer
        # A cached method would be a reference cycle, which keeps the whole policy in memory.
        self._ports = cache(partial(_service_ports, site))
        self._shape = cache(Shape)
        self._maps = 0
        self._spreads = 0
        self.chains: list[str] = []
        """The chains over which rules were spread."""
        self._has_reject_chain = False
        self._effects: dict[int, Hashable] = {}
        rules = enabled(site.policy.rules)
        for is_simple, found in groupby(rules, key=lambda pair: _is_simple(pair[1])):
            run = dict(found)
            for number, rule in run.items() if is_simple and len(run) >= RUN_MIN else ():
                if number not in writer.calls:
                    self._effects[number] = next(iter(run)), rule.action, rule.sync

    def effect(self, number: int) -> Hashable:
        """Return a value that is equal for rules whose order does not matter."""
        return self._effects.get(number, number)

    def write(self, chain: str, rules: Sequence[PlacedRule]) -> None:
        """Append rules to a chain."""
        entries = [self._entries(rule) for rule in rules] if len(rules) >= MAP_MIN else []
        uses = Counter(shape for shapes in entries for shape in shapes)
        common = {shape for shape, count in uses.items() if count >= MAP_MIN}
        if not common:
            self._write_spread(chain, [*map(_Part, rules)])
            return
        parts = []
        for rule, shapes in zip(rules, entries, strict=True):
            if common.isdisjoint(shapes):
                parts.append(_Part(rule))
            else:
                parts += [_Part(rule, shape, keys) for shape, keys in shapes.items()]
        if len(uses) == 1 and all(entries):
            self._write_maps(chain, parts)
            return
        for group in regroup(self._item(part, part.shape in common) for part in parts):
            members = [parts[position] for position in group.positions]
            if group.kind is None:
                self._write_spread(chain, members)
            else:
                self._write_maps(chain, members)

    def _entries(self, placed: PlacedRule) -> dict[Shape, list[Key]]:
        """Return the keys of a rule's entries by shape, or nothing if it cannot be merged."""
        rule = self._site.policy.rules[placed.number]
        if not _is_simple(rule):
            return {}
        sources = _networks(rule.source)
        destinations = _networks(rule.destination)
        ports = self._ports(tuple(rule.all_services or ()), tuple(rule.source_ports or ()))
        if len(sources) * len(destinations) * len(ports) > ENTRIES_MAX:
            return {}
        zones = encode(placed.placement.matches)
        found = defaultdict(list)
        for (source_family, bits, source), (
            destination_family,
            other_bits,
            destination,
        ) in product(sources, destinations):
            family = source_family or destination_family
            if {destination_family, placed.placement.family} - {0, None, family}:
                continue
            for only, protocol, port, rest in ports:
                if only in (None, family):
                    shape = self._shape(zones, family, bits, other_bits, protocol, port > 0, rest)
                    found[shape].append((source, destination, port))
        return found

    def _item(self, part: _Part, is_common: bool) -> Item:
        """Describe a part for `regroup`. The kind of a part that gets no map is None."""
        number = part.rule.number
        footprint = self._writer.footprint(number)
        if part.shape is None:
            return Item(None, (*footprint, None, None), self.effect(number))
        protocols = [part.shape.protocol] if part.shape.protocol else None
        return Item(
            part.shape if is_common else None,
            (*footprint, [part.shape.family], protocols),
            self.effect(number),
        )

    def _write_spread(self, chain: str, parts: Sequence[_Part]) -> None:
        """Append parts as plain rules. Many for single hosts go into chains behind a lookup."""
        if len(parts) < SPREAD_MIN:
            self._write_plain(chain, parts)
            return
        hosts = [_destination_hosts(self._site.policy.rules[part.rule.number]) for part in parts]
        items = (
            self._item(part, is_common=False)._replace(kind=bool(found))
            for part, found in zip(parts, hosts, strict=True)
        )
        for group in regroup(items):
            if not group.kind or len(group.positions) < SPREAD_MIN or self._spreads >= SPREADS_MAX:
                self._write_plain(chain, [parts[position] for position in group.positions])
                continue
            for family in (4, 6):
                by_bits = defaultdict(list)
                for position in group.positions:
                    host = hosts[position].get(family)
                    if host is not None and (part := _in_family(parts[position], family)):
                        by_bits[host & SPREAD_MASK].append(part)
                if by_bits:
                    self._add_spread(chain, family, by_bits)

    def _add_spread(self, chain: str, family: int, by_bits: Mapping[int, list[_Part]]) -> None:
        """Add a chain for each value of a destination's last bits, and the lookup of the chain."""
        name = f"{ZONE_CHAIN_PREFIX}hosts_{self._spreads}"
        self._spreads += 1
        elements = []
        for bits, parts in sorted(by_bits.items()):
            target = f"{name}_{bits}"
            self._table.chain(target)
            self.chains.append(target)
            self._write_plain(target, parts)
            elements.append([address_text(bits, family), jump(target)])
        self._table.verdict_map(name, [f"ipv{family}_addr"], elements, counted=False)
        address = {"payload": {"protocol": "ip" if family == 4 else "ip6", "field": "daddr"}}
        key = {"&": [address, address_text(SPREAD_MASK, family)]}
        self._table.rule(chain, {"vmap": {"key": key, "data": f"@{name}"}})

    def _write_plain(self, chain: str, parts: Sequence[_Part]) -> None:
        """Append parts to a chain as plain rules."""
        for rule, shape, keys in parts:
            if shape is None:
                self._writer.write(chain, [rule])
                continue
            for key in keys:
                matches = [
                    {"match": {"op": "==", "left": left, "right": value}}
                    for (left, _), value in zip(_key_fields(shape), filter(None, key), strict=True)
                ]
                self._writer.write_case(chain, rule, shape.family, matches + decode(shape.rest))

    def _write_maps(self, chain: str, parts: Sequence[_Part]) -> None:
        """Append the lookups for parts of one shape.

        A packet beyond a rule's `limit` goes on, so the next rule with its key needs another map.
        """
        shape = parts[0].shape
        assert shape is not None
        rules = self._site.policy.rules
        maps: list[dict[Key, PlacedRule]] = [{}]
        for rule, _, keys in parts:
            for key in dict.fromkeys(keys):
                for entries in maps:
                    first = entries.setdefault(key, rule)
                    if first is rule or not rules[first.number].limit:
                        break
                else:
                    maps.append({key: rule})
        for entries in maps:
            if len(entries) >= MAP_MIN and self._maps < MAPS_MAX:
                self._add_map(chain, shape, entries)
            else:
                self._write_plain(chain, [_Part(r, shape, [key]) for key, r in entries.items()])

    def _add_map(self, chain: str, shape: Shape, entries: dict[Key, PlacedRule]) -> None:
        """Add a verdict map to the table, and its lookup to a chain."""
        name = f"rules_map_{self._maps}"
        self._maps += 1
        key_fields = list(_key_fields(shape))
        elements = [self._element(key, rule) for key, rule in entries.items()]
        self._table.verdict_map(name, [key_type for _, key_type in key_fields], elements)
        lookup = {
            "vmap": {"key": _concatenated([left for left, _ in key_fields]), "data": f"@{name}"}
        }
        first = next(iter(entries.values()))
        matches = [*first.placement.matches, *decode(shape.rest)]
        self._table.rule(chain, *matches, lookup, comment=f"rules.{first.number} and its like")

    def _element(self, key: Key, placed: PlacedRule) -> list[Any]:
        """Return the element of a verdict map for one entry of a rule."""
        value = _concatenated([part for part in key if part])
        if call := self._writer.calls.get(placed.number):
            return [value, call]  # With a comment, the packet would be counted twice.
        rule = self._site.policy.rules[placed.number]
        comment = comment_of(placed.number, rule)
        if rule.action == "accept":
            verdict = accepting(self._table, self._site, rule, comment, placed.placement)
        else:
            verdict = DROP if rule.action == "drop" else self._rejecting()
        comment = truncate_utf8(comment, COMMENT_BYTES_MAX) if rule.comment else comment
        return [{"elem": {"val": value, "comment": comment}}, verdict]

    def _rejecting(self) -> Expression:
        """Return the verdict of an element that rejects. Its chain is added on first use."""
        if not self._has_reject_chain:
            self._has_reject_chain = True
            add_reject_chain(self._table, self._site, _REJECTED)
        return goto(_REJECTED)


def _is_simple(rule: Rule) -> bool:
    """Return True for a rule that gives a verdict for addresses that it spells out."""
    addresses = [*(rule.source or ()), *(rule.destination or ())]
    has_addresses = bool(addresses) and str not in map(type, addresses)
    return has_addresses and rule.action != "continue" and rule.model_fields_set <= _KEYS


def _destination_hosts(rule: Rule) -> dict[int, int]:
    """Return a rule's destination by IP version, or nothing unless it is one host in each."""
    if rule.jump or rule.nft:
        return {}  # The user's statements may rewrite a packet for later rules.
    hosts: dict[int, int] = {}
    for net in rule.destination or ():
        if isinstance(net, str) or net.prefixlen < net.max_prefixlen or net.version in hosts:
            return {}
        hosts[net.version] = int(net.network_address)
    return hosts


def _in_family(part: _Part, family: int) -> _Part | None:
    """Return a part limited to one IP version, or None if it is only for the other."""
    number, placement = part.rule
    if placement.family not in (None, family) or (part.shape and part.shape.family != family):
        return None
    limited = Placement(placement.chain, placement.matches, family)
    return part._replace(rule=PlacedRule(number, limited))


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
