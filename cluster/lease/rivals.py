"""Track the gateways that may have held a group at the same time as this one. Pure.

A *rival* is a candidate that was out of contact while this node won or renewed its lease. Usually
it is switched off, but it may also forward on the other side of a split. Rivals matter
when the split heals (ADR 0024):

- If a rival has held the group with a later revision, it goes first (`cluster.lease.precedence`).
- If a rival becomes the holder, this node's hafw-syncd offers it the group's flows.
- If this node stays the holder, it announces the group again. If the rival's epoch was higher, it
  also claims a new one, because replication accepts only the highest epoch.
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cluster.lease.view import NodeView
from hafw.base.human import epoch_era, epoch_node

SETTLED_LEASES = 2
"""For how long a rival that has returned stays one. Both leases may end when a split heals."""


class _Rival(msgspec.Struct):
    """When a rival was last in contact, and since when it has been back as a BACKUP."""

    contact_ns: int
    back_ns: int | None = None


class RivalWatch:
    """The rivals of this node in one group."""

    def __init__(self, group: int, view: NodeView) -> None:
        self._group = group
        self._view = view
        self._rivals: dict[int, _Rival] = {}
        self.highest_epoch = 0
        """The highest epoch under which a rival may have been ACTIVE."""

    @property
    def nodes(self) -> frozenset[int]:
        """The ids of the rivals."""
        return frozenset(self._rivals)

    def on_grant(self, candidates: Iterable[int], now_ns: int) -> None:
        """Add the candidates that are out of contact, and drop the rivals that are long back."""
        view = self._view
        for node in candidates:
            rival = self._rivals.get(node)
            if rival is not None and rival.back_ns is None:
                continue
            if node in view.peers and not self._is_in_contact(node, now_ns):
                self._rivals[node] = _Rival(view.peers[node].echoed_ns or 0)
            elif rival and now_ns - (rival.back_ns or 0) > SETTLED_LEASES * view.params.lease_ns:
                del self._rivals[node]

    def notice_returns(self, now_ns: int) -> bool:
        """Return True once for a rival that is back as a BACKUP, and had time to take over."""
        view = self._view
        has_returned = False
        for node, rival in self._rivals.items():
            beat = view.peers[node].groups.get(self._group)
            if beat is None or not self._is_in_contact(node, now_ns):
                continue
            if beat.active:
                rival.back_ns = None
            elif rival.back_ns is None:
                rival.back_ns = now_ns
                if now_ns - rival.contact_ns > view.params.lease_ns:
                    has_returned = True
                    self._note_promise(node, beat.promised)
        return has_returned

    def _is_in_contact(self, node: int, now_ns: int) -> bool:
        """Return True if heartbeats pass in both directions between a peer and this node."""
        return self._view.alive(node, now_ns) and not self._view.is_deaf(node)

    def _note_promise(self, node: int, promised: int) -> None:
        """Record an epoch for which a rival has voted itself. Its lease may have ended unseen."""
        if epoch_node(promised) == node and self._view.credible(epoch_era(promised)):
            self.highest_epoch = max(self.highest_epoch, promised)

    def forget_returned(self) -> None:
        """Drop the rivals that are back, because a hand-over passes the flows on by itself."""
        for node, rival in list(self._rivals.items()):
            if rival.back_ns is not None:
                del self._rivals[node]

    def clear(self) -> None:
        """Forget all rivals, because another node holds the group."""
        self._rivals.clear()
        self.highest_epoch = 0
