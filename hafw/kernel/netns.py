"""Enter and create network namespaces, without changing the mount namespace.

``ip netns exec`` would give the process its own mount namespace and hide bpffs. setns(2) does not,
and it affects only the calling thread.
"""

from __future__ import annotations

import ctypes
import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from hafw.base.errors import KernelError, StateError

NETNS_DIR = Path("/run/netns")
"""Where ``ip netns`` keeps named namespaces."""

_CLONE_NEWNET = 0x4000_0000
_libc = ctypes.CDLL(None, use_errno=True)


def path_of(name: str) -> Path:
    """Return the path of a named network namespace."""
    return NETNS_DIR / name


def inode(path: Path = Path("/proc/thread-self/ns/net")) -> int:
    """Return the inode that identifies a network namespace, by default the calling thread's."""
    return path.stat().st_ino


def enter(namespace: str | Path) -> None:
    """Move the calling thread permanently into a network namespace, given by name or path.

    Raises StateError if the namespace does not exist, and KernelError if entering fails.
    """
    path = path_of(namespace) if isinstance(namespace, str) else namespace
    try:
        target = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        raise StateError(f"network namespace {path}: {error.strerror}") from None
    try:
        _setns(target, str(path))
    finally:
        os.close(target)


@contextmanager
def entered(namespace: str | Path) -> Iterator[None]:
    """Run the block in a network namespace, given by name or path, then return to the old one.

    Sockets that are opened in the block stay in that namespace. Raises StateError if the namespace
    does not exist, and KernelError without CAP_SYS_ADMIN.
    """
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        enter(namespace)
        try:
            yield
        finally:
            # Otherwise the rest of the program would run in the wrong namespace.
            _setns(home, "the namespace this thread came from")
    finally:
        os.close(home)


@contextmanager
def empty_namespace() -> Iterator[Path]:
    """Create an empty network namespace and yield its path, without entering it.

    The namespace disappears after the block, once all its sockets are closed. Raises KernelError.
    """
    home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    try:
        if _libc.unshare(_CLONE_NEWNET) != 0:
            raise KernelError(
                ctypes.get_errno(), "a network namespace", "this thread", "it needs CAP_SYS_ADMIN"
            )
        try:
            namespace_fd = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
        finally:
            _setns(home, "the namespace this thread came from")
    finally:
        os.close(home)
    try:
        yield Path(f"/proc/self/fd/{namespace_fd}")
    finally:
        os.close(namespace_fd)


def _setns(fd: int, target: str) -> None:
    """Move the calling thread into the network namespace of a descriptor. Raises KernelError."""
    if _libc.setns(fd, _CLONE_NEWNET) != 0:
        raise KernelError(
            ctypes.get_errno(), "entering a network namespace", target, "it needs CAP_SYS_ADMIN"
        )
