"""Get a node's status tables from its hafwd, or gather them directly if hafwd is down. Shell.

Gathering needs most of hafw, so those modules are imported only when hafwd does not answer.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, cast

from hafw.base.errors import PeerError, StateError
from hafw.base.paths import NodePaths
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig
    from hafw.status.model import StatusTables


def collect_status(
    config: ClusterConfig | Callable[[], ClusterConfig], node: str, paths: NodePaths
) -> StatusTables:
    """Return one node's status tables, from its hafwd or else gathered directly.

    `config` may be a function, which is called only if hafwd does not answer. The call blocks for
    at most about 3 s. A daemon that is down is reported in its row and is not an error. Raises
    ConfigError, StateError or PeerError.
    """
    reply = ask_hafwd(paths, api.Status())
    if isinstance(reply, Unavailable):
        known = config() if callable(config) else config
        if node not in known.nodes:
            raise StateError(f"no node is named {node}; there are {', '.join(known.nodes)}")
        return gather_tables(known, node, paths, hafwd=reply)
    if not reply.ok:
        raise PeerError(f"hafwd of {node} refused to give its status: {reply.error}")
    return cast("StatusTables", reply.result)


def gather_tables(
    config: ClusterConfig, node: str, paths: NodePaths, *, hafwd: Unavailable
) -> StatusTables:
    """Build a node's status tables without its hafwd.

    Raises StateError if the node runs on another machine.
    """
    from hafw.status.gather import gather_directly
    from hafw.status.rows import build_tables

    require_local(node)
    return build_tables(config, gather_directly(config, node, paths, hafwd=hafwd))


def other_local_nodes(node: str) -> list[str]:
    """Return the nodes of this machine if `node` has never run here, and otherwise none.

    The nodes of a lab share one machine.
    """
    run_root = NodePaths(node).run.parent
    started = sorted(path.parent.name for path in run_root.glob("*/hafwd.lock"))
    if not started or node in started or (run_root / "lab" / "cluster.yaml").exists():
        return []
    # A daemon may have been started by hand.
    return [] if any(NodePaths(node).run.glob("*.lock")) else started


def require_local(node: str) -> None:
    """Raise StateError if this machine runs another node, and has never started this one.

    Its daemons and devices would all be missing here, which would look like an outage.
    """
    if started := other_local_nodes(node):
        raise StateError(
            f"{node} does not run on this machine, which is {' and '.join(started)}. Run the "
            f"command on {node}, or see what {node} reports: hafwctl status --node {node}"
        )
