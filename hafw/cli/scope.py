"""Find the nodes that a command applies to, and their configuration file.

The first of these wins: ``--node`` or HAFW_NODE; all nodes of a running lab; the only node of this
machine.
"""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.features.operations.scope import Scope as Scope
from hafw.features.operations.scope import hafwd_record
from hafw.features.operations.scope import require_root as require_root

DEFAULT_CONFIG = Path("/etc/hafw/cluster.yaml")


def wait_option(default_s: float, help_text: str) -> Callable[..., Any]:
    """Return a decorator that adds ``--wait SECONDS`` to a command, as the argument `wait_s`."""
    return click.option(
        "--wait",
        "wait_s",
        type=click.FloatRange(0, 600),
        default=default_s,
        show_default=True,
        metavar="SECONDS",
        help=help_text,
    )


def scope_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add the options ``--node`` and ``--config`` to a command."""
    command = click.option(
        "--config",
        "config_file",
        envvar="HAFW_CONFIG",
        type=click.Path(dir_okay=False, path_type=Path),
        help="The cluster.yaml to use instead of the one that hafwd was started with.",
    )(command)
    return click.option("--node", envvar="HAFW_NODE", help="Use only this node (also HAFW_NODE).")(
        command
    )


def names_one_node() -> bool:
    """Return True if --node was given. HAFW_NODE only says which node this machine is."""
    return click.get_current_context().get_parameter_source("node") is ParameterSource.COMMANDLINE


def find_scope(node: str | None, config_file: Path | None) -> Scope:
    """Return the nodes that a command applies to. Raises StateError for none or an ambiguous
    one.
    """
    run_root = NodePaths("lab").run.parent
    lab_file = run_root / "lab" / "cluster.yaml"
    if node is not None:
        return Scope([node], config_file or _config_of(node, lab_file))
    if lab_file.exists():
        from hafw.lab.files import read_state

        scope = Scope([], config_file or lab_file)
        state = read_state() if config_file is None else None
        return Scope([*(state.nodes if state else scope.config().nodes)], scope.config_file)
    found = sorted(path.parent.name for path in run_root.glob("*/hafwd.lock"))
    if not found:  # hafwd has not started since the boot.
        from hafw.ledger.revisions import stored_nodes

        found = stored_nodes()
    if len(found) == 1:
        return Scope(found, config_file or _config_of(found[0], lab_file))
    if not found:
        raise StateError(
            f"no node of hafw was started on this machine ({run_root} has none), and no lab "
            "runs. To create a cluster, run hafwctl setup. If hafwd failed to start, see "
            "journalctl -u hafwd. Otherwise name a node with --node"
        )
    raise StateError(f"this machine has the nodes {', '.join(found)}: name one with --node")


def running_gateway(scope: Scope) -> NodePaths:
    """Return the paths of the first gateway in the scope whose hafwd runs. Raises HafwError.

    Only a gateway has sync.key. cluster.yaml is not read, because it may be half edited.
    """
    from hafw.base.process.instance import running_pid

    gateways = [paths for paths in map(NodePaths, scope.local_nodes()) if paths.sync_key.exists()]
    if not gateways:
        raise RefusedError(f"{', '.join(scope.nodes)} has no sync.key: run this on a gateway")
    for paths in gateways:
        if running_pid(paths, "hafwd") is not None:
            return paths
    raise StateError(f"hafwd is not running for {gateways[0].node}")


def _config_of(node: str, lab_file: Path) -> Path:
    """Return the path of a node's cluster.yaml: as hafwd recorded it, the lab's, or the
    default.
    """
    named = hafwd_record(NodePaths(node)).get("config")
    if isinstance(named, str):
        return Path(named)
    from hafw.ledger.cluster_text import read_record

    if (record := read_record(NodePaths(node))) and record.file:
        return Path(record.file)
    return lab_file if lab_file.exists() else DEFAULT_CONFIG
