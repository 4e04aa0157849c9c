"""End a split in favour of the gateway that has loaded the later revision (ADR 0003). Pure.

A gateway's heartbeats name its revision while it holds a group beside a rival
(`cluster.lease.rivals`), and shortly afterwards. When two such gateways hear each other:

- The one with the earlier revision counts as unsynced, and gives its lease up. It keeps the lease
  only if its hard faults are lighter, because the group would then have to move back.
- The other one may lose its lease too, by votes or epochs. It then claims again at once.

A gateway whose lease has run out before it hears a rival is an ordinary BACKUP. It deposes nobody.

These rules only close gates and time claims, so they can neither cause nor prolong an overlap.
"""

from __future__ import annotations

from cluster.lease.events import NS_PER_MS
from cluster.lease.rivals import SETTLED_LEASES, RivalWatch
from cluster.lease.view import NodeView, PeerView

OUTDATED_NS_MAX = 10_000 * NS_PER_MS
"""By then hafwd knows the later revision, and reports a fault if it is not loaded."""


class Precedence:
    """The comparison of this node's revision with those of its rivals in one group."""

    def __init__(self, group: int, view: NodeView, rivals: RivalWatch) -> None:
        self._group = group
        self._view = view
        self._rivals = rivals
        self._settled_ns = SETTLED_LEASES * view.params.lease_ns
        self._contested_until_ns = 0
        self._has_lapsed = False
        self._outdated_until_ns = 0
        self._successor = 0
        self._awaited_revision = 0

    def on_grant(self, now_ns: int) -> None:
        """Record that this node has won or renewed the lease."""
        if self._rivals.nodes:
            self._contested_until_ns = now_ns + self._settled_ns
            self._has_lapsed = False

    def on_expiry(self, now_ns: int) -> None:
        """Record that the lease has run out, and whether the split was still there."""
        self._has_lapsed = not any(self._view.alive(node, now_ns) for node in self._rivals.nodes)

    def is_contested(self, now_ns: int) -> bool:
        """Return True if heartbeats must name this node's revision."""
        return self._has_forwarded(now_ns) and not self._has_lapsed

    def _has_forwarded(self, now_ns: int) -> bool:
        """Return True if this node has recently forwarded while a rival may have done so too."""
        return now_ns < self._contested_until_ns and not self._view.fitness.faults.unfiltered

    def precedes(self, revision: int, now_ns: int) -> bool:
        """Return True if a peer that has held the group with `revision` may leave it to us.

        That includes a lease that has just run out, because the peer may have heard of it.
        """
        return revision < self._view.fitness.revision and self._has_forwarded(now_ns)

    def is_preceded_by(self, peer: PeerView, revision: int, now_ns: int) -> bool:
        """Return True if a peer from across a split has a later revision, and can serve."""
        view = self._view
        node = peer.node_id
        beat = peer.groups.get(self._group)
        if revision <= view.fitness.revision or beat is None:
            return False
        # A third gateway has no rivals, but must not take the group in the holder's place.
        was_forced = peer.forced_ns is not None and now_ns < peer.forced_ns + self._settled_ns
        if not (was_forced or node in self._rivals.nodes) or not view.can_carry(node, now_ns):
            return False
        if beat.active:
            return True
        lacks_disks = view.disks_prevent_election(self._group, now_ns)
        return not (lacks_disks or view.lacks_votes(node, now_ns))

    def outdoes(self, peer: PeerView, now_ns: int) -> bool:
        """Return True if this node can forward traffic that the peer cannot, by their faults."""
        view = self._view
        own = view.params.node_id
        comparison = view.comparison(self._group, now_ns)
        if comparison is None:
            return not view.may_replace(peer.node_id, own, self._group, now_ns)
        return comparison.burdens[own].outdoes(comparison.burdens[peer.node_id])

    def stand_back(self, peer: PeerView, revision: int, now_ns: int) -> None:
        """Count as unsynced until this node has loaded the peer's revision."""
        self._successor = peer.node_id
        self._awaited_revision = revision
        self._outdated_until_ns = now_ns + OUTDATED_NS_MAX
        self._view.fitness.outdated.add(self._group)

    def review(self, now_ns: int) -> None:
        """Stop standing back if this node has caught up, or the successor is gone."""
        view = self._view
        is_behind = view.fitness.revision < self._awaited_revision
        has_successor = view.can_carry(self._successor, now_ns)
        if not (is_behind and has_successor and now_ns < self._outdated_until_ns):
            view.fitness.outdated.discard(self._group)
            view.beat_soon = True
