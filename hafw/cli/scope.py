"""Find the nodes that a command applies to, and their configuration file.

The first of these wins: ``--node`` or HAFW_NODE; all nodes of a running lab; the only node of this
machine.
"""

from __future__ import annotations

import json
import os
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.errors import RefusedError, StateError
from hafw.paths import NodePaths

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig


DEFAULT_CONFIG = Path("/etc/hafw/cluster.yaml")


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
        if paths is None or not os.path.exists(paths.generations):
            return load_installed_cluster(self.config_file)
        from hafw.policy.store.cluster_text import current_text

        return parse_cluster(self.config_file, current_text(paths, self.config_file))

    def cluster_name(self) -> str:
        """Return the cluster name that hafwd recorded, or else the one in cluster.yaml.

        Raises ConfigError.
        """
        for node in self.nodes:
            name = _hafwd_record(NodePaths(node)).get("cluster")
            if isinstance(name, str):
                return name
        return self.config().name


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
    from hafw.process.instance import running_pid

    gateways = [paths for paths in map(NodePaths, scope.nodes) if paths.sync_key.exists()]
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
    named = _hafwd_record(NodePaths(node)).get("config")
    if isinstance(named, str):
        return Path(named)
    return lab_file if lab_file.exists() else DEFAULT_CONFIG


def _hafwd_record(paths: NodePaths) -> dict[str, Any]:
    """Read hafwd.json, which the node's last hafwd wrote about itself; empty if unreadable."""
    try:
        record = json.loads((paths.run / "hafwd.json").read_text())
    except (OSError, ValueError):
        return {}
    return record if isinstance(record, dict) else {}


def require_root() -> None:
    """Raise StateError unless the user is root, who alone can reach the daemons' sockets."""
    if os.geteuid() != 0:
        raise StateError(f"only root may talk to the daemons (uid is {os.geteuid()})")
