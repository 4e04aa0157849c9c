"""Compile a policy for one gateway to libnftables JSON: one transaction, two tables. Pure.

Table hafw_policy is replaced as a whole. It holds anti-spoofing, the cluster's own rules,
filtering and NAT. Table hafw_state keeps its sets (`hafw.policy.tables.state_table`).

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
from hafw.policy.checks.coverage import disagreements
from hafw.policy.file.model import Policy
from hafw.policy.rules.filter import filter_part
from hafw.policy.tables.expressions import TableWriter, removed
from hafw.policy.tables.marks import marks_part
from hafw.policy.tables.names import FORMER_TABLES, MARKER, POLICY_TABLE
from hafw.policy.tables.names import TABLES as TABLES  # Of the first release.
from hafw.policy.tables.nat import nat_part
from hafw.policy.tables.site import Site
from hafw.policy.tables.sources import sources_part
from hafw.policy.tables.state_table import state_table
from hafw.policy.tables.vip_part import vip_part


def compile_policy(
    policy: Policy, cluster: ClusterConfig, node_name: str, *, merged: bool = True
) -> dict[str, Any]:
    """Compile a policy to the libnftables JSON document for one gateway.

    Parts written in nft syntax are not included (`hafw.policy.door`). Raises ConfigError if the
    policy contradicts the cluster configuration, and RefusedError if the node is not a gateway.
    """
    if problems := disagreements(policy, cluster):
        split = [problem.split(": ", 1) for problem in problems]
        raise ConfigError("policy", [ConfigProblem(path, text) for path, text in split])
    site = Site(policy, cluster, node_name)
    table = TableWriter(POLICY_TABLE)
    sources_part(table, site)
    filter_part(table, site, merged=merged)
    nat_part(table, site)
    marks_part(table, site)
    vip_part(table, site)
    rest = [*state_table().kept(), *(c for name in FORMER_TABLES for c in removed(name))]
    commands = table.replaced()
    nft_source = (
        [line.text for line in policy.nft_text.lines],
        [r.nft for r in policy.rules if r.nft],
    )
    digest = hashlib.sha256(msgspec.json.encode([commands, rest, nft_source])).hexdigest()[:16]
    marker = {"family": "inet", "table": POLICY_TABLE, "name": MARKER + digest}
    return {"nftables": [*commands, {"add": {"chain": marker}}, *rest]}


def policy_hash(policy: Policy) -> str:
    """Return a 16-digit hash of the policy's content, independent of node and YAML formatting."""
    content = msgspec.json.decode(policy.model_dump_json(by_alias=True))
    for name, classifier in policy.classifiers.items():
        content["classifiers"][name]["code"] = classifier.code
    if policy.live_lists:
        content["live"] = sorted(policy.live_lists)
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
