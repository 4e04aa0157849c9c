"""Work out which flows a change can refuse at all, so that the others need no test. Pure.

The model says which packets the changed rules can newly refuse. A flow is also a suspect if it has
an address that has entered or left a list. After any other edit, and beyond the model's budget,
every flow is a suspect. The kernel then judges the suspects (`hafw.policy.trace.changed`).
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from ipaddress import ip_address
from itertools import takewhile
from typing import NamedTuple

from hafw.base.flow import FlowEntry
from hafw.config.model import ClusterConfig
from hafw.ledger.pending_flows import AddressSpan
from hafw.lists.spans import range_of
from hafw.policy.schema.addresses import AddressList, from_ranges, union_of
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.testing.ranges import EVERYTHING, Ranges, common, of_ports
from hafw.policy.timetable import includes
from hafw.policy.trace.packets import WITH_PORTS

EVERYBODY = AddressList(((0, (1 << 32) - 1),), ((0, (1 << 128) - 1),))
_COMPARED_APART = ("rules", "addresses", "tests", "log_refused")
_FAMILIES = {4: 4, 16: 6}
"""The IP version of a packed address, by its length."""


class Suspects(NamedTuple):
    """The flows that have one of some addresses and one of some services."""

    addresses: AddressList
    services: Ranges = EVERYTHING

    def has(self, entry: FlowEntry) -> bool:
        """Return True if a flow is one of these, before or after NAT."""
        orig = entry.key.orig
        if self.services != EVERYTHING:
            ports = [(port, port) for port in (orig.dport, entry.reply.sport)]
            own = of_ports(orig.proto, ports) if orig.proto in WITH_PORTS else of_ports(orig.proto)
            if not common(own, self.services):
                return False
        return self.addresses == EVERYBODY or has_address(self.addresses, entry)


def has_address(addresses: AddressList, entry: FlowEntry) -> bool:
    """Return True if a flow has one of these addresses, before or after NAT."""
    ends = {entry.key.orig.src, entry.key.orig.dst, entry.reply.src, entry.reply.dst}
    return any(ip_address(end) in addresses for end in ends)


def suspects_of_edit(old: Policy, new: Policy, cluster: ClusterConfig) -> list[Suspects]:
    """Return kinds of flows that include all which only `old` accepts."""
    if _other_parts(old) != _other_parts(new):
        return [Suspects(EVERYBODY)]
    if old.addresses.keys() != new.addresses.keys() and _has_implicit_lists(old, new):
        return [Suspects(EVERYBODY)]
    shared = old.addresses.keys() & new.addresses.keys()
    listed = union_of(_changed_entries(old.addresses[n], new.addresses[n]) for n in shared)
    found = [Suspects(listed)] if listed.count else []
    return found + _of_rules(old, old.enabled_rules, new, new.enabled_rules, cluster)


def suspects_of_hours(policy: Policy, second: int, cluster: ClusterConfig) -> list[Suspects]:
    """Return kinds of flows that include all which hours refuse at a time of the week."""
    present = []
    for rule in policy.enabled_rules:
        if not (rule.hours or rule.days):
            present.append(rule)
        elif includes(rule.times, second):
            present.append(rule.model_copy(update={"hours": None, "days": None}))
    return _of_rules(policy, policy.enabled_rules, policy, present, cluster)


def _of_rules(
    old: Policy, before: list[Rule], new: Policy, after: list[Rule], cluster: ClusterConfig
) -> list[Suspects]:
    """Ask the model about the rules from the first difference to the last."""
    start = _equal_rules(before, after)
    end = _equal_rules(before[start:][::-1], after[start:][::-1])
    before = before[start : len(before) - end]
    after = after[start : len(after) - end]
    if not (before or after):
        return []
    from hafw.policy.model.space import OverBudgetError  # No daemon may import the model.
    from hafw.policy.model.stricter import newly_refused

    try:
        addresses, services = newly_refused((old, before), (new, after), cluster)
    except OverBudgetError:
        return [Suspects(EVERYBODY)]
    return [Suspects(addresses, services)] if addresses.count else []


def _equal_rules(first: Sequence[Rule], second: Sequence[Rule]) -> int:
    """Return how many rules at the start of two lists are equal."""
    pairs = zip(first, second, strict=False)
    return len(list(takewhile(lambda pair: pair[0] == pair[1], pairs)))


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
