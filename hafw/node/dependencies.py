"""The programs that hafwd starts and the kernel functions that it calls, in one table.

With the table, a test can run the whole of hafwd with stand-ins. The imports are inside the
functions, so that forwarding is switched off before the slow ones begin.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hafw.base.errors import StateError

if TYPE_CHECKING:
    from hafw.base.conditions import Condition
    from hafw.base.paths import NodePaths
    from hafw.config.model import ClusterConfig
    from hafw.kernel.nft.blocking_chains import BlockingChain


class HafwdDependencies(msgspec.Struct, frozen=True):
    """The external programs and kernel functions that hafwd depends on, which tests can replace.

    `children`, `setup` and `policy` are command lines without ``--node N --config FILE``.
    """

    children: Mapping[str, tuple[str, ...]]
    """The command of each main daemon: leased, syncd and raftd."""
    setup: tuple[str, ...]
    policy: tuple[str, ...]
    missing_features: Callable[[ClusterConfig, str], list[str]]
    """Returns what the kernel and this process lack to run the node."""
    check_node: Callable[[ClusterConfig, str, bool], tuple[list[str], list[Condition]]]
    """Returns the faults of devices, gate and sysctls, and those of the system's interfaces. It is
    called in a thread. The flag is True if the gate is to pass everything, for a drill.
    """
    policy_in_kernel: Callable[[], bool]
    """Returns whether hafw's tables are loaded. Raises KernelError."""
    set_forwarding: Callable[[bool, Sequence[str]], list[str]]
    """Switches forwarding on or off for these devices, and returns the sysctls that it had to
    change. Raises KernelError.
    """
    dead_ends: Callable[[ClusterConfig, str], Sequence[BlockingChain]]
    """Returns the foreign chains that drop all new flows, or heartbeats. It is called in a thread,
    and raises KernelError.
    """
    watch_node: Callable[[ClusterConfig, str], Callable[[], bool]] = lambda *_: lambda: True
    """Called in a thread before `check_node`. It returns a function that tells whether another
    check could find something new.
    """
    close_ports: Callable[[NodePaths, ClusterConfig], None] = lambda *_: None
    """Drops new connections, except those of `ssh_from` and other nodes. Raises KernelError."""


def real_dependencies() -> HafwdDependencies:
    """Return hafwd's real programs and kernel functions. Raises StateError if one is missing."""
    return HafwdDependencies(
        children={
            "leased": (_script("hafw-leased"),),
            "syncd": (_script("hafw-syncd"),),
            "raftd": (_script("hafw-raftd"),),
        },
        setup=(sys.executable, "-m", "hafw.node.network.setup"),
        policy=(sys.executable, "-m", "hafw.policy.loader.worker"),
        missing_features=_missing_features,
        check_node=_check_node,
        policy_in_kernel=_policy_probe(),
        set_forwarding=_set_forwarding,
        dead_ends=_dead_ends,
        watch_node=_watch_node,
        close_ports=_close_ports,
    )


def _script(name: str) -> str:
    """Return the path of a console script, from hafwd's own environment or else from PATH."""
    beside = Path(sys.executable).parent / name
    if beside.exists():
        return str(beside)
    found = shutil.which(name)
    if found is None:
        raise StateError(f"{name} is neither beside {sys.executable} nor in PATH: install hafw")
    return found


def _missing_features(config: ClusterConfig, node: str) -> list[str]:
    """Return the kernel features and the compiled parts that a node needs and lacks."""
    from hafw.features.network.interfaces import uses_ipv6
    from hafw.kernel.bpf_loader import preload
    from hafw.kernel.features import missing_features
    from sync.native.loader import load

    role = config.nodes[node].role
    lacking = missing_features(role, ipv6=uses_ipv6(config, node))
    if role == "gateway":
        if problem := load()[1]:
            lacking.append(problem)
        # A hafwd that cannot verify the gate would stop the daemons that it has just adopted.
        try:
            preload("gate")
        except StateError as error:
            lacking.append(str(error))
    return lacking


def _check_node(
    config: ClusterConfig, node: str, gate_always_pass: bool
) -> tuple[list[str], list[Condition]]:
    """Return the faults of a node's devices that hafw can repair, and those that it cannot."""
    from hafw.features.network.node_setup import inspect_node

    return inspect_node(config, node, gate_always_pass=gate_always_pass)


def _watch_node(config: ClusterConfig, node: str) -> Callable[[], bool]:
    """Return a function that tells whether the node's gate or sysctls have changed since now."""
    from hafw.features.network.drift import DriftDetector

    return DriftDetector(config, node).changed


def policy_in_kernel() -> bool:
    """Return True if all of hafw's nftables tables are loaded. Raises KernelError."""
    from hafw.kernel.nft.tables import own_tables_exist

    return own_tables_exist()


def _policy_probe() -> Callable[[], bool]:
    """Return a function like `policy_in_kernel` that keeps its socket open.

    hafwd's event loop needs that, because it must not wait for the end of a load.
    """
    from hafw.kernel.nft.tables import open_query_socket, own_tables_exist

    try:
        netlink = open_query_socket()
    except OSError:
        return policy_in_kernel  # This one raises a KernelError that explains the failure.
    return lambda: own_tables_exist(netlink)


def _set_forwarding(enabled: bool, devices: Sequence[str]) -> list[str]:
    """Switch forwarding on for these devices, or off; return the sysctls that had to be
    changed.
    """
    from hafw.kernel import sysctl

    if not enabled:
        return sysctl.disable_forwarding()
    from hafw.kernel.nft.guard import open_ports
    from hafw.kernel.nft.tables import BOOT_TABLE, REMOVED_TABLE, own_tables_exist

    changed = sysctl.enable_forwarding(devices)
    # Whoever loads these tables switches forwarding off, and may have ended since.
    if changed and own_tables_exist():
        open_ports(BOOT_TABLE, REMOVED_TABLE)
    return changed


def _close_ports(paths: NodePaths, config: ClusterConfig) -> None:
    """Load the table that guards a starting gateway."""
    from hafw.kernel.nft.tables import START_TABLE
    from hafw.policy.loader.stored_access import close_gateway

    close_gateway(START_TABLE, paths, config)


def _dead_ends(config: ClusterConfig, node: str) -> Sequence[BlockingChain]:
    """Return the foreign nftables chains that drop all new flows, or the node's heartbeats."""
    from hafw.features.network.foreign_chains import find_dead_ends

    return find_dead_ends(config, node)
