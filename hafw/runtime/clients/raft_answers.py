"""Validate what hafw-raftd answers, before anything that runs as root uses it. Pure.

The daemon is unprivileged, and any member of the cluster can write into the state that it returns.
Raft itself must apply commands exactly as every other release does, so the state is corrected
here, on the reading side.
"""

from __future__ import annotations

import re
from functools import lru_cache

from msgspec.structs import replace

from cluster.raft.state import GroupSettings, decode_state, encode
from hafw.base.ipc.messages import RaftMessage, RaftStatus, decode_raft
from hafw.base.ipc.untrusted import sanitized

_TIME_S_MAX = 1e11
"""In the year 5138. `datetime` cannot represent times after the year 9999."""
_NOT_OF_A_NAME = re.compile(r"^-|[^A-Za-z0-9_.-]")


def accept_answer(packet: bytes) -> RaftMessage:
    """Decode and validate one answer. Raises ValueError or RecursionError if it is malformed."""
    answer = sanitized(decode_raft(packet))
    if isinstance(answer, RaftStatus):
        return replace(answer, state=_accept_state(answer.state))
    return answer


@lru_cache(maxsize=1)
def _accept_state(packed: bytes) -> bytes:
    """Return Raft's encoded state with unsafe names and times corrected. Raises ValueError."""
    received = decode_state(packed)
    state = sanitized(received)
    members = {member.name for member in state.members}
    state = replace(
        state,
        members=tuple(
            replace(member, name=_name(member.name), since_s=_time(member.since_s))
            for member in state.members
        ),
        groups=tuple(_group(group, members) for group in state.groups),
        history=tuple(
            replace(move, group=_name(move.group), at_s=_time(move.at_s)) for move in state.history
        ),
        damped=tuple(
            replace(damped, group=_name(damped.group), at_s=_time(damped.at_s))
            for damped in state.damped
        ),
    )
    return packed if state == received else encode(state)


def _group(group: GroupSettings, members: set[str]) -> GroupSettings:
    """Keep only members in the orders, as `cluster.raft.state_machine` does."""
    return replace(
        group,
        name=_name(group.name),
        order=tuple(_name(name) for name in group.order if name in members),
        preferred=tuple(_name(name) for name in group.preferred if name in members),
    )


def _name(name: str) -> str:
    """Make the name one word to a shell, because names appear in suggested commands."""
    return _NOT_OF_A_NAME.sub("_", name)


def _time(at_s: float) -> float:
    """Clamp a timestamp to the range that `datetime` can represent."""
    return min(max(at_s, 0.0), _TIME_S_MAX)
