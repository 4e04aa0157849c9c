"""Count a group's recent moves, so that hafw's own do not get its MAC frozen. Pure.

An EVPN fabric takes a MAC that moves five times within 180 s for a duplicate, and stops following
it (RFC 7432, section 15.1). Every change of the holder counts, whoever has caused it.

========================================================= =====================================
move                                                      waits while the window has
========================================================= =====================================
A failover, or an operator's command.                     never
A move away from a fault that comes and goes.             `MOVES_MAX` moves
A stand-in, which makes three if the suspicion is false.  two moves
A failback, a scheduled drill, a restart or an upgrade.   one less, which leaves a move for a fault
========================================================= =====================================

Each hafw-leased counts the moves that it sees. hafwd adds Raft's history, which outlasts restarts.
"""

from __future__ import annotations

from collections.abc import Sequence

from hafw.base.human import epoch_node

MOVES_MAX = 4
WINDOW_S = 185
"""How long a move counts. That is a little longer than in the switches, which see it later."""
WINDOW_VARIABLE = "HAFW_MOVE_WINDOW_S"
"""The environment variable with which labs and tests shorten the window, or set it to 0."""
LOCK_NS = 6_000_000_000
"""How long a switch may take to notice a gratuitous ARP, and then keep the MAC at its port."""
_KEPT_MAX = 16


def wait_for_moves_s(
    counted_s: Sequence[float], moves: int = 1, *, for_fault: bool = False
) -> float:
    """Return how long hafw must wait before it makes this many moves of a group, or 0.

    `counted_s` says for how much longer each of the group's recent moves counts.
    """
    allowed = MOVES_MAX if for_fault else MOVES_MAX - 1
    assert moves <= allowed
    excess = len(counted_s) + moves - allowed
    return sorted(counted_s)[excess - 1] if excess > 0 else 0.0


class RecentMoves:
    """The moves of one group within the window, each known by the epoch that it began."""

    def __init__(self, window_ns: int) -> None:
        self._window_ns = window_ns
        self._at_ns: dict[int, int] = {}
        self._for_fault_ns: int | None = None
        self._strays_ns: list[int] = []
        self.announced_ns: int | None = None
        """When this node last learned of a new holder, or of other frames that it announces."""

    def may_be_locked(self, reannounced_ns: int | None, burst_ns: int, now_ns: int) -> bool:
        """Return True if a switch may refuse a move, because the holder has just announced.

        A burst may wait for the end of an earlier lock, and its last frame sets another one.
        """
        lock_ns = min(self._window_ns, LOCK_NS + burst_ns + LOCK_NS)
        starts_ns = (self.announced_ns, reannounced_ns)
        return any(at_ns is not None and now_ns < at_ns + lock_ns for at_ns in starts_ns)

    def add_strays(self, count: int, at_ns: int) -> None:
        """Record moves of the MAC that have not changed the holder."""
        self._strays_ns += [at_ns] * count
        del self._strays_ns[:-_KEPT_MAX]

    def add(self, epoch: int, at_ns: int) -> None:
        """Record a move. If it is known, its time stays."""
        self._at_ns.setdefault(epoch, at_ns)
        if len(self._at_ns) > _KEPT_MAX:
            del self._at_ns[min(self._at_ns)]

    def note_fault(self, now_ns: int) -> None:
        """Record that the group has left a gateway which has heavier faults than its successor."""
        self._for_fault_ns = now_ns

    def has_moved_for_fault(self, now_ns: int) -> bool:
        """Return True if `note_fault` was called within the window."""
        return self._for_fault_ns is not None and now_ns < self._for_fault_ns + self._window_ns

    def counted_s(self, now_ns: int) -> list[float]:
        """Return for how much longer each move counts."""
        strays_ns = (at_ns + self._window_ns - now_ns for at_ns in self._strays_ns)
        found = [left_ns / 1e9 for left_ns in strays_ns if left_ns > 0]
        holder = 0
        for epoch, at_ns in sorted(self._at_ns.items()):
            left_ns = at_ns + self._window_ns - now_ns
            # The history may have a move under a later epoch of the same holder.
            if left_ns > 0 and epoch_node(epoch) != holder:
                holder = epoch_node(epoch)
                found.append(left_ns / 1e9)
        return found
