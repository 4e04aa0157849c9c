"""The children's logs on disk, for whoever asks after a power cut what came before. Shell.

A child writes to memory (``/run/hafw/NODE/NAME.log``): no disk may ever hold leased up. Once a
second hafwd carries what is new to ``/var/lib/hafw/NODE/log/NAME.log``, in a thread, and has it
written out. Both are bounded: on disk the older half is ``NAME.log.1``, in memory a file that has
grown too long begins anew once it was copied.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from hafw.node.runtime.component import (
    ON_TICK,
    NextPass,
    Reconciler,
)
from hafw.paths import NodePaths

DISK_BYTES_MAX = 4 << 20
"""Of each log and each of its two halves."""
MEMORY_BYTES_MAX = 8 << 20
_READ_BYTES_MAX = 1 << 20


class LastingLogs(Reconciler):
    """The component that copies the logs of the named child daemons from /run to the disk."""

    runs_while_stopping = True

    def __init__(self, paths: NodePaths, names: Sequence[str]) -> None:
        super().__init__()
        self._memory, self._disk = paths.run, paths.lib / "log"
        self._names = names
        self._copied = {str(paths.run / f"{name}.log"): (0, 0) for name in names}
        """Size and time of each log when nothing of it was left to copy."""

    async def reconcile(self) -> NextPass:
        """Copy new log lines to the disk, in a thread."""
        if self.is_due():
            await asyncio.to_thread(self.copy)
        return ON_TICK

    def close(self) -> None:
        """Copy the last lines that the daemons have written."""
        self.copy()

    def is_due(self) -> bool:
        """Asks no disk."""
        for file, copied in self._copied.items():
            with suppress(OSError):
                if os.access(file, os.F_OK) and _stamp(os.stat(file)) != copied:
                    return True
        return False

    def copy(self) -> None:
        """What was written since the last time, also by an earlier hafwd. Errors are left: a full
        disk must not end anything, and the next second tries again."""
        for name in self._names:
            with suppress(OSError):
                self._copy_one(name)

    def _copy_one(self, name: str) -> None:
        source, offset_file = self._memory / f"{name}.log", self._memory / f"{name}.log.carried"
        with source.open("r+b") as file:
            size, _ = stamp = _stamp(os.fstat(file.fileno()))
            copied = _read_offset(offset_file)
            if copied > size:
                copied = 0  # Begun anew since.
            if copied == size:
                self._copied[str(source)] = stamp
                return
            file.seek(copied)
            new = file.read(min(size - copied, _READ_BYTES_MAX))
            with suppress(OSError):  # No disk: it waits here, within the bound.
                self._append(name, new)
                copied += len(new)
            if size > MEMORY_BYTES_MAX and (copied == size or size > 2 * MEMORY_BYTES_MAX):
                file.truncate(0)  # The child appends: it goes on at the beginning.
                copied = 0
            offset_file.write_text(str(copied))

    def _append(self, name: str, new: bytes) -> None:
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
    return found.st_size, found.st_mtime_ns


def _read_offset(file: Path) -> int:
    with suppress(OSError, ValueError):
        return int(file.read_text())
    return 0
