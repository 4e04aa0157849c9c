"""The client for hafw-raftd's Unix socket, with one connection per request. Shell.

As in `hafw.runtime.clients.client`, a daemon that does not answer gives an `Unavailable`. There
are blocking methods, and asyncio methods for hafwd, whose event loop must never block.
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
from hafw.base.ipc.messages import (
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
from hafw.base.paths import NodePaths
from hafw.runtime.clients.client import ASK_S, Unavailable, wait_readable
from hafw.runtime.clients.raft_answers import accept_answer

PROPOSE_S = 3.0
"""How long a proposal waits for the cluster to agree."""
LEADER_S = 3.0
"""How long a command waits for a new Raft leader. An election takes 0.3 s, or more if votes are
split (`cluster.raft.log.ELECTION_S`), and a member that was cut off learns the result last.
"""
POLL_S = 0.1
Answer = TypeVar("Answer")
_IDEMPOTENT = (
    ClearLosses | DropVoter | SetGroup | SetMemberState | SetOrder | SetVotes | SetWeights
)
"""The idempotent commands, which may be proposed again if their outcome is unknown."""


class RaftClient:
    """A client for one node's hafw-raftd: its status, the nodes' reports, and proposals."""

    def __init__(self, paths: NodePaths) -> None:
        self._path = paths.raftd_socket

    def status(self, timeout_s: float = ASK_S) -> RaftStatus | Unavailable:
        """Return the status of hafw-raftd, which includes the agreed state."""
        return self._ask(RaftStatusRequest(), RaftStatus, timeout_s)

    def reports(self, request: ReportsRequest) -> ReportsReply | Unavailable:
        """Give hafw-raftd this node's report, if the request has one, and return the others'
        reports.
        """
        return self._ask(request, ReportsReply, ASK_S)

    def propose(self, command: Command) -> ProposeReply | Unavailable:
        """Propose a command to Raft once, and wait for the outcome."""
        return self._ask(ProposeRequest(encode(command)), ProposeReply, PROPOSE_S)

    def agree(self, command: Command) -> ProposeReply | Unavailable:
        """Propose a command to Raft, and retry for `LEADER_S` while the leader changes.

        A command whose outcome is unknown is repeated only if it is idempotent and nobody has
        changed the state since.
        """
        deadline = time.monotonic() + LEADER_S
        before = self._operator_state()
        known = True
        while True:
            answer = self.propose(command)
            if isinstance(answer, Unavailable):
                return answer if known else Unavailable("silent", answer.reason)
            if answer.ok:
                return answer
            if not answer.known:
                known = False
                done = self._was_applied(before, command)
                if done:
                    return ProposeReply(True)
                again = done is False and isinstance(command, _IDEMPOTENT)
            else:
                again = answer.again
            if not again or time.monotonic() >= deadline:
                return msgspec.structs.replace(answer, known=known)
            time.sleep(POLL_S)

    def _operator_state(self) -> State | None:
        """Return Raft's state without the history and the damped nodes; None if raftd does not
        answer.

        Only operators change the part that is left.
        """
        answer = self.status()
        if isinstance(answer, Unavailable):
            return None
        return msgspec.structs.replace(decode_state(answer.state), history=(), damped=())

    def _was_applied(self, before: State | None, command: Command) -> bool | None:
        """Return whether a command with an unknown outcome was applied to the state `before`.

        Return None if that cannot be told, for example because somebody else has changed the
        state.
        """
        now = self._operator_state()
        if now is None or before is None:
            return None
        if now == before:
            return False
        after, refusal = apply(now, command)
        return True if after == now and not refusal else None

    async def status_async(self) -> RaftStatus | Unavailable:
        """Return the status of hafw-raftd, in asyncio."""
        return await self._ask_async(RaftStatusRequest(), RaftStatus, ASK_S)

    async def reports_async(self, request: ReportsRequest) -> ReportsReply | Unavailable:
        """Exchange this node's report for those of the others, in asyncio."""
        return await self._ask_async(request, ReportsReply, ASK_S)

    async def propose_async(self, command: Command) -> ProposeReply | Unavailable:
        """Propose a command to Raft once and await the outcome, in asyncio."""
        return await self._ask_async(ProposeRequest(encode(command)), ProposeReply, PROPOSE_S)

    def _ask(
        self, message: RaftMessage, kind: type[Answer], timeout_s: float
    ) -> Answer | Unavailable:
        """Send hafw-raftd a request, and block until an answer of type `kind` or the timeout."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as asking:
            asking.settimeout(timeout_s)
            if unavailable := self._send(asking, message):
                return unavailable
            return _receive(asking, kind, timeout_s)

    async def _ask_async(
        self, message: RaftMessage, kind: type[Answer], timeout_s: float
    ) -> Answer | Unavailable:
        """Send hafw-raftd a request, and await an answer of type `kind` or the timeout."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET | socket.SOCK_NONBLOCK) as asking:
            if unavailable := self._send(asking, message):
                return unavailable
            await wait_readable(asking, timeout_s)
            return _receive(asking, kind, timeout_s)

    def _send(self, asking: socket.socket, message: RaftMessage) -> Unavailable | None:
        """Connect a socket to hafw-raftd and send a message; return None, or why that failed."""
        try:
            asking.connect(str(self._path))
            asking.send(encode_raft(message))
        except (FileNotFoundError, ConnectionRefusedError):
            return Unavailable(
                "down", f"hafw-raftd is not running: nothing listens on {self._path}"
            )
        except OSError as error:
            return Unavailable("silent", f"hafw-raftd: {error.strerror or error}")
        return None


def _receive(asking: socket.socket, kind: type[Answer], waited_s: float) -> Answer | Unavailable:
    """Read and validate hafw-raftd's answer, or return why there is none of type `kind`."""
    try:
        answer = accept_answer(asking.recv(PACKET_BYTES_MAX))
    except OSError:
        return Unavailable("silent", f"hafw-raftd did not answer in {waited_s:g} s")
    except (msgspec.DecodeError, ValueError, RecursionError):
        return Unavailable("silent", "hafw-raftd closed the connection without an answer")
    if isinstance(answer, kind):
        return answer
    return Unavailable("silent", "hafw-raftd gave an unexpected answer")
