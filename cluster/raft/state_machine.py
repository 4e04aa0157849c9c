"""The replicated state machine: members, voters, orders, chosen revision and moves. Pure.

`apply(state, command)` returns the next state, or the same state and the reason for a refusal. It
depends only on its arguments, since the proposer supplies any time. Nodes that apply the same
commands in the same order therefore have the same state, byte for byte (`digest`).

Raft *assigns*, and the lease *executes*. Nothing here opens or closes a gate, and a cluster
without Raft keeps its leases. Members, roles, addresses, orders and founders come from
cluster.yaml, through a `Configure` that the leader proposes when its file differs. Member states,
wanted voters, overrides, tokens, the chosen revision and the history exist only here.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TypeVar, assert_never

import msgspec

from cluster.raft.state import (
    DAMPED_MAX,
    HISTORY_MAX,
    TOKENS_MAX,
    AddToken,
    ClearLosses,
    ClusterMember,
    Command,
    Configure,
    DampedNode,
    DroppedVoter,
    DropVoter,
    GroupSettings,
    Join,
    Leave,
    MoveRecord,
    RecordDamped,
    RecordMove,
    SetGroup,
    SetMemberState,
    SetOrder,
    SetPolicy,
    SetVotes,
    SetWeights,
    State,
    Token,
)

DAMPED_AGAIN_S = 30.0
"""Equal damping reports within this time are one event, seen by different nodes."""


def apply(state: State, command: Command) -> tuple[State, str]:
    """Apply a Raft command. Return (new state, ""), or (the same state, reason) if refused."""
    match command:
        case Configure():
            return _configure(state, command)
        case SetMemberState():
            return _set_member_state(state, command)
        case SetGroup(name, preempt, after_s):
            group = _find(state.groups, name)
            if group is None:
                return state, f"there is no group {name}"
            return _with_group(
                state, msgspec.structs.replace(group, preempt=preempt, preempt_after_s=after_s)
            ), ""
        case SetOrder(name, order):
            return _set_order(state, name, order)
        case SetWeights(name, weights):
            return _set_weights(state, name, weights)
        case SetPolicy(generation, hash_):
            if generation <= state.policy_generation:
                return state, f"generation {generation} is not above {state.policy_generation}"
            return msgspec.structs.replace(
                state, policy_generation=generation, policy_hash=hash_
            ), ""
        case RecordMove(move):
            return _record(state, move)
        case RecordDamped(damped):
            return _record_damped(state, damped)
        case ClearLosses(name):
            member = _find(state.members, name)
            if member is None:
                return state, f"there is no member {name}"
            cleared = msgspec.structs.replace(member, cleared=member.cleared + 1)
            return _with_member(state, cleared), ""
        case AddToken():
            return _add_token(state, command)
        case Join():
            return _join(state, command)
        case Leave():
            return _leave(state, command)
        case SetVotes():
            return _set_votes(state, command)
        case DropVoter():
            return _drop_voter(state, command)
        case _:
            assert_never(command)


def _configure(state: State, command: Configure) -> tuple[State, str]:
    """Replace members and groups with cluster.yaml's, keeping what operators have set."""
    for what, values in (
        ("member name", [m.name for m in command.members]),
        ("member id", [m.id for m in command.members]),
        ("group name", [g.name for g in command.groups]),
        ("group index", [g.index for g in command.groups]),
    ):
        if len(set(values)) != len(values):
            return state, f"a {what} is used twice"
    names = {member.name for member in command.members}
    strangers = {name for group in command.groups for name in group.order} - names
    if strangers:
        return state, f"{', '.join(sorted(strangers))} is in a group's order but not a member"
    members = []
    for member in command.members:
        known = _find(state.members, member.name)
        if known is not None:
            member = msgspec.structs.replace(
                member, state=known.state, why=known.why, since_s=known.since_s,
                cleared=known.cleared, votes=known.votes, forced=known.forced,
            )  # fmt: skip
        elif not state.members:
            member = msgspec.structs.replace(member, votes="yes")
        members.append(member)
    groups = []
    for group in command.groups:
        before = _find(state.groups, group.name)
        if before is not None:
            kept = {node: n for node, n in (before.weights or {}).items() if node in group.order}
            valid = before if before.file_preempt_after_s == group.file_preempt_after_s else group
            group = msgspec.structs.replace(
                group,
                preempt=valid.preempt,
                preempt_after_s=valid.preempt_after_s,
                preferred=before.preferred if before.order == group.order else (),
                weights=kept if any(kept.values()) else msgspec.UNSET,
            )
        groups.append(group)
    ids = {member.id for member in members}
    return msgspec.structs.replace(
        state, members=tuple(members), groups=tuple(groups), voters=command.voters,
        dropped=tuple(dropped for dropped in state.dropped if dropped.id not in ids),
    ), ""  # fmt: skip


def _set_member_state(state: State, command: SetMemberState) -> tuple[State, str]:
    """Set a member online, draining or in maintenance, unless no gateway would stay online."""
    name = command.name
    new_state = command.state
    member = _find(state.members, name)
    if member is None:
        return state, f"there is no member {name}"
    if member.state == "left":
        return state, f"{name} has left; it comes back by hafwctl node add {name}"
    if member.role == "witness" and new_state != "online":
        return state, f"{name} is a witness: it carries no group that could be moved away"
    if new_state != "online" and not _others_online(state, name):
        return state, f"no gateway but {name} is online: no node could take its groups"
    changed = msgspec.structs.replace(
        member, state=new_state, why=command.why, since_s=command.at_s
    )
    return _with_member(state, changed), ""


def _set_order(state: State, name: str, order: tuple[str, ...]) -> tuple[State, str]:
    """Set an operator's order for a group. It must be a permutation of the candidates."""
    group = _find(state.groups, name)
    if group is None:
        return state, f"there is no group {name}"
    if order and (set(order) != set(group.order) or len(order) != len(group.order)):
        candidates = ", ".join(group.order)
        return state, f"the order of group {name} must name each candidate once: {candidates}"
    preferred = () if order == group.order else order
    return _with_group(state, msgspec.structs.replace(group, preferred=preferred)), ""


def _set_weights(state: State, name: str, weights: dict[str, int]) -> tuple[State, str]:
    """Set an operator's weights for a group's candidates, of which one must be above 0."""
    group = _find(state.groups, name)
    if group is None:
        return state, f"there is no group {name}"
    if strangers := sorted(weights.keys() - set(group.order)):
        candidates = ", ".join(group.order)
        return state, f"{strangers[0]} is not a candidate of group {name}; there are {candidates}"
    if weights and not any(weights.values()):
        return state, "all weights would be 0, but some gateway must forward"
    return _with_group(state, msgspec.structs.replace(group, weights=weights or msgspec.UNSET)), ""


def _record(state: State, move: MoveRecord) -> tuple[State, str]:
    """Insert a move into the bounded history in epoch order, refusing duplicates."""
    history = list(state.history)
    for place, known in enumerate(history):
        if known.group != move.group:
            continue
        if known.epoch == move.epoch:
            if known.planned or not move.planned:
                return state, f"epoch {move.epoch} of group {move.group} is recorded already"
            history[place] = move
            break
        if known.epoch > move.epoch:
            history.insert(place, move)
            break
    else:
        history.append(move)
    return msgspec.structs.replace(state, history=tuple(history[-HISTORY_MAX:])), ""


def _record_damped(state: State, damped: DampedNode) -> tuple[State, str]:
    """Append a damping event to the bounded history, refusing a repeated report."""
    for known in reversed(state.damped):
        if (known.group, known.node_id) == (damped.group, damped.node_id):
            if known.losses == damped.losses and damped.at_s - known.at_s < DAMPED_AGAIN_S:
                return state, f"node {damped.node_id} is known to be damped"
            break
    kept = (*state.damped, damped)[-DAMPED_MAX:]
    return msgspec.structs.replace(state, damped=kept), ""


def _add_token(state: State, command: AddToken) -> tuple[State, str]:
    """Add a join token and drop expired ones. Refuse expired, duplicate or surplus tokens."""
    tokens = [token for token in state.tokens if token.expires_s > command.now_s]
    if command.expires_s <= command.now_s:
        return state, "the token would have expired already"
    if any(token.hash == command.hash for token in tokens):
        return state, "this token exists already"
    if len(tokens) >= TOKENS_MAX:
        return state, f"{TOKENS_MAX} tokens are still valid; use one, or wait until one expires"
    tokens.append(Token(command.hash, command.expires_s))
    return msgspec.structs.replace(state, tokens=tuple(tokens)), ""


def _join(state: State, command: Join) -> tuple[State, str]:
    """Spend a valid join token, and make the member an online voter."""
    member = _find(state.members, command.name)
    if member is None:
        return state, f"{command.name} is not in the cluster's cluster.yaml: add it there first"
    if member.state != "left" and member.votes == "yes":
        return state, f"{command.name} is a member already ({member.state})"
    token = next((token for token in state.tokens if token.hash == command.token_hash), None)
    if token is None:
        return state, "the token is unknown"
    if token.used_by:
        return state, f"the token was used already, by {token.used_by}; make another one"
    if token.expires_s <= command.now_s:
        return state, "the token has expired; make another one"
    used = msgspec.structs.replace(token, used_by=command.name)
    state = msgspec.structs.replace(
        state, tokens=tuple(used if t is token else t for t in state.tokens)
    )
    joined = msgspec.structs.replace(member, state="online", votes="yes", forced=False)
    return _with_member(state, joined), ""


def _leave(state: State, command: Leave) -> tuple[State, str]:
    """Mark a member as left, unless it is the last online gateway or the last voter."""
    name = command.name
    member = _find(state.members, name)
    if member is None:
        return state, f"there is no member {name}"
    if member.state == "left":
        return state, f"{name} has left already"
    if member.role == "gateway" and not _others_online(state, name):
        return state, f"{name} is the last gateway that is online"
    gone = msgspec.structs.replace(member, state="left")
    if not command.votes:
        if not _others_vote(state, name):
            return state, f"{name} is the last voter"
        gone = msgspec.structs.replace(gone, votes="no", forced=command.forced)
    return _with_member(state, gone), ""


def _set_votes(state: State, command: SetVotes) -> tuple[State, str]:
    """Set whether a member should vote, unless that would leave no voter."""
    name = command.name
    member = _find(state.members, name)
    if member is None:
        return state, f"there is no member {name}"
    if member.state == "left" and command.votes == "yes":
        return state, f"{name} has left; it comes back by hafwctl node add {name}"
    if command.votes == "no" and not _others_vote(state, name):
        return state, f"{name} is the last voter"
    changed = msgspec.structs.replace(member, votes=command.votes, forced=command.forced)
    return _with_member(state, changed), ""


def _drop_voter(state: State, command: DropVoter) -> tuple[State, str]:
    """Record that a voter which is not a member should leave the voter set."""
    for member in state.members:
        if member.id == command.id:
            return state, f"node {command.id} is the member {member.name}"
    others = [dropped for dropped in state.dropped if dropped.id != command.id]
    dropped = [*others, DroppedVoter(command.id, command.forced)]
    dropped.sort(key=lambda voter: voter.id)
    return msgspec.structs.replace(state, dropped=tuple(dropped)), ""


def dropped_voters_as_members(state: State) -> list[ClusterMember]:
    """Return placeholder members for the voters to remove that cluster.yaml no longer lists.

    They are named as `ClusterConfig.node_name` names unknown ids.
    """
    return [
        ClusterMember(
            f"node{voter.id}", voter.id, "gateway", {}, "left", votes="no", forced=voter.forced
        )
        for voter in state.dropped
    ]


def assigned(state: State, group: str) -> str | None:
    """Return the name of the node that should hold `group`, or None if none is available.

    That is its last holder, if it is online and the group does not preempt, and otherwise the
    first online candidate. If no candidate is online, the same rule picks among draining ones.
    """
    found = _find(state.groups, group)
    if found is None:
        return None
    last = next((m.to_id for m in reversed(state.history) if m.group == group), 0)
    for wanted in ("online", "draining"):
        ids = {member.name: member.id for member in state.members if member.state == wanted}
        candidates = [name for name in found.ranked if name in ids]
        stays = [name for name in candidates if ids[name] == last and not found.preempt]
        if candidates:
            return (stays or candidates)[0]
    return None


def find_group(state: State, name: str) -> GroupSettings | None:
    """Return the agreed settings of the group with this name, or None."""
    return _find(state.groups, name)


def find_member(state: State, name: str) -> ClusterMember | None:
    """Return the cluster member with this name, or None."""
    return _find(state.members, name)


Named = TypeVar("Named", ClusterMember, GroupSettings)


def _find(parts: Sequence[Named], name: str) -> Named | None:
    """Return the item with this name, or None."""
    return next((part for part in parts if part.name == name), None)


def _others_online(state: State, name: str) -> bool:
    """Return True if a gateway other than `name` is online."""
    return any(
        member.name != name and member.role == "gateway" and member.state == "online"
        for member in state.members
    )


def _others_vote(state: State, name: str) -> bool:
    """Return True if a member other than `name` is not marked for removal from the voters."""
    return any(member.name != name and member.votes != "no" for member in state.members)


def _with_member(state: State, member: ClusterMember) -> State:
    """Return a copy of the state in which `member` replaces the member of the same name."""
    members = tuple(member if m.name == member.name else m for m in state.members)
    return msgspec.structs.replace(state, members=members)


def _with_group(state: State, group: GroupSettings) -> State:
    """Return a copy of the state in which `group` replaces the group of the same name."""
    groups = tuple(group if g.name == group.name else g for g in state.groups)
    return msgspec.structs.replace(state, groups=groups)
