"""Have a group moved: for hafwd, and for hafwctl while hafwd is down.

Whether it may move is for the holder's leased to say (`cluster.lease.handover`). Only what an
operator has decided about the target is asked of Raft here, which has it at once and in words.
"""

from __future__ import annotations

from typing import Any

from cluster.raft.state import decode_state
from hafw.config.model import ClusterConfig
from hafw.errors import RefusedError, StateError
from hafw.human import format_epoch
from hafw.messages import MoveReply, MoveRequest
from hafw.node.keepers.raft_relay import planned_move
from hafw.node.local import api
from hafw.node.local.client import LocalClient, Unavailable
from hafw.node.local.raft import RaftClient
from hafw.node.status.names import named
from hafw.node.status.raft_rows import target_problem
from hafw.paths import NodePaths


async def move_group(
    config: ClusterConfig, node: str, request: api.Move, by: str = "hafwctl group move"
) -> dict[str, Any]:
    """By the daemons of `node`. The result is `hafw.messages.MoveReply`, with names.

    Raises RefusedError, StateError.
    """
    group, target = config.groups.get(request.group), config.nodes.get(request.target)
    if group is None:
        known = ", ".join(config.groups)
        raise RefusedError(f"no group is named {request.group}; there are {known}")
    if target is None:
        known = ", ".join(config.nodes)
        raise RefusedError(f"no node is named {request.target}; there are {known}")
    raft = RaftClient(NodePaths(node))
    agreed = await raft.status_async()
    if not isinstance(agreed, Unavailable):  # Without Raft nothing speaks against it.
        state = decode_state(agreed.state)
        if problem := target_problem(state, request.target, force=request.force):
            raise RefusedError(f"{problem}; nothing was changed")
    answer = await LocalClient(NodePaths(node)).move_async(
        MoveRequest(group.index, target.id, request.wait_s, request.force, request.dry_run)
    )
    if isinstance(answer, Unavailable):
        raise StateError(unanswered(answer, request))
    if answer.moved:
        await _record(config, node, raft, request, answer, by)
    return {
        "moved": answer.moved,
        "released": answer.released,
        "epoch": format_epoch(answer.epoch),
        "reason": named(config, answer.reason),
    }


def unanswered(answer: Unavailable, request: api.Move) -> str:
    """Why there is no answer, and what is known of the group then."""
    idle = answer.state == "down" or request.dry_run
    known = "nothing was changed" if idle else "whether the group moves is not known"
    return f"{answer.reason}; {known}"


async def _record(
    config: ClusterConfig, node: str, raft: RaftClient, request: api.Move, answer: MoveReply,
    by: str,
) -> None:  # fmt: skip
    """The history says who asked. Without Raft the move is done all the same."""
    agreed = await raft.status_async()
    if isinstance(agreed, Unavailable) or agreed.read_only:
        return
    what = "forced: hafwctl group force-active" if request.force else f"planned: {by}"
    await raft.propose_async(
        planned_move(
            config, decode_state(agreed.state), answer,
            group=request.group, target=request.target, why=f"{what} on {node}",
        )
    )  # fmt: skip
