"""Enter the network namespace of a node on this machine."""

from __future__ import annotations

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.kernel import netns


def node_namespace(node: str, paths: NodePaths) -> AbstractContextManager[None]:
    """Return a context manager that enters the node's network namespace.

    That is the namespace of one of the node's daemons, or else of the lab's node. Without either,
    the process is assumed to be in the right namespace already.
    """
    home = netns.path_of(f"hafw-{node}")
    for daemon in ("hafwd", "leased", "syncd", "raftd"):
        pid = running_pid(paths, daemon)
        if pid is not None:
            home = Path(f"/proc/{pid}/ns/net")
    return netns.entered(home) if home.exists() else nullcontext()
