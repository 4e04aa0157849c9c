"""Chains that jump and return, as one list in which the first match decides. Pure.

The list is for one family and one state of conntrack. A jump becomes the steps of its chain, each
narrowed by the jump's conditions; what returns is cut out of the steps after it. Where that
cannot be done the jump stays a step.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, replace

from hafw.policy.file.addresses import read_lines
from hafw.policy.file.fields import ICMP_TYPES, ICMPV6_TYPES
from hafw.policy.importing.iptables_values import PROTOCOLS
from hafw.policy.importing.mapping import Places
from hafw.policy.importing.packets import (
    PORTS,
    Packets,
    Spans,
    joined,
    just,
    remainder,
    service,
    without,
)
from hafw.policy.importing.report import WHOLE
from hafw.policy.importing.ruleset import DEVICE_KEYS, Chain, Match, Part, Rule, Table, kind_of

PIECES_MAX = 6
"""Rules of policy.yaml that one of the original may fall into."""
SHORT_MAX, COPIES_MAX = 4, 100
"""Steps of a filter's chain, and of its copies for all jumps to it. Above both it stays one."""
JUMPS_DEEP_MAX = 16
"""As in the kernel."""
STEPS_MAX = 200_000
ICMP = {4: (1, "icmp", ICMP_TYPES), 6: (58, "icmpv6", ICMPV6_TYPES)}
PORTED = {6: "tcp", 17: "udp", 132: "sctp"}

_OF_FAMILY = {
    4: re.compile(r"(?<!flags )(?<!\S)(ip|icmp) \w"),
    6: re.compile(r"(?<!\S)(ip6|icmpv6) \w"),
}
_SYN = re.compile(r"tcp flags (& \(fin\|syn\|rst\|ack\) == syn|syn / fin,syn,rst,ack)")


class TangledError(Exception):
    """A chain is no such list."""


@dataclass(frozen=True, slots=True)
class Step:
    packets: Packets
    rest: tuple[Part, ...]
    """The other conditions, and what it does before the verdict."""
    verdict: str
    rule: Rule

    @property
    def verb(self) -> str:
        return self.verdict.partition(" ")[0]

    def has(self, *kinds: str) -> bool:
        return any(kind_of(part) in kinds for part in self.rest)

    @property
    def decides(self) -> bool:
        """For every one of its packets."""
        return self.verb not in ("", "jump") and not self.has("condition", "limit", "effect")


def everything(places: Places, family: int) -> Packets:
    """The last of the places is all devices that cluster.yaml does not name."""
    ways, hosts = ((0, len(places.names)),), ((0, (1 << (32 if family == 4 else 128)) - 1),)
    services = without(((0, 0xFF_FFFF),), service([ICMP[10 - family][0]]))
    return Packets(ways, ways, hosts, hosts, services, PORTS)


def addresses(texts: Iterable[str], family: int) -> Spans | None:
    found, problems = read_lines("\n".join(texts))
    return None if problems else joined(found.of(family))


class Walk:
    """Through one base chain."""

    def __init__(self, table: Table, base: Chain, places: Places, family: int, state: str) -> None:
        self._table, self._base, self._places = table, base, places
        self._family, self._state = family, state
        self._all = everything(places, family)
        self._lists = {
            f"@{name}": addresses(named.elements, family)
            for name, named in table.named.items()
            if named.elements and name not in table.written
        }
        self._count = 0
        jumps = (rule for rule in table.rules() if rule.verb in ("jump", "goto"))
        self._jumps = Counter(rule.verdict.split()[1] for rule in jumps)

    def steps(self) -> list[Step]:
        """The last one decides of all packets. Raises TangledError."""
        return [step for _, step in self.by_rule()]

    def by_rule(self) -> Iterator[tuple[Rule, Step]]:
        """Each step with the rule of the base chain that leads to it."""
        for rule in (*self._base.rules, Rule(WHOLE, (), self._base.policy)):
            for step in self._rule(rule, self._all, 0):
                yield (
                    rule,
                    replace(step, verdict=self._base.policy) if step.verb == "return" else step,
                )
                if step.decides and step.packets == self._all:
                    return

    def _rule(self, rule: Rule, packets: Packets, depth: int) -> list[Step]:
        self._count += 1
        step = self._step(rule, packets)
        if step is None or not (step.verdict or step.has("log", "effect")):
            return []
        if self._count > STEPS_MAX or any("vmap" in str(part) for part in step.rest):
            raise TangledError
        if step.verb not in ("jump", "goto"):
            return [step]
        if depth > JUMPS_DEEP_MAX:
            raise rule.origin.error("chains jump to each other in a circle")
        name = step.verdict.split()[1]
        try:
            inner = self._chain(self._table.chains[name], step.packets, depth + 1)
            changes = any(s.has("effect") or s.verb == "jump" for s in inner)
            if step.has("limit", "effect", "log") or (step.rest and changes):
                raise TangledError
            if not (step.verb == "goto" and step.rest) and self._is_too_often(name, len(inner)):
                raise TangledError
            found = [replace(s, rest=(*step.rest, *s.rest)) for s in inner]
        except TangledError:
            if step.verb == "goto" and step.rest:
                raise
            found = [replace(step, verdict=f"jump {name}")]
        return [*found, replace(step, verdict="return")] if step.verb == "goto" else found

    def _is_too_often(self, chain: str, steps: int) -> bool:
        is_written = (self._base.type, self._state) == ("filter", "new")
        return is_written and steps > SHORT_MAX and (self._jumps[chain] - 1) * steps > COPIES_MAX

    def _chain(self, chain: Chain, packets: Packets, depth: int) -> list[Step]:
        found: list[Step] = []
        returns: list[Step] = []
        for step in (s for rule in chain.rules for s in self._rule(rule, packets, depth)):
            if step.verb != "return" or step.has("log", "effect"):
                met = [back for back in returns if back.packets.meets(step.packets)]
                pieces = remainder(step.packets, (back.packets for back in met), PIECES_MAX)
                if pieces is None or not all(back.decides for back in met):
                    raise TangledError
                verdict = step.verdict.removeprefix("return")
                found += [replace(step, packets=piece, verdict=verdict) for piece in pieces]
            if step.verb == "return":
                returns.append(step)
            if step.decides and step.packets == packets:
                break
        return found

    def _step(self, rule: Rule, packets: Packets) -> Step | None:
        """None if no packet meets the rule."""
        other = _OF_FAMILY[10 - self._family]
        if other.search(rule.verdict):
            return None
        if rule.verdict == "reject with tcp reset":
            packets = packets.cut("services", service([6]))
        rest: list[Part] = []
        for part in rule.parts:
            # What counts or acts must go on seeing the packets that later conditions turn away.
            is_free = all(kind_of(before) == "condition" for before in rest)
            if isinstance(part, Match):
                narrowed = self._narrowed(packets, part)
                if narrowed is not None and (is_free or narrowed == packets):
                    packets = narrowed
                    continue
                if other.match(part.key):
                    return None
            elif part.kind == "counter":
                continue
            elif (part.kind != "log" and other.search(part.text)) or (
                self._state != "new" and is_free and _SYN.match(part.text)
            ):
                return None
            elif is_free and part.text.startswith("tcp "):
                packets = packets.cut("services", service([6]))
            rest.append(part)
        return Step(packets, tuple(rest), rule.verdict, rule) if all(packets) else None

    def _narrowed(self, packets: Packets, match: Match) -> Packets | None:
        """None if `Packets` cannot say it."""
        head, _, field = match.key.partition(" ")
        values, negated, nothing = match.values, match.negated, packets.cut("came", ())
        if _OF_FAMILY[10 - self._family].match(match.key):
            return nothing
        if match.key in DEVICE_KEYS:
            way, blind = ("came", "output") if head == "iifname" else ("goes", "input prerouting")
            named = [] if self._base.hook in blind else [v for v in values if v != "lo"]
            return packets.cut(way, just(map(self._places.names.index, named)), negated=negated)
        if field.endswith("addr"):
            hosts = self._lists.get(values[0]) or addresses(values, self._family)
            end = "source" if field == "saddr" else "destination"
            return None if hosts is None else packets.cut(end, hosts, negated=negated)
        if values[0].startswith("@"):
            return None
        if match.key in ("ct state", "meta nfproto", "meta protocol"):
            true = {self._state, f"ipv{self._family}", "ip" if self._family == 4 else "ip6"}
            return packets if true.isdisjoint(values) == negated else nothing
        icmp, _, types = ICMP[self._family]
        spans = numbers(values, types if field == "type" else PROTOCOLS)
        if spans is None or (field == "type" and without(spans, just(types.values()))):
            return None
        if field not in ("type", "sport", "dport"):
            whole = tuple((first << 16, last << 16 | 0xFFFF) for first, last in spans)
            return packets.cut("services", whole, negated=negated)
        if head == "th" and without(packets.services, service(PORTED)):
            return None
        protocols = (
            list(PORTED) if head == "th" else [icmp if field == "type" else PROTOCOLS[head]]
        )
        packets = packets.cut("services", service(protocols))
        if field == "sport":
            return packets.cut("source_ports", spans, negated=negated)
        return packets.cut("services", service(protocols, spans), negated=negated)


def numbers(values: Iterable[str], names: dict[str, int]) -> Spans | None:
    ends = [str(names.get(value, value)).split("-") for value in values]
    if not all(end.isdecimal() for pair in ends for end in pair):
        return None
    return joined((int(pair[0]), int(pair[-1])) for pair in ends)
