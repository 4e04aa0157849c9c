"""What hafw-roled has done, for the next one and for status: /run/hafw/NODE/roles.json.

Each thing is written down before it is done: after a crash no command runs twice, and no route is
forgotten.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from typing import Literal

import msgspec

from hafw.node.roles.routes import Address, Route
from hafw.node.roles.sequence import Sequence
from hafw.paths import NodePaths

DAEMON = "roled"


class Failure(msgspec.Struct, frozen=True):
    """`at`: CLOCK_MONOTONIC; None for what is tried again and again."""

    text: str
    at: float | None = None


class Record(msgspec.Struct):
    """`indexes` by group; `sequences` and `failures` by the path of their key in cluster.yaml.
    `placed` may be in the kernel; `refused` says what the kernel would not do of that."""

    version: Literal[1] = 1
    indexes: dict[str, int] = {}
    placed: list[Address | Route] = []
    refused: list[str] = []
    sequences: dict[str, Sequence] = {}
    failures: dict[str, Failure] = {}


def record_file(paths: NodePaths) -> Path:
    return paths.run / "roles.json"


def read_record(paths: NodePaths) -> Record:
    """An empty one if there is none to be read."""
    with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return msgspec.json.decode(record_file(paths).read_bytes(), type=Record)
    return Record()
