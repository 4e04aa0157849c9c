"""Read and write the era file, which holds the durable part of an epoch. Shell.

The file `NodePaths.era` contains a decimal number, the word `voters` and a newline. The word
records that this node has had a voters file (`cluster.leased.voters_file`), which is written
first. Older releases wrote only the number.

The era is raised at every start of hafw-leased, before any datagram is sent or received, and
before this node answers an epoch of a higher era. Epochs therefore only grow, over any number of
restarts.
"""

from __future__ import annotations

import ctypes
import errno
import os
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import fsync_directory
from hafw.base.errors import StateError

ERA_MAX = (1 << 24) - 1
ERA_SANE = ERA_MAX // 2
"""Restarts never reach a higher era, so a file above this is damaged. Eras only grow, and one that
reached the end of the range would stop the cluster permanently.
"""
_FILE_BYTES_MAX = 32
_HAD_VOTERS = b" voters"
_SECTOR_BYTES = 512
_AT_FDCWD = -100
_RENAME_EXCHANGE = 2
_libc = ctypes.CDLL(None)


def read_era(path: Path) -> int:
    """Return the stored era, or 0 without a file. Raises StateError if the file is unusable."""
    remedy = (
        f"if the other nodes are up, remove it: this node then learns the era from them; "
        f"otherwise write into it a number just above any era that `hafwctl status` showed on "
        f"the other nodes (at most {ERA_SANE})"
    )
    try:
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    except FileNotFoundError:
        return 0
    except OSError as error:
        raise StateError(f"cannot read era file {path}: {error.strerror}; {remedy}") from None
    try:
        content = os.read(fd, _FILE_BYTES_MAX)
    except OSError as error:
        raise StateError(f"cannot read era file {path}: {error.strerror}; {remedy}") from None
    finally:
        os.close(fd)
    digits = content.removesuffix(b"\n").removesuffix(_HAD_VOTERS)
    if not digits.isdigit() or int(digits) > ERA_MAX:
        shown = content[:16].decode("ascii", "backslashreplace")
        newer = content.partition(_HAD_VOTERS + b" ")[0].isdigit()  # The format may gain words.
        fault = "was written by a newer hafw" if newer else "does not hold a number"
        raise StateError(f"era file {path} {fault} ({shown!r}); {remedy}")
    if int(digits) > ERA_SANE:
        raise StateError(
            f"era file {path} holds {int(digits)}, more than restarts can explain (at most "
            f"{ERA_SANE}): it is damaged; {remedy}"
        )
    return int(digits)


def had_voters(path: Path) -> bool:
    """Return True if the era file records that this node has had a voters file.

    A number written by hand does not record that. An unreadable file gives False, and is reported
    by `read_era`.
    """
    try:
        content = path.read_bytes()
    except OSError:
        return False
    return content.removesuffix(b"\n").endswith(_HAD_VOTERS)


def write_era(path: Path, era: int) -> None:
    """Store `era` durably. The voters file must already exist.

    Raises OSError, after which the file holds either the old or the new era.
    """
    if not 0 < era <= ERA_MAX:
        raise OSError(f"era {era} is outside 1..{ERA_MAX}")
    write_durable(path, b"%d%s\n" % (era, _HAD_VOTERS))


def write_durable(path: Path, content: bytes) -> None:
    """Replace a small file atomically and durably, even if the file system is full.

    The content goes into a spare file that already owns a block, and the two files then exchange
    their names. Raises OSError, after which the file holds either the old or the new content.
    """
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    spare = _spare_of(path)
    # After an interrupted call, the disk may still know the spare by the file's name.
    fsync_directory(path.parent)
    try:
        _overwrite(spare, content)
        if not (path.is_file() and _exchange(spare, path)):
            os.rename(spare, path)
    except OSError as error:
        # Older releases left no spare. A write within one sector is atomic if it keeps the size.
        is_full = error.errno in (errno.ENOSPC, errno.EDQUOT)
        if not (
            is_full and path.is_file() and path.stat().st_size == len(content) <= _SECTOR_BYTES
        ):
            raise
        _overwrite(path, content)
    fsync_directory(path.parent)
    reserve_space(path)


def reserve_space(path: Path) -> None:
    """Allocate the spare file for the next `write_durable`, if it is missing and there is room."""
    spare = _spare_of(path)
    with suppress(OSError):
        if not spare.exists() or not spare.stat().st_size:
            _overwrite(spare, b"\n")


def _spare_of(path: Path) -> Path:
    """Return the path of a file's spare. Older releases use it for their temporary file."""
    return path.with_name(f".{path.name}.new")


def _overwrite(path: Path, content: bytes) -> None:
    """Write a file and fsync it, without first freeing its block as O_TRUNC would."""
    fd = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o644)
    try:
        if os.write(fd, content) < len(content):
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        if os.fstat(fd).st_size > len(content):
            os.ftruncate(fd, len(content))
        os.fsync(fd)
    finally:
        os.close(fd)


def _exchange(first: Path, second: Path) -> bool:
    """Swap two names atomically (rename(2)). Return False if that fails or is not supported."""
    if not hasattr(_libc, "renameat2"):
        return False
    return not _libc.renameat2(_AT_FDCWD, bytes(first), _AT_FDCWD, bytes(second), _RENAME_EXCHANGE)
