"""Let the only gateway count its machine's start as part of its restart wait (ADR 0083). Pure.

The restart wait M outlasts the grants of the node's earlier processes. If those had all ended some
time before this one started, their grants end that much sooner. The gateway may then vote for
*itself* early, together with a witness. Its votes for other nodes, its pledges and everything that
it concludes from silence still wait for the whole of M.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.lease.group import GroupCore
from cluster.lease.view import NodeView, PeerView

LISTENING_SHARE = 4
"""A gateway listens for the others for at least this fraction of M, and at least for a lease."""


class EarlyVote:
    """The conditions under which a gateway votes for itself during its restart wait."""

    def __init__(self, view: NodeView, groups: Mapping[int, GroupCore], now_ns: int) -> None:
        self._view = view
        self._groups = groups
        params = view.params
        listening_ns = max(params.restart_wait_ns // LISTENING_SHARE, params.lease_ns)
        self._listens_until_ns = now_ns + listening_ns

    def is_allowed(self, now_ns: int) -> bool:
        """Return True if this node's own vote may count for its own leases now."""
        view = self._view
        grants_end_ns = view.votes_from_ns - view.params.downtime_ns
        if now_ns < max(grants_end_ns, self._listens_until_ns):
            return False
        if not (view.era_durable and view.is_voter) or view.voters_lost or view.pair is not None:
            return False
        if view.params.votes_early and any(group.active for group in self._groups.values()):
            return True  # A gateway that appears now must not end the lease.
        if view.pledge.sole or view.pledge.to:
            return False
        peers = [view.peers[session.node] for session in view.sessions.heard()]
        return bool(peers) and all(map(self._is_free_witness, peers))

    def _is_free_witness(self, peer: PeerView) -> bool:
        """Return True if the peer is no candidate, is not pledged, and knows no other holder."""
        params = self._view.params
        if any(peer.node_id in group.order for group in params.groups):
            return False
        if peer.beat is None or peer.beat.able or peer.pledge.to:
            return False
        for beat in peer.groups.values():
            if beat.active or beat.holder not in (0, params.node_id):
                return False
        return True
