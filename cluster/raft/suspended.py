"""What takes the place of the Raft log while the disk is full, read-only or failing. Shell.

hafw-raftd also carries the nodes' reports, and the report of a full disk must reach the peers.
"""

from __future__ import annotations

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

from cluster.raft.journal import disk_still_fails
from cluster.raft.log import ProposalOutcome, RaftFacts
from cluster.raft.state import Command, State
from hafw.errors import StateError

PROBE_S = 5.0


class SuspendedLog:
    """A member that neither votes nor acknowledges, so that Raft treats it like a crashed one.

    Its state is empty, because hafwd must not move groups by orders that may be outdated.
    """

    state = State()
    amnesia = ""

    def __init__(self, folder: Path, error: str) -> None:
        self.error = error
        self._folder = folder
        self._probe_at = time.monotonic() + PROBE_S

    def tick(self) -> None:
        """Test the disk if that is due. Raises StateError once the disk works.

        A failed write leaves pysyncobj in an unknown state, so only a new process rejoins Raft.
        """
        if self.wait_s() > 0:
            return
        if not disk_still_fails(self._folder):
            raise StateError("hafw-raftd restarts to open its journal again")
        self._probe_at = time.monotonic() + PROBE_S

    def wait_s(self) -> float:
        """Return the seconds until the next test of the disk."""
        return max(0.0, self._probe_at - time.monotonic())

    def propose(self, _command: Command, done: Callable[[ProposalOutcome], None]) -> None:
        """Refuse a command."""
        reason = f"this node cannot write its Raft journal ({self.error}): use another node"
        done(ProposalOutcome(False, reason))

    def facts(self) -> RaftFacts:
        """Return the status of a follower that knows no leader."""
        return RaftFacts(
            "follower", leader_id=0, term=0, commit=0, applied=0, entries=0, quorum=False
        )

    def removed(self) -> bool:
        """Return False, because no journal is in use."""
        return False

    def on_message(self, sender: int, message: dict[str, Any]) -> None:
        """Drop a peer's Raft message."""

    def connected(self, member: int, is_there: bool) -> None:
        """Ignore that a member has become reachable or unreachable."""

    def sync(self) -> None:
        """Do nothing, because nothing has been written."""

    def close(self) -> None:
        """Leave the journal as the failed write has left it."""
