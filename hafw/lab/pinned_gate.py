"""Read a node's gate across power cuts, which remove and recreate its pin."""

from __future__ import annotations

import os
from contextlib import suppress

from cluster.gate.deadlines import GateReader
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths


class PinnedGate:
    """A node's gate, which is opened again when its pin is removed or replaced."""

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._pin = str(self._paths.bpf / "gate")
        self._inode = 0
        self._reader: GateReader | None = None

    def reader(self) -> GateReader | None:
        """Return the gate that is pinned now, if there is one."""
        try:
            inode = os.stat(self._pin).st_ino
        except OSError:
            inode = 0
        if inode == self._inode:
            return self._reader
        if self._reader is not None:
            self._reader.close()
            self._reader = None
        if inode:
            # The pin may be brand new or just removed. The next call tries again.
            with suppress(HafwError):
                self._reader = GateReader.open(self._paths)
        self._inode = inode if self._reader is not None else 0
        return self._reader
