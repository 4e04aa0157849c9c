"""Steps as `rules` of policy.yaml. Pure.

What a rule's keys cannot say is its `nft` condition. What acts, needs a set, or shares a bucket
with another rule is a chain in hafw's own table, and the rule jumps there.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import replace
from difflib import SequenceMatcher

from hafw.policy.importing.filtering import HOOKS, PIECES_MAX, Judged
from hafw.policy.importing.packets import Packets, remainder, service, without
from hafw.policy.importing.report import Report
from hafw.policy.importing.ruleset import (
    Chain,
    Match,
    Part,
    Rule,
    Table,
    kind_of,
    renamed,
    unused,
)
from hafw.policy.importing.steps import Step, everything
from hafw.policy.importing.wording import Keys, Wording, comment_text, plain, sayable
from hafw.policy.tables.names import POLICY_TABLE

LOOKED_BACK_MAX = 100
"""Earlier steps that are asked whether one is ever reached."""

_RATE = re.compile(r"limit rate ((\d+)/(?:second|minute|hour|day))(?: burst (\d+) packets)?")
_TITLES = {"input": "To the gateway", "forward": "Through it", "output": "From it"}


class Rules:
    def __init__(self, wording: Wording, report: Report) -> None:
        self.table = Table("inet", POLICY_TABLE)
        """What the rules jump to."""
        self.moved: dict[tuple[Table, str], str] = {}
        """Chains and sets that it has of other tables, and their names there."""
        self._wording, self._report = wording, report
        self._chains: dict[tuple[Rule, str], str] = {}

    def of(
        self,
        judged: dict[tuple[str, int], Judged],
        published: dict[tuple[str, int], list[Packets]],
    ) -> Iterator[Keys | str]:
        """With a title before those of each hook. `published`: what `nat` accepts by itself."""
        lines = {
            hook: _aligned(
                {
                    family: self._needed(
                        hook, family, judged[hook, family].steps, published.get((hook, family), [])
                    )
                    for family in self._wording.families
                }
            )
            for hook in HOOKS
        }
        uses = Counter(
            r for some in lines.values() for line in some for r in {s.rule for s in line.values()}
        )
        for hook in HOOKS:
            yield from [_TITLES[hook]] * bool(lines[hook])
            spelled = False
            for line in lines[hook]:
                family, step = next(iter(line.items()))
                came = self._wording.zones(
                    step.packets.came, spelled=spelled and step.verb == "accept"
                )
                goes = self._wording.zones(step.packets.goes)
                # No zone has the devices that nobody has named: `any` must not let them past this.
                other = len(self._wording.places.names)
                is_wide = other in (
                    step.packets.came[-1][1],
                    step.packets.goes[-1][1] * (hook == "forward"),
                )
                spelled |= (
                    step.verb not in ("", "accept") and is_wide and came + goes != ["any"] * 2
                )
                keys: Keys = {
                    "from": ["self"] if hook == "output" else came,
                    "to": ["self"] if hook == "input" else goes,
                }
                keys |= self._wording.conditions({f: s.packets for f, s in line.items()})
                self._rest(keys, step, judged[hook, family].table, shared=uses[step.rule] > 1)
                yield keys | (
                    {"comment": comment_text(step.rule.comment)} if step.rule.comment else {}
                )

    def _needed(
        self, hook: str, family: int, steps: list[Step], published: list[Packets]
    ) -> list[Step]:
        found: list[Step] = []
        for step in steps:
            before = (s.packets for s in found[-LOOKED_BACK_MAX:] if s.decides)
            is_named = all(map(self._wording.zones, step.packets[:2]))
            if is_named and not any(map(step.packets.within, before)):
                if step.verb != "jump" and not step.has("effect"):
                    self._report.add(step.rule.origin, "yaml")
                found.append(replace(step, verdict="reject") if step.verb == "reject" else step)
                while len(found) > 1 and (both := _as_one(*found[-2:])):
                    found[-2:] = [both]
        last = found[-1]
        judging = [
            s.packets for s in found[:-1]
            if s.decides or (s.verb == "accept" and [*map(str, s.rest)] == ["ct status dnat"])
        ]  # fmt: skip
        if (
            hook != "input"  # Or what is forwarded might reach a standby.
            and last.packets == everything(self._wording.places, family)
            and (last.verdict, last.rest) == ("accept" if hook == "output" else "drop", ())
            and all(remainder(packets, judging, PIECES_MAX) == [] for packets in published)
        ):
            found.pop()  # hafw does that by itself.
        return [replace(step, packets=piece) for step in found for piece in sayable(step.packets)]

    def _rest(self, keys: Keys, step: Step, table: Table, *, shared: bool) -> None:
        rest = list(step.rest)
        while rest and self._live(keys, rest[0], table):
            del rest[0]
        kinds = [kind_of(part) for part in rest]
        log = _log(str(rest[-1])) if kinds[-1:] == ["log"] else None
        asked = rest[:-1] if log else rest
        if log and asked and not step.verdict and (rate := _RATE.fullmatch(str(asked[-1]))):
            log["rate"], asked = rate[1], asked[:-1]
        text, kinds = " ".join(map(str, asked)), [kind_of(part) for part in asked]
        if (
            step.verb == "jump"
            or {"log", "effect"} & set(kinds)
            or re.search(r"\$|@(?!\w+,)", text)
            or (shared and "limit" in kinds)
        ):
            keys |= {
                "jump": self._chain(replace(step, rest=tuple(rest)), table),
                "action": "continue",
            }
            return
        if (rate := _RATE.fullmatch(text)) and rate[2] == (rate[3] or "5"):  # Its burst.
            keys["limit"] = rate[1]
        elif text:
            keys["nft"] = f"{keys.get('nft', '')} {text}".strip()
        keys |= ({"log": log} if log else {}) | {"action": step.verb or "continue"}

    def _live(self, keys: Keys, part: Part, table: Table) -> bool:
        """An empty set of addresses is filled by some program."""
        if not (
            isinstance(part, Match) and part.key.endswith("addr") and part.values[0][0] == "@"
        ):
            return False
        name, end = part.values[0][1:], "source" if "saddr" in part.key else "destination"
        key = f"except_{end}" if part.negated else end
        if (
            table.named[name].elements
            or name in table.written
            or keys.get(key) not in (None, ["0.0.0.0/0"], ["::/0"])
        ):
            return False
        live = self._wording.live_list(name, 6 if "6" in part.key else 4)
        keys[key], self._wording.live_sets[live] = [live], table.named[name]
        return True

    def _chain(self, step: Step, table: Table) -> str:
        rule = replace(step.rule, parts=step.rest, verdict=step.verdict)
        if step.verb == "jump" and not step.rest:
            return self._move(table, step.verdict.split()[1])
        key = step.rule, str(rule)
        if key not in self._chains:
            name = f"line_{rule.origin.line}" if rule.origin.line else "old_rule"
            self._chains[key] = self.table.add_chain(name, Chain([self._moved(table, rule)]))
        return self._chains[key]

    def _moved(self, table: Table, rule: Rule) -> Rule:
        def new(text: str) -> str:
            return renamed(text, lambda name: self._move(table, name))

        parts = [
            replace(p, values=tuple(map(new, p.values)))
            if isinstance(p, Match)
            else replace(p, text=new(p.text))
            for p in rule.parts
        ]
        return replace(rule, parts=tuple(parts), verdict=new(rule.verdict))

    def _move(self, table: Table, name: str) -> str:
        if name not in table.chains and name not in table.named:
            return name
        if (table, name) not in self.moved:
            wanted = "old_" + re.sub(r"\W", "_", name)
            new = self.moved[table, name] = unused(
                wanted, [*self.moved.values(), *self.table.chains]
            )
            if named := table.named.get(name):
                listed = [renamed(e, lambda n: self._move(table, n)) for e in named.elements]
                self.table.named[new] = replace(named, elements=listed)
                self.table.written |= {new} if name in table.written else set()
            if chain := table.chains.get(name):
                self.table.chains[new] = Chain([self._moved(table, r) for r in chain.rules])
        return self.moved[table, name]


def _log(text: str) -> Keys:
    prefix = re.search(r'prefix " *([^" ][^"]*)"', text)
    keys: Keys = {"prefix": plain(prefix[1]).strip() if prefix else "hafw"}
    text = re.sub('".*"', "", text)
    if group := re.search(r"group (\d+)", text):
        keys["group"] = int(group[1])
    elif level := re.search(r"level (?!warn|audit)(\w+)", text):
        keys["level"] = level[1]
    return keys


def _as_one(one: Step, other: Step) -> Step | None:
    if one.packets == other.packets and other.decides and not (one.verdict or other.rest):
        is_log = [kind_of(part) for part in one.rest] == ["log"]
        return replace(other, rest=one.rest) if is_log else None
    alike = (one.rest, one.verdict, one.rule.comment) == (
        other.rest,
        other.verdict,
        other.rule.comment,
    )
    if not alike or one.verb == "jump" or one.has("limit", "effect"):
        return None
    both = other.packets if one.packets.within(other.packets) else one.packets.plus(other.packets)
    return replace(one, packets=both) if both else None


def _aligned(steps: dict[int, list[Step]]) -> list[dict[int, Step]]:
    """Steps that both families have are one rule."""

    def likeness(step: Step) -> Hashable:
        packets = step.packets
        is_own = step.verb == "jump" or step.has("limit", "effect") or "@" in str(step.rest)
        return (
            *(packets.came, packets.goes, without(packets.services, service([1, 58]))),
            *(packets.source_ports, packets.source[0][0] == 0, packets.destination[0][0] == 0),
            *(step.rest, step.verdict, step.rule if is_own else step.rule.comment),
        )

    four, six = steps.get(4, []), steps.get(6, [])
    matcher = SequenceMatcher(None, [*map(likeness, four)], [*map(likeness, six)])
    lines: list[dict[int, Step]] = []
    for how, a, b, c, d in matcher.get_opcodes():
        if how == "equal":
            lines += [{4: x, 6: y} for x, y in zip(four[a:b], six[c:d], strict=True)]
        else:
            lines += [{4: step} for step in four[a:b]] + [{6: step} for step in six[c:d]]
    return lines
