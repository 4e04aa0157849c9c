"""Collect the status of the nodes of this machine. Shell."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

from hafw.base.errors import HafwError
from hafw.features.operations.scope import Scope
from hafw.status.model import StatusDocument, StatusTables


def collect(scope: Scope, *, alone: bool = False) -> StatusDocument:
    """Ask all nodes of the scope in parallel, and return the merged status document.

    With `alone`, the problems that other nodes report do not count. Raises HafwError if the scope
    has a single node and its status is unavailable.
    """
    from hafw.status.document import merge

    with ThreadPoolExecutor(len(scope.nodes)) as pool:
        parts = pool.map(lambda node: _collect_node(scope, node), scope.nodes)
        return merge(scope.cluster_name(), list(parts), alone=alone)


def _collect_node(scope: Scope, node: str) -> StatusTables:
    """Return a node's tables from its hafwd, or gathered directly, or with only the error."""
    from hafw.base.paths import NodePaths
    from hafw.runtime.clients.client import Unavailable
    from hafw.status.client import collect_status, gather_tables
    from hafw.status.document import unknown_tables

    paths = NodePaths(node)
    try:
        return collect_status(scope.config, node, paths)
    except HafwError as failure:
        error = failure
    try:
        config = scope.config()
        if node in config.nodes:
            hafwd = Unavailable("silent", str(error))
            return gather_tables(config, node, paths, hafwd=hafwd)
    except HafwError as failure:
        error = failure
    if len(scope.nodes) == 1:
        raise error
    return unknown_tables(node, str(error))
