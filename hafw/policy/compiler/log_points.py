"""Make a compiled ruleset report the packets that it refuses or logs, for `hafwctl log`. Pure.

A *log point* is a ``log`` statement for the NFLOG group `GROUP`, whose prefix names the action and
the rule. It follows all matches of its rule, so a packet that is merely accepted never reaches
one. Without a reader the kernel returns from it at once (nfnetlink_log.c: nfulnl_log_packet).

The elements of a verdict map share one log point for each action. Its prefix describes the map's
key, so that the reader can look the rule up (ADR 0006).

The rule that drops first packets during a handover also passes them to `sync.held_packets`.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Iterator
from ipaddress import ip_address, ip_network
from typing import Any, NamedTuple

from hafw.base.flow import HELD_LOG_GROUP, HELD_LOG_PREFIX
from hafw.policy.compiler.expressions import (
    LOG_PREFIX_BYTES_MAX,
    Expression,
    goto,
    truncate_utf8,
)

GROUP = 0x6866
"""The NFLOG group of all log points: 26726, or "hf" in ASCII."""

DROPS = {
    "forward_refused": "no rule accepts it",
    "input_refused": "no rule with `to: self` accepts it",
    "vip_refused": "it is for a VIP, and neither a dnat nor a rule with `to: self` takes it",
    "spoofed": "its source belongs to another segment than the one it arrives on",
    "misrouted": "it is for a segment, but its route leaves by another interface: see ip route",
    "blocked": "its source is blocked: hafwctl set list blocked, addresses.blocked in the policy, "
    "or if nft has put it there, nft list table inet hafw_state",
    "other_way": "it comes to the gateway's own MAC or by a link. Only what is sent to a VIP's "
    "MAC is forwarded, unless the segment is in the group's own_next_hop",
    "invalid": "it belongs to no known flow and begins none, as a SYN or an ICMP query would",
    "ended_flows": "it would bring back a flow that was ended, such as one of a UDP peer that the "
    "policy now refuses",
    "vip_invalid": "it is for a VIP, belongs to no known flow, and begins none",
    "untracked": "it is exempt from connection tracking, and no `notrack` entry accepts it",
    "untranslatable": "RFC 6296 cannot translate its address, whose subnet is ffff or whose "
    "interface identifier is all ones",
    "held_elsewhere": "no group that is ACTIVE here takes packets from its device",
    "left_tunnel": "its connection began through a tunnel, and is routed to another interface",
    "handover": "it arrived while the group moved, and the next ACTIVE gateway judges its copy",
}
"""The explanation for each of hafw's built-in drops, by the name of its counter."""

_BY_CHAIN_POLICY = ("forward_refused", "input_refused")
"""The counters of the last rules of chains, after which the chain's policy drops the packet."""
_DOLLAR = "\N{FULLWIDTH DOLLAR SIGN}"
"""Stands for ``$`` in a prefix, which nft would take for a variable when it loads a listing."""
_PREFIX = re.compile(r"(drop|reject|log) ([\w.]+)(?:: ?(.*)|((?: [sd]addr/\d+| dport)+))?")


class LogPoint(NamedTuple):
    """What a log point says about a packet."""

    action: str
    """``drop``, ``reject`` or ``log``."""
    rule: str
    """A rule's path in policy.yaml, the counter of a built-in rule, or a verdict map's name."""
    comment: str = ""
    key_fields: tuple[str, ...] = ()
    """The parts of a verdict map's key, such as ``saddr/24`` and ``dport``."""

    def map_key(self, src: str, dst: str, dport: int) -> bytes:
        """Return the key under which the verdict map has found a packet."""
        key = b""
        for field in self.key_fields:
            name, _, length = field.partition("/")
            if name == "dport":
                key += dport.to_bytes(2) + bytes(2)  # Each part fills whole 32-bit registers.
            else:
                network = ip_network(f"{src if name == 'saddr' else dst}/{length}", strict=False)
                key += network.network_address.packed
        return key


def parse_prefix(prefix: str) -> LogPoint:
    """Return the log point with this prefix. Another prefix is from a user's rule for `GROUP`."""
    if (found := _PREFIX.fullmatch(prefix)) is None:
        return LogPoint("log", "", prefix)
    comment = (found[3] or "").replace(_DOLLAR, "$")
    return LogPoint(found[1], found[2], comment, tuple((found[4] or "").split()))


def with_log_points(document: dict[str, Any]) -> dict[str, Any]:
    """Return a copy of a compiled ruleset that has log points, and gives the same verdicts."""
    commands = document["nftables"]
    rules = [command["add"]["rule"] for command in commands if "rule" in command.get("add", {})]
    lookups = {
        vmap["data"]: vmap["key"]
        for rule in rules
        if (vmap := rule["expr"][-1].get("vmap")) and isinstance(vmap["data"], str)
    }
    refusals_left = Counter(rule["chain"] for rule in rules if _refusal(rule["expr"][-1]))
    result = []
    for command in commands:
        added = command.get("add", {})
        if "rule" in added:
            rule = added["rule"]
            expressions = _with_log_point(rule, refusals_left[rule["chain"]] > 0)
            if expressions is rule["expr"]:
                result.append(command)
            else:
                result.append({"add": {"rule": {**rule, "expr": expressions}}})
            refusals_left[rule["chain"]] -= bool(_refusal(rule["expr"][-1]))
        elif (verdict_map := added.get("map")) and verdict_map["name"].startswith("rules_map_"):
            key = lookups.get(f"@{verdict_map['name']}")
            result += _map_with_log_points(verdict_map, key) if key else [command]
        else:
            result.append(command)
    return {"nftables": result}


def _refusal(statement: Expression) -> str:
    """Return ``drop`` or ``reject`` if a statement is that verdict, or else an empty string."""
    return "drop" if "drop" in statement else "reject" if "reject" in statement else ""


def _log(prefix: str) -> Expression:
    """Return the statement of a log point."""
    prefix = truncate_utf8(prefix.replace("$", _DOLLAR), LOG_PREFIX_BYTES_MAX)
    return {"log": {"prefix": prefix, "group": GROUP}}


def _with_log_point(rule: dict[str, Any], refusal_follows: bool) -> list[Expression]:
    """Return the expressions of an nft rule, with a log point if it refuses or logs a packet.

    A drop with neither a policy rule nor a named counter concerns hafw's own packets.
    """
    expressions: list[Expression] = rule["expr"]
    *before, last = expressions
    name = comment if (comment := rule.get("comment", "")).startswith("rules.") else ""
    if action := _refusal(last):
        counter = before[-1].get("counter") if before else None
        name = name or (counter if isinstance(counter, str) else "")
        if name == "handover":
            before.append({"log": {"prefix": HELD_LOG_PREFIX, "group": HELD_LOG_GROUP}})
        return [*before, _log(f"{action} {name}"), last] if name else expressions
    if not before and last.get("counter") in _BY_CHAIN_POLICY:
        return [last, _log(f"drop {last['counter']}")]
    if name and "log" in last and not refusal_follows:
        # A rule's `log` has its own chain and no match, so this only precedes the rate limit.
        return [_log(f"log {name}"), *expressions]
    return expressions


def _map_with_log_points(verdict_map: dict[str, Any], key: Expression) -> Iterator[Expression]:
    """Yield the commands for a verdict map whose refusing elements go to a log point first."""
    table = {"family": verdict_map["family"], "table": verdict_map["table"]}
    verdicts: dict[str, Expression] = {}
    elements = []
    for element, verdict in verdict_map["elem"]:
        action = "reject" if verdict == goto("rules_reject") else _refusal(verdict)
        if action:
            verdicts[action] = verdict
        elements.append([element, goto(f"{verdict_map['name']}_{action}") if action else verdict])
    fields = " ".join(map(_key_field, key.get("concat", [key])))
    for action, verdict in verdicts.items():
        chain = f"{verdict_map['name']}_{action}"
        point = _log(f"{action} {verdict_map['name']} {fields}")
        yield {"add": {"chain": {**table, "name": chain}}}
        yield {"add": {"rule": {**table, "chain": chain, "expr": [point, verdict]}}}
    yield {"add": {"map": {**verdict_map, "elem": elements}}}


def _key_field(part: Expression) -> str:
    """Describe one part of a verdict map's key, for `LogPoint.key_fields`."""
    if "&" in part:
        address, mask = part["&"]
        return f"{address['payload']['field']}/{int(ip_address(mask)).bit_count()}"
    protocol = part["payload"]["protocol"]
    field = part["payload"]["field"]
    return "dport" if field == "dport" else f"{field}/{32 if protocol == 'ip' else 128}"
