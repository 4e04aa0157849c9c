"""Conversion of flattened filter rules to the `rules` of policy.yaml. Pure.

A condition that has no key becomes the rule's `nft` condition. A rule that has side effects, needs
a set or shares a rate limit with another rule becomes a jump to a chain in hafw's own table.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Hashable, Iterator
from dataclasses import replace
from difflib import SequenceMatcher

from hafw.policy.compiler.names import POLICY_TABLE
from hafw.tools.migrate.firewall.filter_chains import HOOKS, PIECES_MAX, ExtractedFilter
from hafw.tools.migrate.firewall.flatten import FlatRule, all_packets
from hafw.tools.migrate.firewall.packet_sets import (
    PacketSet,
    service_spans,
    subtract_packet_sets,
    subtract_spans,
)
from hafw.tools.migrate.firewall.policy_keys import (
    Keys,
    PolicyKeyBuilder,
    comment_text,
    sanitize_text,
    split_for_policy,
)
from hafw.tools.migrate.firewall.report import ImportReport
from hafw.tools.migrate.firewall.ruleset import (
    FieldMatch,
    ImportedChain,
    ImportedRule,
    ImportedTable,
    RulePart,
    kind_of,
    rename_references,
    unique_nft_name,
)

SHADOW_LOOKBACK_MAX = 100
"""The number of earlier rules that are checked to see whether a rule is shadowed."""

_RATE = re.compile(r"limit rate ((\d+)/(?:second|minute|hour|day))(?: burst (\d+) packets)?")
_TITLES = {"input": "To the gateway", "forward": "Through it", "output": "From it"}


class PolicyRuleBuilder:
    """A builder of the `rules` of policy.yaml, and of the nftables chains that they jump to."""

    def __init__(self, wording: PolicyKeyBuilder, report: ImportReport) -> None:
        self.table = ImportedTable("inet", POLICY_TABLE)
        """The table with the chains that the rules jump to."""
        self.moved: dict[tuple[ImportedTable, str], str] = {}
        """The new names of the chains and sets that were copied from other tables into `table`."""
        self._wording = wording
        self._report = report
        self._chains: dict[tuple[ImportedRule, str], str] = {}

    def of(
        self,
        judged: dict[tuple[str, int], ExtractedFilter],
        published: dict[tuple[str, int], list[PacketSet]],
    ) -> Iterator[Keys | str]:
        """Yield the policy rules of each hook, preceded by a heading for that hook.

        `published` holds the packets that port forwards accept implicitly.
        """
        lines = {
            hook: _pair_families(
                {
                    family: self._simplify(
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
            if lines[hook]:
                yield _TITLES[hook]
            spelled = False
            for line in lines[hook]:
                family, step = next(iter(line.items()))
                came = self._wording.zones(
                    step.packets.came, spelled=spelled and step.verb == "accept"
                )
                goes = self._wording.zones(step.packets.goes)
                # Undeclared interfaces are in no zone, so a later `any` must not let them bypass
                # this rule.
                other = len(self._wording.places.names)
                is_wide = other in (
                    step.packets.came[-1][1],
                    step.packets.goes[-1][1] if hook == "forward" else 0,
                )
                spelled |= (
                    step.verb not in ("", "accept") and is_wide and came + goes != ["any"] * 2
                )
                keys: Keys = {
                    "from": ["self"] if hook == "output" else came,
                    "to": ["self"] if hook == "input" else goes,
                }
                keys |= self._wording.conditions({f: s.packets for f, s in line.items()})
                self._add_remaining_keys(
                    keys, step, judged[hook, family].table, shared=uses[step.rule] > 1
                )
                yield keys | (
                    {"comment": comment_text(step.rule.comment)} if step.rule.comment else {}
                )

    def _simplify(
        self, hook: str, family: int, steps: list[FlatRule], published: list[PacketSet]
    ) -> list[FlatRule]:
        """Simplify a hook's flat rules: drop shadowed and redundant ones, and merge adjacent
        ones.
        """
        found: list[FlatRule] = []
        for step in steps:
            before = (s.packets for s in found[-SHADOW_LOOKBACK_MAX:] if s.decides)
            is_named = all(map(self._wording.zones, step.packets[:2]))
            if is_named and not any(map(step.packets.within, before)):
                if step.verb != "jump" and not step.has("effect"):
                    self._report.add(step.rule.origin, "yaml")
                found.append(replace(step, verdict="reject") if step.verb == "reject" else step)
                while len(found) > 1 and (both := _merge_steps(*found[-2:])):
                    found[-2:] = [both]
        last = found[-1]
        deciding = [
            s.packets for s in found[:-1]
            if s.decides or (s.verb == "accept" and [*map(str, s.rest)] == ["ct status dnat"])
        ]  # fmt: skip
        if (
            hook != "input"  # Otherwise forwarded packets might reach a standby.
            and last.packets == all_packets(self._wording.places, family)
            and (last.verdict, last.rest) == ("accept" if hook == "output" else "drop", ())
            and all(
                subtract_packet_sets(packets, deciding, PIECES_MAX) == [] for packets in published
            )
        ):
            found.pop()  # This is hafw's default.
        return [
            replace(step, packets=piece)
            for step in found
            for piece in split_for_policy(step.packets)
        ]

    def _add_remaining_keys(
        self, keys: Keys, step: FlatRule, table: ImportedTable, *, shared: bool
    ) -> None:
        """Add a rule's remaining conditions, logging and action to `keys`, as a jump if
        necessary.
        """
        rest = list(step.rest)
        while rest and self._use_live_list(keys, rest[0], table):
            del rest[0]
        kinds = [kind_of(part) for part in rest]
        log = _log_keys(str(rest[-1])) if kinds[-1:] == ["log"] else None
        asked = rest[:-1] if log else rest
        if log and asked and not step.verdict and (rate := _RATE.fullmatch(str(asked[-1]))):
            log["rate"] = rate[1]
            asked = asked[:-1]
        text = " ".join(map(str, asked))
        kinds = [kind_of(part) for part in asked]
        if (
            step.verb == "jump"
            or {"log", "effect"} & set(kinds)
            or re.search(r"\$|@(?!\w+,)", text)
            or (shared and "limit" in kinds)
        ):
            keys |= {
                "jump": self._chain_for(replace(step, rest=tuple(rest)), table),
                "action": "continue",
            }
            return
        # The burst must equal the rate.
        if (rate := _RATE.fullmatch(text)) and rate[2] == (rate[3] or "5"):
            keys["limit"] = rate[1]
        elif text:
            keys["nft"] = f"{keys.get('nft', '')} {text}".strip()
        keys |= ({"log": log} if log else {}) | {"action": step.verb or "continue"}

    def _use_live_list(self, keys: Keys, part: RulePart, table: ImportedTable) -> bool:
        """Turn a match on an empty address set into a live list in `keys`, and return True if
        done.

        A set that is empty in the ruleset is presumably filled by another program.
        """
        if not (
            isinstance(part, FieldMatch) and part.key.endswith("addr") and part.values[0][0] == "@"
        ):
            return False
        name = part.values[0][1:]
        end = "source" if "saddr" in part.key else "destination"
        key = f"except_{end}" if part.negated else end
        if (
            table.named[name].elements
            or name in table.written
            or keys.get(key) not in (None, ["0.0.0.0/0"], ["::/0"])
        ):
            return False
        live = self._wording.live_list(name, 6 if "6" in part.key else 4)
        keys[key] = [live]
        self._wording.live_sets[live] = table.named[name]
        return True

    def _chain_for(self, step: FlatRule, table: ImportedTable) -> str:
        """Return the name of a chain in hafw's table that runs the rest of a rule, creating it
        once.
        """
        rule = replace(step.rule, parts=step.rest, verdict=step.verdict)
        if step.verb == "jump" and not step.rest:
            return self._copy_object(table, step.verdict.split()[1])
        key = step.rule, str(rule)
        if key not in self._chains:
            name = f"line_{rule.origin.line}" if rule.origin.line else "old_rule"
            self._chains[key] = self.table.add_chain(
                name, ImportedChain([self._copy_rule(table, rule)])
            )
        return self._chains[key]

    def _copy_rule(self, table: ImportedTable, rule: ImportedRule) -> ImportedRule:
        """Copy the chains and sets that a rule uses to hafw's table, and return it with their new
        names.
        """

        def new(text: str) -> str:
            """Return the text with its chains and sets copied and renamed."""
            return rename_references(text, lambda name: self._copy_object(table, name))

        parts = [
            replace(p, values=tuple(map(new, p.values)))
            if isinstance(p, FieldMatch)
            else replace(p, text=new(p.text))
            for p in rule.parts
        ]
        return replace(rule, parts=tuple(parts), verdict=new(rule.verdict))

    def _copy_object(self, table: ImportedTable, name: str) -> str:
        """Copy a chain or named object and its dependencies to hafw's table, and return its new
        name.
        """
        if name not in table.chains and name not in table.named:
            return name
        if (table, name) not in self.moved:
            wanted = "old_" + re.sub(r"\W", "_", name)
            new = self.moved[table, name] = unique_nft_name(
                wanted, [*self.moved.values(), *self.table.chains]
            )
            if named := table.named.get(name):
                listed = [
                    rename_references(e, lambda n: self._copy_object(table, n))
                    for e in named.elements
                ]
                self.table.named[new] = replace(named, elements=listed)
                self.table.written |= {new} if name in table.written else set()
            if chain := table.chains.get(name):
                self.table.chains[new] = ImportedChain(
                    [self._copy_rule(table, r) for r in chain.rules]
                )
        return self.moved[table, name]


def _log_keys(text: str) -> Keys:
    """Convert an nft `log` statement to the `log` keys of a policy rule."""
    prefix = re.search(r'prefix " *([^" ][^"]*)"', text)
    keys: Keys = {"prefix": sanitize_text(prefix[1]).strip() if prefix else "hafw"}
    text = re.sub('".*"', "", text)
    if group := re.search(r"group (\d+)", text):
        keys["group"] = int(group[1])
    elif level := re.search(r"level (?!warn|audit)(\w+)", text):
        keys["level"] = level[1]
    return keys


def _merge_steps(step: FlatRule, other: FlatRule) -> FlatRule | None:
    """Merge two consecutive rules into one equivalent rule, or return None if that is
    impossible.
    """
    if step.packets == other.packets and other.decides and not (step.verdict or other.rest):
        is_log = [kind_of(part) for part in step.rest] == ["log"]
        return replace(other, rest=step.rest) if is_log else None
    alike = (step.rest, step.verdict, step.rule.comment) == (
        other.rest,
        other.verdict,
        other.rule.comment,
    )
    if not alike or step.verb == "jump" or step.has("limit", "effect"):
        return None
    both = (
        other.packets if step.packets.within(other.packets) else step.packets.plus(other.packets)
    )
    return replace(step, packets=both) if both else None


def _pair_families(steps: dict[int, list[FlatRule]]) -> list[dict[int, FlatRule]]:
    """Interleave the IPv4 and IPv6 rules, pairing those that can become one policy rule."""

    def pairing_key(step: FlatRule) -> Hashable:
        """Return the key that is equal for an IPv4 and an IPv6 rule that can be paired."""
        packets = step.packets
        is_own = step.verb == "jump" or step.has("limit", "effect") or "@" in str(step.rest)
        return (
            *(
                packets.came,
                packets.goes,
                subtract_spans(packets.services, service_spans([1, 58])),
            ),
            *(packets.source_ports, packets.source[0][0] == 0, packets.destination[0][0] == 0),
            *(step.rest, step.verdict, step.rule if is_own else step.rule.comment),
        )

    four = steps.get(4, [])
    six = steps.get(6, [])
    matcher = SequenceMatcher(None, [*map(pairing_key, four)], [*map(pairing_key, six)])
    lines: list[dict[int, FlatRule]] = []
    for how, a, b, c, d in matcher.get_opcodes():
        if how == "equal":
            lines += [{4: x, 6: y} for x, y in zip(four[a:b], six[c:d], strict=True)]
        else:
            lines += [{4: step} for step in four[a:b]] + [{6: step} for step in six[c:d]]
    return lines
