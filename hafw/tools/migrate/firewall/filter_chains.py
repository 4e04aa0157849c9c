"""Extraction of the chains that filter first packets, as flat rules for policy.yaml. Pure.

One chain is extracted per hook and family. Other chains stay in nftables, where their drops still
take precedence. hafw accepts all later packets of an accepted flow. If the original does not, the
rules concerned stay in the nft file for those packets.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from dataclasses import dataclass
from itertools import takewhile

from hafw.tools.migrate.firewall.flatten import (
    ICMP,
    PORT_PROTOCOLS,
    CannotFlattenError,
    ChainFlattener,
    FlatRule,
    all_packets,
)
from hafw.tools.migrate.firewall.mapping import ClusterInterfaces
from hafw.tools.migrate.firewall.packet_sets import (
    PORTS,
    PacketSet,
    merge_spans,
    ports_of,
    protocols_of,
    service_spans,
    subtract_packet_sets,
)
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportReport
from hafw.tools.migrate.firewall.ruleset import (
    FieldMatch,
    ImportedChain,
    ImportedRule,
    ImportedTable,
    base_chains,
    kind_of,
)

HOOKS = ("input", "forward", "output")
COMPARED_MAX = 300_000
"""The most pairs of rules to compare. Above it, every rule that may affect later packets is
kept.
"""
PIECES_MAX = 64

_CLAMP = re.compile(
    r"(meta l4proto tcp )?tcp flags (& \(syn\|rst\) == syn|syn|syn / syn,rst) (counter )?"
    r"tcp option maxseg size set rt mtu"
)


@dataclass(frozen=True, slots=True)
class ExtractedFilter:
    """The flattened filter rules of one hook and family, with the chain that they came from.

    Without a chain, the rules accept everything.
    """

    steps: list[FlatRule]
    table: ImportedTable
    chain: ImportedChain | None = None


def extract_mss_clamp(tables: list[ImportedTable], report: ImportReport) -> bool:
    """Remove the rules that are equivalent to `clamp_mss`, and return True if there were any."""
    chains = [c for table in tables for c in table.chains.values() if c.hook == "forward"]
    found = [c for c in chains if c.rules and _CLAMP.fullmatch(str(c.rules[0]))]
    for chain in found:
        report.add(chain.rules.pop(0).origin, "yaml", "clamp_mss")
    return bool(found)


def extract_filters(
    tables: list[ImportedTable],
    places: ClusterInterfaces,
    families: tuple[int, ...],
    report: ImportReport,
) -> dict[tuple[str, int], ExtractedFilter]:
    """Extract one filter chain per hook and family from the tables, as flat rules.

    An extracted chain keeps only the rules that established flows still need.
    """
    judged = {
        (hook, family): ExtractedFilter(
            [FlatRule(all_packets(places, family), (), "accept", ImportedRule(NO_ORIGIN, ()))],
            ImportedTable("", ""),
        )
        for hook in HOOKS
        for family in families
    }
    later: dict[tuple[str, int], list[tuple[ImportedRule, FlatRule]]] = {}
    for hook, table, chain in _candidates(tables, families):
        keys = [(hook, family) for family in table.families if family in families]
        if all(judged[key].chain is None for key in keys):
            with suppress(CannotFlattenError):
                first = {
                    k: ChainFlattener(table, chain, places, k[1], "new").steps() for k in keys
                }
                later |= {
                    k: [*ChainFlattener(table, chain, places, k[1], "established").by_rule()]
                    for k in keys
                }
                judged |= {
                    key: ExtractedFilter(steps, table, chain) for key, steps in first.items()
                }
    kept: dict[ImportedChain, set[ImportedRule]] = {
        j.chain: set() for j in judged.values() if j.chain
    }
    for (hook, family), steps in later.items():
        reverse_rules = judged[HOOKS[2 - HOOKS.index(hook)], family].steps
        last = _last_affecting_established(
            [s for _, s in steps], judged[hook, family].steps, reverse_rules, family, places
        )
        taken = judged[hook, family].chain
        assert taken is not None
        kept[taken] |= {rule for rule, _ in steps[: last + 1]}
    for chain, rules in kept.items():
        met = {r for key, steps in later.items() if judged[key].chain is chain for r, _ in steps}
        _keep_for_established(chain, rules, met, report)
    return judged


def _candidates(
    tables: list[ImportedTable], families: tuple[int, ...]
) -> Iterator[tuple[str, ImportedTable, ImportedChain]]:
    """Yield the filter chains that may move to policy.yaml, longest first for each hook.

    hafw's rules have priority 0, so no other chain may lie between a candidate and that priority.
    """
    for hook in HOOKS:
        chains = dict.fromkeys(p for family in families for p in base_chains(tables, hook, family))
        busy = [(t, c) for t, c in chains if c.rules or c.policy == "drop"]
        for table, chain in sorted(busy, key=lambda pair: -len(pair[0].under([pair[1]]))):
            low, high = sorted((0, chain.priority))
            others = [
                c for t, c in busy if c is not chain and set(t.families) & set(table.families)
            ]
            if (
                chain.type == "filter"
                and low > -100
                and not any(low <= c.priority <= high != low for c in others)
            ):
                yield hook, table, chain


def _replies(packets: PacketSet, family: int, every: PacketSet) -> PacketSet:
    """Return the set of packets that can be replies to the given packets."""
    protocols = protocols_of(packets.services)
    icmp, _, types = ICMP[family]
    services = service_spans((p for p in protocols if p != icmp), packets.source_ports)
    services += service_spans({icmp} & set(protocols), ((types["echo-reply"],) * 2,))
    ports = PORTS
    if set(protocols) <= set(PORT_PROTOCOLS):
        ports = merge_spans(span for p in protocols for span in ports_of(packets.services, p))
    back = PacketSet(
        packets.goes,
        packets.came,
        packets.destination,
        packets.source,
        merge_spans(services),
        ports,
    )
    return back.cut("came", every.came).cut("goes", every.goes)


def _accepted(steps: list[FlatRule]) -> Iterator[PacketSet]:
    """Yield packet sets that cover everything the rules accept, and possibly more."""
    refused: list[PacketSet] = []
    for step in steps:
        if step.verb in ("accept", "jump") or "queue" in str(step.rule):
            pieces = subtract_packet_sets(step.packets, refused[:PIECES_MAX], PIECES_MAX)
            yield from [step.packets] if pieces is None else pieces
        elif step.decides:
            refused.append(step.packets)


def _last_affecting_established(
    later: list[FlatRule],
    first: list[FlatRule],
    reverse_rules: list[FlatRule],
    family: int,
    places: ClusterInterfaces,
) -> int:
    """Return the index of the last rule that may drop or modify an accepted flow's later packets.

    Return -1 if there is no such rule.
    """
    affecting = [n for n, s in enumerate(later) if s.verb not in ("", "accept") or s.has("effect")]
    if not affecting or (len(first) + len(reverse_rules)) * len(later) > COMPARED_MAX:
        return max(affecting, default=-1)
    named = ((0, len(places.names) - 1),)
    every = all_packets(places, family).cut("came", named).cut("goes", named)
    flows = [*_accepted(first), *(_replies(p, family, every) for p in _accepted(reverse_rules))]
    for number in reversed(affecting):
        before = [step.packets for step in later[:number] if step.decides]
        for packets in flows:
            met = packets.both(later[number].packets)
            if all(met) and subtract_packet_sets(met, before, PIECES_MAX) != []:
                return number
    return -1


def _keep_for_established(
    chain: ImportedChain, needed: set[ImportedRule], met: set[ImportedRule], report: ImportReport
) -> None:
    """Reduce an extracted base chain to the rules that established flows still need."""
    last = max((n for n, rule in enumerate(chain.rules) if rule in needed), default=-1)
    to_its_end = not needed <= set(chain.rules)
    chain.rules = [rule for rule in chain.rules[: None if to_its_end else last + 1] if rule in met]
    if not to_its_end and any(rule.verb in ("return", "goto") for rule in chain.rules):
        chain.rules.append(ImportedRule(NO_ORIGIN, (), "accept"))
    elif not to_its_end:
        chain.policy = "accept"
    if needed:
        others = FieldMatch("ct state", ("established",), negated=True)
        chain.rules.insert(
            0, ImportedRule(NO_ORIGIN, (others,), "accept", "policy.yaml filters these")
        )
        if chain.hook != "forward":
            way = FieldMatch("iifname" if chain.hook == "input" else "oifname", ("lo",))
            chain.rules.insert(1, ImportedRule(NO_ORIGIN, (way,), "accept"))
        why = (
            f"in {chain.hook} the original may also refuse or change replies and later packets of "
            "a flow, so those rules also stay in the nft file. Delete that chain to let all pass"
        )
        report.add(NO_ORIGIN, "nft", why)


def trim_for_established(judged: Iterable[ExtractedFilter]) -> None:
    """Remove the rules that established flows never reach from the extracted chains' subchains.

    Call this only after the rules for first packets have been copied to policy.yaml.
    """
    taken = {extracted.chain: extracted.table for extracted in judged if extracted.chain}
    for base, table in taken.items():
        others = [c for c in table.chains.values() if c.hook and c not in taken]
        shared = table.reached(rule for chain in others for rule in chain.rules)
        for name in (table.reached(base.rules) - shared) & set(table.chains):
            table.chains[name].rules = [*_rules_for_established(table.chains[name].rules)]


def _rules_for_established(rules: list[ImportedRule]) -> Iterator[ImportedRule]:
    """Yield the rules of a chain that a packet of an established flow can reach and match."""
    for rule in rules:
        asked = [*takewhile(lambda part: kind_of(part) == "condition", rule.parts)]
        states = [m for m in rule.matches("ct state") if m in asked and m.values[0][0] != "@"]
        if all(("established" in m.values) != m.negated for m in states):
            yield rule
            if rule.verb == "accept" and all(
                part in states or kind_of(part) == "counter" for part in rule.parts
            ):
                return
