"""Asking hafw-leased and hafw-syncd over their Unix datagram sockets, and hafwd over its API.

Every question has a socket of its own, bound to a temporary path in the node's run folder, so
that an answer that comes too late can never be taken for the answer to a later question. Only
one whose answer has come is used again, by a client that `keeps` it.
"Down" (nobody has the socket) and "silent" (it is there, but no answer came in time: hung or
stopped) are different answers, and neither is an exception.
"""

from __future__ import annotations

import itertools
import os
import select
import socket
import time
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Generic, Literal, Self, TypeVar

import msgspec

from hafw.conditions import Condition
from hafw.flow import FlowKey
from hafw.instance import process_state, running_pid
from hafw.messages import (
    DATAGRAM_BYTES_MAX,
    Blocked,
    FlowReply,
    FlowRequest,
    HeavyWork,
    LeasedStatus,
    MoveReply,
    MoveRequest,
    ResyncReply,
    ResyncRequest,
    Standing,
    StatusRequest,
    SyncdStatus,
    VerifyReply,
    VerifyRequest,
    VotersReply,
    VotersRequest,
    Weights,
    decode_leased,
    decode_syncd,
    encode,
)
from hafw.node.local.api import Ping, Reply, Request, decode_reply
from hafw.node.local.api import encode as encode_request
from hafw.paths import NodePaths
from hafw.untrusted import sanitized

ASK_S = 0.5
"""How long a status answer is waited for."""
HAFWD_S = 1.5
"""How long hafwd is waited for: it asks the others, each for `ASK_S`, at once."""
ALIVE_S = 10.0
"""A request that may take longer is only made of a hafwd that says within this time that it is
there."""
MOVE_MARGIN_S = 5.0
"""Beyond `MoveRequest.wait_s`: the hand-over itself."""

VERIFY_S = 120.0
"""A verification walks through the whole table, twice if need be."""

Answer = TypeVar("Answer")
_numbers = itertools.count()


class Unavailable(msgspec.Struct, frozen=True):
    """No answer. `down`: no process has the socket. `silent`: it did not answer in time."""

    state: Literal["down", "silent"]
    reason: str


def ask_hafwd(
    paths: NodePaths, request: Request, timeout_s: float = HAFWD_S
) -> Reply | Unavailable:
    """One request to the hafwd of a node of this machine. Raises PeerError if what answers does
    not speak its API."""
    pid = running_pid(paths, "hafwd")
    if pid is None:
        return Unavailable("down", f"hafwd is not running for {paths.node}")
    if _is_stopped(pid):
        return Unavailable("silent", "the process is stopped (SIGSTOP or a debugger)")
    import zmq  # Who asks the other daemons alone does not need it.

    context = zmq.Context()
    try:
        with context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            dealer.connect(f"ipc://{paths.hafwd_socket}")
            asked = [(Ping(), ALIVE_S)] if timeout_s > ALIVE_S else []
            for question, within_s in (*asked, (request, timeout_s)):
                dealer.send(encode_request(question))
                until = time.monotonic() + within_s
                while not dealer.poll(round(min(within_s, 0.5) * 1e3)):
                    if running_pid(paths, "hafwd") != pid:
                        return Unavailable("silent", "hafwd ended before it answered")
                    if time.monotonic() >= until:
                        return Unavailable("silent", f"hafwd did not answer in {within_s:g} s")
                answer = decode_reply(dealer.recv())
            return answer
    finally:
        context.term()


def _is_stopped(pid: int) -> bool:
    state = process_state(pid)
    return state is not None and state[0] in "Tt"


class LocalClient:
    """Questions to the daemons of one node, blocking and for asyncio alike."""

    def __init__(self, paths: NodePaths, *, keeps: bool = False) -> None:
        self._paths, self._keeps = paths, keeps
        self._kept: _Asking | None = None

    def close(self) -> None:
        """Of one that `keeps`."""
        if self._kept:
            self._kept.close()

    def ask_leased(self, timeout_s: float = ASK_S) -> LeasedStatus | Unavailable:
        return self._ask(self._leased_question(), timeout_s)

    def ask_syncd(self, timeout_s: float = ASK_S) -> SyncdStatus | Unavailable:
        return self._ask(self._syncd_question(), timeout_s)

    def ask_flow(self, key: FlowKey) -> FlowReply | Unavailable:
        return self._ask(self._to_syncd(FlowRequest(key), FlowReply), ASK_S)

    def move(self, request: MoveRequest) -> MoveReply | Unavailable:
        """Ask leased for a planned hand-over; returns when it is done or refused."""
        return self._ask(self._move_question(request), request.wait_s + MOVE_MARGIN_S)

    def ask_voters(self, request: VotersRequest) -> VotersReply | Unavailable:
        """Ask leased to let another voter set follow."""
        question = _Question(
            "hafw-leased", self._paths.leased_socket, encode(request), decode_leased, VotersReply
        )
        return self._ask(question, ASK_S)

    def tell_standing(self, standing: Standing) -> bool:
        """See `_tell`."""
        return self._tell(standing, self._paths.leased_socket)

    def tell_heavy_work(self, for_s: float) -> bool:
        """See `_tell`."""
        return self._tell(HeavyWork(for_s), self._paths.leased_socket)

    def tell_blocked(self, reasons: Mapping[int, Condition | str]) -> bool:
        """Tell hafw-leased why some groups cannot be forwarded. Return False if it is down."""
        texts = {group: str(reason) for group, reason in reasons.items()}
        if typed := {group: at for group, at in reasons.items() if isinstance(at, Condition)}:
            self._tell(Blocked(texts, typed), self._paths.leased_socket)
        return self._tell(Blocked(texts), self._paths.leased_socket)

    def tell_weights(self, weights: Weights) -> bool:
        """See `_tell`."""
        return self._tell(weights, self._paths.syncd_socket)

    def _tell(self, message: Standing | HeavyWork | Blocked | Weights, to: Path) -> bool:
        """Without an answer; False if it is not there to hear it."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as telling:
            try:
                telling.sendto(encode(message), str(to))
            except OSError:
                return False
        return True

    def verify(self) -> VerifyReply | Unavailable:
        """Ask syncd to compare; returns when it has."""
        return self._ask(self._verify_question(), VERIFY_S)

    def resync(self) -> ResyncReply | Unavailable:
        return self._ask(self._resync_question(), ASK_S)

    async def verify_async(self) -> VerifyReply | Unavailable:
        return await self._ask_async(self._verify_question(), VERIFY_S)

    async def resync_async(self) -> ResyncReply | Unavailable:
        return await self._ask_async(self._resync_question(), ASK_S)

    async def ask_leased_async(self, timeout_s: float = ASK_S) -> LeasedStatus | Unavailable:
        return await self._ask_async(self._leased_question(), timeout_s)

    async def ask_syncd_async(self, timeout_s: float = ASK_S) -> SyncdStatus | Unavailable:
        return await self._ask_async(self._syncd_question(), timeout_s)

    async def move_async(self, request: MoveRequest) -> MoveReply | Unavailable:
        return await self._ask_async(self._move_question(request), request.wait_s + MOVE_MARGIN_S)

    def _leased_question(self) -> _Question[LeasedStatus]:
        return _Question(
            "hafw-leased",
            self._paths.leased_socket,
            encode(StatusRequest()),
            decode_leased,
            LeasedStatus,
        )

    def _syncd_question(self) -> _Question[SyncdStatus]:
        return self._to_syncd(StatusRequest(), SyncdStatus)

    def _verify_question(self) -> _Question[VerifyReply]:
        return self._to_syncd(VerifyRequest(), VerifyReply)

    def _resync_question(self) -> _Question[ResyncReply]:
        return self._to_syncd(ResyncRequest(), ResyncReply)

    def _to_syncd(
        self,
        request: StatusRequest | VerifyRequest | ResyncRequest | FlowRequest,
        answer: type[Answer],
    ) -> _Question[Answer]:
        path = self._paths.syncd_socket
        return _Question("hafw-syncd", path, encode(request), decode_syncd, answer)

    def _move_question(self, request: MoveRequest) -> _Question[MoveReply]:
        return _Question(
            "hafw-leased", self._paths.leased_socket, encode(request), decode_leased, MoveReply
        )

    def _ask(self, question: _Question[Answer], timeout_s: float) -> Answer | Unavailable:
        deadline = time.monotonic() + timeout_s
        if not question.address.exists():
            return question.down()
        with _Asking(self._paths) as asking:
            unavailable = asking.send(question)
            if unavailable is not None:
                return unavailable
            poll = select.poll()
            poll.register(asking.socket, select.POLLIN)
            while (left_s := deadline - time.monotonic()) > 0:
                if poll.poll(left_s * 1e3):
                    answer = question.decode(asking.socket.recv(DATAGRAM_BYTES_MAX))
                    if answer is not None:
                        return answer
        return question.silent(timeout_s)

    async def _ask_async(
        self, question: _Question[Answer], timeout_s: float
    ) -> Answer | Unavailable:
        deadline, answer = time.monotonic() + timeout_s, None
        if not os.access(question.address, os.F_OK):
            return question.down()
        asking, self._kept = self._kept, None
        if asking and not os.access(asking.path, os.F_OK):
            asking.close()
            asking = None
        asking = asking or _Asking(self._paths)
        try:
            if unavailable := asking.send(question):
                return unavailable
            while answer is None:
                await readable(asking.socket, deadline - time.monotonic())
                answer = question.decode(asking.socket.recv(DATAGRAM_BYTES_MAX))
            return answer
        except BlockingIOError:
            return question.silent(timeout_s)
        finally:
            if self._keeps and not self._kept and isinstance(answer, LeasedStatus | SyncdStatus):
                self._kept = asking
            else:
                asking.close()


async def readable(asking: socket.socket, timeout_s: float) -> None:
    """Or the time is up."""
    import asyncio  # The one who waits so has it already.

    loop, woken = asyncio.get_running_loop(), asyncio.Event()
    loop.add_reader(asking.fileno(), woken.set)
    timer = loop.call_later(timeout_s, woken.set)
    try:
        await woken.wait()
    finally:
        timer.cancel()
        loop.remove_reader(asking.fileno())


class _Question(msgspec.Struct, Generic[Answer], frozen=True):
    """One datagram to one daemon, and how its answer is known."""

    daemon: str
    address: Path
    datagram: bytes
    decoder: Callable[[bytes], object]
    kind: type[Answer]

    def decode(self, datagram: bytes) -> Answer | None:
        """None for what is not the answer; it is then waited for until the time is up."""
        try:
            message = self.decoder(datagram)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None
        # Reasons in it may come from the heartbeats of other nodes.
        return sanitized(message) if isinstance(message, self.kind) else None

    def down(self) -> Unavailable:
        return Unavailable("down", f"{self.daemon} is not running: nobody has {self.address}")

    def silent(self, timeout_s: float) -> Unavailable:
        return Unavailable(
            "silent", f"{self.daemon} has its socket open but did not answer in {timeout_s:g} s"
        )


class _Asking:
    """A datagram socket with an address to answer to, gone afterwards."""

    def __init__(self, paths: NodePaths) -> None:
        self.path = paths.run / f".ask-{os.getpid()}-{next(_numbers)}"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.setblocking(False)

    def send(self, question: _Question[Answer]) -> Unavailable | None:
        try:
            if not self.socket.getsockname():
                self.path.unlink(missing_ok=True)  # Of a killed process with this id.
                self.socket.bind(str(self.path))
        except OSError as error:  # /run is full, or the folder went away.
            return Unavailable("silent", f"cannot bind {self.path}: {error.strerror}")
        try:
            self.socket.sendto(question.datagram, str(question.address))
        except (FileNotFoundError, ConnectionRefusedError):
            return question.down()
        except BlockingIOError:
            return Unavailable(
                "silent", f"{question.daemon} does not read its socket: the queue is full"
            )
        except OSError as error:
            return Unavailable("silent", f"{question.daemon}: {error.strerror}")
        return None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()

    def close(self) -> None:
        self.socket.close()
        self.path.unlink(missing_ok=True)
