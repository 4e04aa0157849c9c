"""The ctnetlink sockets: one for events and one for requests. Shell.

Both belong to the network namespace in which they were opened. The kernel processes a request
inside the sending system call, so all errors of a batch are queued when the call returns. No
acknowledgements are requested: no reply means success.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import select
import socket
import struct
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import AbstractContextManager, contextmanager
from typing import TYPE_CHECKING, Self

from hafw.base.errors import KernelError
from hafw.base.flow import Expectation, FlowEntry, FlowKey
from hafw.kernel import netlink, uapi
from hafw.kernel.socket_filter import attach_filter
from sync.conntrack.event_filter import event_filter
from sync.conntrack.expectations import (
    ExpectEvent,
    build_expect_dump,
    build_expect_get,
    is_expect_delete_of_one,
    parse_expect_dump,
    parse_mixed_events,
)
from sync.conntrack.replies import CtEvent, dump_errno, parse_dump, parse_errors
from sync.conntrack.requests import build_dump, build_get, is_delete_of_one

if TYPE_CHECKING:
    from sync.native._codec import Batch

DUMP_BUFFER_BYTES = 64 << 10
"""The kernel returns at most 32 kB per receive (netlink_dump in af_netlink.c)."""
DUMP_TIMEOUT_S = 5.0
GATHERED_BYTES = 1 << 20
"""The size of a natively read chunk, about three thousand entries."""

Gather = Callable[[int, int], tuple[bytes, int | None]]
"""The signature of `sync.native._codec.receive_dump`."""


def by_receive(sock: socket.socket) -> Iterator[tuple[bytes, int | None]]:
    """Yield a dump's data one receive at a time, with the final errno or None if more follows.

    Raises OSError and MalformedMessageError.
    """
    while True:
        chunk = sock.recv(DUMP_BUFFER_BYTES)
        yield chunk, dump_errno(chunk)


def gathered(sock: socket.socket, gather: Gather) -> Iterator[tuple[bytes, int | None]]:
    """Yield a dump's data in chunks of up to `GATHERED_BYTES`, with the final errno or None.

    Large chunks matter because the thread may wait milliseconds for the GIL between two of them.
    """
    poll = select.poll()
    poll.register(sock, select.POLLIN)
    while True:
        chunk, error = gather(sock.fileno(), GATHERED_BYTES)
        if chunk:
            yield chunk, error
        elif not poll.poll(DUMP_TIMEOUT_S * 1e3):
            raise TimeoutError(errno.ETIMEDOUT, "the dump has stalled")


RCVBUF_BYTES = 16 << 20
BATCH_MESSAGES_MAX = 128
"""The messages per system call, few enough that their errors fit the receive buffer."""
CONNTRACK_GROUPS = (1, 2, 3)
"""NFNLGRP_CONNTRACK_NEW, _UPDATE, _DESTROY."""
EXPECTATION_GROUPS = (4, 5, 6)
"""NFNLGRP_CONNTRACK_EXP_NEW, _UPDATE, _DESTROY."""

_SIOCGSKNS = 0x894C
_CLONE_NEWNET = 0x40000000
_MESSAGE_BYTES_MAX = 16 << 10  # No event is nearly as long; recv() would cut a longer one.
_EVENT_BUFFER_BYTES = 256 << 10
_CT_DELETE = 0x0102
_EXP_DELETE = 0x0202
_libc = ctypes.CDLL(None, use_errno=True)


class Overrun(KernelError):  # noqa: N818 - the kernel's word for it, and not a failure
    """Raised when conntrack events were lost because the receive buffer was full (ENOBUFS)."""

    def __init__(self, count: int) -> None:
        self.count = count
        super().__init__(
            errno.ENOBUFS,
            "delivery of events",
            "the conntrack event socket",
            f"overrun number {count}; the table must be dumped again",
        )


def _open(groups: Sequence[int], rcvbuf_bytes: int, port: int = 0) -> socket.socket:
    """Open a netfilter netlink socket subscribed to `groups`, on `port` if that port is free."""
    try:
        sock = netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=None)
    except OSError as error:
        raise KernelError(error.errno or 0, "a socket", "NETLINK_NETFILTER") from error
    try:
        sock.setsockopt(socket.SOL_SOCKET, uapi.SO_RCVBUFFORCE, rcvbuf_bytes)
        sock.bind((port, sum(1 << (group - 1) for group in groups)))
    except OSError as error:
        sock.close()
        if port and error.errno == errno.EADDRINUSE:
            return _open(groups, rcvbuf_bytes)
        raise KernelError(
            error.errno or 0, "a conntrack socket", "NETLINK_NETFILTER", "it needs CAP_NET_ADMIN"
        ) from error
    return sock


@contextmanager
def _namespace_of(sock: socket.socket) -> Iterator[None]:
    """Enter the network namespace of `sock` for the duration of the block.

    A daemon is already there. A program that entered the namespace only to open `sock` would
    otherwise silently dump another table.
    """
    socket_namespace = home = -1
    try:
        socket_namespace = fcntl.ioctl(sock.fileno(), _SIOCGSKNS)
        home = os.open("/proc/thread-self/ns/net", os.O_RDONLY | os.O_CLOEXEC)
    except OSError as error:
        if socket_namespace >= 0:
            os.close(socket_namespace)
        raise KernelError(
            error.errno or 0, "a descriptor", "the network namespace of a conntrack socket"
        ) from error
    try:
        elsewhere = os.fstat(socket_namespace).st_ino != os.fstat(home).st_ino
        if elsewhere:
            _setns(socket_namespace)
        try:
            yield
        finally:
            if elsewhere:
                _setns(home)
    finally:
        os.close(socket_namespace)
        os.close(home)


def _setns(fd: int) -> None:
    """Move the calling thread into the network namespace of this descriptor."""
    if _libc.setns(fd, _CLONE_NEWNET) != 0:
        code = ctypes.get_errno()
        raise KernelError(code, "setns", "the network namespace of a conntrack socket")


class _Socket:
    """The base class of the event and request sockets: a closable netlink socket with a port
    id.
    """

    def __init__(self, sock: socket.socket) -> None:
        self._sock = sock
        self.port_id: int = sock.getsockname()[0]
        """The netlink port id, which appears as `CtEvent.pid` in events that this socket
        causes.
        """

    def fileno(self) -> int:
        """Return the netlink socket's descriptor, for polling."""
        return self._sock.fileno()

    def close(self) -> None:
        """Close the netlink socket."""
        self._sock.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        self.close()


class EventSocket(_Socket):
    """A non-blocking socket that receives the conntrack events of its network namespace."""

    def __init__(
        self, *, rcvbuf_bytes: int = RCVBUF_BYTES, groups: Sequence[int] = CONNTRACK_GROUPS
    ) -> None:
        super().__init__(_open(groups, rcvbuf_bytes))
        self._sock.setblocking(False)
        self._view = memoryview(bytearray(_EVENT_BUFFER_BYTES))
        self.overruns = 0
        self._overrun_pending = False

    def attach_filter(self, own_port: int, postponing: Collection[int] = ()) -> None:
        """Attach the filter that drops echoes of `own_port` and events that are never published.

        It replaces the previous one. See `sync.conntrack.event_filter`. Raises KernelError.
        """
        program = event_filter(own_port, postponing)
        try:
            attach_filter(self._sock, program)
        except OSError as error:
            raise KernelError(
                error.errno or 0, "attaching a filter", "the conntrack event socket"
            ) from error

    def drain(self, limit: int) -> list[CtEvent]:
        """Read up to `limit` pending events as `drain_all` does, and return those of flows
        only.
        """
        return [event for event in self.drain_all(limit) if isinstance(event, CtEvent)]

    def drain_all(self, limit: int) -> list[CtEvent | ExpectEvent]:
        """Read up to `limit` pending flow and expectation events, oldest first.

        Raises Overrun, but only after the events that precede the loss have been returned.
        """
        if self._overrun_pending:
            self._overrun_pending = False
            raise Overrun(self.overruns)
        view = self._view
        recv_into = self._sock.recv_into
        filled = 0
        room = len(view) - _MESSAGE_BYTES_MAX
        events: list[CtEvent | ExpectEvent] = []
        for _ in range(limit):  # Each datagram has one event.
            if filled > room:
                events += parse_mixed_events(view[:filled])
                filled = 0
            try:
                filled += recv_into(view[filled:])
            except BlockingIOError:
                break
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise KernelError(
                        error.errno or 0, "reading events", "the conntrack event socket"
                    ) from error
                self.overruns += 1
                if not (filled or events):
                    raise Overrun(self.overruns) from error
                self._overrun_pending = True
                break
        if filled:
            events += parse_mixed_events(view[:filled])
        return events


class RequestSocket(_Socket):
    """A socket for conntrack lookups, writes and dumps. Not thread-safe.

    Each dump runs on a socket of its own.
    """

    def __init__(self, *, rcvbuf_bytes: int = 1 << 20, port: int = 0) -> None:
        """The socket binds to the netlink port `port` if that is free."""
        super().__init__(_open((), rcvbuf_bytes, port))
        # Errors then carry the header of the request, not all of it.
        self._sock.setsockopt(uapi.SOL_NETLINK, uapi.NETLINK_CAP_ACK, 1)
        self._sock.setblocking(False)
        self._buffer = bytearray(DUMP_BUFFER_BYTES)
        self._seq = 1

    def execute(self, messages: Sequence[bytes]) -> list[int]:
        """Send requests and return an errno for each, 0 for success.

        A failed request does not stop later ones. The sequence numbers in `messages` are replaced.
        Raises KernelError only if the socket itself fails; it is then unknown which requests were
        applied.
        """
        results: list[int] = []
        for start in range(0, len(messages), BATCH_MESSAGES_MAX):
            results += self._batch(messages[start : start + BATCH_MESSAGES_MAX])
        return results

    def fileno(self) -> int:
        """Return the netlink socket's descriptor, for polling."""
        return self._sock.fileno()

    def execute_batch(self, batch: Batch) -> list[tuple[int, int]]:
        """Send a batch that the native codec has built. Return the index and errno of each
        failure.
        """
        try:
            return batch.send(self._sock.fileno(), self._next(batch.messages))
        except OSError as error:
            raise KernelError(
                error.errno or 0, "a batch of requests", "the conntrack socket"
            ) from error

    def get(self, key: FlowKey) -> FlowEntry | None:
        """Look up an entry. Return None if it does not exist; raise KernelError on other
        errors.
        """
        self._send(build_get(key, seq=self._next(1)))
        entry: FlowEntry | None = None
        for received in self._replies():
            part = parse_dump(received)
            if part.errno not in (None, 0, errno.ENOENT):
                raise KernelError(part.errno or 0, "a lookup", f"flow {key}")
            entry = part.entries[0] if part.entries else entry
        return entry

    def dump(self, mark: int | None = None, mask: int | None = None) -> Iterator[list[FlowEntry]]:
        """Yield all entries, or those whose ``mark & mask`` equals `mark`, in chunks.

        The dump has its own socket, so other requests may be made between chunks. An entry that
        changes during the dump may be seen in either state. One that exists throughout is never
        missed, but may appear twice. Raises KernelError if the dump is interrupted.
        """
        for received in self._walk(build_dump(seq=1, mark=mark, mask=mask)):
            part = parse_dump(received)
            if part.entries:
                yield part.entries
            if part.errno:
                raise KernelError(part.errno, "a dump", "the conntrack table")
            if part.errno is not None:
                return

    def dump_raw(self, mark: int, mask: int, gather: Gather | None = None) -> Iterator[bytes]:
        """Yield the unparsed data of a dump by mark, one receive or one `gather` at a time."""
        return self.dump_by(build_dump(seq=1, mark=mark, mask=mask), gather)

    def dump_by(self, request: bytes, gather: Gather | None = None) -> Iterator[bytes]:
        """Send any dump request and yield its unparsed data, one receive or one `gather` at a
        time.
        """
        with self._dumping(request) as sock:
            for chunk, error in gathered(sock, gather) if gather else by_receive(sock):
                yield chunk
                if error:
                    raise KernelError(error, "a dump", "the conntrack table")
                if error is not None:
                    return

    def get_expectation(self, key: FlowKey) -> Expectation | None:
        """Return the kernel's expectation with this key, or None. Raises KernelError if the lookup
        fails.
        """
        self._send(build_expect_get(key, seq=self._next(1)))
        found: Expectation | None = None
        for received in self._replies():
            part = parse_expect_dump(received)
            if part.errno not in (None, 0, errno.ENOENT):
                raise KernelError(part.errno or 0, "a lookup", f"expectation {key}")
            found = part.expectations[0] if part.expectations else found
        return found

    def dump_expectations(self) -> list[Expectation]:
        """Return all expectations, whose number nf_conntrack_expect_max limits. Raises
        KernelError.
        """
        found: list[Expectation] = []
        for received in self._walk(build_expect_dump(seq=1)):
            part = parse_expect_dump(received)
            found += part.expectations
            if part.errno:
                raise KernelError(part.errno, "a dump", "the expectation table")
            if part.errno is not None:
                break
        return found

    def _walk(self, request: bytes) -> Iterator[memoryview]:
        """Send a dump request and yield each receive. The caller must stop at the end of the
        dump.
        """
        with self._dumping(request) as sock:
            buffer = bytearray(DUMP_BUFFER_BYTES)
            view = memoryview(buffer)
            while True:
                yield view[: sock.recv_into(buffer)]

    @contextmanager
    def _dumping(self, request: bytes) -> Iterator[socket.socket]:
        """Start a dump on a new socket and provide that socket. OSError becomes KernelError."""
        with _namespace_of(self._sock):
            sock = _open((), RCVBUF_BYTES)
        try:
            sock.settimeout(DUMP_TIMEOUT_S)
            sock.send(request)
            yield sock
        except OSError as error:
            raise KernelError(
                error.errno or errno.ETIMEDOUT, "a dump", "the conntrack table"
            ) from error
        finally:
            sock.close()

    def namespace(self) -> AbstractContextManager[None]:
        """Return a context manager that enters this socket's network namespace."""
        return _namespace_of(self._sock)

    def _next(self, count: int) -> int:
        """Reserve `count` sequence numbers and return the first."""
        first = self._seq
        self._seq = (self._seq + count) & 0x7FFFFFFF
        return first

    def _batch(self, messages: Sequence[bytes]) -> list[int]:
        """Send requests in one system call and return an errno for each."""
        first = self._next(len(messages))
        joined = bytearray()
        for index, message in enumerate(messages):
            length, kind = struct.unpack_from("=IH", message)
            assert length == len(message) and length % 4 == 0, message  # noqa: PT018
            # A last safeguard: a DELETE without a tuple would flush the whole table.
            assert kind != _CT_DELETE or is_delete_of_one(message), message
            assert kind != _EXP_DELETE or is_expect_delete_of_one(message), message
            offset = len(joined)
            joined += message
            struct.pack_into("=I", joined, offset + 8, first + index)
        self._send(joined)
        results = [0] * len(messages)
        for received in self._replies():
            for sequence, code in parse_errors(received):
                if 0 <= sequence - first < len(results):
                    results[sequence - first] = code
        return results

    def _send(self, message: bytes | bytearray) -> None:
        """Send a batch of ctnetlink requests to the kernel. Raises KernelError."""
        try:
            self._sock.send(message)
        except OSError as error:
            raise KernelError(
                error.errno or 0, "a batch of requests", "the conntrack socket"
            ) from error

    def _replies(self) -> Iterator[memoryview]:
        """Yield the queued replies until the socket is empty."""
        view = memoryview(self._buffer)
        while True:
            try:
                received = self._sock.recv_into(self._buffer)
            except BlockingIOError:
                return
            except OSError as error:
                raise KernelError(
                    error.errno or 0, "the answers to a batch", "the conntrack socket"
                ) from error
            yield view[:received]
