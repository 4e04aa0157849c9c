"""The hafwd process: its arguments, start-up checks and signals, around `hafw.node.node.Node`.

First of all, before most of hafw is imported, `hafw.node.forwarding_off` makes sure that nothing
is forwarded without a policy.

An error that an operator can act on is written to stderr, with exit code 1. The start is refused
for these reasons, in this order: an invalid configuration, an unknown node name, a gateway without
root, packages from different directories, a missing feature, a second instance.

hafwd can replace itself by an exec. It keeps its pid and its lock, so systemd sees no restart.
Signals are blocked meanwhile, and reach the new hafwd.
"""

from __future__ import annotations

import argparse
import gc
import os
import signal
import sys
from contextlib import ExitStack, closing, suppress
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from typing import TYPE_CHECKING, NoReturn

from hafw.base.durable import make_private
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.optional_imports import hidden_modules, skip_pydantic_plugins
from hafw.base.process.quick_start import skip_final_collections
from hafw.node.dependencies import HafwdDependencies, real_dependencies
from hafw.node.forwarding_off import disable_unfiltered_forwarding, role_by_keys

if TYPE_CHECKING:
    from hafw.base.process.instance import Instance
    from hafw.base.process.notifier import Notifier
    from hafw.config.model import ClusterConfig
    from hafw.node.node import Node


UNSAFE_GATE = "HAFW_UNSAFE_GATE_ALWAYS_PASS"
_KEPT_LOCK = "HAFW_HAFWD_LOCK"
_KEPT_NAME = "HAFW_HAFWD_NAME"
_PROCESS_NAME = Path("/proc/self/comm")
_SIGNALS = (signal.SIGTERM, signal.SIGINT, signal.SIGHUP, signal.SIGUSR1, signal.SIGUSR2)


def main(argv: list[str] | None = None) -> NoReturn:
    """Run hafwd as a console script, and exit with code 1 if it cannot start."""
    arguments = parse_arguments(argv)
    skip_final_collections()
    skip_pydantic_plugins()
    gc.disable()  # The imports make no garbage. `_serve` enables it again.
    try:
        run_hafwd(arguments, real_dependencies())
    except HafwError as error:
        for line in str(error).splitlines():
            sys.stderr.write(f"hafwd: error: {line}\n")
        sys.exit(1)
    finally:
        gc.enable()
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
        config, text = _load(config_file, paths)
    except HafwError:
        if by_keys == "unknown":
            disable_unfiltered_forwarding(name, parts)
        raise
    if name not in config.nodes:
        known = ", ".join(config.nodes)
        raise StateError(
            f"{config_file}: no node is named {name}; its nodes are {known}. "
            "Under systemd, HAFW_NODE in /etc/default/hafw sets this node's name"
        )
    role = config.nodes[name].role
    if role == "gateway" and os.geteuid() != 0:
        raise StateError(f"hafwd must run as root, not as uid {os.geteuid()}")
    check_one_installation()
    if role == "gateway" != by_keys:
        disable_unfiltered_forwarding(name, parts)
    if lacking := parts.missing_features(config, name):
        raise StateError("\n".join(f"cannot be a {role}: {line}" for line in lacking))
    if role == "gateway":
        _require_trusted(config_file, config, text, paths)
    make_private(config_file, config_file.parent / config.policy)
    os.umask(0o077)
    _serve(config, config_file, text, paths, parts, arguments.stop_children_on_exit)


def _require_trusted(
    config_file: Path, config: ClusterConfig, text: str, paths: NodePaths
) -> None:
    """Raise StateError if somebody other than root could choose the `on_role` commands."""
    from hafw.config.on_role_file import write_access_problem
    from hafw.ledger.cluster_text import read_record

    record = read_record(paths)
    if record and text in (record.text, record.next_text):
        return
    if problem := write_access_problem(config_file, config):
        raise StateError(problem)


def _load(config_file: Path, paths: NodePaths) -> tuple[ClusterConfig, str]:
    """Load cluster.yaml or the revision that takes its place, and return it with its text.

    The loader is imported late, so that forwarding is switched off first.
    """
    from hafw.config.load import parse_cluster
    from hafw.ledger.cluster_text import config_if_valid, starting_text

    text = starting_text(paths, config_file)
    return config_if_valid(text) or parse_cluster(config_file, text), text


def _serve(
    config: ClusterConfig,
    config_file: Path,
    config_text: str,
    paths: NodePaths,
    parts: HafwdDependencies,
    stop_children: bool,
) -> None:
    """Take hafwd's lock and run the node's event loop, then start a new hafwd if one is wanted."""
    with hidden_modules(ssl=None):  # No connection of hafwd uses TLS.
        import asyncio
    import_module("hafw.base.process.logs")  # It loads structlog without the optional rich.

    from hafw.base.process.logs import configure_logs
    from hafw.base.process.notifier import Notifier
    from hafw.config.cpus import plan_cpus, usable_cpus
    from hafw.node.node import Node
    from hafw.node.run_directory import write_hafwd_record
    from hafw.runtime.log_output import LogOutput

    if config.nodes[paths.node].role == "gateway":
        import_module("hafw.node.gateway_features")  # Now, while the collector is off.
    gc.freeze()
    gc.enable()
    notifier = Notifier(os.environ)
    name = paths.node
    # The log's threads inherit the mask, so that no signal can end the process through them.
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
    with ExitStack() as last, _take_lock(paths) as own:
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
        paths.torn_down.unlink(missing_ok=True)
        try:
            _close_ports_at_boot(config, name, parts)
        except KernelError as error:  # The policy must be loaded all the same.
            log.warning("start_guard_failed", error=str(error))

        async def run() -> Node:
            """Run the node until it is stopped or replaced, and return it."""
            node = Node(
                config, config_file, name, paths, parts, cpus, log,
                unsafe_gate=unsafe, own=own, notifier=notifier, config_text=config_text,
            )  # fmt: skip
            for number in _SIGNALS:
                asyncio.get_running_loop().add_signal_handler(
                    number, _on_signal, number, node, notifier, stop_children
                )
            signal.pthread_sigmask(signal.SIG_UNBLOCK, _SIGNALS)
            await node.run()
            if node.replacement is not None:
                signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
            return node

        node = asyncio.run(run())
        if node.replacement is None:
            log.info("hafwd_stopped", children_stopped=node.stop_children)
            return
        log.info("hafwd_replaced", children_stopped=node.stop_children)
        passed_on = notifier.variables | node.replacement | {_KEPT_LOCK: own.keep_for_exec()}
    with suppress(OSError):  # The exec would name the process after Python.
        passed_on[_KEPT_NAME] = _PROCESS_NAME.read_text().strip()
    with suppress(OSError):  # Like any new hafwd, it may use all CPUs for its imports.
        os.sched_setaffinity(0, cpus.all)
    try:
        os.execve(sys.executable, [sys.executable, *sys.orig_argv[1:]], os.environ | passed_on)
    except OSError as error:
        raise StateError(f"cannot start {sys.executable} again: {error.strerror}") from None


def _close_ports_at_boot(config: ClusterConfig, name: str, parts: HafwdDependencies) -> None:
    """Close a gateway's ports if another one may have a newer policy than its first (ADR 0003).

    `hafw.revisions.manager` opens them. Raises KernelError.
    """
    gateways = [other for other, node in config.nodes.items() if node.role == "gateway"]
    if name in gateways and len(gateways) > 1 and not parts.policy_in_kernel():
        parts.close_ports(NodePaths(name), config)


def _take_lock(paths: NodePaths) -> Instance:
    """Take hafwd's lock, or go on with that of the hafwd that this one replaces.

    The children of that hafwd are still this process's, so those that have ended are reaped.
    """
    from hafw.base.process.instance import claim_instance, resume_instance

    if not (kept := os.environ.pop(_KEPT_LOCK, "")):
        return claim_instance(paths, "hafwd")
    with suppress(OSError, KeyError):
        _PROCESS_NAME.write_text(os.environ.pop(_KEPT_NAME))
    with suppress(ChildProcessError):
        while os.waitpid(-1, os.WNOHANG)[0]:
            pass
    return resume_instance(paths, "hafwd", kept)


def _on_signal(number: int, node: Node, notifier: Notifier, stop_children: bool) -> None:
    """Act on a signal, or leave it pending for the hafwd that is about to replace this one."""
    if node.replacement is not None:
        signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)
        signal.raise_signal(number)
    elif number == signal.SIGHUP:
        notifier.reloading()
        node.reload_policy(then=notifier.ready)
    elif number == signal.SIGUSR2:
        node.switch_config()
    else:
        node.stop(stop_children and number != signal.SIGUSR1)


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
