"""Replace the anonymous sets of a large ruleset, so that it loads quickly. Pure.

nf_tables searches all sets of a table to name each anonymous set (nf_tables_api.c:
nf_tables_set_alloc_name), and libnftables is as slow to list them. 20,000 rules with a set each
took a minute to load, and 1.2 s without sets. A set that several rules use therefore becomes a
named set, and a small set used once becomes one rule per element. Small rulesets keep their
anonymous sets, which are easier to read.
"""

from __future__ import annotations

import hashlib
import json
from collections import Counter
from typing import Any

ANONYMOUS_SETS_MAX = 64
"""A table with at most this many anonymous sets is left unchanged."""
EXPANDED_RULES_MAX = 4
"""Maximum number of rules into which one rule is expanded."""

NftObject = dict[str, Any]
_META = {"iifname": "ifname", "sdifname": "ifname", "oifname": "ifname", "l4proto": "inet_proto"}
_CT = {"ip daddr": "ipv4_addr", "ip6 daddr": "ipv6_addr", "proto-dst": "inet_service"}
_NEXT_HOP = {"ip": "ipv4_addr", "ip6": "ipv6_addr"}
_PAYLOAD = {
    ("ip", "saddr"): "ipv4_addr",
    ("ip", "daddr"): "ipv4_addr",
    ("ip6", "saddr"): "ipv6_addr",
    ("ip6", "daddr"): "ipv6_addr",
    ("tcp", "dport"): "inet_service",
    ("udp", "dport"): "inet_service",
    ("sctp", "dport"): "inet_service",
    ("icmp", "type"): "icmp_type",
    ("icmpv6", "type"): "icmpv6_type",
}


def share_sets(rules: list[NftObject]) -> tuple[dict[str, NftObject], list[NftObject]]:
    """Replace anonymous sets in the rules if there are many; return the new named sets and
    rules.
    """
    keys = [key for rule in rules for part in rule["expr"] if (key := _anonymous_set(part))]
    if len(keys) <= ANONYMOUS_SETS_MAX:
        return {}, rules
    repeated = {key for key, uses in Counter(keys).items() if uses > 1}
    sets: dict[str, NftObject] = {}
    rewritten = []
    for rule in rules:
        for written in _expand_rule(rule, repeated):
            kept = _needed_by_nat(written)
            expr = [
                part if part in kept else _with_named_set(part, sets) for part in written["expr"]
            ]
            rewritten.append({**written, "expr": expr})
    return sets, rewritten


def _expand_rule(rule: NftObject, repeated: set[tuple[str, str]]) -> list[NftObject]:
    """Expand a rule into one rule per element of the small anonymous sets that only it uses.

    A rule is not expanded beyond the limit, or if it has state (a limit or a set update).
    """
    if any("limit" in part or "set" in part for part in rule["expr"]):
        return [rule]
    found = [rule]
    for place, part in enumerate(rule["expr"]):
        key = _anonymous_set(part)
        if key is None or key in repeated or part["match"]["op"] != "==":
            continue  # A negated set cannot be split into alternative rules.
        elements = part["match"]["right"]["set"]
        if len(found) * len(elements) > EXPANDED_RULES_MAX:
            continue
        found = [
            {
                **variant,
                "expr": [
                    *variant["expr"][:place],
                    _match_element(part, element),
                    *variant["expr"][place + 1 :],
                ],
            }
            for variant in found
            for element in elements
        ]
    return found


def _needed_by_nat(rule: NftObject) -> list[NftObject]:
    """Return the matches of protocols in a rule that translates ports.

    nft takes such a rule only after a match of the protocol, and does not look into named sets
    (nat_evaluate_transport in evaluate.c).
    """
    last = rule["expr"][-1] if rule["expr"] else {}
    if not any("port" in (last.get(kind) or ()) for kind in ("snat", "dnat", "masquerade")):
        return []
    protocol = {"meta": {"key": "l4proto"}}
    return [part for part in rule["expr"] if part.get("match", {}).get("left") == protocol]


def _match_element(part: NftObject, element: Any) -> NftObject:
    """Return a copy of a match that compares with a single element instead of a set."""
    return {"match": {**part["match"], "right": element}}


def _anonymous_set(part: NftObject) -> tuple[str, str] | None:
    """Return the type and JSON elements of the anonymous set in a match, or None if it has
    none.
    """
    match = part.get("match", {})
    right = match.get("right")
    if not isinstance(right, dict) or "set" not in right:
        return None
    left = match["left"]
    payload = left.get("payload", {})
    set_type = (
        _META.get(left.get("meta", {}).get("key"))
        or _CT.get(left.get("ct", {}).get("key"))
        or _PAYLOAD.get((payload.get("protocol"), payload.get("field")))
    )
    if left.get("rt", {}).get("key") == "nexthop":
        set_type = _NEXT_HOP.get(left["rt"].get("family"))
    return None if set_type is None else (set_type, json.dumps(right["set"]))


def _with_named_set(part: NftObject, sets: dict[str, NftObject]) -> NftObject:
    """Return the match with its anonymous set replaced by a named one, which is added to
    `sets`.
    """
    key = _anonymous_set(part)
    if key is None:
        return part
    set_type, elements = key
    name = f"{set_type}_{hashlib.sha256(elements.encode()).hexdigest()[:12]}"
    if name not in sets:
        elem = json.loads(elements)
        interval = any(isinstance(item, dict) or str(item).endswith("*") for item in elem)
        flags = ["constant", "interval"] if interval else ["constant"]
        sets[name] = {"type": set_type, "flags": flags, "elem": elem}
    return {"match": {**part["match"], "right": f"@{name}"}}
