"""Read and write the gate's deadlines, and manage the bpffs directory that pins them. Shell.

Each node has a directory in a bpffs (`NodePaths.bpf`), so that the gate outlives every daemon. A
private mount namespace is refused, because pins in it would vanish with its process. Only the
lease loop's `GateWriter` writes the map, and any process may read it. Deadlines are absolute times
in nanoseconds on CLOCK_BOOTTIME. `cluster.gate.program` has the layout.
"""

from __future__ import annotations

import ctypes
import fcntl
import mmap
import os
import platform
import struct
import time
from collections.abc import Iterable, Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import NamedTuple, Self

from cluster.gate.program import (
    ACCEPT,
    ANNOUNCE,
    DROPPED_IN,
    DROPPED_OUT,
    EPOCH,
    FLAG_ALWAYS_PASS,
    FLAGS,
    GROUP_INDEX_MAX,
    HANDOVER,
    MAGIC,
    MAP_BYTES,
    SLOT_BYTES,
    TERM,
    VERSION,
)
from hafw.base.errors import KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import prevent_daemon_start
from hafw.config.sections import LEASE_MS_MAX
from hafw.kernel import bpf

_BPFFS_MAGIC = 0xCAFE4A11
_BPFFS_MOUNT = Path("/sys/fs/bpf")
_libc = ctypes.CDLL(None, use_errno=True)


# ---- the bpffs directory ------------------------------------------------------------------------


def _is_bpffs(path: Path) -> bool:
    """Return True if a path is on a BPF file system.

    In statfs(2), f_type is the first machine word, except on s390x, where it is an unsigned int
    (glibc, sysdeps/unix/sysv/linux/s390/bits/statfs.h).
    """
    buffer = ctypes.create_string_buffer(256)
    if _libc.statfs(os.fsencode(path), buffer) != 0:
        return False
    word = "@I" if platform.machine() == "s390x" else "@l"
    return int(struct.unpack_from(word, buffer)[0]) & 0xFFFFFFFF == _BPFFS_MAGIC


def _mounts(process: str) -> set[tuple[str, str]]:
    """Return the mount id and mount point of each mount in /proc/PROCESS/mountinfo."""
    lines = Path("/proc", process, "mountinfo").read_text().splitlines()
    return {(fields[0], fields[4]) for fields in map(str.split, lines)}


@cache  # The answer never changes, and a machine with containers has thousands of mounts.
def in_private_mount_namespace() -> bool:
    """Return True if this process shares no mount with process 1. Raises StateError if unknown."""
    # A mount belongs to one namespace and has a unique id, so one shared mount is proof.
    # /proc/1/ns/mnt would be more direct, but even root may be unable to read it.
    try:
        return not _mounts("self") & _mounts("1")
    except OSError as error:
        raise StateError(
            f"cannot read the mounts of process 1: {error.strerror}; hafw needs root and /proc"
        ) from None


def _check_mount_namespace(paths: NodePaths) -> None:
    """Raise StateError if this process is in a private mount namespace, where pins would
    vanish.
    """
    if in_private_mount_namespace():
        raise StateError(
            f"{paths.bpf}: this process has a mount namespace of its own, so gates pinned here "
            "would vanish with it and open; enter network namespaces with `nsenter --net=...` "
            "or setns, not with `ip netns exec`"
        )


def check_bpffs(paths: NodePaths) -> None:
    """Raise StateError unless the node's pin directory exists on a bpffs that all processes
    see.
    """
    _check_mount_namespace(paths)
    if not paths.bpf.is_dir():
        raise StateError(
            f"{paths.bpf}: there is no gate for node {paths.node}; hafwd makes it when it starts"
        )
    if not _is_bpffs(paths.bpf):
        raise StateError(
            f"{paths.bpf} is not on bpffs, so a gate could not outlive its process; "
            f"mount one: mount -t bpf bpf {_BPFFS_MOUNT}"
        )


def ensure_bpffs(paths: NodePaths) -> None:
    """Create the node's pin directory, after mounting bpffs if necessary. Raises StateError."""
    _check_mount_namespace(paths)
    if not _is_bpffs(_existing_parent(paths.bpf)):
        if not paths.bpf.is_relative_to(_BPFFS_MOUNT):
            raise StateError(f"{paths.bpf} is not on bpffs; mount -t bpf bpf there first")
        mount_bpffs()
    paths.bpf.mkdir(mode=0o700, parents=True, exist_ok=True)
    check_bpffs(paths)


def mount_bpffs() -> bool:
    """Mount a bpffs at /sys/fs/bpf unless there is one. Return True if this call mounted it.

    It is never unmounted, because other programs may pin objects there too. Raises KernelError.
    """
    # A second mount would hide the pins in the first, so check and mount under a lock.
    with _locked("/run/lock/hafw-bpffs.lock"):
        if _is_bpffs(_BPFFS_MOUNT):
            return False
        arguments = (b"bpf", os.fsencode(_BPFFS_MOUNT), b"bpf", 0, b"mode=0700")
        if _libc.mount(*arguments) != 0:
            raise KernelError(
                ctypes.get_errno(),
                "mounting bpffs",
                str(_BPFFS_MOUNT),
                "it needs root and CONFIG_BPF_SYSCALL",
            )
        return True


def _existing_parent(path: Path) -> Path:
    """Return the path itself if it is a directory, or else its nearest existing ancestor."""
    return next(parent for parent in (path, *path.parents) if parent.is_dir())


@contextmanager
def _locked(path: str) -> Iterator[None]:
    """Hold an exclusive flock on a file for the duration of a with block."""
    fd = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
    with bpf.closing(fd):
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield


# ---- the page of deadlines ----------------------------------------------------------------------


class Deadlines(NamedTuple):
    """The times until which a group's virtual MAC devices may send (announce) and receive
    (accept).

    A time in the past, or 0, means that the gate is closed in that direction.
    """

    announce_ns: int
    accept_ns: int


def _now_ns() -> int:
    """Return the time on CLOCK_BOOTTIME, the clock of the deadlines."""
    return time.clock_gettime_ns(time.CLOCK_BOOTTIME)


class _Page:
    """The gate's map, mapped into this process. Each 64-bit cell is read or written atomically."""

    def __init__(self, fd: int, access: int) -> None:
        self._map_id = bpf.map_id(fd)
        self._memory = mmap.mmap(fd, MAP_BYTES, access=access)
        self._cells = memoryview(self._memory).cast("Q")
        if self._cells[0] != MAGIC or self._cells[1] != VERSION:
            found = f"{self._cells[0]:#x} version {self._cells[1]}"
            self.close()
            raise StateError(
                f"the pinned gate is not one of this release (found {found}); "
                "take the node down with --teardown and prepare it again"
            )

    @classmethod
    def _open(cls, paths: NodePaths, access: int) -> Self:
        """Open and map the node's pinned gate map. Raises StateError if there is none."""
        check_bpffs(paths)
        # A read-only descriptor cannot be mapped shared (kernel/bpf/syscall.c, bpf_map_mmap), so
        # only the mapping itself is read-only.
        if (fd := bpf.open_pin_if_present(paths.bpf / "gate")) is None:
            raise StateError(f"{paths.bpf}/gate: no gate is pinned here")
        with bpf.closing(fd):
            return cls(fd, access)

    @property
    def map_id(self) -> int:
        """The kernel's id of this map, which tells it from another one pinned in its place."""
        return self._map_id

    @staticmethod
    def _cell(group_index: int, field: int) -> int:
        """Return the index of the 64-bit cell that holds one field of a group's slot."""
        assert 1 <= group_index <= GROUP_INDEX_MAX, group_index
        return (group_index * SLOT_BYTES + field) // 8

    def read(self, group_index: int) -> Deadlines:
        """Return a group's announce and accept deadlines."""
        cells = self._cells
        return Deadlines(
            cells[self._cell(group_index, ANNOUNCE)], cells[self._cell(group_index, ACCEPT)]
        )

    def left_s(self, group_index: int) -> float:
        """Return the seconds until a group's announce deadline, or 0 if it has passed."""
        # Read the clock first, so that a delay here cannot make a renewed lease appear expired.
        now_ns = _now_ns()
        return max(0, self._cells[self._cell(group_index, ANNOUNCE)] - now_ns) / 1e9

    def term(self, group_index: int) -> int:
        """Return the epoch in which the node last became ACTIVE, or 0 while the gate is closed."""
        return self._cells[self._cell(group_index, TERM)] if self.left_s(group_index) else 0

    def epoch(self, group_index: int) -> int:
        """Return the newest epoch of a group that hafw-leased has stored."""
        return self._cells[self._cell(group_index, EPOCH)]

    def dropped(self, group_index: int) -> tuple[int, int]:
        """Return how many frames the gate has dropped at ingress and at egress since its
        creation.
        """
        cells = self._cells
        return (
            cells[self._cell(group_index, DROPPED_IN)],
            cells[self._cell(group_index, DROPPED_OUT)],
        )

    def handed_over(self, group_index: int) -> int:
        """Return how many unicast frames came in while only the accept deadline was open."""
        return self._cells[self._cell(group_index, HANDOVER)]

    @property
    def always_pass(self) -> bool:
        """Whether a drill has attached programs that never drop."""
        return bool(self._cells[FLAGS // 8] & FLAG_ALWAYS_PASS)

    def close(self) -> None:
        """Unmap the page."""
        self._cells.release()
        self._memory.close()


class GateReader(_Page):
    """A read-only view of a node's gate deadlines and counters, for any process on the machine."""

    @classmethod
    def open(cls, paths: NodePaths) -> Self:
        """Map a node's gate for reading. Raises StateError if there is no gate."""
        return cls._open(paths, mmap.ACCESS_READ)


class GateWriter(_Page):
    """A writable view of a node's gate deadlines. Only the holder of hafw-leased's lock may use
    it.
    """

    longest_lease_ms = LEASE_MS_MAX

    @classmethod
    def open(cls, paths: NodePaths) -> Self:
        """Map a node's gate for writing. Raises StateError if there is no gate."""
        return cls._open(paths, mmap.ACCESS_WRITE)

    def store(self, group_index: int, *, announce_ns: int, accept_ns: int) -> None:
        """Set a group's deadlines, with two 8-byte stores and no system call.

        Opening stores accept first, and closing stores announce first, so the node never sends
        without also receiving. A deadline more than twice `longest_lease_ms` ahead is a bug, and
        is refused.
        """
        latest_ns = _now_ns() + 2 * self.longest_lease_ms * 1_000_000
        assert 0 <= announce_ns <= latest_ns, announce_ns
        assert 0 <= accept_ns <= latest_ns, accept_ns
        cells = self._cells
        announce = self._cell(group_index, ANNOUNCE)
        if announce_ns < cells[announce]:
            cells[announce] = announce_ns
            cells[announce - ANNOUNCE // 8 + ACCEPT // 8] = accept_ns
        else:
            cells[announce - ANNOUNCE // 8 + ACCEPT // 8] = accept_ns
            cells[announce] = announce_ns

    def deadline_cells(self, groups: Iterable[int]) -> list[memoryview]:
        """Return the memory of the groups' deadlines, in the order in which to extend them."""
        cells = (self._cell(group, field) for group in groups for field in (ACCEPT, ANNOUNCE))
        return [self._cells[cell : cell + 1] for cell in cells]

    def store_term(self, group_index: int, *, term: int, epoch: int) -> None:
        """Store the epoch in which the node became ACTIVE and the newest epoch, for other
        daemons.
        """
        self._cells[self._cell(group_index, EPOCH)] = epoch
        self._cells[self._cell(group_index, TERM)] = term


def ensure_map(paths: NodePaths) -> bool:
    """Create and pin a closed gate map unless there is one. Return True if it was created.

    Raises StateError and KernelError.
    """
    ensure_bpffs(paths)
    target = paths.bpf / "gate"
    created = not target.exists()
    if created:
        with bpf.closing(bpf.create_array("hafw_gate", MAP_BYTES)) as fd:
            with mmap.mmap(fd, MAP_BYTES, access=mmap.ACCESS_WRITE) as memory:
                struct.pack_into("=QQ", memory, 0, MAGIC, VERSION)
            bpf.pin(fd, target)
    GateReader.open(paths).close()
    return created


def pinned_map_id(paths: NodePaths) -> int | None:
    """Return the id of the gate map that is pinned now, or None if there is none."""
    if (fd := bpf.open_pin_if_present(paths.bpf / "gate")) is None:
        return None
    with bpf.closing(fd):
        return bpf.map_id(fd)


def set_always_pass(paths: NodePaths, always_pass: bool) -> bool:
    """Record in the map whether a drill uses programs that never drop. Return True on a change.

    Set the flag before the first such program is attached, and clear it after the last is gone.
    Raises StateError if it would have to change while hafw-leased is running.
    """
    reader = GateReader.open(paths)
    same = reader.always_pass == always_pass
    reader.close()
    if same:
        return False
    with leased_kept_out(paths):
        writer = GateWriter.open(paths)
        try:
            writer._cells[FLAGS // 8] = FLAG_ALWAYS_PASS if always_pass else 0
        finally:
            writer.close()
    return True


@contextmanager
def leased_kept_out(paths: NodePaths) -> Iterator[None]:
    """Hold hafw-leased's lock, so that another process may write the gate's map.

    Raises StateError if hafw-leased is running.
    """
    with prevent_daemon_start(paths, "leased") as free:
        if not free:
            raise StateError(
                f"the gate of {paths.node} cannot be changed: leased is running; stop it first"
            )
        yield
