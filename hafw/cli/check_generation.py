"""The part of `hafwctl check` for gateways: does the generation in force fit a cluster.yaml?

A boot loads the generation and not policy.yaml, so the generation has to fit as well.
"""

from __future__ import annotations

import os
from pathlib import Path

from hafw.cli.check_file import CheckReport
from hafw.cli.where import DEFAULT_CONFIG, Scope, find_scope
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.errors import ConfigError, ConfigProblem, HafwError
from hafw.paths import NodePaths
from hafw.policy.compile import compile_policy
from hafw.policy.load import read_policy
from hafw.policy.stored.store import Store
from hafw.policy.trial import try_words


def check_generation(file: Path, report: CheckReport) -> None:
    """Add to `report` whether the policy generation in force is compatible with a cluster.yaml.

    A boot loads the stored generation and not policy.yaml. `file` must be valid.
    """
    cluster = load_cluster(file)
    if os.geteuid() != 0:
        if file.resolve() == DEFAULT_CONFIG:
            report.notes.append("the generation in force was not tried: run this as root")
        return
    tried: set[str] = set()
    for paths in _local_gateways(file, cluster):
        store = Store(paths)
        ledger = store.ledger()
        head = ledger.head
        if not head.step or ledger.own_file:  # In this case a boot loads policy.yaml.
            continue
        # A reboot undoes a trial and a restart of hafwd keeps it, so check both generations.
        for pack in (head.pack, head.last.back) if head.on_trial else (head.pack,):
            generation = head.generation_of(pack)
            if generation is None or pack in tried or not store.pack(pack):
                continue
            tried.add(pack)
            name = f"generation {generation.number} of the policy"
            if problems := _problems(store.path(pack), cluster):
                text = f"{name}, which a boot loads, does not fit this file: {'; '.join(problems)}"
                hint = "first apply a policy that fits both: hafwctl policy apply"
                report.problems.append(ConfigProblem("", text, hint=hint))
            else:
                report.facts.append((name, "fits"))


def _local_gateways(file: Path, cluster: ClusterConfig) -> list[NodePaths]:
    """Return the paths of the local gateways that belong to this cluster and store generations."""
    found = []
    for name, node in cluster.nodes.items():
        paths = NodePaths(name)
        if node.role == "gateway" and paths.generations.is_dir():
            scope = find_scope(name, None)
            if scope.config_file.resolve() == file.resolve() or _name(scope) == cluster.name:
                found.append(paths)
    return found


def _name(scope: Scope) -> str | None:
    """Return the name of the scope's cluster, or None if it cannot be determined."""
    try:
        return scope.cluster_name()
    except HafwError:
        return None


def _problems(pack: Path, cluster: ClusterConfig) -> list[str]:
    """Return the errors of a stored policy when it is compiled for each gateway of `cluster`."""
    try:
        document, policy = read_policy(pack, cluster)
        for name, node in cluster.nodes.items():
            if node.role == "gateway":
                compile_policy(policy, cluster, name)
        try_words(document, policy, cluster)
    except ConfigError as error:
        return str(error).splitlines()
    return []
