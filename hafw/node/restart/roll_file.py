"""The file in which a gateway keeps the rolling restart or upgrade that it leads. Shell.

A restart's file is in /run. It outlasts hafwd, but not a boot: nodes must not restart because of a
command of long ago. An upgrade reboots its leader, so its file is on the disk (ADR 0042). If the
disk is full, that file moves to /run too.
"""

from __future__ import annotations

import time
from contextlib import suppress
from functools import cache
from pathlib import Path

import msgspec

from hafw.base.durable import fsync_directory, write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.node.restart.roll import Roll

FILE_NAME = "restart.json"
LAST_UPGRADE_FILE = "last-upgrade.json"
STOP_FILE = "stop"


class LastUpgrade(msgspec.Struct, frozen=True):
    """What each gateway keeps about the newest upgrade, whichever gateway has led it."""

    leader: str = ""
    is_newest_roll: bool = False
    """False once a rolling restart has followed."""


def boot_seconds() -> float:
    """Return the seconds since the boot, in which a roll's deadline is given."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


@cache
def boot_identity() -> str:
    """Return a text that changes with each boot, also with that of a container."""
    identity = ""
    with suppress(OSError):
        identity = Path("/proc/sys/kernel/random/boot_id").read_text().strip()
        fields = Path("/proc/1/stat").read_text().rpartition(")")[2].split()
        identity += f"-{fields[19]}"  # The start time of process 1, see proc_pid_stat(5).
    return identity


def read_roll_file(paths: NodePaths) -> Roll | None:
    """Return the newest stored roll, or None if there is none or its file is damaged."""
    file = paths.run / FILE_NAME
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        if not file.exists():
            file = paths.upgrade / FILE_NAME
        return msgspec.json.decode(file.read_bytes(), type=Roll)
    return None


def write_roll_file(paths: NodePaths, roll: Roll) -> None:
    """Store a roll. Raises StateError.

    An upgrade needs the disk only while it may still change its leader.
    """
    if roll.upgrade is None:
        write_atomically(paths.run / FILE_NAME, msgspec.json.encode(roll), mode=0o600)
        return
    try:
        _write_to_disk(paths, roll)
    except StateError:
        is_ending = roll.error or (roll.trial and roll.trial.failure)
        if roll.leader in roll.pending and not is_ending:
            raise
        _write_until_boot(paths, roll)


def _write_to_disk(paths: NodePaths, roll: Roll) -> None:
    """Store an upgrade so that it outlasts a boot. Raises StateError."""
    try:
        paths.upgrade.mkdir(mode=0o700, parents=True, exist_ok=True)
        write_atomically(paths.upgrade / FILE_NAME, msgspec.json.encode(roll), mode=0o600)
        (paths.run / FILE_NAME).unlink(missing_ok=True)
    except OSError as error:
        raise StateError(f"cannot write {error.filename}: {error.strerror}") from None


def _write_until_boot(paths: NodePaths, roll: Roll) -> None:
    """Store an upgrade in /run, and remove its older state from the disk. Raises StateError."""
    with suppress(OSError):
        (paths.upgrade / FILE_NAME).unlink()
        fsync_directory(paths.upgrade)
    write_atomically(paths.run / FILE_NAME, msgspec.json.encode(roll), mode=0o600)


def read_last_upgrade(paths: NodePaths) -> LastUpgrade:
    """Return what a gateway has stored about the newest upgrade, which may be nothing."""
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        content = (paths.upgrade / LAST_UPGRADE_FILE).read_bytes()
        return msgspec.json.decode(content, type=LastUpgrade)
    return LastUpgrade()


def write_last_upgrade(paths: NodePaths, last: LastUpgrade) -> None:
    """Store the newest upgrade's leader. It serves only messages, so a failure is ignored."""
    with suppress(OSError, StateError):
        paths.upgrade.mkdir(mode=0o700, parents=True, exist_ok=True)
        (paths.upgrade / LAST_UPGRADE_FILE).unlink(
            missing_ok=True
        )  # A full disk must not keep it.
        write_atomically(paths.upgrade / LAST_UPGRADE_FILE, msgspec.json.encode(last), mode=0o600)


def request_stop(paths: NodePaths, roll: Roll) -> None:
    """Have an upgrade take no further step, even if hafwd starts later. Raises StateError."""
    try:
        write_atomically(paths.upgrade / STOP_FILE, roll.id.encode(), mode=0o600)
    except StateError:
        _write_until_boot(paths, roll)
        write_atomically(paths.run / STOP_FILE, roll.id.encode(), mode=0o600)


def is_stop_requested(paths: NodePaths, roll: Roll) -> bool:
    """Return True if the operator has asked to stop this upgrade."""
    for directory in (paths.upgrade, paths.run):
        with suppress(OSError):
            if (directory / STOP_FILE).read_bytes() == roll.id.encode():
                return True
    return False
