"""The public Python interface of hafw (docs/reference/python-api.md).

The names in `__all__` keep their arguments from release to release. Classifiers use
`hafw.classifier.api`. Everything else in `hafw`, `cluster` and `sync` is private.
"""

from __future__ import annotations

from hafw.base.errors import (
    ConfigError,
    ConfigProblem,
    HafwError,
    KernelError,
    PeerError,
    RefusedError,
    StateError,
)
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.lab.lab import Lab
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.reader import load_policy
from hafw.policy.schema.model import Policy
from hafw.revisions.validation import CheckReport, check_file
from hafw.status.client import collect_status
from hafw.status.document import merge
from hafw.status.model import StatusDocument as Status

__all__ = [
    "CheckReport",
    "ClusterConfig",
    "ConfigError",
    "ConfigProblem",
    "HafwError",
    "KernelError",
    "Lab",
    "PeerError",
    "Policy",
    "RefusedError",
    "StateError",
    "Status",
    "check_file",
    "compile_policy",
    "load_cluster",
    "load_policy",
    "read_status",
]


def read_status(cluster: ClusterConfig, node: str) -> Status:
    """Return the status of the cluster as `node` sees it, like `hafwctl status --format json`.

    The node must run on this machine, and the caller must be root. The call blocks for at most
    about three seconds. A daemon that is down is no error: the status reports it.
    """
    return merge(cluster.name, [collect_status(cluster, node, NodePaths(node))])
