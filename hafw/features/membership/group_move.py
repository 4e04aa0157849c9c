"""Request a planned move of a group, for hafwd, or for hafwctl while hafwd is down.

The holder's hafw-leased decides whether the group may move (`cluster.lease.handover`). This module
only checks what an operator has decided about the target, such as a drain, because Raft knows that
first.
"""

from __future__ import annotations

from typing import Any

from cluster.raft.state import decode_state
from hafw.base.errors import RefusedError, StateError
from hafw.base.human import format_epoch
from hafw.base.ipc.messages import MoveReply, MoveRequest
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.membership.components import planned_move
from hafw.runtime.clients import api
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.status.raft_rows import target_problem


async def move_group(
    config: ClusterConfig, node: str, request: api.Move, by: str = "hafwctl group move"
) -> dict[str, Any]:
    """Ask the daemons of `node` to move a group, and record the move in Raft's history.

    Return the fields of `hafw.base.ipc.messages.MoveReply`, with names for ids. Raises
    RefusedError or StateError.
    """
    group = config.groups.get(request.group)
    target = config.nodes.get(request.target)
    if group is None:
        known = ", ".join(config.groups)
        raise RefusedError(f"no group is named {request.group}; there are {known}")
    if target is None:
        known = ", ".join(config.nodes)
        raise RefusedError(f"no node is named {request.target}; there are {known}")
    raft = RaftClient(NodePaths(node))
    agreed = await raft.status_async()
    if not isinstance(agreed, Unavailable):  # Without Raft, no objection is known.
        state = decode_state(agreed.state)
        if problem := target_problem(state, request.target, force=request.force):
            raise RefusedError(f"{problem}; nothing was changed")
    answer = await LocalClient(NodePaths(node)).move_async(
        MoveRequest(group.index, target.id, request.wait_s, request.force, request.dry_run)
    )
    if isinstance(answer, Unavailable):
        raise StateError(unanswered_move_error(answer, request))
    if answer.moved:
        await _record(config, node, raft, request, answer, by)
    return {
        "moved": answer.moved,
        "released": answer.released,
        "epoch": format_epoch(answer.epoch),
        "reason": answer.reason,
    }


def unanswered_move_error(answer: Unavailable, request: api.Move) -> str:
    """Return the error text for a move request without an answer, saying whether it may have
    moved.
    """
    idle = answer.state == "down" or request.dry_run
    known = "nothing was changed" if idle else "whether the group moves is not known"
    return f"{answer.reason}; {known}"


async def _record(
    config: ClusterConfig, node: str, raft: RaftClient, request: api.Move, answer: MoveReply,
    requester: str,
) -> None:  # fmt: skip
    """Add a finished move, and who asked for it, to Raft's history if Raft is writable."""
    agreed = await raft.status_async()
    if isinstance(agreed, Unavailable) or agreed.read_only:
        return
    what = "forced: hafwctl group force-active" if request.force else f"planned: {requester}"
    await raft.propose_async(
        planned_move(
            config, decode_state(agreed.state), answer,
            group=request.group, target=request.target, why=f"{what} on {node}",
        )
    )  # fmt: skip
