"""Size-limited JSON Lines files that hold only complete lines and record their own gaps. Shell."""

from __future__ import annotations

import errno
import grp
import os
import stat
import time
from collections import Counter
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.conditions import Condition, services
from hafw.base.process.root_helper import AsRoot, Descriptor

RESERVE_BYTES = 256 << 20
"""The disk space to leave free (a tenth on a small disk), since the lease's era and Raft's journal
may be on the same disk.
"""
VERSION = 1
LOG_GROUP = "adm"
"""The group that may read logs on Debian. It gets a directory that hafw creates."""
_FILE_MODE = 0o640
_DIRECTORY_MODE = 0o750
_FLAGS = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_NOFOLLOW | os.O_NONBLOCK
_lines = msgspec.json.Encoder().encode_lines


class JsonLinesFile:
    """A rotating JSON Lines file of accounting records.

    Writing never raises: `condition` says why the last one failed. The files belong to root and to
    the group of their directory, which may read them.
    """

    def __init__(self, path: Path, node: str, bytes_max: int, files: int) -> None:
        self._path = path
        self._node = node
        self._bytes_max = bytes_max
        self._files = files
        self._fd = -1
        self._unreported_losses: Counter[str] = Counter()
        self._notices: list[dict[str, object]] = []
        self._open_file = AsRoot(self._open_current)
        self._shift_files = AsRoot(self._shift)
        self.condition: Condition | None = None

    def notice(self, kind: str, **facts: object) -> None:
        """Queue a status line, such as "start" or "stop", for the next successful write."""
        self._notices.append(self._status_line(kind, **facts))

    def left_out(self, records: int, why: str) -> None:
        """Count lost records, so that the next successful write notes the gap in the file."""
        if records:
            self._unreported_losses[why] += records

    def _status_line(self, kind: str, **facts: object) -> dict[str, object]:
        """Return a status line with its kind, the node and the current time."""
        return {"kind": kind, "node": self._node, "time_ms": time.time_ns() // 1_000_000, **facts}

    def write(self, records: Sequence[object]) -> int:
        """Append the queued status lines and the records. Return the number of records lost."""
        lost = [
            self._status_line("left_out", records=n, why=why)
            for why, n in self._unreported_losses.items()
        ]
        try:
            if content := _lines([*self._notices, *lost, *records]):
                self._append(content)
        except OSError as error:
            self.condition = services.ACCOUNTING_FILE_UNWRITABLE(
                file=str(self._path), error=str(error.strerror)
            )
            self.left_out(len(records), "file")
            return len(records)
        self._notices = []
        self._unreported_losses = Counter()
        self.condition = None
        return 0

    def close(self) -> None:
        """Flush the queued status lines and close the file. The next write reopens it.

        The daemon calls this every second, so that logrotate needs no signal.
        """
        self.write([])
        self._close()

    def _close(self) -> None:
        """Start writeback and close the file descriptor, if it is open."""
        fd = self._fd
        self._fd = -1
        if fd >= 0:
            # Starting writeback now keeps another process's fsync from waiting for our dirty
            # pages.
            with suppress(OSError):
                os.posix_fadvise(fd, 0, 0, os.POSIX_FADV_DONTNEED)
            with suppress(OSError):
                os.close(fd)

    def _append(self, content: bytes) -> None:
        """Append all of the content or none of it, rotating first if the file would grow too
        large.

        Raises OSError, also if the disk is nearly full.
        """
        size = self._open()
        if size and size + len(content) > self._bytes_max:
            self._rotate()
            size = self._open()
        disk = os.fstatvfs(self._fd)
        reserve = min(RESERVE_BYTES, disk.f_blocks * disk.f_frsize // 10)
        if reserve and disk.f_bavail * disk.f_frsize - len(content) < reserve:
            raise OSError(
                errno.ENOSPC, "the disk is nearly full; free some space, or lower `files`"
            )
        if os.write(self._fd, content) < len(content):
            os.ftruncate(self._fd, size)
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))

    def _open(self) -> int:
        """Open the file if necessary, terminate an incomplete last line, and return the size."""
        if self._fd < 0:
            self._fd = self._open_file()
            found = os.fstat(self._fd)
            if found.st_size and os.pread(self._fd, 1, found.st_size - 1) != b"\n":
                os.write(self._fd, b"\n")  # A power failure has truncated the last line.
        return os.fstat(self._fd).st_size

    def _rotate(self) -> None:
        """Close the current file and rename it and its predecessors to the next older names."""
        self._close()
        self._shift_files()

    def _open_current(self) -> Descriptor:
        """Open or create the current file and its directory, with the right owner and mode."""
        directory = self._path.parent
        if not directory.is_dir():
            _create_directory(directory)
        fd = os.open(self._path, _FLAGS | os.O_CLOEXEC, 0o600)
        found = os.fstat(fd)
        if not stat.S_ISREG(found.st_mode):
            os.close(fd)
            raise OSError(errno.EINVAL, "it is not a regular file")
        if stat.S_IMODE(found.st_mode) == 0o600:
            with suppress(OSError):  # Some file systems have no owners.
                # A file with content is from an earlier release, which made the directory 0700.
                if found.st_size and _is_private_to_root(directory):
                    _share_directory(directory)
                os.fchown(fd, -1, directory.stat().st_gid)
                os.fchmod(fd, _FILE_MODE)
        return Descriptor(fd)

    def _shift(self) -> None:
        """Rename FILE to FILE.1, FILE.1 to FILE.2 and so on, overwriting the oldest."""
        for age in reversed(range(self._files - 1)):
            with suppress(FileNotFoundError):
                os.replace(f"{self._path}.{age}" if age else self._path, f"{self._path}.{age + 1}")


def _create_directory(directory: Path) -> None:
    """Create a directory and its missing parents, with modes that do not depend on the umask."""
    for parent in reversed(directory.parents):
        if not parent.exists():
            parent.mkdir()
            parent.chmod(0o755)
    directory.mkdir(0o700)
    with suppress(OSError):
        _share_directory(directory)


def _is_private_to_root(directory: Path) -> bool:
    """Return True if the directory belongs to root, has mode 0700 and holds only record files."""
    found = directory.stat()
    if (found.st_uid, found.st_gid, stat.S_IMODE(found.st_mode)) != (0, 0, 0o700):
        return False
    return all(".jsonl" in name for name in os.listdir(directory))


def _share_directory(directory: Path) -> None:
    """Make a directory readable by the group that may read logs."""
    directory.chmod(_DIRECTORY_MODE)
    with suppress(KeyError):
        os.chown(directory, -1, grp.getgrnam(LOG_GROUP).gr_gid)
