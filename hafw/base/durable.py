"""Write files so that a reader, and a power cut, finds the old content or the new. Shell.

This is the only atomic writer. The era and the voters are the exception: they must be stored on a
full disk, so `cluster.leased.era_file` writes them into space that it has allocated before.
"""

from __future__ import annotations

import errno
import os
import stat
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from threading import get_native_id

from hafw.base.errors import StateError


def write_atomically(path: Path, content: bytes, *, mode: int) -> None:
    """Replace one of hafw's own files atomically and durably. Raises StateError."""
    try:
        replace_file(path, content, mode=mode)
    except OSError as error:
        raise StateError(f"cannot write {path}: {error.strerror}") from None


def write_output(path: Path, content: bytes, *, private: bool = False) -> None:
    """Write a result to a path that the user has named. Raises StateError.

    A symbolic link is followed. A FIFO or a character device is written to, a regular file is
    replaced atomically, and anything else is refused. So is a FIFO that nobody reads. A file
    keeps its mode, and its owner if we may set that. With `private`, only the owner has access.
    """
    try:
        if path.is_fifo() or path.is_char_device():
            with open(os.open(path, os.O_WRONLY | os.O_NONBLOCK | os.O_NOCTTY), "wb") as stream:
                os.set_blocking(stream.fileno(), True)
                stream.write(content)
        else:
            target = Path(os.path.realpath(path))
            old = target.stat() if target.is_file() else None
            mode = 0o600 if private or old else 0o644
            with staged_file(target, content, mode=mode) as temporary:
                if old:
                    _copy_access(old, temporary, private=private)
                os.replace(temporary, target)
            with suppress(OSError):  # Some network file systems cannot fsync a directory.
                fsync_directory(target.parent)
    except OSError as error:
        reason = "nothing reads from it" if error.errno == errno.ENXIO else error.strerror
        raise StateError(f"cannot write {path}: {reason}") from None


def _copy_access(old: os.stat_result, path: Path, *, private: bool) -> None:
    """Give a file the owner and, unless it is `private`, the mode of the file that it replaces."""
    fd = os.open(path, os.O_RDONLY | os.O_NOFOLLOW | os.O_CLOEXEC)
    try:
        with suppress(OSError):  # A user may choose among their own groups, but not the owner.
            os.fchown(fd, -1, old.st_gid)
            os.fchown(fd, old.st_uid, -1)
        if not private:
            with suppress(OSError):  # Some file systems have no modes.
                os.fchmod(fd, old.st_mode & 0o777)
    finally:
        os.close(fd)


def make_private(*paths: Path) -> None:
    """Make files unreadable for all but their owner and group, ignoring errors.

    A permission to write stays, because hafw refuses the commands in a file that had it.
    """
    for path in paths:
        with suppress(OSError):
            if path.is_file() and (mode := path.stat().st_mode) & 0o004:
                path.chmod(mode & 0o772)


def replace_file(
    path: Path,
    content: bytes,
    *,
    mode: int,
    durable: bool = True,
    temporary: Path | None = None,
    owner: tuple[int, int] | None = None,
) -> None:
    """Replace a file atomically, with the options of `staged_file`. Raises OSError."""
    with staged_file(
        path, content, mode=mode, durable=durable, temporary=temporary, owner=owner
    ) as staged:
        os.replace(staged, path)
    if durable:
        fsync_directory(path.parent)


def create_file(path: Path, content: bytes, *, mode: int) -> None:
    """Create a file atomically and durably. Raises OSError, also if the file exists."""
    with staged_file(path, content, mode=mode) as temporary:
        os.link(temporary, path)
    fsync_directory(path.parent)


@contextmanager
def staged_file(
    path: Path,
    content: bytes,
    *,
    mode: int,
    durable: bool = True,
    temporary: Path | None = None,
    owner: tuple[int, int] | None = None,
) -> Iterator[Path]:
    """Yield a temporary file with the next content of `path`, and remove it unless it is renamed.

    The umask applies to `mode`. Without `durable`, nothing is fsynced. A file's only writer may
    give a fixed name as `temporary`, so that crashes leave at most one such file behind. Raises
    OSError, also if `path` is a device, a FIFO or a socket.

    With the uid and gid in `owner`, the file gets these and exactly `mode`.
    """
    if _is_special(path):
        raise OSError(errno.EINVAL, "it is not a regular file", str(path))
    temporary = temporary or path.with_name(f".{path.name}.{get_native_id()}")
    try:
        temporary.unlink(missing_ok=True)  # It may have another mode, or be a symbolic link.
        flags = os.O_WRONLY | os.O_CREAT | os.O_EXCL
        with open(os.open(temporary, flags, 0o600 if owner else mode), "wb") as file:
            if owner:
                os.fchown(file.fileno(), *owner)
                os.fchmod(file.fileno(), mode)
            file.write(content)
            if durable:
                file.flush()
                os.fsync(file.fileno())
        yield temporary
    finally:
        with suppress(OSError):
            temporary.unlink()


def _is_special(path: Path) -> bool:
    """Return True if the path leads to a device, a FIFO or a socket."""
    try:
        return stat.S_IFMT(path.stat().st_mode) not in (stat.S_IFREG, stat.S_IFDIR)
    except OSError:
        return False


def fsync_directory(folder: Path) -> None:
    """Fsync a directory, so that its entries are on disk. Raises OSError."""
    fd = os.open(folder, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        os.fsync(fd)
    finally:
        os.close(fd)
