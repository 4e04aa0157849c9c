"""The report that an auxiliary daemon keeps for hafwd in the node's run directory."""

from __future__ import annotations

from contextlib import suppress
from typing import ClassVar, Self

import msgspec

from hafw.base.conditions import Condition
from hafw.base.durable import write_atomically
from hafw.base.paths import NodePaths


class DaemonReport(msgspec.Struct):
    """The status of an auxiliary daemon. Each daemon's subclass names the file and adds fields."""

    FILE: ClassVar[str]

    pid: int = 0
    config: int = 0
    """A checksum of the settings that the daemon runs with."""
    at: float = 0.0
    """When the report was written, in seconds of CLOCK_MONOTONIC."""
    counters: dict[str, int] = {}
    conditions: list[Condition] = []

    @classmethod
    def read(cls, paths: NodePaths) -> Self:
        """Return the daemon's last report, or an empty one if it cannot be read."""
        with suppress(OSError, msgspec.MsgspecError):
            return msgspec.json.decode((paths.run / cls.FILE).read_bytes(), type=cls)
        return cls()

    def write(self, paths: NodePaths) -> None:
        """Replace the daemon's report. Raises StateError."""
        write_atomically(paths.run / self.FILE, msgspec.json.encode(self), mode=0o600)
