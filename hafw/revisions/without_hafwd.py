"""Run the pipeline for a local revision in the caller's process, if no hafwd answers. Shell.

It gets the parts that hafwd would give it. Their loops do not run, so nothing is loaded or served.
"""

from __future__ import annotations

import asyncio
import sys
from contextlib import closing
from pathlib import Path

import structlog

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.config.cpus import usable_cpus
from hafw.config.load import parse_new_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.features.lists.live_lists import LiveLists
from hafw.features.network.interfaces import uses_ipv6
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel.device_list import read_devices
from hafw.kernel.features import missing_features
from hafw.ledger.cluster_text import config_if_valid, read_record
from hafw.ledger.files import PolicyStore
from hafw.ledger.revisions import running_policy
from hafw.revisions.changes import UNCHANGED
from hafw.revisions.cluster_follower import ClusterFollower
from hafw.revisions.manager import RevisionManager
from hafw.revisions.operations import RevisionOperations
from hafw.revisions.pipeline import RevisionPipeline
from hafw.revisions.result import RevisionResult
from hafw.revisions.switch import machine_problems
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.clients.namespace import node_namespace
from hafw.runtime.peers import GatewayPeers


class _NoSwitch:
    """The `Switch` of a node without a hafwd, which can only say what the machine lacks."""

    waiting_for = ""
    needs_restart = False

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._config = config
        self._node = node

    async def problems(self, new: ClusterConfig, *, is_local: bool = False) -> list[str]:  # noqa: ARG002 the protocol's
        """Return why this node could not run a configuration. Raises KernelError."""
        node = self._node
        problems = missing_features(new.nodes[node].role, ipv6=uses_ipv6(new, node))
        return [*problems, *machine_problems(self._config, new, node, read_devices())]

    def request(self) -> None:
        """Do nothing: the next hafwd starts with the stored revision."""


def change_without_hafwd(paths: NodePaths, file: Path, request: ConfigRequest) -> RevisionResult:
    """Carry out a local request on the node whose own cluster.yaml is `file`. Raises HafwError."""
    with node_namespace(paths.node, paths):
        return asyncio.run(_change(paths, file, request))


async def _change(paths: NodePaths, file: Path, request: ConfigRequest) -> RevisionResult:
    """Build the pipeline, and send a request through it."""
    text, config = _last_cluster(paths, file, request)
    store = PolicyStore(paths)
    running = store.path(store.stage(text.encode()))
    worker = [sys.executable, "-m", "hafw.policy.loader.worker", "--node", paths.node]
    policy = PolicyManager(
        paths, configured=file.parent / config.policy, config_file=file,
        command=[*worker, "--config", str(running)], cpus=usable_cpus(),
        in_kernel=lambda: False, running_file=running,
    )  # fmt: skip
    log = structlog.wrap_logger(structlog.ReturnLogger(), processors=[])
    switch = _NoSwitch(config, paths.node)
    cluster = ClusterFollower(config, file, text, paths, switch, lambda: None, log, in_hafwd=False)
    peers = GatewayPeers(config, paths)
    lists = LiveLists(config, store, policy)
    manager = RevisionManager(
        peers, store, policy, lists, lambda: None, lambda _: None, log, cluster
    )
    if request.verb == "rollback" and request.number is None:
        manager.gateway.ledger = store.ledger()  # It ends a trial that a boot would end too.

    async def refuse_list(name: str, _dry_run: bool) -> None:
        """Refuse a list that was never fetched. A gateway cannot fetch before its first policy."""
        if running_policy(paths):
            raise RefusedError(
                f"list {name} has not been fetched yet: apply the list first, and then its rules"
            )

    operations = RevisionOperations(manager, peers, policy, refuse_list)
    with closing(policy.warm_worker):
        return await RevisionPipeline(manager, peers, operations, cluster, None).change(request)


def _last_cluster(
    paths: NodePaths, file: Path, request: ConfigRequest
) -> tuple[str, ClusterConfig]:
    """Return the cluster.yaml that the node has run last, or else the one that it gets."""
    record = read_record(paths)
    if record and (config := config_if_valid(record.text)):
        return record.text, config
    if request.file and not request.is_policy:
        given = Path(request.file)
        file = given / file.name if given.is_dir() else given
    text = read_cluster_text(file)
    config = parse_new_cluster(file, text)
    if paths.node not in config.nodes:
        raise RefusedError(f"{file} has no node {paths.node} {UNCHANGED}")
    return text, config
