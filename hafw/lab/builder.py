"""Build and remove a lab, in an order that is safe to interrupt.

`build` writes the state file, marked incomplete, before it changes anything. `remove_all`
therefore knows what to remove whenever the builder was killed. The caller holds the lab's lock.
"""

from __future__ import annotations

import os
import shutil
import signal
import sys
import time
from dataclasses import replace
from pathlib import Path

from cluster.gate.deadlines import mount_bpffs
from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.config.model import ClusterConfig
from hafw.features.membership.keys import init_keys
from hafw.lab import bgp, files, labd, machine, topology, wipe
from hafw.lab.clock import make_clocks
from hafw.lab.config_files import default_config_file
from hafw.lab.files import LabState, lab_directory
from hafw.lab.namespaces import (
    SWITCH,
    kill_all_in,
    namespace_inode,
    namespace_of,
    namespace_path,
)
from hafw.lab.routers import LabRouters
from hafw.lab.timeouts import IdleTimeout, run_with_idle_timeout
from hafw.lab.topology import Topology

LABD_START_WAIT_S = 10.0
LABD_STOP_WAIT_S = labd.STOP_WAIT_S + 3.0


def build(
    wanted: LabState, plan: Topology, config: ClusterConfig, document: str,
    policy: dict[str, str] | None,
) -> None:  # fmt: skip
    """Create the lab's network, configuration files and keys, and start labd unless it is bare.

    Raises HafwError, leaving whatever was created for `remove_all`.
    """
    lab_directory().mkdir(mode=0o755, parents=True, exist_ok=True)
    state = replace(wanted, conntrack_max_before=machine.low_conntrack_max())
    files.write_state(state)  # First, so that `remove_all` knows what to remove.
    if state.conntrack_max_before is not None:
        machine.raise_conntrack_max()
    mount_bpffs()
    topology.build(plan)
    _write(lab_directory() / "cluster.yaml", document)
    for name, text in (policy or {}).items():
        (lab_directory() / name).parent.mkdir(mode=0o755, parents=True, exist_ok=True)
        _write(lab_directory() / name, text)
    make_keys(config)
    if not state.bare:
        make_clocks(list(config.nodes))
    inodes = {name: namespace_inode(name) or 0 for name in plan.namespaces}
    state = replace(state, namespaces=inodes)
    files.write_state(state)
    if config.routed.segments:
        _start_routing(state, load_cluster(lab_directory() / "cluster.yaml"))
    if not state.bare:
        _start_labd(state)
    files.write_state(replace(state, complete=True))


def _start_routing(state: LabState, config: ClusterConfig) -> None:
    """Start whatever gives the routers their routes to the gateways."""
    routers = LabRouters(config)
    routers.rehash()
    if state.routing.kind == "static":
        routers.follow(state.routing.follow, state.routing.late_s)
    else:
        for host in state.routers:
            bgp.start(state.routing.router_kind, config, host)
        for host in state.nodes:
            bgp.start(state.routing.kind, config, host)


def make_keys(config: ClusterConfig) -> None:
    """Create the directories of all nodes and any missing cluster keys."""
    keys_of: Path | None = None
    for name, node in sorted(config.nodes.items(), key=lambda item: item[1].role):
        paths = NodePaths(name)
        files.create_node_directories(paths)  # Gateways come first: a witness has no sync key.
        init_keys(paths, role=node.role, source=keys_of, missing=True)
        keys_of = keys_of or paths.etc


def _start_labd(state: LabState) -> None:
    """Start the lab's supervisor in the background and wait until it runs."""
    environment = {k: v for k, v in os.environ.items() if k != labd.GATE_ALWAYS_PASS}
    if "gate" in state.without:
        environment[labd.GATE_ALWAYS_PASS] = "1"
    log_file = lab_directory() / "labd.log"
    with log_file.open("ab") as log:
        starter = run_with_idle_timeout(
            [sys.executable, "-m", "hafw.lab.labd",
             "--config", str(lab_directory() / "cluster.yaml"), *state.nodes],
            LABD_START_WAIT_S, stdout=log, stderr=log, env=environment, cwd="/",
        )  # fmt: skip
    patience = IdleTimeout(LABD_START_WAIT_S)
    while starter.returncode == 0 and not patience.is_over:
        if labd.running_labd() is not None:
            return
        time.sleep(0.01)
    tail = log_file.read_text(errors="replace").strip().splitlines()[-1:]
    raise StateError(f"labd did not start: {' '.join(tail) or 'it wrote nothing'}")


def remove_all(source: Path) -> bool:
    """Remove every part of a lab, complete or not. Return False if there was nothing."""
    state = files.read_state()
    nodes, plan = _what_to_remove(state, source)
    present = [name for name in plan if namespace_path(name).exists()]
    if state is None and not present and not nodes and not lab_directory().exists():
        return False
    _stop_labd()
    kill_all_in(present)
    for node in nodes:
        if namespace_inode(namespace_of(node)) is not None:
            # Before the pins: without its gate an interface would be open.
            wipe.remove_vmac_devices(namespace_of(node))
        machine.unmount_tmpfs(NodePaths(node).lib)
        files.remove_node_directories(node)
    topology.remove_namespaces(tuple(present))
    if state is not None and state.conntrack_max_before is not None:
        machine.restore_conntrack_max(state.conntrack_max_before)
    shutil.rmtree(lab_directory(), ignore_errors=True)
    if lab_directory().exists():
        raise StateError(f"cannot remove {lab_directory()}")
    return True


def _stop_labd() -> None:
    """Stop the lab's supervisor with SIGTERM, then with SIGKILL if it does not exit."""
    pid = labd.running_labd()
    if pid is None:
        return
    deadline = time.monotonic() + LABD_STOP_WAIT_S
    number = signal.SIGTERM
    while labd.running_labd() == pid:
        try:
            os.kill(pid, number)
            os.kill(pid, signal.SIGCONT)
        except ProcessLookupError:
            return
        if time.monotonic() > deadline:
            number = signal.SIGKILL
        if time.monotonic() > deadline + 2:
            raise StateError(f"labd (pid {pid}) did not exit, even after SIGKILL")
        time.sleep(0.02)


def _what_to_remove(state: LabState | None, source: Path) -> tuple[list[str], list[str]]:
    """Return the names of the nodes and the namespaces that belong to the lab.

    Without a state file, a node counts only if it has the lab's marker file or namespace, because
    a real node may have the same name.
    """
    hosts = {topology.CLIENT, topology.SERVER, SWITCH}
    if state is not None:
        nodes = list(state.nodes)
        return nodes, sorted(namespace_of(name) for name in hosts.union(nodes, state.routers))
    routers = namespace_path(namespace_of("r-*"))
    hosts |= {path.name.removeprefix("hafw-") for path in routers.parent.glob(routers.name)}
    configured = list(load_cluster(default_config_file()).nodes)
    if source != default_config_file():
        configured += list(load_cluster(source).nodes)
    nodes = [
        name
        for name in dict.fromkeys(configured)
        if files.is_marked(name) or namespace_path(namespace_of(name)).exists()
    ]
    return nodes, sorted(namespace_of(name) for name in hosts.union(configured))


def _write(path: Path, text: str) -> None:
    """Write a world-readable text file atomically."""
    write_atomically(path, text.encode(), mode=0o644)
