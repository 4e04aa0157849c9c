"""Explain why a group was taken over, for the log and the history. Pure."""

from __future__ import annotations

from cluster.lease.damping import NO_UPSTREAM
from hafw.config.model import ClusterConfig
from hafw.ipc.messages import (
    GroupLeaseStatus,
    LeasedStatus,
)


def takeover_reason(config: ClusterConfig, leased: LeasedStatus, from_id: int) -> str:
    """Guess why this node took a group over from `from_id`, by whether that node is reachable."""
    if from_id == 0:
        return "no previous holder is known"
    if from_id == leased.node_id:
        return "claimed again by its holder"
    peer = next((peer for peer in leased.peers if peer.node_id == from_id), None)
    name = config.node_name(from_id)
    if peer is None or not peer.alive:
        return f"{name} is silent on every link and segment"
    return f"{name} released it and is reachable"


def with_fault(
    why: str, config: ClusterConfig, group: GroupLeaseStatus, leased: LeasedStatus, from_id: int
) -> str:
    """Add the old holder's fault to the reason for a failover, if it is reachable and has one."""
    intro = f"; {config.node_name(from_id)} reports: "
    costs = {
        (candidate.group, candidate.node_id): candidate.cost for candidate in leased.candidates
    }
    if not costs.get((group.group, from_id)):
        return why
    fault = group.reason if from_id == leased.node_id else ""
    for peer in leased.peers:
        if peer.node_id == from_id and peer.alive:
            passes = peer.upstream.get(group.group, True)
            fault = peer.reasons.get(group.group) or ("" if passes else NO_UPSTREAM)
    return why + intro + fault if fault else why
