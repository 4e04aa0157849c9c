"""Bring similar rules together without changing what happens to any packet. Pure.

Two rules may change places if no packet can match both. A rule's *footprint* says what it may
match, as a few *tokens* for each field of a packet. Rules are known to exclude each other if they
share no token in one field. A footprint may cover more than its rule, which only costs speed.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Collection, Hashable, Iterable, Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.addresses import Entry
from hafw.policy.schema.conditions import TRANSPORTS
from hafw.policy.schema.model import Rule

VALUES_MAX = 16
"""More ports or addresses than this count as all."""
TOKENS_MAX = 4093
"""Ports and addresses are reduced modulo this prime, which bounds the memory of the index."""
BLOCK_ITEMS = 16_384
"""An item stays behind the items of earlier blocks, so that the time grows only linearly."""
GROUPS_PASSED_MAX = 256
"""Maximum number of groups that an item is moved past."""

Tokens = Collection[Hashable] | None
"""The values of one field that a rule may match. None stands for all."""
Footprint = tuple[Tokens, ...]


class Item(NamedTuple):
    """What `regroup` knows of a rule, or of a part of one."""

    kind: Hashable
    footprint: Footprint
    effect: Hashable
    """Items with equal effects may change places even if a packet matches both."""


@dataclass(slots=True)
class Group:
    """Items of one kind, by their positions in the input, in ascending order."""

    kind: Hashable
    positions: list[int] = field(default_factory=list)
    members: int = 0
    """A bit for each of its items in the current block."""


def traffic_footprint(site: GatewayView, rule: Rule) -> Footprint:
    """Return the tokens of a rule's protocols, destination ports, IP versions and addresses."""
    if rule.jump or rule.nft:  # The user's statements may rewrite a packet for later rules.
        return None, None, None, None, None
    return (
        *_service_tokens(site, rule),
        _family_tokens(rule.source or rule.destination),
        _address_tokens(rule.source),
        _address_tokens(rule.destination),
    )


def _service_tokens(site: GatewayView, rule: Rule) -> tuple[Tokens, Tokens]:
    """Return the tokens of the protocols and of the ports in a rule's services."""
    protocols = set()
    ranges: list[tuple[int, int]] = []
    for service in map(site.service, rule.all_services or ()):
        if service.protocols:
            return None, None
        for protocol in TRANSPORTS:
            if ports := getattr(service, protocol):
                protocols.add(protocol)
                ranges += ports
        if service.icmp or service.icmpv6:
            protocols.add("icmp")
            ranges.append((0, 0))
    return protocols or None, _range_tokens(ranges)


def _family_tokens(entries: Sequence[Entry] | None) -> Tokens:
    """Return the IP versions of a list of addresses. A named list may have both."""
    families = set()
    for entry in entries or ():
        if isinstance(entry, str):
            return None
        families.add(entry.version)
    return families or None


def _address_tokens(entries: Sequence[Entry] | None) -> Tokens:
    """Return the tokens of a list of addresses. A named list may have any members."""
    ranges = []
    for entry in entries or ():
        if isinstance(entry, str):
            return None
        first = int(entry.network_address)
        ranges.append((first, first + (1 << entry.max_prefixlen - entry.prefixlen) - 1))
    return _range_tokens(ranges)


def _range_tokens(ranges: Sequence[tuple[int, int]]) -> Tokens:
    """Return the tokens of inclusive ranges. Without ranges, a rule does not test the field."""
    if not ranges or sum(last - first + 1 for first, last in ranges) > VALUES_MAX:
        return None
    return [value % TOKENS_MAX for first, last in ranges for value in range(first, last + 1)]


def regroup(items: Iterable[Item]) -> list[Group]:
    """Sort items into few groups of one kind each, and return the groups in evaluation order.

    An item joins the first group of its kind that does not precede any earlier item with which it
    conflicts. Two items conflict if one packet may match both, and their effects differ.
    """
    groups: list[Group] = []
    index = _Index()
    first_open = 0
    for position, item in enumerate(items):
        bit = 1 << position % BLOCK_ITEMS
        if bit == 1 and groups:
            index = _Index()
            first_open = len(groups) - 1
            groups[first_open].members = 0
        conflicts = index.add(item, bit)
        chosen = None
        for group in reversed(groups[max(first_open, len(groups) - GROUPS_PASSED_MAX) :]):
            if group.kind == item.kind:
                chosen = group
            if group.members & conflicts:
                break
        if chosen is None:
            chosen = Group(item.kind)
            groups.append(chosen)
        chosen.positions.append(position)
        chosen.members |= bit
    return groups


class _Index:
    """The items of one block by their tokens and effects. Each set of items is a bit mask."""

    def __init__(self) -> None:
        self._all = 0
        self._by_effect: defaultdict[Hashable, int] = defaultdict(int)
        self._unrestricted: defaultdict[int, int] = defaultdict(int)
        self._by_token: defaultdict[tuple[int, Hashable], int] = defaultdict(int)

    def add(self, item: Item, bit: int) -> int:
        """Add an item, and return the earlier items with which it conflicts."""
        conflicts = self._all & ~self._by_effect[item.effect]
        self._all |= bit
        self._by_effect[item.effect] |= bit
        for packet_field, tokens in enumerate(item.footprint):
            if tokens is None:
                self._unrestricted[packet_field] |= bit
                continue
            overlapping = self._unrestricted[packet_field]
            for token in tokens:
                overlapping |= self._by_token[packet_field, token]
                self._by_token[packet_field, token] |= bit
            conflicts &= overlapping
        return conflicts
