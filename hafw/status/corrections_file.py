"""Store the reasons for moves that this node learnt after Raft had recorded them. Shell.

Raft has no command that corrects a move, and older members could not apply a new one (ADR 0005).
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress

import msgspec

from cluster.raft.state import HISTORY_MAX, MoveRecord, State
from hafw.base.durable import write_atomically
from hafw.base.ipc.messages import RaftStatus
from hafw.base.paths import NodePaths
from hafw.status.facts import raft_state
from hafw.status.takeovers import with_corrections

_FILE = "corrected-moves"


def corrected_state(paths: NodePaths, raft: RaftStatus) -> State:
    """Return Raft's state with this node's corrections in its history."""
    return with_corrections(raft_state(raft), _read(paths))


def store_corrections(paths: NodePaths, corrections: Iterable[MoveRecord]) -> None:
    """Add the corrections that the file lacks. Raises StateError."""
    known = _read(paths)
    if new := [move for move in corrections if move not in known]:
        kept = (known + new)[-HISTORY_MAX:]
        write_atomically(paths.lib / _FILE, msgspec.json.encode(kept), mode=0o600)


def _read(paths: NodePaths) -> list[MoveRecord]:
    """Return the stored corrections, oldest first, or none if they cannot be read."""
    with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
        return msgspec.json.decode((paths.lib / _FILE).read_bytes(), type=list[MoveRecord])
    return []
