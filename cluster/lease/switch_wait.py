"""Keep a switch that fails or returns from sending a group to a worse gateway. Pure.

The ports of a switch do not change at the same instant, so the holder may briefly be the only node
with a dead segment. A move to a peer without faults does no harm then. But a peer that has another
fault would interrupt traffic that never used the switch. Before such a move, the holder waits:

1. A carrier that it has just lost gets `LOSS_BEATS` heartbeats to fail on the peer too.
2. If the peer has just recovered from a fault, the holder's broken segments get two seconds to
   recover too. Ports negotiate separately, and Linux may report a carrier up to a second late.
"""

from __future__ import annotations

from collections.abc import Sequence

from cluster.lease.burden import Cost, WeighedFault, cost_of
from cluster.lease.view import NodeView

LOSS_BEATS = 2
RECOVERY_DIVISOR = 5
"""The wait after a peer's recovery is `LeaseParams.settle_ns` divided by this."""


class SwitchWait:
    """The peers' recent recoveries in one group, as a holder with faults has seen them."""

    def __init__(self, view: NodeView) -> None:
        self._view = view
        self._costs: dict[int, Cost] = {}
        self._recovered_ns: dict[int, int] = {}

    def observe(self, group: int, now_ns: int) -> None:
        """Record the cost of each peer's faults, and the time if that cost has fallen."""
        for node, peer in self._view.peers.items():
            advertised = peer.burdens.get(group)
            earlier = self._costs.pop(node, None)
            if advertised is None:
                continue
            cost = advertised[0].total
            self._costs[node] = cost
            if earlier is not None and cost.amount < earlier.amount:
                self._recovered_ns[node] = now_ns

    def reset(self) -> None:
        """Forget the peers, because this node has no fault or does not hold the group."""
        self._costs.clear()
        self._recovered_ns.clear()

    def ends_ns(
        self, fault: WeighedFault, target: int, tolerated: Sequence[WeighedFault], since_ns: int
    ) -> int:
        """Return the time from which a fault may move the group to `target`.

        A peer has been lighter since `since_ns`. `tolerated` are this node's faults before that.
        """
        params = self._view.params
        cost = self._costs.get(target)
        if cost is None or not fault.segment:
            return since_ns
        if all(fault.identity != earlier.identity for earlier in tolerated):
            if fault.dead and cost != cost_of(tolerated):
                return since_ns + LOSS_BEATS * params.heartbeat_ns
            return since_ns
        if target not in self._recovered_ns:
            return since_ns
        # A peer whose faults come and go must not prolong the wait.
        began_ns = min(self._recovered_ns[target], since_ns)
        return began_ns + params.settle_ns // RECOVERY_DIVISOR
