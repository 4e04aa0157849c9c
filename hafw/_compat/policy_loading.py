"""The one-step policy load that an earlier release exported."""

from __future__ import annotations

from pathlib import Path

from hafw.config.model import ClusterConfig
from hafw.paths import NodePaths
from hafw.policy.loader.client import PolicyResult
from hafw.policy.loader.install import prepare
from hafw.policy.loader.prepared import install_prepared


def load(cluster: ClusterConfig, paths: NodePaths, file: Path, *, only_try: bool) -> PolicyResult:
    """Prepare a policy and, unless `only_try`, load it into the kernel. Raises HafwError."""
    prepared = prepare(cluster, paths.node, file)
    return prepared.result if only_try else install_prepared(paths, prepared)
