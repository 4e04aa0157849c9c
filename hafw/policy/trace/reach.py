"""Work out which addresses a test packet can look up in the live lists. Pure.

A sandbox needs only those entries of a long list. The rules see a packet's source, and its
destination before and after DNAT.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from ipaddress import ip_address

from hafw.base.flow import Tuple
from hafw.policy.schema.model import Policy, conditions

_ANY_ADDRESS = re.compile(r"@live_|addr\s+set\b|@nh\b")
"""Matches nft syntax that can look anything up in a live list, or rewrite a packet's addresses."""


def looked_up_addresses(policy: Policy, packets: Iterable[Tuple]) -> set[bytes] | None:
    """Return the addresses that the policy may look up in live lists for these first packets.

    Returns None if they cannot be known, because of parts in nft syntax.
    """
    code = policy.nft_text.code + str([rule.nft for rule in policy.rules if rule.nft])
    if _ANY_ADDRESS.search(code):
        return None
    if re.search(r"\b(?:dnat|redirect)\b", code) and _has_live_destination(policy):
        return None
    found = {target.address.packed for _, rule in policy.nat.destinations for target in rule.to}
    for packet in packets:
        found |= {packet.src, packet.dst}
        destination = ip_address(packet.dst)
        for _, netmap in policy.nat.maps:
            if inside := netmap.inside_address(destination):
                found.add(inside.packed)
    return found


def names_macs(policy: Policy) -> bool:
    """Return True if a policy names a MAC, or has nft syntax that may name one."""
    code = policy.nft_text.code + str([rule.nft for rule in policy.rules if rule.nft])
    if re.search(r"\bether\b|@ll\b", code):
        return True
    if any(listed.macs for listed in policy.addresses.values()):
        return True
    return any(policy.macs_in(entries) for _, entries in conditions(policy))


def _has_live_destination(policy: Policy) -> bool:
    """Return True if a condition on the destination names a live list."""
    return any(
        path.endswith("destination") and any(name in entries for name in policy.live_lists)
        for path, entries in conditions(policy)
    )
