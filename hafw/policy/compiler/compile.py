"""Compile a policy for one gateway to libnftables JSON: one transaction, two tables. Pure.

The document replaces table hafw_policy, which holds anti-spoofing, the cluster's own rules,
filtering and NAT. Table hafw_state keeps its sets (`hafw.policy.compiler.state_table`).

The same input gives the same document, byte for byte. An empty chain in hafw_policy named
``loaded-HASH`` carries the document's hash, so a listing of chains shows which ruleset is loaded.
"""

from __future__ import annotations

import hashlib
import json
from typing import Any

import msgspec

from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError, ConfigProblem
from hafw.policy.compiler.antispoof import add_raw_chains
from hafw.policy.compiler.declared_block_list import add_declared_block_rules
from hafw.policy.compiler.expressions import TableWriter, delete_table_commands
from hafw.policy.compiler.filter import add_filter_rules
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.line_sets import add_line_sets
from hafw.policy.compiler.marks import add_mark_rules
from hafw.policy.compiler.names import FORMER_TABLES, MARKER, POLICY_TABLE
from hafw.policy.compiler.names import TABLES as TABLES  # Of the first release.
from hafw.policy.compiler.nat import add_nat_rules
from hafw.policy.compiler.nat_coverage import cluster_conflicts
from hafw.policy.compiler.relay import add_relay_rules
from hafw.policy.compiler.self_test import add_probe_nat_rules
from hafw.policy.compiler.shared_inspection import add_shared_inspection
from hafw.policy.compiler.state_table import state_table
from hafw.policy.compiler.transit import add_transit_rules
from hafw.policy.compiler.vip_rules import add_vip_rules
from hafw.policy.compiler.vrf import adapt_to_vrfs
from hafw.policy.schema.model import Policy


def compile_policy(
    policy: Policy, cluster: ClusterConfig, node_name: str, *, merged: bool = True
) -> dict[str, Any]:
    """Compile a policy to the libnftables JSON document for one gateway.

    Parts written in nft syntax are not included (`hafw.policy.nft_files`). Raises ConfigError if
    the policy contradicts the cluster configuration, and RefusedError if the node is not a
    gateway.
    """
    if problems := cluster_conflicts(policy, cluster):
        raise ConfigError("policy", [ConfigProblem(p.path, p.message) for p in problems])
    site = GatewayView(policy, cluster, node_name)
    table = TableWriter(POLICY_TABLE)
    add_raw_chains(table, site)
    add_filter_rules(table, site, merged=merged)
    add_probe_nat_rules(table, site)
    add_nat_rules(table, site)
    add_mark_rules(table, site)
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
