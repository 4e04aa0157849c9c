"""Explain takeovers and stalls, for the log, the history and the status. Pure."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from cluster.lease.damping import NO_UPSTREAM
from cluster.lease.fitting import outlasting_lease_ms
from cluster.raft.state import MoveRecord, State
from hafw.base.conditions import Condition
from hafw.base.conditions.leased import NODE_STALLED
from hafw.base.human import epoch_node, format_ago_s
from hafw.base.ipc.messages import GroupLeaseStatus, LeasedStatus, TakeoverStatus
from hafw.config.model import ClusterConfig
from hafw.config.sections import DRIFT, LEASE_MS_MAX


def find_takeover(leased: LeasedStatus, group: int, epoch: int) -> TakeoverStatus | None:
    """Return what hafw-leased knows about the beginning of a group's epoch."""
    for takeover in leased.takeovers:
        if (takeover.group, takeover.epoch) == (group, epoch):
            return takeover
    return None


def is_handover(leased: LeasedStatus, takeover: TakeoverStatus | None, from_id: int) -> bool:
    """Return True if `from_id` has released a group, is still reachable, and has no fault."""
    if takeover is None or takeover.from_id != from_id or not takeover.released or takeover.fault:
        return False
    reachable = [peer.node_id for peer in leased.peers if peer.alive]
    return from_id in (leased.node_id, *reachable)


def takeover_reason(
    config: ClusterConfig,
    leased: LeasedStatus,
    from_id: int,
    takeover: TakeoverStatus | None = None,
) -> str:
    """Say why a group was taken over from `from_id`, as far as there is evidence."""
    if from_id == 0:
        return "no previous holder is known"
    if takeover and takeover.stall_ms and takeover.from_id == from_id:
        return stall_reason(config, takeover)
    if from_id == leased.node_id:
        return "the same gateway won a new lease"
    peer = next((peer for peer in leased.peers if peer.node_id == from_id), None)
    name = config.node_name(from_id)
    if _released_for_fault(takeover, from_id):
        return f"{name} released it"
    if peer is None or not peer.alive:
        return f"{name} is silent on every link and segment"
    if takeover and takeover.from_id == from_id:
        if takeover.released:
            return f"{name} released it, and has reported no fault"
        return f"{name} did not renew its lease in time"
    if takeover and not takeover.from_id and epoch_node(takeover.epoch) == leased.node_id:
        return f"the nodes have restarted since {name} held it"
    return lost_reason(config, from_id)


def _released_for_fault(takeover: TakeoverStatus | None, from_id: int) -> bool:
    """Return True if `from_id` has released a group, and its last heartbeat names a fault."""
    return bool(takeover and takeover.from_id == from_id and takeover.released and takeover.fault)


def lost_reason(
    config: ClusterConfig, from_id: int, takeover: TakeoverStatus | None = None
) -> str:
    """Say why a group was taken over from `from_id`, without that node's present state."""
    if takeover and takeover.stall_ms and takeover.from_id == from_id:
        return stall_reason(config, takeover)
    return f"{config.node_name(from_id)} has released or lost its lease"


def lease_advice(config: ClusterConfig, stall_ms: int) -> tuple[int, str]:
    """Return the fixed lease to set after a stall, or 0 if none is needed, and the advice."""
    lease_ms = outlasting_lease_ms(stall_ms, heartbeat_ms=config.lease.heartbeat_ms)
    is_within_tuning = stall_ms + config.lease.heartbeat_ms <= LEASE_MS_MAX * (1 - DRIFT)
    if not lease_ms or (is_within_tuning and config.tunes_lease):
        return 0, ""
    if is_within_tuning and config.quorum != "two-node":
        return lease_ms, "remove lease.lease_ms, and the lease adapts to such stalls"
    return lease_ms, f"a lease_ms of {lease_ms} outlasts that"


def stall_reason(config: ClusterConfig, takeover: TakeoverStatus) -> str:
    """Name the stall that caused a takeover, and what would let the lease outlast it."""
    reason = f"{config.node_name(takeover.from_id)} stalled for {takeover.stall_ms} ms"
    _, advice = lease_advice(config, takeover.stall_ms)
    return f"{reason}; {advice}" if advice else reason


def stall_notes(config: ClusterConfig, leased: LeasedStatus) -> list[Condition]:
    """Return a note for each node that has stalled recently."""
    notes = []
    for stall in leased.stalls:
        fitting_ms, advice = lease_advice(config, stall.length_ms)
        notes.append(
            NODE_STALLED(
                peer=config.node_name(stall.node_id),
                stall_ms=stall.length_ms,
                lost=stall.lost,
                age_s=round(stall.age_s),
                text=format_ago_s(stall.age_s),
                count=stall.count if stall.count > 1 else 0,
                fitting_ms=fitting_ms,
                what=advice,
            )
        )
    return notes


def stall_corrections(
    config: ClusterConfig, leased: LeasedStatus, state: State
) -> list[MoveRecord]:
    """Return a corrected record for each takeover that does not name its stall yet.

    A long stall is known only when the node resumes, after the takeover has been recorded.
    """
    corrections = []
    for move in state.history:
        group = config.groups.get(move.group)
        if group is None or move.planned:
            continue
        takeover = find_takeover(leased, group.index, move.epoch)
        if takeover is None or not takeover.stall_ms or takeover.from_id != move.from_id:
            continue
        corrected = replace(move, why=stall_reason(config, takeover))
        if corrected != move:
            corrections.append(corrected)
    return corrections


def with_corrections(state: State, corrections: Iterable[MoveRecord]) -> State:
    """Return the state with the corrected records in its history. The last correction counts."""
    corrected = {(move.group, move.epoch, move.at_s): move for move in corrections}
    if not corrected:
        return state
    history = [corrected.get((move.group, move.epoch, move.at_s), move) for move in state.history]
    return replace(state, history=tuple(history))


def with_fault(
    why: str,
    config: ClusterConfig,
    group: GroupLeaseStatus,
    leased: LeasedStatus,
    from_id: int,
    obstacle: str = "",
) -> str:
    """Add the old holder's fault to the reason for a failover, if it has reported one.

    Heartbeats do not name a soft fault. `obstacle` does, if it keeps traffic from that node.
    """
    intro = f"; {config.node_name(from_id)} reports: "
    costs = {
        (candidate.group, candidate.node_id): candidate.cost for candidate in leased.candidates
    }
    takeover = find_takeover(leased, group.group, group.epoch)
    if not (costs.get((group.group, from_id)) or _released_for_fault(takeover, from_id)):
        return why
    if takeover and takeover.from_id == from_id:
        fault = takeover.fault
        if obstacle and takeover.released and fault == NO_UPSTREAM:
            return obstacle
        return why + intro + fault if fault else why
    fault = group.reason if from_id == leased.node_id else ""
    for peer in leased.peers:
        if peer.node_id == from_id and peer.alive:
            passes = peer.upstream.get(group.group, True)
            fault = peer.reasons.get(group.group) or ("" if passes else NO_UPSTREAM)
    return why + intro + fault if fault else why
