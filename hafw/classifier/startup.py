"""Start the worker process of a classifier. Shell.

hafw-classd starts workers to judge packets. The policy worker starts them once before a policy is
loaded, so that code which cannot start is refused.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import ExitStack, suppress

import msgspec

from hafw.classifier.terms import READY, Order
from hafw.errors import RefusedError

START_S_MAX = 30.0
ENDED = "its process ended"


class Worker:
    """A process that runs one classifier. Raises OSError if it cannot be created.

    What a `quiet` worker prints is discarded.
    """

    def __init__(self, order: Order, *, quiet: bool = False) -> None:
        self.order = order
        self.socket, its = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.socket.setblocking(False)
        output = subprocess.DEVNULL if quiet else None
        with its, open(os.memfd_create("order"), "w+b") as given:
            given.write(msgspec.json.encode(order))
            given.seek(0)
            self._process = subprocess.Popen(
                [sys.executable, "-u", "-m", "hafw.classifier.worker", str(its.fileno())],
                stdin=given,
                stdout=output,
                stderr=output,
                pass_fds=[its.fileno()],
                process_group=0,
            )

    def hear(self) -> tuple[bytes, bytes]:
        """Return the kind of its next message and the rest; both are empty if it has ended."""
        said = b""
        with suppress(OSError):
            said = self.socket.recv(1024)
        return said[:1], said[1:]

    def start_error(self) -> str:
        """Read its first message, and return why it did not start; empty if it is ready."""
        kind, rest = self.hear()
        return "" if kind == READY else printable(rest) or ENDED

    def kill(self) -> None:
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self.socket.close()
        with suppress(subprocess.TimeoutExpired):  # Else the next Popen reaps it.
            self._process.wait(0.005)


def printable(said: bytes) -> str:
    """Replace control characters: an exception may quote a packet, and alarms reach terminals."""
    return "".join(c if c.isprintable() else "?" for c in said.decode(errors="replace"))


def check_startup(orders: Sequence[Order], timeout_s: float = START_S_MAX) -> None:
    """Start the classifiers side by side and stop them again. Raises RefusedError with the cause
    if one of them does not become ready."""
    deadline = time.monotonic() + timeout_s
    with ExitStack() as stack:
        starting: dict[socket.socket, Worker] = {}
        for order in orders:
            try:
                worker = Worker(order, quiet=True)
            except OSError as error:
                raise _refusal(order, str(error)) from None
            stack.callback(worker.kill)
            starting[worker.socket] = worker
        while starting:
            ready = select.select(starting, [], [], max(0.0, deadline - time.monotonic()))[0]
            if not ready:
                late = next(iter(starting.values()))
                raise _refusal(late.order, f"it was not ready within {timeout_s:g} s")
            for worker in map(starting.pop, ready):
                if why := worker.start_error():
                    raise _refusal(worker.order, why)


def _refusal(order: Order, why: str) -> RefusedError:
    return RefusedError(f"classifier {order.name} cannot start: {why}")
