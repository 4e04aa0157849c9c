"""A file of JSON lines that is bounded, has whole lines only, and says what it lacks. Shell."""

from __future__ import annotations

import errno
import os
import stat
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

RESERVE_BYTES = 256 << 20
"""Stay free, or a tenth of a small disk: the lease's era and Raft's journal may be on it."""
VERSION = 1
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK
_lines = msgspec.json.Encoder().encode_lines


class LineFile:
    """Raises nothing: `problem` says why the last lines were not written."""

    def __init__(self, path: Path, node: str, bytes_max: int, files: int) -> None:
        self._path, self._node, self._bytes_max, self._files = path, node, bytes_max, files
        self._fd = -1
        self._untold: Counter[str] = Counter()
        self._notices: list[dict[str, object]] = []
        self.problem = ""

    def notice(self, kind: str, **facts: object) -> None:
        """A line that waits until it can be written."""
        self._notices.append(self._line(kind, **facts))

    def left_out(self, records: int, why: str) -> None:
        if records:
            self._untold[why] += records

    def _line(self, kind: str, **facts: object) -> dict[str, object]:
        return {"kind": kind, "node": self._node, "time_ms": time.time_ns() // 1_000_000, **facts}

    def write(self, records: Sequence[object]) -> int:
        """How many are left out."""
        lost = [self._line("left_out", records=n, why=why) for why, n in self._untold.items()]
        try:
            if content := _lines([*self._notices, *lost, *records]):
                self._append(content)
        except OSError as error:
            self.problem = f"cannot write {self._path}: {error.strerror}"
            self.left_out(len(records), "file")
            return len(records)
        self._notices, self._untold, self.problem = [], Counter(), ""
        return 0

    def close(self) -> None:
        """Each second, so that logrotate needs no signal."""
        self.write([])
        self._close()

    def _close(self) -> None:
        fd, self._fd = self._fd, -1
        if fd >= 0:
            # This starts the writing: whoever syncs the disk does not wait for a heap of ours.
            with suppress(OSError):
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            with suppress(OSError):
                os.close(fd)

    def _append(self, content: bytes) -> None:
        size = self._open()
        if size and size + len(content) > self._bytes_max:
            self._rotate()
            size = self._open()
        disk = os.fstatvfs(self._fd)
        reserve = min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 10)
        if reserve and disk.f_bavail * disk.f_frsize - len(content) < reserve:
            raise OSError(errno.ENOSPC, "the disk is nearly full; make room, or lower `files`")
        if os.write(self._fd, content) < len(content):
            os.ftruncate(self._fd, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _open(self) -> int:
        """Its size."""
        if self._fd < 0:
            self._path.parent.mkdir(0o750, parents=True, exist_ok=True)
            self._fd = os.open(self._path, _FLAGS, 0o640)
            found = os.fstat(self._fd)
            if not stat.S_ISREG(found.st_mode):
                self._close()
                raise OSError(errno.EINVAL, "it is no plain file")
            if found.st_size and os.pread(self._fd, 1, found.st_size - 1) != b"\n":
                os.write(self._fd, b"\n")  # A power cut has torn the last line.
        return os.fstat(self._fd).st_size

    def _rotate(self) -> None:
        self._close()
        for age in reversed(range(self._files - 1)):
            with suppress(FileNotFoundError):
                os.replace(f"{self._path}.{age}" if age else self._path, f"{self._path}.{age + 1}")
