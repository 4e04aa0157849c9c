"""The files that a program would find on this gateway, also with a revision installed. Shell."""

from __future__ import annotations

import os  # noqa: TID251 - a shell
import posixpath
import stat
from collections.abc import Collection, Mapping
from contextlib import suppress

BYTES_MAX = 16 << 20
"""A larger file, such as a block list or a boot image, is not read."""
NAMES_MAX = 1000
"""The most files that are taken from one directory."""


class FileView:
    """The disk, with `contents` written over it and without the paths in `deleted`.

    Unlike hafw's own access to a service's files, the view follows links, as the program does.
    """

    def __init__(
        self, contents: Mapping[str, bytes] | None = None, deleted: Collection[str] = ()
    ) -> None:
        self._contents = contents or {}
        self._deleted = deleted
        self._stamps: dict[str, tuple[int, ...]] = {}

    def size(self, path: str) -> int | None:
        """Return the size of a regular file, or None if there is none."""
        status = self._status(path)
        target = self._target(path)
        if target in self._contents:
            return len(self._contents[target])
        if target in self._deleted or status is None or not stat.S_ISREG(status.st_mode):
            return None
        return status.st_size

    def read(self, path: str) -> bytes | None:
        """Return a file's content, or None if it is missing, unreadable or too large."""
        size = self.size(path)
        if size is None or size > BYTES_MAX:
            return None
        if (content := self._contents.get(self._target(path))) is not None:
            return content
        with suppress(OSError), open(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as file:
            return file.read(size)
        return None

    def is_directory(self, path: str) -> bool:
        """Return True if there is a directory at this path."""
        status = self._status(path)
        if status and stat.S_ISDIR(status.st_mode):
            return True
        return any(file.startswith(f"{path}/") for file in self._contents)

    def files_in(self, directory: str) -> list[str]:
        """Return the sorted paths of a directory's regular files."""
        names = set()
        if self._status(directory):
            with suppress(OSError):
                names.update(os.listdir(directory))
        for path in self._contents:
            if posixpath.dirname(path) == directory:
                names.add(posixpath.basename(path))
        paths = [posixpath.join(directory, name) for name in sorted(names)[:NAMES_MAX]]
        return [path for path in paths if self.size(path) is not None]

    def is_outdated(self) -> bool:
        """Return True if a file or directory has changed since the view first looked at it."""
        return any(_stamp(_stat(path)) != stamp for path, stamp in self._stamps.items())

    def _target(self, path: str) -> str:
        """Return the path that a revision would have for a file."""
        return path if path in self._contents or path in self._deleted else real_path(path)

    def _status(self, path: str) -> os.stat_result | None:
        """Return what is on the disk at a path, and remember that for `is_outdated`."""
        status = _stat(path)
        self._stamps.setdefault(path, _stamp(status))
        return status


def absolute(path: str) -> str:
    """Return the normal form of a path that a program uses. systemd starts it in /."""
    return posixpath.normpath("/" + path.lstrip("/"))


def real_path(path: str) -> str:
    """Return a path without symbolic links, as far as they can be resolved."""
    with suppress(OSError, ValueError):
        return os.path.realpath(path)
    return path


def printable(path: str) -> str:
    """Return a path for a message. A file's name can have any bytes."""
    return "".join(letter if letter.isprintable() else "?" for letter in path)


def _stat(path: str) -> os.stat_result | None:
    """Return the status of a file, or None if there is none."""
    with suppress(OSError, ValueError):
        return os.stat(path)
    return None


def _stamp(status: os.stat_result | None) -> tuple[int, ...]:
    """Return a value that changes when a file is written or replaced."""
    return (status.st_dev, status.st_ino, status.st_size, status.st_ctime_ns) if status else ()
