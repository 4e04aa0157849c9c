"""Compile a policy for one gateway to libnftables JSON: one transaction, two tables. Pure.

=============== ==========================================================================
hafw_policy     swapped whole: sources (`hafw.policy.tables.sources`), what the cluster needs
                (`.cluster_part`), zones, rules, helpers (`.filter`), NAT (`.nat`)
hafw_state      kept: sets with timeouts (`hafw.policy.tables.state_table`)
=============== ==========================================================================

The same input gives the same document, byte for byte. An empty chain of hafw_policy named
``loaded-HASH`` carries the document's hash into the kernel: whoever lists chains can tell which
compilation is loaded.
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
    """The libnftables document. Raises ConfigError if the two files do not agree, RefusedError
    for a node that has no ruleset. What is in nft's words is not in it (`hafw.policy.door`)."""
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
    words = [line.text for line in policy.nft_text.lines], [r.nft for r in policy.rules if r.nft]
    digest = hashlib.sha256(msgspec.json.encode([commands, rest, words])).hexdigest()[:16]
    marker = {"family": "inet", "table": POLICY_TABLE, "name": MARKER + digest}
    return {"nftables": [*commands, {"add": {"chain": marker}}, *rest]}


def policy_hash(policy: Policy) -> str:
    """16 hex digits over what the policy says: the same on every node with the same file, however
    it is laid out."""
    said = msgspec.json.decode(policy.model_dump_json(by_alias=True))
    for name, classifier in policy.classifiers.items():
        said["classifiers"][name]["code"] = classifier.code
    if policy.live_lists:
        said["live"] = sorted(policy.live_lists)
    if policy.nft:
        said["nft"] = [line.text for line in policy.nft_text.lines]
    return _hash(said)


def document_hash(document: dict[str, Any]) -> str:
    """The hash that the document's marker chain carries: this node's compilation."""
    for command in document["nftables"]:
        name = str(command.get("add", {}).get("chain", {}).get("name", ""))
        if name.startswith(MARKER):
            return name.removeprefix(MARKER)
    raise AssertionError("a document of ours has a marker")


def document_rules(document: dict[str, Any]) -> int:
    """Number of nft rules in the document."""
    return sum("rule" in command.get("add", {}) for command in document["nftables"])


def _hash(value: Any) -> str:
    text = json.dumps(value, sort_keys=True, separators=(",", ":"))
    return hashlib.sha256(text.encode()).hexdigest()[:16]
