"""The hafwd process: its arguments, start-up checks and signals, around `hafw.node.node.Node`.

First of all, before most of hafw is imported, `hafw.node.forwarding_off` makes sure that nothing
is forwarded without a policy.

An error that an operator can act on is written to stderr, with exit code 1. The start is refused
for these reasons, in this order: an invalid configuration, an unknown node name, not being root,
packages from different directories, a missing kernel feature, a second instance.
"""

from __future__ import annotations

import argparse
import os
import signal
import sys
from contextlib import ExitStack, closing
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from hafw.errors import HafwError, StateError
from hafw.node.dependencies import HafwdDependencies, real_dependencies
from hafw.node.forwarding_off import disable_unfiltered_forwarding, role_by_keys
from hafw.paths import NodePaths

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig


UNSAFE_GATE = "HAFW_UNSAFE_GATE_ALWAYS_PASS"


def main(argv: list[str] | None = None) -> NoReturn:
    """Run hafwd as a console script, and exit with code 1 if it cannot start."""
    arguments = parse_arguments(argv)
    try:
        run_hafwd(arguments, real_dependencies())
    except HafwError as error:
        for line in str(error).splitlines():
            sys.stderr.write(f"hafwd: error: {line}\n")
        sys.exit(1)
    sys.exit(0)


def parse_arguments(argv: list[str] | None) -> argparse.Namespace:
    """Parse hafwd's command line."""
    parser = argparse.ArgumentParser(
        prog="hafwd", description="Brings a node of the cluster up and supervises its daemons."
    )
    parser.add_argument("--node", required=True, help="the name of this node in the file")
    parser.add_argument("--config", required=True, type=Path, help="cluster.yaml")
    parser.add_argument(
        "--stop-children-on-exit",
        action=argparse.BooleanOptionalAction,
        default=True,
        help="on SIGTERM stop hafw-leased and hafw-syncd too; without it, and always after "
        "SIGUSR1 or SIGKILL, they go on and the next hafwd takes them over",
    )
    return parser.parse_args(argv)


def run_hafwd(arguments: argparse.Namespace, parts: HafwdDependencies) -> None:
    """Check that the node can run, then run hafwd until it is told to stop. Raises HafwError."""
    name: str = arguments.node
    paths = NodePaths(name)
    by_keys = role_by_keys(paths)
    if by_keys == "gateway":
        disable_unfiltered_forwarding(name, parts)
    config_file: Path = arguments.config.absolute()
    try:
        config, text = _load(config_file)
    except HafwError:
        if by_keys == "unknown":
            disable_unfiltered_forwarding(name, parts)
        raise
    if name not in config.nodes:
        known = ", ".join(config.nodes)
        raise StateError(f"{config_file}: no node is named {name}; its nodes are {known}")
    if os.geteuid() != 0:
        raise StateError(f"hafwd must run as root, not as uid {os.geteuid()}")
    check_one_installation()
    role = config.nodes[name].role
    if role == "gateway" != by_keys:
        disable_unfiltered_forwarding(name, parts)
    if lacking := parts.missing_features(config, name):
        raise StateError("\n".join(f"cannot be a {role}: {line}" for line in lacking))
    if role == "gateway":
        _require_trusted(config_file, config)
    os.umask(0o077)
    _serve(config, config_file, text, paths, parts, arguments.stop_children_on_exit)


def _require_trusted(config_file: Path, config: ClusterConfig) -> None:
    """Raise StateError if somebody other than root could choose the `on_role` commands."""
    from hafw.config.on_role_file import write_access_problem

    if problem := write_access_problem(config_file, config):
        raise StateError(problem)


def _load(config_file: Path) -> tuple[ClusterConfig, str]:
    """Load cluster.yaml, and return it with its text.

    The loader is imported late, so that forwarding is switched off first.
    """
    from hafw.config.load import parse_cluster, read_cluster_text

    text = read_cluster_text(config_file)
    return parse_cluster(config_file, text), text


def _serve(
    config: ClusterConfig,
    config_file: Path,
    config_text: str,
    paths: NodePaths,
    parts: HafwdDependencies,
    stop_children: bool,
) -> None:
    """Take hafwd's lock, install its signal handlers and run the node's event loop to its end."""
    import asyncio

    from hafw.config.cpus import plan_cpus, usable_cpus
    from hafw.instance import claim_instance
    from hafw.logs import configure_logs
    from hafw.node.node import Node
    from hafw.node.notify import Notifier
    from hafw.node.run_directory import write_hafwd_record
    from hafw.node.runtime.log_output import LogOutput

    notifier = Notifier(os.environ)
    name = paths.node
    with ExitStack() as last, claim_instance(paths, "hafwd") as own:
        cpus = plan_cpus(config.cpus, usable_cpus())
        os.sched_setaffinity(0, cpus.hafwd)
        # Its threads inherit the CPUs. A blocked log must not delay the release of the lock.
        output = last.enter_context(closing(LogOutput(os.environ)))
        log = configure_logs("hafwd", name, output=output)
        write_hafwd_record(paths, config_file, config.name)
        log.info("hafwd_started", config=str(config_file), role=config.nodes[name].role)
        unsafe = os.environ.get(UNSAFE_GATE, "") not in ("", "0")
        if unsafe:
            log.error("unsafe_gate_always_passes", variable=UNSAFE_GATE)

        async def run() -> bool:
            """Run the node until a signal stops it; return whether its children were stopped."""
            node = Node(
                config, config_file, name, paths, parts, cpus, log,
                unsafe_gate=unsafe, own=own, notifier=notifier, config_text=config_text,
            )  # fmt: skip
            loop = asyncio.get_running_loop()
            for number in (signal.SIGTERM, signal.SIGINT):
                loop.add_signal_handler(number, node.stop, stop_children)
            loop.add_signal_handler(signal.SIGUSR1, node.stop, False)

            def reload() -> None:
                """Reload the policy for SIGHUP, and tell systemd when that begins and ends."""
                notifier.reloading()
                node.reload_policy(then=notifier.ready)

            loop.add_signal_handler(signal.SIGHUP, reload)
            await node.run()
            return node.stop_children

        log.info("hafwd_stopped", children_stopped=asyncio.run(run()))


def check_one_installation() -> None:
    """Raise StateError unless the packages hafw, cluster and sync come from one directory.

    Their names are generic, so another installation could shadow one of them.
    """
    directories: dict[str, Path] = {}
    for package in ("hafw", "cluster", "sync"):
        spec = find_spec(package)
        if spec is None or spec.origin is None:
            raise StateError(f"the package {package} is not installed beside hafw")
        directories[package] = Path(spec.origin).resolve().parent.parent
    if len(set(directories.values())) > 1:
        where = ", ".join(
            f"{package} in {directory}" for package, directory in directories.items()
        )
        raise StateError(
            f"hafw's packages come from different directories ({where}); install hafw into an "
            "environment of its own and start it by its console scripts"
        )
