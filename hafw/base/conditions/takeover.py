"""The conditions of a cluster whose failover has failed a test, or has been ruled out."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Failover, Follows, Kind

DRILL_FAILED = Kind(
    "drill_failed",
    FAILURE,
    "drill {drill}[ of group {group}] has failed[ on {peer}]",
    "on {node}: `hafwctl drill schedule list` shows why. Repair that and pass the same drill, or: "
    "hafwctl drill schedule dismiss {drill}",
    failover=Failover.DOUBTFUL,
)
"""`peer` is empty if the drill was interrupted, or ran in a lab or under an earlier release."""

NO_SUCCESSOR = Kind(
    "no_successor",
    WARNING,
    "group {group} has no successor, because {peers: and } [are{several}|is] still in maintenance",
    "when the work is done: `hafwctl node online {peer}`",
    follows=[Follows("peer_unreachable", node="node", peer="peers")],
    failover=Failover.COUNTED,
)
