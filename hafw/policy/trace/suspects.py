"""Work out which flows a change can refuse at all, so that the others need no test. Pure.

A flow's verdict can change only if the flow matches a rule that was added or removed, or has an
address that has entered or left a list. After any other edit, every flow is a suspect.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from difflib import SequenceMatcher
from ipaddress import IPv4Network, IPv6Network

from hafw.ledger.pending_flows import AddressSpan
from hafw.lists.spans import range_of
from hafw.policy.schema.addresses import AddressList, from_ranges, list_of, union_of
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.timetable import includes

EVERYBODY = AddressList(((0, (1 << 32) - 1),), ((0, (1 << 128) - 1),))
_COMPARED_APART = ("rules", "addresses", "tests", "log_refused")
_FAMILIES = {4: 4, 16: 6}
"""The IP version of a packed address, by its length."""


def suspect_addresses(old: Policy, new: Policy) -> AddressList:
    """Return addresses, of which each flow that only `old` accepts has at least one."""
    if _other_parts(old) != _other_parts(new):
        return EVERYBODY
    found = [_rule_addresses(rule) for rule in _restricting_rules(old, new)]
    shared = old.addresses.keys() & new.addresses.keys()
    found += [_changed_entries(old.addresses[name], new.addresses[name]) for name in shared]
    if old.addresses.keys() != new.addresses.keys() and _has_implicit_lists(old, new):
        return EVERYBODY
    return union_of(found)


def timed_addresses(policy: Policy, second: int) -> AddressList:
    """Return addresses, of which each flow that hours refuse at a time of the week has one."""
    found = []
    for rule in policy.timed_rules:
        restricting = ("drop", "reject") if includes(rule.times, second) else ("accept",)
        if rule.action in restricting or rule.jump or rule.nft:
            found.append(_rule_addresses(rule))
    return union_of(found)


def span_addresses(spans: Iterable[AddressSpan]) -> AddressList:
    """Return the addresses of some spans. A MAC address may belong to any flow."""
    ranges: dict[int, list[tuple[int, int]]] = {4: [], 6: []}
    for start, end in spans:
        if len(start) not in _FAMILIES:
            return EVERYBODY
        ranges[_FAMILIES[len(start)]].append(range_of((start, end, (0, 0))))
    return from_ranges(ranges)


def _other_parts(policy: Policy) -> list[object]:
    """Return everything in a policy that is not compared piece by piece."""
    keys = [key for key in Policy.model_fields if key not in _COMPARED_APART]
    return [[line.text for line in policy.nft_text.lines], *(getattr(policy, key) for key in keys)]


def _has_implicit_lists(old: Policy, new: Policy) -> bool:
    """Return True if a list that only one policy has can take effect without a rule."""
    names = old.addresses.keys() ^ new.addresses.keys()
    return any(name.startswith("blocked") for name in names)


def _changed_entries(old: AddressList, new: AddressList) -> AddressList:
    """Return the addresses that only one version of a list has."""
    if old == new:
        return AddressList()
    if old != AddressList(old.ipv4, old.ipv6) or new != AddressList(new.ipv4, new.ipv6):
        return EVERYBODY  # The list has more than fixed IP addresses.
    return union_of([old.without(new), new.without(old)])


def _restricting_rules(old: Policy, new: Policy) -> Iterator[Rule]:
    """Yield the removed rules that may accept, and the added rules that may refuse."""
    before = old.enabled_rules
    after = new.enabled_rules
    matcher = SequenceMatcher(None, list(map(_meaning, before)), list(map(_meaning, after)))
    for change, *bounds in matcher.get_opcodes():
        if change == "equal":
            continue
        for rule in before[bounds[0] : bounds[1]]:
            if rule.action == "accept" or rule.jump or rule.nft:
                yield rule
        for rule in after[bounds[2] : bounds[3]]:
            if rule.action in ("drop", "reject") or rule.jump or rule.nft:
                yield rule


def _meaning(rule: Rule) -> str:
    """Return a text that is equal for rules that give the same verdicts."""
    return rule.model_dump_json(exclude={"comment", "log", "counter"})


def _rule_addresses(rule: Rule) -> AddressList:
    """Return addresses, of which each flow that matches a rule has at least one."""
    for entries in (rule.source, rule.destination):
        networks = [net for net in entries or () if isinstance(net, IPv4Network | IPv6Network)]
        if entries and len(networks) == len(entries):
            return list_of(networks)
    return EVERYBODY
