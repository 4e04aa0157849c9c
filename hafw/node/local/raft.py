"""Asking hafw-raftd: one connection a question. Shell.

"Down", "silent" and answered as in `hafw.node.local.client`; blocking, and for asyncio,
because nothing here may hold up hafwd's loop.
"""

from __future__ import annotations

import socket
import time
from typing import TypeVar

import msgspec

from cluster.raft.state import (
    ClearLosses,
    Command,
    DropVoter,
    SetGroup,
    SetMemberState,
    SetOrder,
    SetVotes,
    SetWeights,
    State,
    decode_state,
    encode,
)
from cluster.raft.state_machine import apply
from hafw.messages import (
    PACKET_BYTES_MAX,
    ProposeReply,
    ProposeRequest,
    RaftMessage,
    RaftStatus,
    RaftStatusRequest,
    ReportsReply,
    ReportsRequest,
    encode_raft,
)
from hafw.node.local.client import ASK_S, Unavailable, readable
from hafw.node.local.raft_answers import accept_answer
from hafw.paths import NodePaths

PROPOSE_S = 3.0
"""How long the cluster is waited for."""
LEADER_S = 3.0
"""How long Raft is waited for to have a leader again: an election takes 0.3 s, more when votes
are split (`cluster.raft.log.ELECTION_S`), and a member that was cut off learns of it last."""
POLL_S = 0.1
Answer = TypeVar("Answer")
_TWICE = ClearLosses | DropVoter | SetGroup | SetMemberState | SetOrder | SetVotes | SetWeights
"""What leaves, said twice, what it left the first time."""


class RaftClient:
    def __init__(self, paths: NodePaths) -> None:
        self._path = paths.raftd_socket

    def status(self, timeout_s: float = ASK_S) -> RaftStatus | Unavailable:
        return self._ask(RaftStatusRequest(), RaftStatus, timeout_s)

    def reports(self, request: ReportsRequest) -> ReportsReply | Unavailable:
        """Say this node's report, and hear those of the others."""
        return self._ask(request, ReportsReply, ASK_S)

    def propose(self, command: Command) -> ProposeReply | Unavailable:
        return self._ask(ProposeRequest(encode(command)), ProposeReply, PROPOSE_S)

    def agree(self, command: Command) -> ProposeReply | Unavailable:
        """`propose`, and again for `LEADER_S` while Raft's leader changes: if nothing was changed,
        or if that is not known, the command may be said twice, and nobody said another since."""
        deadline = time.monotonic() + LEADER_S
        before = self._agreed()
        known = True
        while True:
            answer = self.propose(command)
            if isinstance(answer, Unavailable):
                return answer if known else Unavailable("silent", answer.reason)
            if answer.ok:
                return answer
            if not answer.known:
                known = False
                done = self._done(before, command)
                if done:
                    return ProposeReply(True)
                again = done is False and isinstance(command, _TWICE)
            else:
                again = answer.again
            if not again or time.monotonic() >= deadline:
                return msgspec.structs.replace(answer, known=known)
            time.sleep(POLL_S)

    def _agreed(self) -> State | None:
        """What operators agree on, as this raftd knows it; nobody else changes that."""
        answer = self.status()
        if isinstance(answer, Unavailable):
            return None
        return msgspec.structs.replace(decode_state(answer.state), history=(), damped=())

    def _done(self, before: State | None, command: Command) -> bool | None:
        """Whether the command in doubt was carried out, as far as this raftd knows; None: somebody
        else changed something meanwhile, or it cannot be told."""
        now = self._agreed()
        if now is None or before is None:
            return None
        if now == before:
            return False
        after, refusal = apply(now, command)
        return True if after == now and not refusal else None

    async def status_async(self) -> RaftStatus | Unavailable:
        return await self._ask_async(RaftStatusRequest(), RaftStatus, ASK_S)

    async def reports_async(self, request: ReportsRequest) -> ReportsReply | Unavailable:
        return await self._ask_async(request, ReportsReply, ASK_S)

    async def propose_async(self, command: Command) -> ProposeReply | Unavailable:
        return await self._ask_async(ProposeRequest(encode(command)), ProposeReply, PROPOSE_S)

    def _ask(
        self, message: RaftMessage, kind: type[Answer], timeout_s: float
    ) -> Answer | Unavailable:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as asking:
            asking.settimeout(timeout_s)
            if unavailable := self._send(asking, message):
                return unavailable
            return _receive(asking, kind, timeout_s)

    async def _ask_async(
        self, message: RaftMessage, kind: type[Answer], timeout_s: float
    ) -> Answer | Unavailable:
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as asking:
            if unavailable := self._send(asking, message):
                return unavailable
            await readable(asking, timeout_s)
            return _receive(asking, kind, timeout_s)

    def _send(self, asking: socket.socket, message: RaftMessage) -> Unavailable | None:
        try:
            asking.connect(str(self._path))
            asking.send(encode_raft(message))
        except (FileNotFoundError, ConnectionRefusedError):
            return Unavailable("down", f"hafw-raftd is not running: nobody has {self._path}")
        except OSError as error:
            return Unavailable("silent", f"hafw-raftd: {error.strerror or error}")
        return None


def _receive(asking: socket.socket, kind: type[Answer], waited_s: float) -> Answer | Unavailable:
    try:
        answer = accept_answer(asking.recv(PACKET_BYTES_MAX))
    except OSError:
        return Unavailable("silent", f"hafw-raftd did not answer in {waited_s:g} s")
    except (msgspec.DecodeError, ValueError, RecursionError):
        return Unavailable("silent", "hafw-raftd closed the connection without an answer")
    if isinstance(answer, kind):
        return answer
    return Unavailable("silent", "hafw-raftd gave another answer")
