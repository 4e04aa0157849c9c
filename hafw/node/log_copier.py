"""Copy the child daemons' logs to the disk, so that they survive a power cut. Shell.

A child logs to memory (``/run/hafw/NODE/NAME.log``), because a disk must never delay hafw-leased.
Once a second hafwd appends the new lines to ``/var/lib/hafw/NODE/log/NAME.log`` in a thread, and
syncs that file. Both files are bounded: the one on disk is rotated to ``NAME.log.1``, and the one
in memory is truncated after it was copied.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hafw.base.paths import NodePaths
from hafw.runtime.component import (
    ON_TICK,
    NextPass,
    Reconciler,
)

DISK_BYTES_MAX = 4 << 20
"""The size at which a log on disk is rotated."""
MEMORY_BYTES_MAX = 8 << 20
_READ_BYTES_MAX = 1 << 20


class LogCopier(Reconciler):
    """The component that copies the logs of the named child daemons from /run to the disk."""

    runs_while_stopping = True

    def __init__(self, paths: NodePaths, names: Sequence[str]) -> None:
        super().__init__()
        self._memory = paths.run
        self._disk = paths.lib / "log"
        self._names = names
        self._copied = {str(paths.run / f"{name}.log"): (0, 0) for name in names}
        """The size and mtime of each log when it was last found completely copied."""

    async def reconcile(self) -> NextPass:
        """Copy new log lines to the disk, in a thread."""
        if self.is_due():
            await asyncio.to_thread(self.copy)
        return ON_TICK

    def close(self) -> None:
        """Copy the last lines that the daemons have written."""
        self.copy()

    def is_due(self) -> bool:
        """Return True if a log in /run has changed since it was copied. The disk is not
        accessed.
        """
        for file, copied in self._copied.items():
            with suppress(OSError):
                if os.access(file, os.F_OK) and _stamp(os.stat(file)) != copied:
                    return True
        return False

    def copy(self) -> None:
        """Append the new part of every log to its copy on disk, also what an earlier hafwd left.

        Errors are ignored: a full disk must not stop anything, and the next call tries again.
        """
        for name in self._names:
            with suppress(OSError):
                self._copy_one(name)

    def _copy_one(self, name: str) -> None:
        """Copy the new part of one log, and truncate the log in /run if it is too long."""
        source = self._memory / f"{name}.log"
        offset_file = self._memory / f"{name}.log.carried"
        with source.open("r+b") as file:
            size, _ = stamp = _stamp(os.fstat(file.fileno()))
            copied = _read_offset(offset_file)
            if copied > size:
                copied = 0  # The log was truncated since.
            if copied == size:
                self._copied[str(source)] = stamp
                return
            file.seek(copied)
            new = file.read(min(size - copied, _READ_BYTES_MAX))
            with suppress(OSError):  # Without a disk the lines wait in memory, up to the bound.
                self._append(name, new)
                copied += len(new)
            if size > MEMORY_BYTES_MAX and (copied == size or size > 2 * MEMORY_BYTES_MAX):
                file.truncate(0)  # The child appends, so it continues at offset 0.
                copied = 0
            offset_file.write_text(str(copied))

    def _append(self, name: str, new: bytes) -> None:
        """Append bytes to a log on disk, sync it, and rotate it if it is full."""
        self._disk.mkdir(mode=0o700, parents=True, exist_ok=True)
        target = self._disk / f"{name}.log"
        fd = os.open(target, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        with os.fdopen(fd, "wb") as file:
            file.write(new)
            file.flush()
            os.fdatasync(file.fileno())
            full = os.fstat(file.fileno()).st_size >= DISK_BYTES_MAX
        if full:
            os.replace(target, target.with_suffix(".log.1"))


def _stamp(found: os.stat_result) -> tuple[int, int]:
    """Return the size and mtime of a file, which together show whether it has changed."""
    return found.st_size, found.st_mtime_ns


def _read_offset(file: Path) -> int:
    """Return the number that a file contains, or 0 if it is missing or invalid."""
    with suppress(OSError, ValueError):
        return int(file.read_text())
    return 0
