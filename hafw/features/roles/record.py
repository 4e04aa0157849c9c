"""hafw-roled's record of its work, in /run/hafw/NODE/roles.json, for its successor and the status.

Each action is recorded before it is carried out, so after a crash no command runs twice and no
route is forgotten.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from hafw.base.paths import NodePaths
from hafw.features.roles.routes import ConfiguredRoute, GroupAddress
from hafw.features.roles.sequence import CommandSequence

DAEMON = "roled"


class CommandFailure(msgspec.Struct, frozen=True):
    """A failed role command. `at` is in CLOCK_MONOTONIC, or None if the command keeps being
    retried.
    """

    text: str
    at: float | None = None


class RoleRecord(msgspec.Struct):
    """The saved state of hafw-roled: its routes, the progress of its commands, and their failures.

    `indexes` is keyed by group, `sequences` and `failures` by their path in cluster.yaml. `placed`
    has the addresses and routes that may be in the kernel, and `refused` the kernel's errors for
    them.
    """

    version: Literal[1] = 1
    indexes: dict[str, int] = {}
    placed: list[GroupAddress | ConfiguredRoute] = []
    refused: list[str] = []
    sequences: dict[str, CommandSequence] = {}
    failures: dict[str, CommandFailure] = {}


def record_file(paths: NodePaths) -> Path:
    """Return the path of hafw-roled's record."""
    return paths.run / "roles.json"


def read_record(paths: NodePaths) -> RoleRecord:
    """Return hafw-roled's record, or an empty one if it is missing or invalid."""
    with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return msgspec.json.decode(record_file(paths).read_bytes(), type=RoleRecord)
    return RoleRecord()
