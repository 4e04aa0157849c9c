"""Arrange the rules of a policy so that a first packet meets only those of its zones. Pure.

The rules of a chain are split by the incoming interface, and those of each part by the outgoing
interface::

    forward                        iifname vmap { hv1-lan : jump zones_forward_from_lan, ... }
    zones_forward_from_lan         oifname vmap { wan0 : jump zones_forward_from_lan_to_wan, ... }
    zones_forward_from_lan_to_wan  the rules, without their tests of the interfaces

A rule for several zones is copied into the chain of each, up to a bound. Its limits and its log
exist only once (`hafw.policy.compiler.rule`). Any other rule stays in the outer chain, and keeps
its test. If it must come between two rules of a zone (`hafw.policy.compiler.ordering`), the outer
chain has one lookup before it and another one after it.
"""

from __future__ import annotations

import re
from collections import Counter, defaultdict
from collections.abc import Collection, Iterable, Mapping, Sequence

from hafw.policy.compiler.expressions import Expression, TableWriter, iifname, jump, oifname
from hafw.policy.compiler.gateway_view import GatewayView, Placement
from hafw.policy.compiler.names import ZONE_CHAIN_PREFIX
from hafw.policy.compiler.ordering import Item, regroup
from hafw.policy.compiler.rule import PlacedRule, RuleWriter
from hafw.policy.compiler.verdict_maps import MapWriter
from hafw.policy.compiler.zones import rule_placements, zone_set, zone_sets
from hafw.policy.schema.conditions import enabled

CHAIN_RULES_MIN = 16
"""A chain with fewer rules stays as it is written, which is easier to read."""
SPLIT_RULES_MIN = 8
"""Fewer rules are not worth a lookup."""
RULES_PER_COPY = 4
"""A split may add one copy for every so many rules, which bounds the time of a load."""
COMPARISONS_MAX = 4
"""Up to this many interfaces are compared one by one, which is faster than a lookup."""
LOOKUPS_MAX = 512
"""Maximum number of maps of interfaces, because the kernel finds a set by linear search."""

_WAYS = ("in", "out")
_MATCHES = {"in": iifname, "out": oifname}
_KEYS = {way: match("")["match"]["left"] for way, match in _MATCHES.items()}
_PREPOSITIONS = {"in": "from", "out": "to"}

Interfaces = tuple[str, ...]
"""Interfaces that no rule of a chain tells apart. Usually they are those of one zone."""


def write_rules(table: TableWriter, site: GatewayView, *, merged: bool) -> None:
    """Add the policy's enabled rules to the table. With `merged`, similar rules become maps."""
    writer = RuleWriter(table, site)
    before = table.rules
    by_chain: defaultdict[str, list[PlacedRule]] = defaultdict(list)
    for number, rule in enabled(site.policy.rules):
        for placement in rule_placements(site, rule):
            by_chain[placement.chain].append(PlacedRule(number, placement))
    dispatcher = _Dispatcher(table, site, writer, merged=merged)
    for chain, rules in by_chain.items():
        dispatcher.write(chain, rules)
    for rule in site.policy.rules:
        if rule.disabled and rule.jump:  # An nft file may add to the chain without declaring it.
            table.users_chain(rule.jump)
    table.split_long_chains(before, [*by_chain, *dispatcher.chains])


class _Side:
    """The tests of either the incoming or the outgoing interface in the rules of one chain."""

    def __init__(
        self, way: str, placements: Iterable[Placement], sets: Mapping[str, Sequence[str]]
    ) -> None:
        self.way = way
        self._sets = sets
        tested = {frozenset(self._test(placement)[1]) for placement in placements}
        ambiguous = _overlapping_patterns(frozenset().union(*tested))
        usable = sorted((names for names in tested if ambiguous.isdisjoint(names)), key=sorted)
        tests_of: defaultdict[str, list[int]] = defaultdict(list)
        for number, names in enumerate(usable):
            for name in names:
                tests_of[name].append(number)
        alike: defaultdict[tuple[int, ...], list[str]] = defaultdict(list)
        for name in sorted(tests_of):
            alike[tuple(tests_of[name])].append(name)
        self._parts: defaultdict[frozenset[str], list[Interfaces]] = defaultdict(list)
        for numbers, members in alike.items():
            for number in numbers:
                self._parts[usable[number]].append(tuple(members))
        self._known: dict[Placement, tuple[list[Interfaces] | None, Placement]] = {}

    def interfaces(self, placement: Placement) -> list[Interfaces] | None:
        """Return the interfaces that a placement is limited to, or None if they are not known."""
        return self._split(placement)[0]

    def without_test(self, placement: Placement) -> Placement:
        """Return a placement for a chain that only the packets of its `interfaces` reach."""
        return self._split(placement)[1]

    def _split(self, placement: Placement) -> tuple[list[Interfaces] | None, Placement]:
        """Return the results of `interfaces` and `without_test`, which many rules share."""
        if placement not in self._known:
            test, names = self._test(placement)
            rest = [match for match in placement.matches if match is not test]
            self._known[placement] = (
                self._parts.get(frozenset(names)),
                Placement(placement.chain, rest, placement.family),
            )
        return self._known[placement]

    def _test(self, placement: Placement) -> tuple[Expression | None, Sequence[str]]:
        """Return the match that limits a placement to some interfaces, and their names."""
        for expression in placement.matches:
            match = expression.get("match", {})
            if match.get("left") != _KEYS[self.way] or match["op"] != "==":
                continue
            right = match["right"]
            if isinstance(right, dict):
                return expression, right["set"]
            return expression, self._sets.get(right[1:], ()) if right[0] == "@" else [right]
        return None, ()


def _overlapping_patterns(names: Collection[str]) -> set[str]:
    """Return the names with a wildcard that cover another name. No chain can stand for them."""
    patterns = [name for name in names if name.endswith("*")]
    return {
        pattern
        for pattern in patterns
        if any(name != pattern and name.startswith(pattern[:-1]) for name in names)
    }


class _Dispatcher:
    """A writer of the chains for zones, and of the lookups that lead to them."""

    def __init__(
        self, table: TableWriter, site: GatewayView, writer: RuleWriter, *, merged: bool
    ) -> None:
        self._table = table
        self._writer = writer
        self._maps = MapWriter(table, site, writer) if merged else None
        self._sets = zone_sets(site)
        self._zone_of = {
            name: zone
            for zone in site.policy.zones
            for way in _WAYS
            for name in self._sets[zone_set(zone, way)]
        }
        for name in re.findall(r"(?<![@\w])zone_[\w-]+", site.policy.nft_text.code):
            self._sets.pop(name, None)  # An nft file may add interfaces to the set.
        self._lookups = 0
        self._uses: Counter[str] = Counter()
        self.chains: list[str] = self._maps.chains if self._maps else []
        """The chains that hold only rules of the policy. The writer of maps adds its own."""

    def write(self, chain: str, rules: Sequence[PlacedRule]) -> None:
        """Add the rules that belong in one of the filter chains."""
        if len(rules) < CHAIN_RULES_MIN:
            self._writer.write(chain, rules)
            return
        placements = {rule.placement for rule in rules}
        sides = [_Side(way, placements, self._sets) for way in _WAYS]
        self._write(chain, ZONE_CHAIN_PREFIX + chain, rules, sides)

    def _write(
        self, chain: str, stem: str, rules: Sequence[PlacedRule], sides: Sequence[_Side]
    ) -> None:
        """Add rules to a chain, split by each side in turn. `stem` begins new chains' names."""
        if not sides or len(rules) < SPLIT_RULES_MIN:
            (self._maps or self._writer).write(chain, rules)
            return
        side, *later_sides = sides
        for is_split, stage in self._stages(rules, sides):
            if not is_split or len(stage) < SPLIT_RULES_MIN:
                self._write(chain, stem, stage, later_sides)
                continue
            parts: defaultdict[Interfaces, list[PlacedRule]] = defaultdict(list)
            for number, placement in stage:
                for interfaces in side.interfaces(placement) or ():
                    parts[interfaces].append(PlacedRule(number, side.without_test(placement)))
            targets: dict[str, str] = {}
            for interfaces, part in parts.items():
                zone = self._zone_of.get(interfaces[0], "others")
                target = self._add_chain(f"{stem}_{_PREPOSITIONS[side.way]}_{zone}")
                targets |= dict.fromkeys(interfaces, target)
                self._write(target, target, part, later_sides)
            self._add_lookup(chain, side.way, targets)

    def _stages(
        self, rules: Sequence[PlacedRule], sides: Sequence[_Side]
    ) -> list[tuple[bool, Sequence[PlacedRule]]]:
        """Divide rules into stages, and say of each whether it can be split by the first side."""
        movable = _movable_placements(rules, sides[0])
        kinds = [rule.placement in movable for rule in rules]
        if len(set(kinds)) == 1:
            return [(kinds[0], rules)]
        items = []
        for kind, (number, placement) in zip(kinds, rules, strict=True):
            zones = [side.interfaces(placement) for side in sides]
            effect = self._maps.effect(number) if self._maps else number
            items.append(Item(kind, (*zones, *self._writer.footprint(number)), effect))
        return [
            (bool(group.kind), [rules[position] for position in group.positions])
            for group in regroup(items)
        ]

    def _add_chain(self, name: str) -> str:
        """Add a chain and return its name, which gets a number if it is taken."""
        self._uses[name] += 1
        if self._uses[name] > 1:
            name = f"{name}_{self._uses[name]}"
        self._table.chain(name)
        self.chains.append(name)
        return name

    def _add_lookup(self, chain: str, way: str, targets: Mapping[str, str]) -> None:
        """Add the rules that call the target chain of a packet's interface."""
        mapped = {name: jump(target) for name, target in targets.items() if name[-1] != "*"}
        if len(mapped) > COMPARISONS_MAX and self._lookups < LOOKUPS_MAX:
            name = f"{ZONE_CHAIN_PREFIX}map_{self._lookups}"
            self._lookups += 1
            self._table.verdict_map(name, ["ifname"], [*map(list, mapped.items())], counted=False)
            self._table.rule(chain, {"vmap": {"key": _KEYS[way], "data": f"@{name}"}})
        else:
            mapped = {}
        for name, target in targets.items():
            if name not in mapped:
                self._table.rule(chain, _MATCHES[way](name), jump(target))


def _movable_placements(rules: Sequence[PlacedRule], side: _Side) -> set[Placement]:
    """Return the placements whose rules go into the chains of their zones, narrow ones first."""
    uses = Counter(rule.placement for rule in rules)
    copies = {
        placement: len(interfaces) - 1
        for placement in uses
        if (interfaces := side.interfaces(placement))
    }
    copies_left = len(rules) // RULES_PER_COPY
    movable = set()
    for placement in sorted(copies, key=copies.__getitem__):
        needed = copies[placement] * uses[placement]
        if needed <= copies_left:
            copies_left -= needed
            movable.add(placement)
    return movable
