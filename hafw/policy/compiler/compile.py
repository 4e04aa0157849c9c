"""Compile a policy for one gateway to libnftables JSON: one transaction, two tables. Pure.

The document replaces table hafw_policy, which holds anti-spoofing, the cluster's own rules,
filtering and NAT. Table hafw_state keeps its sets.

The same input gives the same document, byte for byte. For rules with hours, the date is part of
the input. An empty chain in hafw_policy named ``loaded-HASH`` carries the document's hash, so a
listing of chains shows which ruleset is loaded.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any

import msgspec

from hafw.base.errors import ConfigError, ConfigProblem
from hafw.config.model import ClusterConfig
from hafw.kernel.clock import system_ms
from hafw.policy.compiler.antispoof import add_raw_chains
from hafw.policy.compiler.declared_block_list import add_declared_block_rules
from hafw.policy.compiler.expressions import (
    DROP,
    TableWriter,
    count,
    delete_table_commands,
    payload,
)
from hafw.policy.compiler.filter import add_filter_rules
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.hours import RuleHours
from hafw.policy.compiler.line_sets import add_line_sets
from hafw.policy.compiler.marks import add_mark_rules
from hafw.policy.compiler.names import FORMER_TABLES, MARKER, POLICY_TABLE
from hafw.policy.compiler.names import TABLES as TABLES  # Of the first release.
from hafw.policy.compiler.nat import add_nat_rules
from hafw.policy.compiler.nat_coverage import cluster_conflicts
from hafw.policy.compiler.relay import add_relay_rules
from hafw.policy.compiler.self_test import add_probe_nat_rules
from hafw.policy.compiler.shared_inspection import add_shared_inspection
from hafw.policy.compiler.transit import add_transit_rules
from hafw.policy.compiler.tunnels import add_tunnel_rules
from hafw.policy.compiler.vip_rules import add_vip_rules
from hafw.policy.compiler.vrf import adapt_to_vrfs
from hafw.policy.schema.model import Policy
from hafw.policy.timetable import Time, When

TABLE = "hafw_state"
COUNTERS = {"blocked": "packets from addresses in blocked4 and blocked6"}


def compile_policy(
    policy: Policy,
    cluster: ClusterConfig,
    node_name: str,
    *,
    merged: bool = True,
    when: When = Time.CLOCK,
    now_s: int | None = None,
) -> dict[str, Any]:
    """Compile a policy to the libnftables JSON document for one gateway.

    Parts written in nft syntax are not included (`hafw.policy.nft_files`). Raises ConfigError if
    the policy contradicts the cluster configuration, and RefusedError if the node is not a
    gateway. `when` and `now_s` matter only to rules with hours. `now_s` is the present time, by
    default that of the system clock.
    """
    if problems := cluster_conflicts(policy, cluster):
        raise ConfigError("policy", [ConfigProblem(p.path, p.message) for p in problems])
    hours = RuleHours(policy, when, system_ms() // 1000 if now_s is None else now_s)
    site = GatewayView(policy, cluster, node_name, hours)
    table = TableWriter(POLICY_TABLE)
    add_raw_chains(table, site)
    add_filter_rules(table, site, merged=merged)
    add_probe_nat_rules(table, site)
    add_nat_rules(table, site)
    add_mark_rules(table, site)
    add_tunnel_rules(table, site)
    add_vip_rules(table, site)
    add_transit_rules(table, site)
    add_shared_inspection(table, site)
    add_relay_rules(table, site)
    add_declared_block_rules(table, site)
    add_line_sets(table, site)
    adapt_to_vrfs(table, site)
    rest = [
        *state_table().kept(),
        *(c for name in FORMER_TABLES for c in delete_table_commands(name)),
    ]
    commands = table.replaced()
    nft_source = (
        [line.text for line in policy.nft_text.lines],
        [r.nft for r in policy.enabled_rules if r.nft],
    )
    digest = hashlib.sha256(msgspec.json.encode([commands, rest, nft_source])).hexdigest()[:16]
    marker = {"family": "inet", "table": POLICY_TABLE, "name": MARKER + digest}
    return {"nftables": [*commands, {"add": {"chain": marker}}, *rest]}


def policy_hash(policy: Policy, cluster: ClusterConfig | None = None) -> str:
    """Return a 16-digit hash of the policy's content, independent of node and YAML formatting.

    Only in a `cluster` with PPPoE does `clamp_mss: false` differ from leaving the key out.
    Tunnels do not count here, because earlier releases have stored the hashes of their policies.
    """
    content = msgspec.json.decode(policy.model_dump_json(by_alias=True))
    for name, classifier in policy.classifiers.items():
        content["classifiers"][name]["code"] = classifier.code
    if policy.live_lists:
        content["live"] = sorted(policy.live_lists)
    for name, listed in policy.addresses.items():
        if listed.delegated:
            content["addresses"][name] = listed.delegated._asdict()
    has_pppoe = cluster and any(provider.pppoe for provider in cluster.providers.values())
    if has_pppoe and "clamp_mss" in policy.model_fields_set:
        content["clamp_mss"] = policy.clamp_mss
    if policy.list_sources:
        content["sources"] = msgspec.to_builtins(policy.list_sources)
    if policy.nft:
        content["nft"] = [line.text for line in policy.nft_text.lines]
    return _hash(content)


def document_hash(document: dict[str, Any]) -> str:
    """Return the hash of a compiled ruleset, read from the name of its marker chain."""
    for command in document["nftables"]:
        name = str(command.get("add", {}).get("chain", {}).get("name", ""))
        if name.startswith(MARKER):
            return name.removeprefix(MARKER)
    raise AssertionError("a document of ours has a marker")


def document_rules(document: dict[str, Any]) -> int:
    """Return the number of nft rules in a compiled ruleset."""
    return sum("rule" in command.get("add", {}) for command in document["nftables"])


def _hash(value: Any) -> str:
    """Return the first 16 hex digits of the SHA-256 of a value's canonical JSON."""
    text = json.dumps(value, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:16]


# ---- Table hafw_state: the block lists that survive a change of policy --------------------------
# An operator or an intrusion detector fills its sets (``nft add element inet hafw_state blocked4 {
# 192.0.2.66 timeout 1h }``). A load keeps the sets and counters and rewrites only the rules. The
# rules are here because a set cannot be used from another table.
#
# Even an empty set is looked up for each packet. A rule that hafwd added only when its set fills
# would let packets pass after ``nft add element`` has returned. Accepting on inverted lookups
# would be slightly faster, but older kernels then ignore a catch-all element (nft_lookup_eval).


def state_table() -> TableWriter:
    """Build table hafw_state, with the sets of blocked addresses and the rules that drop them."""
    table = TableWriter(TABLE)
    for name in COUNTERS:
        table.counter(name)
    table.set("blocked4", "ipv4_addr", [], flags=["timeout"])
    table.set("blocked6", "ipv6_addr", [], flags=["timeout"])
    table.base_chain("raw_prerouting", "prerouting", -310)
    table.rule("raw_prerouting", payload("ip", "saddr", "@blocked4"), count("blocked"), DROP)
    table.rule("raw_prerouting", payload("ip6", "saddr", "@blocked6"), count("blocked"), DROP)
    # `hafwctl set` accepts networks and needs its own sets: a kept set cannot change its flags.
    for family, protocol in ((4, "ip"), (6, "ip6")):
        name = f"live_blocked{family}"
        table.set(name, f"ipv{family}_addr", [], flags=["interval", "timeout"])
        table.rule(
            "raw_prerouting", payload(protocol, "saddr", f"@{name}"), count("blocked"), DROP
        )
    return table
