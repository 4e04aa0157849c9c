"""A daemon's root helper: a child process that does the few things that still need root. Shell.

Keys, state files, the run directory and the pinned BPF objects stay root's. While a daemon starts,
its parts wrap the functions that touch them in `AsRoot`. `start_helper` then forks, and from then
on a call of such a function runs in the child. The child has no network socket, and accepts
nothing but these calls. Without a helper, as in tests and in hafwd, a call runs in place.

A wrapped function is a security boundary. Its arguments are checked against its annotations but
come from a process that may be compromised, so they must not choose a path or code. It sees its
object as it was at the fork. It returns None, a number, a string, bytes or a `Descriptor`.
"""

from __future__ import annotations

import atexit
import ctypes
import errno
import gc
import os
import signal
import socket
import sys
import threading
import time
import traceback
import weakref
from collections.abc import Callable, Collection
from contextlib import suppress
from types import GenericAlias
from typing import Any, Generic, NoReturn, TypeVar, TypeVarTuple, cast, get_type_hints

import msgspec

from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.process.privileges import Capability, User, drop_privileges

_CHUNK_BYTES = 96 << 10
_MORE, _LAST = b"+", b"."
"""A request is sent in chunks, each of which begins with one of these. An outcome is one chunk."""
_MESSAGE_BYTES_MAX = 64 << 20
_EXIT_S = 0.5
"""How long the helper may take to finish the posted calls when the daemon exits."""
_THREAD_STACK_BYTES = 512 << 10
_PR_SET_PDEATHSIG = 1
_PR_SET_NAME = 15
_FOR_FILES = (Capability.CHOWN, Capability.DAC_OVERRIDE, Capability.FOWNER)

Arguments = TypeVarTuple("Arguments")
Result = TypeVar("Result")

_offered: weakref.WeakSet[Any] = weakref.WeakSet()


class Descriptor(int):
    """A file descriptor as the result of a call. The caller owns it."""


class AsRoot(Generic[*Arguments, Result]):
    """A function that runs in the root helper once that is started.

    `uses` are the descriptors that the function needs; the helper closes all others. Each function
    has its own channel and its own thread in the helper, so a slow disk delays no other function.
    Use either calls or `post` with one function.
    """

    def __init__(
        self, function: Callable[[*Arguments], Result], *, uses: Collection[int] = ()
    ) -> None:
        self._function = function
        self.uses = uses
        self.channel: socket.socket | None = None
        """The daemon's end, once the helper runs."""
        self.pending = 0
        """The number of posted calls whose outcome `finished` has not returned yet."""
        self._lock = threading.Lock()
        _offered.add(self)

    def __call__(self, *arguments: *Arguments) -> Result:
        """Call the function in the helper, and wait for its result.

        OSError, KernelError and StateError are raised again here. OSError is also raised if the
        helper is gone.
        """
        if self.channel is None:
            return self._function(*arguments)
        with self._lock:
            _send(self.channel, msgspec.msgpack.encode(arguments))
            outcome = _receive_outcome(self.channel)
        if isinstance(outcome, Exception):
            raise outcome
        return cast(Result, outcome)

    def post(self, *arguments: *Arguments) -> bool:
        """Start a call without ever waiting. Return False if the helper cannot take it now.

        Posted calls run in order. Outcomes that nobody fetched with `finished` are discarded."""
        if self.channel is None:
            self._function(*arguments)
            return True
        for outcome in self.finished():
            if isinstance(outcome, Descriptor):
                os.close(outcome)
        request = msgspec.msgpack.encode(arguments)
        assert len(request) < _CHUNK_BYTES, len(request)
        try:
            self.channel.send(_LAST + request, socket.MSG_DONTWAIT)
        except OSError:
            return False
        self.pending += 1
        return True

    def finished(self) -> list[Result | Exception]:
        """Return the results and errors of the posted calls that have ended."""
        outcomes: list[Result | Exception] = []
        with suppress(OSError):
            while self.channel is not None and self.pending:
                outcomes.append(_receive_outcome(self.channel, socket.MSG_DONTWAIT))
                self.pending -= 1
        return outcomes

    def serve(self, channel: socket.socket) -> None:
        """Answer calls until the daemon closes its end. This runs in the helper."""
        hints = get_type_hints(self._function)
        types = tuple(hint for name, hint in hints.items() if name != "return")
        decoder = msgspec.msgpack.Decoder(GenericAlias(tuple, types))
        with suppress(ConnectionError):
            while True:
                self._answer(channel, decoder.decode(_receive_request(channel)))

    def _answer(self, channel: socket.socket, arguments: tuple[*Arguments]) -> None:
        """Run one call in the helper, and send its result or error back to the daemon."""
        result: object = None
        outcome: tuple[object, ...]
        try:
            result = self._function(*arguments)
            outcome = ("descriptor",) if isinstance(result, Descriptor) else ("value", result)
        except KernelError as error:
            outcome = ("kernel", error.errno, error.request, error.target, error.hint)
        except HafwError as error:
            outcome = ("state", str(error))
        except OSError as error:
            outcome = ("os", error.errno, error.strerror or str(error))
        if isinstance(result, Descriptor):
            socket.send_fds(channel, [msgspec.msgpack.encode(outcome)], [result])
            os.close(result)
        else:
            channel.send(msgspec.msgpack.encode(outcome))


def _send(channel: socket.socket, message: bytes) -> None:
    """Send a request to the helper, split into chunks."""
    for start in range(0, len(message), _CHUNK_BYTES):
        end = start + _CHUNK_BYTES
        channel.send((_MORE if end < len(message) else _LAST) + message[start:end])


def _receive_request(channel: socket.socket) -> bytes:
    """Read and reassemble one chunked request. Raises ConnectionResetError at end of file."""
    message = bytearray()
    while len(message) < _MESSAGE_BYTES_MAX:
        if not (packet := channel.recv(1 + _CHUNK_BYTES)):
            raise ConnectionResetError
        message += packet[1:]
        if packet.startswith(_LAST):
            return bytes(message)
    raise ValueError("the request is too long")


def _receive_outcome(channel: socket.socket, flags: int = 0) -> Any:
    """Return the result of a call or its error. Raises OSError if there is neither."""
    packet, passed, _, _ = channel.recvmsg(
        _CHUNK_BYTES, socket.CMSG_LEN(4), flags | socket.MSG_CMSG_CLOEXEC
    )
    if not packet:
        raise OSError(errno.EPIPE, "the root helper has ended")
    match msgspec.msgpack.decode(packet):
        case ["value", value]:
            return value
        case ["descriptor"] if passed:
            return Descriptor(int.from_bytes(passed[0][2], sys.byteorder))
        case ["descriptor"]:
            return OSError(errno.EMFILE, os.strerror(errno.EMFILE))
        case ["kernel", *fields]:
            return KernelError(*fields)
        case ["os", *fields]:
            return OSError(*fields)
        case ["state", text]:
            return StateError(text)
        case other:
            raise AssertionError(other)


def start_helper(daemon: str, user: User, keep: Collection[Capability] = ()) -> None:
    """Fork the helper for all `AsRoot` functions that exist. Call it before any thread starts.

    `user` is whom the daemon is about to become. `keep` is what the functions need besides access
    to files. The helper dies with the daemon, and the daemon gets SIGTERM if the helper dies.
    Raises StateError."""
    if os.geteuid() != 0:
        return
    parent = os.getpid()
    # A later collection would write to every object, and so copy the pages that the two share.
    gc.collect()
    gc.freeze()
    try:
        pairs = {
            call: socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET) for call in _offered
        }
        pid = os.fork()
    except OSError as error:
        raise StateError(f"cannot start the root helper: {error.strerror}") from None
    if pid == 0:
        _run_helper(daemon, parent, user, keep, {call: pair[1] for call, pair in pairs.items()})
    for call, (own_end, helper_end) in pairs.items():
        call.channel = own_end
        helper_end.close()
    helper = _Child(daemon, pid, [ours for ours, _ in pairs.values()])
    signal.signal(signal.SIGCHLD, helper.on_sigchld)
    atexit.register(helper.stop)
    helper.on_sigchld()


class _Child:
    """The helper process, as its daemon sees it."""

    def __init__(self, daemon: str, pid: int, channels: list[socket.socket]) -> None:
        self._daemon = daemon
        self._pid = pid
        self._channels = channels
        self._reaped = False

    def on_sigchld(self, *_: object) -> None:
        """Send this daemon SIGTERM if its helper has exited."""
        if not self._reaped and self._has_ended():
            os.kill(os.getpid(), signal.SIGTERM)

    def stop(self) -> None:
        """Close the channels at exit, and give the helper a moment to finish posted calls."""
        signal.signal(signal.SIGCHLD, signal.SIG_DFL)
        if self._reaped:
            sys.stderr.write(f"hafw-{self._daemon}: error: its root helper has ended\n")
        for channel in self._channels:
            channel.shutdown(socket.SHUT_WR)
        deadline = time.monotonic() + _EXIT_S
        while not self._has_ended() and time.monotonic() < deadline:
            time.sleep(0.001)
        for channel in self._channels:
            channel.close()

    def _has_ended(self) -> bool:
        """Return True if the helper has exited, and reap it."""
        self._reaped = self._reaped or os.waitpid(self._pid, os.WNOHANG)[0] != 0
        return self._reaped


def _run_helper(
    daemon: str,
    parent: int,
    user: User,
    keep: Collection[Capability],
    channels: dict[Any, socket.socket],
) -> NoReturn:
    """Run the forked helper: close unused descriptors, drop capabilities, serve, and exit."""
    try:
        gc.freeze()  # The daemon's objects must not close descriptors whose numbers are reused.
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
            signal.signal(number, signal.SIG_IGN)  # The daemon needs its helper while it stops.
        used = {fd for call, channel in channels.items() for fd in (channel.fileno(), *call.uses)}
        for fd in {int(name) for name in os.listdir("/proc/self/fd")} - {0, 1, 2} - used:
            with suppress(OSError):
                os.close(fd)
        # A helper that outlived its daemon could overwrite what the next daemon has stored. The
        # kernel sends the parent's death signal only where the parent may send signals, and the
        # saved user id allows that and nothing else (kill(2)).
        os.setresuid(0, 0, user.uid)
        drop_privileges(None, (*_FOR_FILES, *keep))
        libc = ctypes.CDLL(None)
        libc.prctl(_PR_SET_PDEATHSIG, signal.SIGKILL, 0, 0, 0)
        libc.prctl(_PR_SET_NAME, f"{daemon}-helper".encode(), 0, 0, 0)
        if os.getppid() == parent:
            _serve_all(channels)
    except (OSError, HafwError) as error:
        sys.stderr.write(f"hafw-{daemon}: error: the root helper cannot start: {error}\n")
    finally:
        os._exit(0)


def _serve_all(channels: dict[Any, socket.socket]) -> None:
    """Serve each function's channel in its own thread, until all are closed."""

    def end_at_once(failure: threading.ExceptHookArgs) -> None:
        """Print a thread's uncaught exception and exit the helper."""
        traceback.print_exception(failure.exc_value)
        os._exit(1)

    threading.excepthook = end_at_once  # A malformed request, or a bug.
    threading.stack_size(_THREAD_STACK_BYTES)
    threads = [threading.Thread(target=call.serve, args=(end,)) for call, end in channels.items()]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
