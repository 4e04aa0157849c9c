"""Check and commit changes of the cluster's Raft state, such as a drain. Shell."""

from __future__ import annotations

import time
from typing import Literal

from cluster.raft.state import Command, SetMemberState, decode_state
from cluster.raft.state_machine import apply, find_member
from hafw.base.errors import ProposalRefusedError, StateError, UnknownOutcomeError
from hafw.base.ipc.messages import RaftStatus
from hafw.base.paths import NodePaths
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient


def member_state_command(
    status: RaftStatus, name: str, state: Literal["online", "draining", "maintenance"], why: str
) -> SetMemberState:
    """Return the command that sets a member's state and reason. Repeating both changes nothing."""
    why = "".join(char if char.isprintable() else " " for char in why)
    member = find_member(decode_state(status.state), name)
    if member is not None and (member.state, member.why) == (state, why):
        return SetMemberState(name, state, why, member.since_s)
    return SetMemberState(name, state, why, round(time.time()))


def would_change(status: RaftStatus, command: Command) -> bool:
    """Return whether a command would change the state. Raises ProposalRefusedError."""
    state = decode_state(status.state)
    after, refusal = apply(state, command)
    if status.read_only:  # The state may be outdated.
        refusal = "there is no Raft leader, which requires a majority of the members"
    if refusal:
        raise ProposalRefusedError(refusal)
    return after != state


def commit(name: str, command: Command) -> None:
    """Commit a command through the named node's hafw-raftd. Raises HafwError."""
    answer = RaftClient(NodePaths(name)).agree(command)
    if isinstance(answer, Unavailable):
        doubt = "" if answer.state == "down" else "; the outcome is unknown"
        raise StateError(answer.reason + doubt)
    if not answer.ok and answer.known:
        raise ProposalRefusedError(answer.reason)
    if not answer.ok:
        raise UnknownOutcomeError(f"{answer.reason}; the outcome is unknown")
