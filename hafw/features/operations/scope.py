"""The nodes of this machine that an operation applies to, and requests to their hafwd. Shell."""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.runtime.clients.api import Request

ANSWER_S_MAX = 480.0
"""Longer than hafwd allows for all steps of a policy change together."""


Tell = Callable[[str], object]
"""Passes a warning or a note on to whoever has asked for the operation."""


@dataclass(frozen=True, slots=True)
class Scope:
    """The nodes that a command applies to, and the path of their cluster.yaml.

    The file is read only on demand, because `status` must work while the file is invalid.
    """

    nodes: list[str]
    config_file: Path

    def config(self) -> ClusterConfig:
        """Load cluster.yaml, or the revision that runs in its place. Raises ConfigError."""
        from hafw.config.load import load_installed_cluster, parse_cluster

        paths = NodePaths(self.nodes[0]) if self.nodes else None
        if paths is None or not os.path.exists(paths.revisions):
            return load_installed_cluster(self.config_file)
        from hafw.ledger.cluster_text import current_text

        return parse_cluster(self.config_file, current_text(paths, self.config_file))

    def local_nodes(self) -> list[str]:
        """Return the nodes, for using their files. Raises StateError if one runs elsewhere."""
        from hafw.status.client import require_local

        for node in self.nodes:
            require_local(node)
        return self.nodes

    def cluster_name(self) -> str:
        """Return the cluster name that hafwd recorded, or else the one in cluster.yaml.

        Raises ConfigError.
        """
        for node in self.nodes:
            name = hafwd_record(NodePaths(node)).get("cluster")
            if isinstance(name, str):
                return name
        return self.config().name


def hafwd_record(paths: NodePaths) -> dict[str, Any]:
    """Read hafwd.json, which the node's last hafwd wrote about itself; empty if unreadable."""
    try:
        record = json.loads((paths.run / "hafwd.json").read_text())
    except (OSError, ValueError):
        return {}
    return record if isinstance(record, dict) else {}


def require_root() -> None:
    """Raise StateError unless the user is root or owns /run/hafw, as a witness's user may.

    This only gives a clear message. The directories' permissions protect the daemons' sockets.
    """
    with suppress(OSError):
        if NodePaths("node").run.parent.stat().st_uid == os.geteuid():
            return
    if os.geteuid() != 0:
        raise StateError(f"only root may talk to the daemons (uid is {os.geteuid()})")


def gateways_of(scope: Scope) -> list[str]:
    """Return the names of the gateways in the scope. Raises HafwError without root or a
    gateway.
    """
    require_root()
    if all(os.path.exists(NodePaths(name).sync_key) for name in scope.nodes):
        return scope.local_nodes()  # Only gateways have that key, and cluster.yaml is slow.
    roles = scope.config().nodes
    names = [
        name for name in scope.local_nodes() if name not in roles or roles[name].role == "gateway"
    ]
    if not names:
        raise RefusedError("there is no gateway among the nodes named: a witness has no policy")
    return names


def local_gateway(scope: Scope) -> NodePaths:
    """Return the paths of this machine's gateway; in a lab, of the first one whose hafwd runs."""
    from hafw.base.process.instance import running_pid

    found = [NodePaths(name) for name in gateways_of(scope)]
    return next((paths for paths in found if running_pid(paths, "hafwd")), found[0])


def ask_gateway(paths: NodePaths, request: Request, see: str) -> dict[str, Any]:
    """Send a request to a gateway's hafwd and return the result.

    Raises RefusedError or StateError. If hafwd does not answer, the error names the command `see`,
    which shows the outcome.
    """
    from hafw.runtime.clients.client import Unavailable, ask_hafwd

    reply = ask_hafwd(paths, request, ANSWER_S_MAX)
    if isinstance(reply, Unavailable):
        known = (
            "nothing was changed" if reply.state == "down" else f"check the outcome with: {see}"
        )
        raise StateError(f"{paths.node}: {reply.reason} ({known})")
    if not reply.ok:
        raise RefusedError(reply.error)
    return reply.result
