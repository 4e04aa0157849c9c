"""The clients for the Unix datagram sockets of hafw-leased and hafw-syncd, and for hafwd's API.

Every request has its own socket, bound to a temporary path in the node's run directory, so that a
late answer can never be taken for the answer to a later request. A client with `keeps` reuses a
socket, but only after its answer has arrived.

A daemon that does not answer is no exception, but an `Unavailable`: "down" if nobody has its
socket, and "silent" if it hangs or is stopped.
"""

from __future__ import annotations

import itertools
import os
import select
import socket
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Generic, Literal, Self, TypeVar

import msgspec

from hafw.base.flow import FlowKey
from hafw.base.ipc.messages import (
    DATAGRAM_BYTES_MAX,
    RETRIED_MOVE_REASONS,
    Blocked,
    ConfigOffered,
    FastPathPermit,
    Fault,
    FlowReply,
    FlowRequest,
    HeavyWork,
    LeasedStatus,
    LeaseLengthRequest,
    LeaseLengthStatus,
    LoadedRevision,
    MoveReply,
    MoveRequest,
    Placement,
    PolicyInspects,
    ResyncReply,
    ResyncRequest,
    RunAloneRequest,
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
from hafw.base.ipc.untrusted import sanitized
from hafw.base.paths import NodePaths
from hafw.base.process.instance import process_state, running_pid
from hafw.runtime.clients.api import Ping, Reply, Request, decode_reply
from hafw.runtime.clients.api import encode as encode_request

ASK_S = 0.5
"""How long a status answer is waited for."""
HAFWD_S = 1.5
"""How long hafwd is waited for. It asks the other daemons concurrently, each for `ASK_S`."""
ALIVE_S = 10.0
"""Before a request with a longer timeout, hafwd must answer a ping within this time."""
MOVE_MARGIN_S = 5.0
"""The time for the hand-over itself, in addition to `MoveRequest.wait_s`."""
MOVE_RETRIES, MOVE_PAUSE_S, RETRY_WAIT_S = 2, 0.2, 1.0
"""A move is refused or cancelled if the holder's hafw-syncd stalls briefly. Nothing has changed
then, so it is tried again after a pause, with a short wait for the target."""

VERIFY_S = 120.0
"""The timeout of a verification, which walks the whole conntrack table, possibly twice."""

Answer = TypeVar("Answer")
_numbers = itertools.count()


class Unavailable(msgspec.Struct, frozen=True):
    """The result of a request that a daemon did not answer.

    The state is "down" if no process has the socket, and "silent" if no answer came in time.
    """

    state: Literal["down", "silent"]
    reason: str


def ask_hafwd(
    paths: NodePaths, request: Request, timeout_s: float = HAFWD_S
) -> Reply | Unavailable:
    """Send one request to a node's hafwd on this machine, and wait for the reply.

    Raises PeerError if the reply is malformed.
    """
    pid = running_pid(paths, "hafwd")
    if pid is None:
        return Unavailable("down", f"hafwd is not running for {paths.node}")
    if _is_stopped(pid):
        return Unavailable("silent", "the process is stopped (SIGSTOP or a debugger)")
    import zmq  # Imported late: the other clients do not need it.

    context = zmq.Context()
    try:
        with context.socket(zmq.DEALER) as dealer:
            dealer.setsockopt(zmq.LINGER, 0)
            dealer.setsockopt(zmq.RECONNECT_IVL, 10)  # hafwd may be replacing itself.
            called = _socket_identity(paths) if paths.hafwd_socket.exists() else None
            dealer.connect(f"ipc://{paths.hafwd_socket}")
            asked = [(Ping(), ALIVE_S)] if timeout_s > ALIVE_S else []
            answering = None
            for question, within_s in (*asked, (request, timeout_s)):
                dealer.send(encode_request(question))
                until = time.monotonic() + within_s
                while not dealer.poll(round(min(within_s, 0.05) * 1e3)):
                    if question is not request and called not in (None, _socket_identity(paths)):
                        return ask_hafwd(paths, request, timeout_s)  # The ping may be lost.
                    is_replaced = answering not in (None, _socket_identity(paths))
                    if is_replaced or running_pid(paths, "hafwd") != pid:
                        if dealer.poll(50):  # It has answered just before it ended.
                            break
                        return Unavailable("silent", "hafwd ended before it answered")
                    if time.monotonic() >= until:
                        return Unavailable("silent", f"hafwd did not answer in {within_s:g} s")
                answer = decode_reply(dealer.recv())
                answering = _socket_identity(paths)
            return answer
    finally:
        context.term()


def _socket_identity(paths: NodePaths) -> object:
    """Return a value that changes when hafwd replaces itself, for which it keeps its pid."""
    try:
        found = paths.hafwd_socket.stat()
    except OSError as error:
        return error.errno
    return found.st_ino, found.st_mtime_ns


def _is_stopped(pid: int) -> bool:
    """Return True if a process is stopped by a signal or a debugger."""
    state = process_state(pid)
    return state is not None and state[0] in "Tt"


def _move_attempts(request: MoveRequest) -> list[tuple[float, MoveRequest]]:
    """Return the attempts of a move, each with the pause before it."""
    retry = msgspec.structs.replace(request, wait_s=RETRY_WAIT_S)
    return [(0.0, request), *[(MOVE_PAUSE_S, retry)] * MOVE_RETRIES]


class LocalClient:
    """A client for one node's hafw-leased and hafw-syncd, with blocking and asyncio methods.

    With `keeps`, the asyncio status requests reuse one socket until `close`.
    """

    def __init__(self, paths: NodePaths, *, keeps: bool = False) -> None:
        self._paths = paths
        self._keeps = keeps
        self._kept: _RequestSocket | None = None

    def close(self) -> None:
        """Close the socket that is kept for reuse, if there is one."""
        if self._kept:
            self._kept.close()

    def ask_leased(self, timeout_s: float = ASK_S) -> LeasedStatus | Unavailable:
        """Return the status of hafw-leased."""
        return self._ask(self._leased_question(), timeout_s)

    def ask_lease_length(self, timeout_s: float = ASK_S) -> LeaseLengthStatus | Unavailable:
        """Return the length of the cluster's leases, and what limits it."""
        return self._ask(self._length_question(), timeout_s)

    @contextmanager
    def lease_length_asked(self) -> Iterator[Callable[[], LeaseLengthStatus | None]]:
        """Ask for the length of leases, and yield a function that takes the answer at once.

        hafw-leased answers in order. Ask it for its status in the block: the length has then
        arrived too.
        """
        question = self._length_question()
        with _RequestSocket(self._paths) as asking:
            asking.send(question)

            def take() -> LeaseLengthStatus | None:
                try:
                    return question.decode(asking.socket.recv(DATAGRAM_BYTES_MAX))
                except BlockingIOError:
                    return None

            yield take

    def ask_syncd(self, timeout_s: float = ASK_S) -> SyncdStatus | Unavailable:
        """Return the status of hafw-syncd."""
        return self._ask(self._syncd_question(), timeout_s)

    def ask_flow(self, key: FlowKey) -> FlowReply | Unavailable:
        """Return what hafw-syncd knows about one flow."""
        return self._ask(self._to_syncd(FlowRequest(key), FlowReply), ASK_S)

    def move(self, request: MoveRequest) -> MoveReply | Unavailable:
        """Ask hafw-leased for a planned move, and wait until it is done or refused."""
        for pause_s, attempt in _move_attempts(request):
            time.sleep(pause_s)
            reply = self._ask(self._move_question(attempt), attempt.wait_s + MOVE_MARGIN_S)
            if reply.reason not in RETRIED_MOVE_REASONS:
                break
        return reply

    def ask_voters(self, request: VotersRequest | RunAloneRequest) -> VotersReply | Unavailable:
        """Ask hafw-leased to change to another voter set, or to run alone."""
        question = _Question(
            "hafw-leased", self._paths.leased_socket, encode(request), decode_leased, VotersReply
        )
        return self._ask(question, ASK_S)

    def tell_standing(self, standing: Placement) -> bool:
        """Send hafw-leased the agreed ranking of candidates; return False if that fails."""
        return self._tell(standing, self._paths.leased_socket)

    def tell_heavy_work(self, for_s: float) -> bool:
        """Ask hafw-leased for long leases during `for_s`, or end that with 0; False if that
        fails.
        """
        return self._tell(HeavyWork(for_s), self._paths.leased_socket)

    def tell_faults(self, faults: Sequence[Fault]) -> bool:
        """Tell hafw-leased all faults that hafwd has found; return False if that fails."""
        worded = [(fault, str(fault.condition)) for fault in faults]
        return self._tell(Blocked(worded), self._paths.leased_socket)

    def tell_revision(self, sort_key: int) -> bool:
        """Tell hafw-leased which revision is loaded; return False if that fails."""
        return self._tell(LoadedRevision(sort_key), self._paths.leased_socket)

    def tell_inspects(self, inspects: bool) -> bool:
        """Tell hafw-leased whether the policy inspects connections; return False if that fails."""
        return self._tell(PolicyInspects(inspects), self._paths.leased_socket)

    def tell_weights(self, weights: Weights) -> bool:
        """Send hafw-syncd the gateways' shares of a balanced group; return False if that fails."""
        return self._tell(weights, self._paths.syncd_socket)

    def tell_fast_path(self, permit: FastPathPermit) -> bool:
        """Tell hafw-syncd where it may use the fast path; return False if that fails."""
        return self._tell(permit, self._paths.syncd_socket)

    def tell_config_offered(self) -> bool:
        """Tell hafw-syncd to take the offered configuration; return False if that fails."""
        return self._tell(ConfigOffered(), self._paths.syncd_socket)

    def _tell(
        self,
        message: Placement
        | HeavyWork
        | LoadedRevision
        | PolicyInspects
        | Blocked
        | Weights
        | FastPathPermit
        | ConfigOffered,
        socket_path: Path,
    ) -> bool:
        """Send a daemon a message that gets no answer; return False if it cannot be sent."""
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as telling:
            try:
                telling.sendto(encode(message), str(socket_path))
            except OSError:
                return False
        return True

    def verify(self) -> VerifyReply | Unavailable:
        """Have hafw-syncd compare its replicas with the holders' flows, and wait for the
        result.
        """
        return self._ask(self._verify_question(), VERIFY_S)

    def resync(self) -> ResyncReply | Unavailable:
        """Have hafw-syncd fetch all replicated flows again."""
        return self._ask(self._resync_question(), ASK_S)

    async def verify_async(self) -> VerifyReply | Unavailable:
        """Do the same as `verify`, which compares replicas with the holders' flows, in asyncio."""
        return await self._ask_async(self._verify_question(), VERIFY_S)

    async def resync_async(self) -> ResyncReply | Unavailable:
        """Have hafw-syncd fetch all replicated flows again, in asyncio."""
        return await self._ask_async(self._resync_question(), ASK_S)

    async def ask_leased_async(self, timeout_s: float = ASK_S) -> LeasedStatus | Unavailable:
        """Return the status of hafw-leased, in asyncio."""
        return await self._ask_async(self._leased_question(), timeout_s)

    async def ask_syncd_async(self, timeout_s: float = ASK_S) -> SyncdStatus | Unavailable:
        """Return the status of hafw-syncd, in asyncio."""
        return await self._ask_async(self._syncd_question(), timeout_s)

    async def move_async(self, request: MoveRequest) -> MoveReply | Unavailable:
        """Ask hafw-leased for a planned move and wait for its result, in asyncio."""
        import asyncio  # Imported late: blocking callers do not need it.

        for pause_s, attempt in _move_attempts(request):
            await asyncio.sleep(pause_s)
            question = self._move_question(attempt)
            reply = await self._ask_async(question, attempt.wait_s + MOVE_MARGIN_S)
            if reply.reason not in RETRIED_MOVE_REASONS:
                break
        return reply

    def _leased_question(self) -> _Question[LeasedStatus]:
        """Build a status request for hafw-leased."""
        return _Question(
            "hafw-leased",
            self._paths.leased_socket,
            encode(StatusRequest()),
            decode_leased,
            LeasedStatus,
        )

    def _length_question(self) -> _Question[LeaseLengthStatus]:
        """Build the request for the length of leases."""
        request = encode(LeaseLengthRequest())
        path = self._paths.leased_socket
        return _Question("hafw-leased", path, request, decode_leased, LeaseLengthStatus)

    def _syncd_question(self) -> _Question[SyncdStatus]:
        """Build a status request for hafw-syncd."""
        return self._to_syncd(StatusRequest(), SyncdStatus)

    def _verify_question(self) -> _Question[VerifyReply]:
        """Build the request that hafw-syncd verifies its replicas."""
        return self._to_syncd(VerifyRequest(), VerifyReply)

    def _resync_question(self) -> _Question[ResyncReply]:
        """Build the request that hafw-syncd fetches its replicas again."""
        return self._to_syncd(ResyncRequest(), ResyncReply)

    def _to_syncd(
        self,
        request: StatusRequest | VerifyRequest | ResyncRequest | FlowRequest,
        answer: type[Answer],
    ) -> _Question[Answer]:
        """Build a request for hafw-syncd that expects an answer of the given type."""
        path = self._paths.syncd_socket
        return _Question("hafw-syncd", path, encode(request), decode_syncd, answer)

    def _move_question(self, request: MoveRequest) -> _Question[MoveReply]:
        """Build a move request for hafw-leased."""
        return _Question(
            "hafw-leased", self._paths.leased_socket, encode(request), decode_leased, MoveReply
        )

    def _ask(self, question: _Question[Answer], timeout_s: float) -> Answer | Unavailable:
        """Send a request from a new socket, and block until its answer arrives or the time is
        up.
        """
        deadline = time.monotonic() + timeout_s
        if not question.address.exists():
            return question.down()
        with _RequestSocket(self._paths) as asking:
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
        """Send a request and await its answer, reusing the kept socket if there is one."""
        deadline = time.monotonic() + timeout_s
        answer = None
        if not os.access(question.address, os.F_OK):
            return question.down()
        asking = self._kept
        self._kept = None
        if asking and not os.access(asking.path, os.F_OK):
            asking.close()
            asking = None
        asking = asking or _RequestSocket(self._paths)
        try:
            if unavailable := asking.send(question):
                return unavailable
            while answer is None:
                await wait_readable(asking.socket, deadline - time.monotonic())
                answer = question.decode(asking.socket.recv(DATAGRAM_BYTES_MAX))
            return answer
        except BlockingIOError:
            return question.silent(timeout_s)
        finally:
            if self._keeps and not self._kept and isinstance(answer, LeasedStatus | SyncdStatus):
                self._kept = asking
            else:
                asking.close()


async def wait_readable(asking: socket.socket, timeout_s: float) -> None:
    """Wait until a socket is readable or the timeout has passed."""
    import asyncio  # Imported late: blocking callers do not need it.

    loop = asyncio.get_running_loop()
    woken = asyncio.Event()
    loop.add_reader(asking.fileno(), woken.set)
    timer = loop.call_later(timeout_s, woken.set)
    try:
        await woken.wait()
    finally:
        timer.cancel()
        loop.remove_reader(asking.fileno())


class _Question(msgspec.Struct, Generic[Answer], frozen=True):
    """An encoded request for one daemon, with its address and the decoder and type of the
    answer.
    """

    daemon: str
    address: Path
    datagram: bytes
    decoder: Callable[[bytes], object]
    kind: type[Answer]

    def decode(self, datagram: bytes) -> Answer | None:
        """Decode a datagram; return None if it is not an answer of the expected type."""
        try:
            message = self.decoder(datagram)
        except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
            return None
        # Reasons in it may come from the heartbeats of other nodes.
        return sanitized(message) if isinstance(message, self.kind) else None

    def down(self) -> Unavailable:
        """Return the result for a daemon that is not running."""
        return Unavailable(
            "down", f"{self.daemon} is not running: nothing listens on {self.address}"
        )

    def silent(self, timeout_s: float) -> Unavailable:
        """Return the result for a daemon that did not answer in time."""
        return Unavailable(
            "silent", f"{self.daemon} has its socket open but did not answer in {timeout_s:g} s"
        )


class _RequestSocket:
    """A Unix datagram socket for requests, with a temporary path to which the daemon replies."""

    def __init__(self, paths: NodePaths) -> None:
        self.path = paths.run / f".ask-{os.getpid()}-{next(_numbers)}"
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self.socket.setblocking(False)

    def send(self, question: _Question[Answer]) -> Unavailable | None:
        """Bind the socket if necessary and send a request; return None, or why that failed."""
        try:
            if not self.socket.getsockname():
                self.path.unlink(missing_ok=True)  # Left by a killed process with this pid.
                self.socket.bind(str(self.path))
        except OSError as error:  # /run is full, or the directory is gone.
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
        """Close the socket and remove its path."""
        self.socket.close()
        self.path.unlink(missing_ok=True)
