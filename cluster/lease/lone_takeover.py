"""Decide when a gateway with `lease.lone_takeover` takes over without a majority. Pure.

The gateway does what an operator would do with `node run-alone` (ADR 0074). Its partner must have
been silent on every path, and a look must find a neighbour but no VIP (`cluster.lease.look`).
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.lease.events import Effect, LogEvent
from cluster.lease.ground import Ground
from cluster.lease.group import GroupCore
from cluster.lease.look import SILENT_LEASES
from cluster.lease.pledges import Pledges
from cluster.lease.view import NodeView


class LoneTakeover:
    """The timer of the partner's silence, and the conditions for replacing that partner."""

    def __init__(self, view: NodeView, groups: Mapping[int, GroupCore], now_ns: int) -> None:
        self._view = view
        self._groups = groups
        self._heard_ns = dict.fromkeys(view.peers, now_ns)
        self._unreadable_ns = now_ns

    def on_envelope(self, sender: int, now_ns: int) -> None:
        """Record a sign of life from a peer whose session is not verified."""
        self._heard_ns[sender] = now_ns

    def on_unreadable(self, now_ns: int) -> None:
        """Record a datagram that may be the partner's, with another key."""
        self._unreadable_ns = now_ns

    def tick(self, pledges: Pledges, now_ns: int) -> list[Effect]:
        """Look while only the votes are missing, and take over once a group is orphaned."""
        view = self._view
        if view.ground is not Ground.MAJORITY or not self._is_partner_silent(now_ns):
            return []
        if not (view.params.may_take_over_alone and view.able() and view.may_vote(now_ns)):
            return []
        if pledges.force_refusal(now_ns):
            return []
        own = view.params.node_id
        groups = [group for group in self._groups.values() if own in group.params.order]
        if not any(group.look.finds_group_orphaned(now_ns) for group in groups):
            return []
        # The permission ends at once if this node's freed vote completes a majority.
        pledges.take_over()
        return [LogEvent("took_over_alone")]

    def _is_partner_silent(self, now_ns: int) -> bool:
        """Return True if the partner is silent, and was not last heard without the fallback."""
        params = self._view.params
        partner = self._view.peers.get(params.pledges.partner) if params.pledges else None
        if partner is None or (partner.beat is not None and not partner.pledge.falls_back):
            return False
        heard_ns = max(partner.heard_ns, self._heard_ns[partner.node_id], self._unreadable_ns)
        return now_ns >= heard_ns + SILENT_LEASES * params.longer(params.lease_ns)
