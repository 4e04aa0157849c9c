"""The order of preference among a group's candidates, which every placement uses. Pure.

A holder keeps its group until one of these occasions arises:

================================= =========================== ==============================
occasion                          the group goes to           decided in
================================= =========================== ==============================
The group has no holder.          the best candidate          `cluster.lease.candidacy`
A ready peer has lighter faults.  the best such peer          `cluster.lease.handover`
The holder's hafw-syncd hangs.    the best ready peer         `cluster.lease.handover`
The holder is drained.            the best ready peer         `hafw.features.membership.mover`
`preempt` is set.                 the first one in the order  `hafw.features.membership.mover`
                                  that is otherwise no worse
An operator moves the group.      the named peer              `cluster.lease.handover`
================================= =========================== ==============================

There is one exception to the order: a holder that has lost a segment since a peer was drained may
hand over to that peer. The other rules only delay a move until the nodes' faults can be compared:
a fault's `settle_ns`, a switch's ports (`cluster.lease.handover`) and `cluster.lease.settling`.
A move that is neither a failover nor an operator's also waits for `cluster.lease.move_budget`.

Preference plays no part when two holders meet after a split. The later revision decides that
(`cluster.lease.precedence`), or else votes and epochs. The winner gets the loser's flows
(`cluster.lease.rivals`).
"""

from __future__ import annotations

from typing import NamedTuple


class Preference(NamedTuple):
    """A candidate's sort key, with the most important criterion first. The lowest key is best.

    Candidates with equal keys keep the group's order. A node that is unreachable, stopping, in
    maintenance or without a vote is not ranked at all.
    """

    is_unready: bool = False
    """It lacks flows (`sync.groups.synced`) or the policy, or a synced candidate outdoes it."""
    is_drained: bool = False
    fault_cost: int = 0
    """The cost of its faults, including failing checks (`cluster.lease.burden`)."""
    is_partly_silent: bool = False
    """Its heartbeats have stopped on a segment. Only drains and `preempt` consider this."""
    is_damped: bool = False
    """It has failed repeatedly in a short time (`cluster.lease.damping`)."""
