"""Turn the Raft state into rows for `hafwctl status` and `hafwctl cluster`. Pure."""

from __future__ import annotations

from datetime import UTC, datetime
from typing import TypedDict

from cluster.membership.voters import describe_change
from cluster.raft.state import State
from cluster.raft.state_machine import assigned, dropped_voters_as_members, find_member
from hafw.base.human import format_epoch
from hafw.base.ipc.messages import LeasedStatus, RaftStatus
from hafw.config.model import ClusterConfig
from hafw.status.facts import raft_state
from hafw.status.model import MoveRow, RaftRow
from hafw.status.takeovers import stall_corrections, with_corrections


class MemberRow(TypedDict):
    """A row of `hafwctl cluster members`. None means that hafw-leased does not answer."""

    member: str
    id: int
    role: str | None
    """``gateway`` or ``witness``. None for a voter that is not in cluster.yaml."""
    state: str
    """The membership state in Raft."""
    why: str
    """The reason that was given for the state."""
    votes: bool | None
    """True if the member is in the voter set in force."""
    voting: str
    """The change to the member's vote that is under way, for people."""
    raft: str
    """The member's Raft role, or ``-`` if this node does not know it."""
    in_raft: bool
    """True if this node's hafw-raftd reaches the member."""
    in_lease: bool | None
    """True if this node's hafw-leased receives the member's heartbeats."""
    addresses: list[str]
    """The member's address on each link."""


class AssignmentRow(TypedDict):
    """A group's order of candidates and its assigned node, according to Raft."""

    group: str
    order: list[str]
    """The candidates, most preferred first."""
    order_from: str
    """Where the order was set: ``cluster.yaml`` or ``hafwctl``."""
    preempt: bool
    """True if the group fails back to a more preferred node."""
    preempt_after_s: float | None
    """The delay before a failback."""
    preempt_from: str
    """Where the failback was set: ``cluster.yaml`` or ``hafwctl``."""
    assigned: str | None
    """The node that should hold the group."""


def raft_row(config: ClusterConfig, node: str, raft: RaftStatus) -> RaftRow:
    """Return a node's row of the table ``raft``."""
    state = raft_state(raft)
    return {
        "node": node,
        "role": raft.role,
        "leader": config.node_name(raft.leader_id),
        "term": raft.term,
        "commit": raft.commit,
        "applied": raft.applied,
        "quorum": raft.quorum,
        "read_only": raft.read_only,
        "connected": sum(peer.connected for peer in raft.peers),
        "peers": len(raft.peers),
        "entries": raft.entries,
        "recovering": raft.recovering,
        "members": len(state.members),
        "moves": len(state.history),
        "digest": raft.digest,
    }


def assigned_node(raft: RaftStatus | None, group: str) -> str | None:
    """Return the node that should hold a group according to Raft, or None if unknown."""
    return None if raft is None else assigned(raft_state(raft), group)


def member_rows(raft: RaftStatus, leased: LeasedStatus | None) -> list[MemberRow]:
    """Return a row for each Raft member, and for each voter that is not a member."""
    state = raft_state(raft)
    voters = None if leased is None else leased.voters
    known = {member.id for member in state.members}
    strangers = [] if voters is None else [node for node in voters.members if node not in known]
    in_raft = {peer.node_id for peer in raft.peers if peer.connected} | {raft.node_id}
    in_lease: set[int] | None = None
    if leased is not None:
        in_lease = {peer.node_id for peer in leased.peers if peer.alive} | {leased.node_id}
    members: list[MemberRow] = [
        {
            "member": member.name,
            "id": member.id,
            "role": member.role,
            "state": member.state,
            "why": member.why,
            "votes": None if voters is None else voters.id > 0 and member.id in voters.members,
            "voting": describe_change(leased, member),
            "raft": _raft_role(raft, member.id),
            "in_raft": member.id in in_raft,
            "in_lease": None if in_lease is None else member.id in in_lease,
            "addresses": [
                f"{link} {address}" for link, address in sorted(member.addresses.items())
            ],
        }
        for member in state.members
    ]
    return members + [_outsider_row(state, leased, node_id, in_raft) for node_id in strangers]


def _outsider_row(
    state: State, leased: LeasedStatus | None, node_id: int, in_raft: set[int]
) -> MemberRow:
    """Return the row of a voter that is missing from the agreed cluster.yaml."""
    outsider = next((m for m in dropped_voters_as_members(state) if m.id == node_id), None)
    return {
        "member": f"node{node_id}",
        "id": node_id,
        "role": None,
        "state": "not in cluster.yaml",
        "why": "",
        "votes": True,
        "voting": "" if outsider is None else describe_change(leased, outsider),
        "raft": "-",
        "in_raft": node_id in in_raft,
        "in_lease": False,
        "addresses": [],
    }


def member_state(raft: RaftStatus | None, node: str) -> str | None:
    """Return a node's membership state in Raft, or None if it is unknown."""
    member = find_member(raft_state(raft), node)
    return None if member is None else member.state


def target_problem(state: State, node: str, *, force: bool = False) -> str:
    """Return why no group may be moved to a node, with the remedy, or "" if one may."""
    member = find_member(state, node)
    if member is None:
        return ""
    if member.state == "left":
        return f"{node} has left: first hafwctl node add {node}"
    if member.state == "maintenance" or (member.state == "draining" and not force):
        words = "in maintenance" if member.state == "maintenance" else "being drained"
        return f"{node} is {words}: first hafwctl node online {node}"
    if member.votes == "no" and not force:
        return f"{node} was removed from the voters: first hafwctl node add {node}"
    return ""


def group_rows(state: State) -> list[AssignmentRow]:
    """Return each group's order of candidates, failback settings and assigned node."""
    return [
        {
            "group": group.name,
            "order": list(group.ranked),
            "order_from": "hafwctl" if group.preferred else "cluster.yaml",
            "preempt": group.preempt,
            "preempt_after_s": group.preempt_after_s if group.preempt else None,
            "preempt_from": "cluster.yaml" if group.preempts_as_in_file else "hafwctl",
            "assigned": assigned(state, group.name),
        }
        for group in state.groups
    ]


def _raft_role(raft: RaftStatus, member: int) -> str:
    """Return a member's Raft role as far as this node knows it, or ``-``."""
    if member == raft.leader_id:
        return "leader"
    return raft.role if member == raft.node_id else "-"


def history_rows(config: ClusterConfig, state: State) -> list[MoveRow]:
    """Return the recorded moves and dampings, oldest first.

    The row of a damping has the damped node in ``from``, and no epoch.
    """
    moves: list[MoveRow] = [
        {
            "when": _iso_time(move.at_s),
            "group": move.group,
            "from": config.node_name(move.from_id),
            "to": config.node_name(move.to_id),
            "epoch": format_epoch(move.epoch),
            "planned": move.planned,
            "why": move.why,
        }
        for move in state.history
    ]
    damped: list[MoveRow] = [
        {
            "when": _iso_time(damped.at_s),
            "group": damped.group,
            "from": config.node_name(damped.node_id),
            "to": "-",
            "epoch": "-",
            "planned": False,
            "why": f"damped after {damped.losses} losses: {damped.why}",
        }
        for damped in state.damped
    ]
    return sorted([*moves, *damped], key=lambda row: row["when"]) if damped else moves


def last_move_rows(
    config: ClusterConfig, node: str, raft: RaftStatus, leased: LeasedStatus | None = None
) -> list[MoveRow]:
    """Return the newest move of each group.

    Moves are ordered by epoch, because two quick takeovers may be recorded out of order.
    """
    state = raft_state(raft)
    if leased:
        state = with_corrections(state, stall_corrections(config, leased, state))
    history = sorted(state.history, key=lambda move: move.epoch)
    moves = {move.group: move for move in history}
    return [
        {
            "node": node, "group": group, "when": _iso_time(move.at_s),
            "from": config.node_name(move.from_id), "to": config.node_name(move.to_id),
            "epoch": format_epoch(move.epoch), "planned": move.planned, "why": move.why,
        }
        for group, move in sorted(moves.items())
    ]  # fmt: skip


def _iso_time(at_s: float) -> str:
    """Format a Unix time in ISO 8601, in UTC."""
    return datetime.fromtimestamp(at_s, UTC).isoformat(timespec="seconds")
