"""Everything outside itself that hafwd starts or asks, in one table.

The table exists so that hafwd can be tried as a whole with other programs in its place; each
entry's default is the real thing. Imports are late: forwarding is shut before they begin.
"""

from __future__ import annotations

import shutil
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hafw.errors import StateError

if TYPE_CHECKING:
    from hafw.conditions import Condition
    from hafw.config.model import ClusterConfig
    from hafw.kernel.nft_dead_ends import DeadEnd


class Parts(msgspec.Struct, frozen=True):
    """`children`, `setup` and `policy` are command lines without ``--node N --config FILE``."""

    children: Mapping[str, tuple[str, ...]]
    """By daemon: leased, syncd, raftd."""
    setup: tuple[str, ...]
    policy: tuple[str, ...]
    missing_features: Callable[[ClusterConfig, str], list[str]]
    """What this kernel and process lack for that node."""
    check_node: Callable[[ClusterConfig, str, bool], tuple[list[str], list[Condition]]]
    """What is wrong with devices, gate and sysctls, and what with the system's interfaces; called
    in a thread. True: the gate is to pass always (a drill)."""
    policy_in_kernel: Callable[[], bool]
    """Whether our tables are loaded. Raises KernelError."""
    set_forwarding: Callable[[bool, Sequence[str]], list[str]]
    """On or off, and the devices that take part; returns the settings that said otherwise. Raises
    KernelError."""
    dead_ends: Callable[[ClusterConfig, str], Sequence[DeadEnd]]
    """Others' chains that let no new flow through that node, or no heartbeat in; called in a
    thread. Raises KernelError."""
    watch_node: Callable[[ClusterConfig, str], Callable[[], bool]] = lambda *_: lambda: True
    """Called in a thread before `check_node`. What it returns says whether that may find anything
    new by now."""


def real_parts() -> Parts:
    """Raises StateError if a console script is missing."""
    return Parts(
        children={
            "leased": (_script("hafw-leased"),),
            "syncd": (_script("hafw-syncd"),),
            "raftd": (_script("hafw-raftd"),),
        },
        setup=(sys.executable, "-m", "hafw.node.machine.setup"),
        policy=(sys.executable, "-m", "hafw.policy.worker"),
        missing_features=_missing_features,
        check_node=_check_node,
        policy_in_kernel=_policy_probe(),
        set_forwarding=_set_forwarding,
        dead_ends=_dead_ends,
        watch_node=_watch_node,
    )


def _script(name: str) -> str:
    """The console script of the environment that hafwd itself runs in, else that of PATH."""
    beside = Path(sys.executable).parent / name
    if beside.exists():
        return str(beside)
    found = shutil.which(name)
    if found is None:
        raise StateError(f"{name} is neither beside {sys.executable} nor in PATH: install hafw")
    return found


def _missing_features(config: ClusterConfig, node: str) -> list[str]:
    from hafw.kernel.features import missing_features
    from hafw.node.machine.interfaces import uses_ipv6

    return missing_features(config.nodes[node].role, ipv6=uses_ipv6(config, node))


def _check_node(
    config: ClusterConfig, node: str, gate_always_pass: bool
) -> tuple[list[str], list[Condition]]:
    from hafw.node.machine.setup import inspect_node

    return inspect_node(config, node, gate_always_pass=gate_always_pass)


def _watch_node(config: ClusterConfig, node: str) -> Callable[[], bool]:
    from hafw.node.machine.signs import Signs

    return Signs(config, node).changed


def policy_in_kernel() -> bool:
    """All our tables, in the calling thread's network namespace. Raises KernelError."""
    from hafw.kernel.nft_tables import own_tables_exist

    return own_tables_exist()


def _policy_probe() -> Callable[[], bool]:
    """As `policy_in_kernel`, for a loop that must not wait for the end of a load."""
    from hafw.kernel.nft_tables import asking_socket, own_tables_exist

    try:
        netlink = asking_socket()
    except OSError:
        return policy_in_kernel  # It has the words for that.
    return lambda: own_tables_exist(netlink)


def _set_forwarding(on: bool, devices: Sequence[str]) -> list[str]:
    from hafw.kernel import sysctl

    return sysctl.enable_forwarding(devices) if on else sysctl.disable_forwarding()


def _dead_ends(config: ClusterConfig, node: str) -> Sequence[DeadEnd]:
    """Return the foreign nftables chains that drop all new flows, or the node's heartbeats."""
    from hafw.node.machine.blocked import find_dead_ends

    return find_dead_ends(config, node)
