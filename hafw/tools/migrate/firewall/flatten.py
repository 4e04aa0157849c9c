"""Flattening of chains with jumps and returns into one list where the first match decides. Pure.

A list is valid for one family and one conntrack state. A jump is replaced by the rules of its
chain, each narrowed by the jump's conditions. Packets that return are subtracted from the rules
that follow. Where that is impossible, the jump stays in the list.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from hafw.policy.schema.addresses import read_lines
from hafw.policy.schema.fields import ICMP_TYPES, ICMPV6_TYPES
from hafw.tools.migrate.firewall.iptables_values import PROTOCOLS
from hafw.tools.migrate.firewall.mapping import ClusterInterfaces
from hafw.tools.migrate.firewall.packet_sets import (
    PORTS,
    PacketSet,
    Spans,
    merge_spans,
    service_spans,
    spans_of_values,
    subtract_packet_sets,
    subtract_spans,
)
from hafw.tools.migrate.firewall.report import NO_ORIGIN
from hafw.tools.migrate.firewall.ruleset import (
    DEVICE_KEYS,
    FieldMatch,
    ImportedChain,
    ImportedRule,
    ImportedTable,
    RulePart,
    kind_of,
)

PIECES_MAX = 6
"""The most policy rules that one original rule may be split into."""
SHORT_MAX, COPIES_MAX = 4, 100
"""Limits on the length of a filter chain and on the total length of its inlined copies. A chain
that exceeds both is not inlined.
"""
JUMPS_DEEP_MAX = 16
"""The kernel's limit on nested jumps."""
STEPS_MAX = 200_000
ICMP = {4: (1, "icmp", ICMP_TYPES), 6: (58, "icmpv6", ICMPV6_TYPES)}
PORT_PROTOCOLS = {6: "tcp", 17: "udp", 132: "sctp"}

_OF_FAMILY = {
    4: re.compile(r"(?<!flags )(?<!\S)(ip|icmp) \w"),
    6: re.compile(r"(?<!\S)(ip6|icmpv6) \w"),
}
_SYN = re.compile(r"tcp flags (& \(fin\|syn\|rst\|ack\) == syn|syn / fin,syn,rst,ack)")


class CannotFlattenError(Exception):
    """The error for a chain that cannot be flattened into a first-match list."""


@dataclass(frozen=True, slots=True)
class FlatRule:
    """One rule of a flattened chain: the packets it matches, its other parts and its verdict."""

    packets: PacketSet
    rest: tuple[RulePart, ...]
    """The conditions that `packets` cannot express, and the statements before the verdict."""
    verdict: str
    rule: ImportedRule

    @property
    def verb(self) -> str:
        """The first word of the verdict, such as `accept` or `jump`."""
        return self.verdict.partition(" ")[0]

    def has(self, *kinds: str) -> bool:
        """Return True if one of the remaining parts is of one of the given kinds."""
        return any(kind_of(part) in kinds for part in self.rest)

    @property
    def decides(self) -> bool:
        """True if the rule gives a final verdict to every packet in `packets`, unconditionally."""
        return self.verb not in ("", "jump") and not self.has("condition", "limit", "effect")


def all_packets(places: ClusterInterfaces, family: int) -> PacketSet:
    """Return the set of all packets of one family.

    The last interface index stands for all interfaces that cluster.yaml does not declare.
    """
    ways = ((0, len(places.names)),)
    hosts = ((0, (1 << (32 if family == 4 else 128)) - 1),)
    services = subtract_spans(((0, 0xFF_FFFF),), service_spans([ICMP[6 if family == 4 else 4][0]]))
    return PacketSet(ways, ways, hosts, hosts, services, PORTS)


def address_spans(texts: Iterable[str], family: int) -> Spans | None:
    """Parse addresses, networks and ranges into one family's ranges, or None if one is invalid."""
    found, problems = read_lines("\n".join(texts))
    return None if problems else merge_spans(found.of(family))


class ChainFlattener:
    """A flattener of one base chain and its subchains, for one family and conntrack state."""

    def __init__(
        self,
        table: ImportedTable,
        base: ImportedChain,
        places: ClusterInterfaces,
        family: int,
        state: str,
    ) -> None:
        self._table = table
        self._base = base
        self._places = places
        self._family = family
        self._state = state
        self._all = all_packets(places, family)
        self._lists = {
            f"@{name}": address_spans(named.elements, family)
            for name, named in table.named.items()
            if named.elements and name not in table.written
        }
        self._count = 0
        jumps = (rule for rule in table.rules() if rule.verb in ("jump", "goto"))
        self._jumps = Counter(rule.verdict.split()[1] for rule in jumps)

    def steps(self) -> list[FlatRule]:
        """Return the flattened rules, the last of which decides all packets.

        Raises CannotFlattenError.
        """
        return [step for _, step in self.by_rule()]

    def by_rule(self) -> Iterator[tuple[ImportedRule, FlatRule]]:
        """Yield each flattened rule together with the rule of the base chain that leads to it."""
        for rule in (*self._base.rules, ImportedRule(NO_ORIGIN, (), self._base.policy)):
            for step in self._flatten_rule(rule, self._all, 0):
                yield (
                    rule,
                    replace(step, verdict=self._base.policy) if step.verb == "return" else step,
                )
                if step.decides and step.packets == self._all:
                    return

    def _flatten_rule(self, rule: ImportedRule, packets: PacketSet, depth: int) -> list[FlatRule]:
        """Flatten one rule for the given packets, inlining the chain that it jumps to if
        possible.
        """
        self._count += 1
        step = self._narrow_by_rule(rule, packets)
        if step is None or not (step.verdict or step.has("log", "effect")):
            return []
        if self._count > STEPS_MAX or any("vmap" in str(part) for part in step.rest):
            raise CannotFlattenError
        if step.verb not in ("jump", "goto"):
            return [step]
        if depth > JUMPS_DEEP_MAX:
            raise rule.origin.error("chains jump to each other in a loop")
        name = step.verdict.split()[1]
        try:
            inner = self._flatten_chain(self._table.chains[name], step.packets, depth + 1)
            changes = any(s.has("effect") or s.verb == "jump" for s in inner)
            if step.has("limit", "effect", "log") or (step.rest and changes):
                raise CannotFlattenError
            if not (step.verb == "goto" and step.rest) and self._is_too_large_to_inline(
                name, len(inner)
            ):
                raise CannotFlattenError
            found = [replace(s, rest=(*step.rest, *s.rest)) for s in inner]
        except CannotFlattenError:
            if step.verb == "goto" and step.rest:
                raise
            found = [replace(step, verdict=f"jump {name}")]
        return [*found, replace(step, verdict="return")] if step.verb == "goto" else found

    def _is_too_large_to_inline(self, chain: str, steps: int) -> bool:
        """Return True if inlining a chain at every jump to it would create too many policy
        rules.
        """
        is_written = (self._base.type, self._state) == ("filter", "new")
        return is_written and steps > SHORT_MAX and (self._jumps[chain] - 1) * steps > COPIES_MAX

    def _flatten_chain(
        self, chain: ImportedChain, packets: PacketSet, depth: int
    ) -> list[FlatRule]:
        """Flatten a subchain for the given packets, subtracting those that have already
        returned.
        """
        found: list[FlatRule] = []
        returns: list[FlatRule] = []
        for step in (s for rule in chain.rules for s in self._flatten_rule(rule, packets, depth)):
            if step.verb != "return" or step.has("log", "effect"):
                met = [back for back in returns if back.packets.meets(step.packets)]
                pieces = subtract_packet_sets(
                    step.packets, (back.packets for back in met), PIECES_MAX
                )
                if pieces is None or not all(back.decides for back in met):
                    raise CannotFlattenError
                verdict = step.verdict.removeprefix("return")
                found += [replace(step, packets=piece, verdict=verdict) for piece in pieces]
            if step.verb == "return":
                returns.append(step)
            if step.decides and step.packets == packets:
                break
        return found

    def _narrow_by_rule(self, rule: ImportedRule, packets: PacketSet) -> FlatRule | None:
        """Narrow the packets by a rule's conditions, or return None if no packet can match the
        rule.
        """
        other = _OF_FAMILY[6 if self._family == 4 else 4]
        if other.search(rule.verdict):
            return None
        if rule.verdict == "reject with tcp reset":
            packets = packets.cut("services", service_spans([6]))
        rest: list[RulePart] = []
        for part in rule.parts:
            # A part with a side effect must still see the packets that later conditions exclude.
            only_conditions_so_far = all(kind_of(before) == "condition" for before in rest)
            if isinstance(part, FieldMatch):
                narrowed = self._narrowed(packets, part)
                if narrowed is not None and (only_conditions_so_far or narrowed == packets):
                    packets = narrowed
                    continue
                if other.match(part.key):
                    return None
            elif part.kind == "counter":
                continue
            elif (part.kind != "log" and other.search(part.text)) or (
                self._state != "new" and only_conditions_so_far and _SYN.match(part.text)
            ):
                return None
            elif only_conditions_so_far and part.text.startswith("tcp "):
                packets = packets.cut("services", service_spans([6]))
            rest.append(part)
        return FlatRule(packets, tuple(rest), rule.verdict, rule) if all(packets) else None

    def _narrowed(self, packets: PacketSet, match: FieldMatch) -> PacketSet | None:
        """Return the packets that satisfy a match, or None if a packet set cannot express it."""
        head, _, field = match.key.partition(" ")
        values = match.values
        negated = match.negated
        nothing = packets.cut("came", ())
        if _OF_FAMILY[6 if self._family == 4 else 4].match(match.key):
            return nothing
        if match.key in DEVICE_KEYS:
            way, blind = ("came", "output") if head == "iifname" else ("goes", "input prerouting")
            named = [] if self._base.hook in blind else [v for v in values if v != "lo"]
            return packets.cut(
                way, spans_of_values(map(self._places.names.index, named)), negated=negated
            )
        if field.endswith("addr"):
            hosts = self._lists.get(values[0]) or address_spans(values, self._family)
            end = "source" if field == "saddr" else "destination"
            return None if hosts is None else packets.cut(end, hosts, negated=negated)
        if values[0].startswith("@"):
            return None
        if match.key in ("ct state", "meta nfproto", "meta protocol"):
            true = {self._state, f"ipv{self._family}", "ip" if self._family == 4 else "ip6"}
            return packets if true.isdisjoint(values) == negated else nothing
        icmp, _, types = ICMP[self._family]
        spans = number_spans(values, types if field == "type" else PROTOCOLS)
        if spans is None or (
            field == "type" and subtract_spans(spans, spans_of_values(types.values()))
        ):
            return None
        if field not in ("type", "sport", "dport"):
            whole = tuple((first << 16, last << 16 | 0xFFFF) for first, last in spans)
            return packets.cut("services", whole, negated=negated)
        if head == "th" and subtract_spans(packets.services, service_spans(PORT_PROTOCOLS)):
            return None
        protocols = (
            list(PORT_PROTOCOLS)
            if head == "th"
            else [icmp if field == "type" else PROTOCOLS[head]]
        )
        packets = packets.cut("services", service_spans(protocols))
        if field == "sport":
            return packets.cut("source_ports", spans, negated=negated)
        return packets.cut("services", service_spans(protocols, spans), negated=negated)


def number_spans(values: Iterable[str], names: dict[str, int]) -> Spans | None:
    """Parse numbers, `a-b` ranges and the given names into ranges, or None if one is unknown."""
    ends = [str(names.get(value, value)).split("-") for value in values]
    if not all(end.isdecimal() for pair in ends for end in pair):
        return None
    return merge_spans((int(pair[0]), int(pair[-1])) for pair in ends)
