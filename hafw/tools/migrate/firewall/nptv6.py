"""Extraction of ip6tables' SNPT and DNPT rules into `nat.nptv6`. Pure.

nftables has no such statements. The parser writes them as ``snat npt OLD NEW`` and ``dnat npt OLD
NEW``, and `extract_nptv6` removes all of them from the tables. An entry translates both
directions, so only a rule with a counterpart is converted.
"""

from __future__ import annotations

import json
from collections import defaultdict
from collections.abc import Iterator
from typing import NamedTuple

from hafw.base.errors import ConfigError
from hafw.config.document import parse_document
from hafw.policy.reader import validate_policy
from hafw.tools.migrate.firewall.flatten import (
    CannotFlattenError,
    ChainFlattener,
    FlatRule,
    address_spans,
    all_packets,
)
from hafw.tools.migrate.firewall.iptables import PRIORITIES
from hafw.tools.migrate.firewall.mapping import ClusterInterfaces
from hafw.tools.migrate.firewall.packet_sets import (
    Spans,
    intersect_spans,
    span_values,
    subtract_spans,
)
from hafw.tools.migrate.firewall.policy_keys import Keys, comment_text
from hafw.tools.migrate.firewall.report import ImportReport
from hafw.tools.migrate.firewall.ruleset import ImportedRule, ImportedTable, base_chains

_UNSUPPORTED = (
    "nat.nptv6 needs an SNPT and a DNPT rule that translate all packets of their prefixes on the "
    "same interface"
)


class _PrefixRule(NamedTuple):
    """An SNPT or DNPT rule that translates its whole prefix on the given places."""

    rule: ImportedRule
    inside: str
    outside: str
    places: set[str]


def extract_nptv6(
    tables: list[ImportedTable], places: ClusterInterfaces, report: ImportReport
) -> list[Keys]:
    """Remove all SNPT and DNPT rules from the tables, and return the entries that replace them."""
    refusals: dict[ImportedRule, str] = {}
    for table in tables:
        refusals |= dict.fromkeys(filter(_is_npt, table.rules()), _UNSUPPORTED)
    if not refusals:
        return []
    refusals |= _mismatches(list(refusals))
    by_prefixes = defaultdict(list)
    for verb in ("snat", "dnat"):
        for found in _prefix_rules(tables, places, verb):
            by_prefixes[found.inside, found.outside].append(found)
    entries: list[Keys] = []
    for (inside, outside), candidates in by_prefixes.items():
        shared = _places_of(candidates, "snat") & _places_of(candidates, "dnat")
        rules = [found.rule for found in candidates if found.places & shared]
        if not rules:
            continue
        entry: Keys = {"on": sorted(shared), "inside": inside, "outside": outside}
        entry["checksum_neutral"] = True
        if comments := [rule.comment for rule in rules if rule.comment]:
            entry["comment"] = comment_text(comments[0])
        if problem := _first_problem([*entries, entry], places):
            refusals |= dict.fromkeys(rules, problem)
            continue
        entries.append(entry)
        why = (
            f"nat.nptv6 maps {inside} to {outside} on {', '.join(entry['on'])} and between its "
            "hosts, and both directions of a flow must pass through this cluster"
        )
        for rule in rules:
            refusals.pop(rule, None)
            report.add(rule.origin, "yaml")
            report.add(rule.origin, "differs", why)
    for rule, why in refusals.items():
        report.leave_out(rule.origin, why, harmless=False)
    for table in tables:
        table.rewrite(lambda rule: [] if _is_npt(rule) else [rule])
    if entries:
        _report_early_matches(tables, entries, report)
        _remove_notrack(tables, entries, report)
    return entries


def _is_npt(rule: ImportedRule | FlatRule) -> bool:
    """Return True for an SNPT or DNPT rule."""
    return rule.verdict.startswith(("snat npt ", "dnat npt "))


def _mapping(rule: ImportedRule) -> tuple[str, str]:
    """Return the prefix that an SNPT or DNPT rule replaces, and the replacement."""
    old, new = rule.verdict.split()[2:]
    return old, new


def _mismatches(rules: list[ImportedRule]) -> dict[ImportedRule, str]:
    """Return a refusal for each rule whose likely counterpart has other prefixes."""
    verbs = defaultdict(set)
    for rule in rules:
        verbs[_mapping(rule)].add(rule.verb)
    unpaired = []
    for rule in rules:
        old, new = _mapping(rule)
        if not verbs[new, old] - {rule.verb}:
            unpaired.append(rule)
    refusals = {}
    for rule in unpaired:
        opposite = [other for other in unpaired if other.verb != rule.verb]
        similar = [other for other in opposite if set(_mapping(other)) & set(_mapping(rule))]
        if not opposite:
            continue
        counterpart = (similar or opposite)[0]
        maps = {paired.verb: " to ".join(_mapping(paired)) for paired in (rule, counterpart)}
        refusals[rule] = (
            f"the prefixes do not mirror each other: SNPT maps {maps['snat']}, but DNPT maps "
            f"{maps['dnat']}; check --src-pfx and --dst-pfx"
        )
    return refusals


def _prefix_rules(
    tables: list[ImportedTable], places: ClusterInterfaces, verb: str
) -> Iterator[_PrefixRule]:
    """Yield the rules of one direction that apply to a whole prefix without further conditions."""
    is_source = verb == "snat"
    way, end = ("goes", "source") if is_source else ("came", "destination")
    for table, chain in base_chains(tables, "postrouting" if is_source else "prerouting", 6):
        try:
            steps = ChainFlattener(table, chain, places, 6, "new").steps()
            later = ChainFlattener(table, chain, places, 6, "established").steps()
        except CannotFlattenError:
            continue
        stateless = {step.rule for step in later}
        for number, step in enumerate(steps):
            if not _is_npt(step) or step.verb != verb or step.rest or step.rule not in stateless:
                continue
            old, new = step.verdict.split()[2:]
            interfaces = getattr(step.packets, way)
            needed = all_packets(places, 6).cut(way, interfaces)
            needed = needed.cut(end, address_spans([old], 6) or ())
            is_bypassed = any(
                earlier.verdict not in ("", "drop", step.verdict) and earlier.packets.meets(needed)
                for earlier in steps[:number]
            )
            if needed.within(step.packets) and not is_bypassed:
                indexes = set(span_values(interfaces))
                names = {name for index, name in enumerate(places.names) if index in indexes}
                inside, outside = (old, new) if is_source else (new, old)
                yield _PrefixRule(step.rule, inside, outside, names)


def _places_of(rules: list[_PrefixRule], verb: str) -> set[str]:
    """Return the places on which some rule of one direction translates."""
    return set[str]().union(*(found.places for found in rules if found.rule.verb == verb))


def _first_problem(entries: list[Keys], places: ClusterInterfaces) -> str:
    """Return why a policy with these entries is invalid for the cluster, or "" if it is valid."""
    policy = {"zones": {place: [place] for place in places.names}, "nat": {"nptv6": entries}}
    try:
        validate_policy(parse_document("", json.dumps(policy)), places.cluster)
    except ConfigError as error:
        return f"{error.problems[0].path}: {error.problems[0].message}"
    return ""


def _prefixes(entries: list[Keys], side: str) -> Spans:
    """Return the `inside` or `outside` addresses of all entries."""
    return address_spans([entry[side] for entry in entries], 6) or ()


def _report_early_matches(
    tables: list[ImportedTable], entries: list[Keys], report: ImportReport
) -> None:
    """Report the mangle and NAT rules that may match an address as SNPT or DNPT has left it."""
    for hook, field, side in (
        ("prerouting", "daddr", "inside"),
        ("postrouting", "saddr", "outside"),
    ):
        translated = _prefixes(entries, side)
        why = f"nat.nptv6 translates after this rule, which no longer sees the {side} address"
        for table, chain in base_chains(tables, hook, 6):
            if chain.priority < PRIORITIES["mangle"]:
                continue
            for rule in table.under([chain]):
                for match in rule.matches(f"ip6 {field}"):
                    named = address_spans(match.values, 6)
                    if named is None or intersect_spans(named, translated):
                        report.add(rule.origin, "more open", why)


def _remove_notrack(
    tables: list[ImportedTable], entries: list[Keys], report: ImportReport
) -> None:
    """Remove the notrack rules for the prefixes. SNPT needs them, but they would prevent NAT."""
    ipv6_tables = [table for table in tables if 6 in table.families]
    reads_state = any("ct state" in str(rule) for table in ipv6_tables for rule in table.rules())
    sides = [_prefixes(entries, "inside"), _prefixes(entries, "outside")]

    def is_for_prefixes(rule: ImportedRule) -> bool:
        """Return True if a rule's source or destination lies within the mapped prefixes."""
        for match in rule.matches("ip6 saddr", "ip6 daddr"):
            named = None if match.negated else address_spans(match.values, 6)
            if named and any(not subtract_spans(named, side) for side in sides):
                return True
        return False

    def kept(rule: ImportedRule) -> list[ImportedRule]:
        """Return the rule unless it is removed, and report each notrack rule."""
        if "notrack" not in str(rule).split():
            return [rule]
        if rule.verdict or not is_for_prefixes(rule):
            why = "nat.nptv6 does not translate untracked packets: exclude its prefixes here"
            report.add(rule.origin, "differs", why)
            return [rule]
        why = "nat.nptv6 needs connection tracking"
        if reads_state:
            why += ", so check the rules that match a connection's state"
        report.leave_out(rule.origin, why, harmless=not reads_state)
        return []

    for table in ipv6_tables:
        table.rewrite(kept)
