"""Read and write the era file, which holds the durable part of an epoch. Shell.

The file `NodePaths.era` contains a decimal number, the word `voters` and a newline. The word
records that this node has had a voters file (`cluster.leased.voters_file`), which is written
first. Older releases wrote only the number.

The era is raised at every start of hafw-leased, before any datagram is sent or received, and
before this node answers an epoch of a higher era. Epochs therefore only grow, over any number of
restarts.
"""

from __future__ import annotations

import os
from pathlib import Path

from hafw.durable import fsync_directory
from hafw.errors import StateError

ERA_MAX = (1 << 24) - 1
ERA_SANE = ERA_MAX // 2
"""Restarts never reach a higher era, so a file above this is damaged. Eras only grow, and one that
reached the end of the range would stop the cluster permanently.
"""
_FILE_BYTES_MAX = 32
_HAD_VOTERS = b" voters"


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
    """Replace a file atomically, and fsync both the file and its directory.

    Raises OSError, after which the file holds either the old or the new content.
    """
    path.parent.mkdir(mode=0o755, parents=True, exist_ok=True)
    temporary = path.with_name(f".{path.name}.new")
    fd = os.open(temporary, os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC, 0o644)
    try:
        os.write(fd, content)
        os.fsync(fd)
    finally:
        os.close(fd)
    os.rename(temporary, path)
    fsync_directory(path.parent)
