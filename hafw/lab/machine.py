"""Check and adjust the machine that hosts the lab: privileges, tools, mounts, conntrack limit."""

from __future__ import annotations

import ctypes
import os
import shutil
from pathlib import Path

from cluster.gate.deadlines import in_private_mount_namespace
from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.kernel.features import missing_features

TOOLS = {"ip": "iproute2", "nsenter": "util-linux", "setpriv": "util-linux", "nft": "nftables"}
CONNTRACK_MAX = Path("/proc/sys/net/netfilter/nf_conntrack_max")
CONNTRACK_MAX_NEED = 262_144
"""The nf_conntrack_max that drills need, with headroom.

Entries are counted per namespace, but the limit is machine-wide. The bucket count is left
unchanged, because it costs memory.
"""
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


def require_machine() -> None:
    """Raise an error unless this machine can run a lab: root, tools, mount namespace, kernel."""
    if os.geteuid() != 0:
        raise RefusedError(
            "the lab needs root: it makes network namespaces, devices and BPF programs. "
            "Nothing was changed; run it with sudo"
        )
    missing = [
        f"{tool} (package {package})" for tool, package in TOOLS.items() if not shutil.which(tool)
    ]
    if missing:
        raise StateError(f"the lab needs {', '.join(missing)} in PATH; install what is missing")
    if in_private_mount_namespace():
        raise RefusedError(
            "this process runs in a mount namespace of its own: what it pins in bpffs would "
            "vanish with it, and with the pins the gates (which opens them). Run hafwctl outside "
            "`ip netns exec`, `unshare -m` and services with PrivateMounts"
        )
    if lacking := missing_features("gateway"):
        raise StateError(f"this machine cannot run a gateway: {'; '.join(lacking)}")


def low_conntrack_max() -> int | None:
    """Return the machine's nf_conntrack_max if it is too low for the lab, else None."""
    try:
        value = int(CONNTRACK_MAX.read_text())
    except FileNotFoundError:
        raise StateError(
            f"{CONNTRACK_MAX} is missing: this kernel has no connection tracking "
            "(modprobe nf_conntrack)"
        ) from None
    return value if value < CONNTRACK_MAX_NEED else None


def raise_conntrack_max() -> None:
    """Set the machine's nf_conntrack_max to the value that the lab needs."""
    try:
        CONNTRACK_MAX.write_text(str(CONNTRACK_MAX_NEED))
    except OSError as error:
        raise KernelError(error.errno or 0, "sysctl", "nf_conntrack_max") from None


def restore_conntrack_max(before: int) -> None:
    """Restore nf_conntrack_max to `before`, unless somebody else has changed it meanwhile."""
    try:
        if int(CONNTRACK_MAX.read_text()) == CONNTRACK_MAX_NEED:
            CONNTRACK_MAX.write_text(str(before))
    except OSError as error:
        raise KernelError(error.errno or 0, "sysctl", "nf_conntrack_max") from None


def mount_tmpfs(folder: Path, octets: int) -> None:
    """Mount an empty tmpfs of `octets` bytes over a directory. Raises KernelError."""
    options = f"size={octets},mode=0700".encode()
    if _libc.mount(b"hafw-lab", os.fsencode(folder), b"tmpfs", 0, options):
        raise KernelError(ctypes.get_errno(), "mount", str(folder))


def unmount_tmpfs(folder: Path) -> None:
    """Unmount the tmpfs from a directory, if one is mounted. Raises KernelError."""
    if os.path.ismount(folder) and _libc.umount2(os.fsencode(folder), _MNT_DETACH):
        raise KernelError(ctypes.get_errno(), "umount", str(folder))
