"""Records the epoch under which this kernel's entries of a group were last not stale. Shell.

A hafw-syncd that starts on the ACTIVE node cannot tell from a RoleChange whether another node has
held the group since this kernel learned its TCP windows. If the previous process recorded the
epoch that is still in force, no other node has, and the entries of live flows need not be
replaced. The file is in the run directory, so a reboot removes it together with the conntrack
table.
"""

from __future__ import annotations

import contextlib
from pathlib import Path

import msgspec

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot


class CleanEpochs:
    """A file that stores, for each group, the last epoch in which no local entry was stale.

    If the file cannot be read or written, entries are merely replaced without need.
    """

    def __init__(self, paths: NodePaths) -> None:
        self._file: Path = paths.run / "syncd.clean"
        self._before: dict[int, int] = {}
        with contextlib.suppress(OSError, msgspec.DecodeError):
            self._before = msgspec.json.decode(self._file.read_bytes(), type=dict[int, int])
        self._now: dict[int, int] = {}
        self._store = AsRoot(self._write)

    def was_clean(self, group: int, epoch: int) -> bool:
        """Return True if the previous hafw-syncd recorded this epoch for the group."""
        return self._before.get(group) == epoch

    def note(self, group: int, epoch: int) -> None:
        """Record that the group has no stale entries under this epoch."""
        if self._now.get(group) == epoch:
            return
        self._now[group] = epoch
        self._store.post(self._now)

    def _write(self, epochs: dict[int, int]) -> None:
        """Save the epochs to their file, and ignore a failure to write it."""
        with contextlib.suppress(StateError):
            write_atomically(self._file, msgspec.json.encode(epochs), mode=0o600)
