"""Start the worker process of a classifier. Shell.

hafw-classd starts workers to classify packets. The policy worker starts them once before a policy
is loaded, so that code which cannot start is refused.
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

from hafw.base.errors import RefusedError
from hafw.classifier.protocol import READY, ClassifierSpec

START_S_MAX = 30.0
END_S_MAX = 5.0
ENDED = "its process ended"


class ClassifierProcess:
    """A child process that runs one classifier, and the socket to it.

    The output of a `quiet` worker is discarded. Raises OSError if the process cannot be created.
    """

    def __init__(self, order: ClassifierSpec, *, quiet: bool = False) -> None:
        self.order = order
        self.socket, child_socket = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self.socket.setblocking(False)
        output = subprocess.DEVNULL if quiet else None
        with child_socket, open(os.memfd_create("order"), "w+b") as given:
            given.write(msgspec.json.encode(order))
            given.seek(0)
            self._process = subprocess.Popen(
                [sys.executable, "-u", "-m", "hafw.classifier.worker", str(child_socket.fileno())],
                stdin=given,
                stdout=output,
                stderr=output,
                pass_fds=[child_socket.fileno()],
                process_group=0,
            )

    def receive(self) -> tuple[bytes, bytes]:
        """Return the type byte and body of the worker's next message; both are empty if it has
        ended.
        """
        data = b""
        with suppress(OSError):
            data = self.socket.recv(1024)
        return data[:1], data[1:]

    def start_error(self) -> str:
        """Read the worker's first message, and return why it did not start, or "" if it is
        ready.
        """
        kind, rest = self.receive()
        return "" if kind == READY else printable(rest) or ENDED

    def kill(self, wait_s: float = 0.005) -> None:
        """Kill the worker's process group and close its socket.

        By default it hardly waits for the worker to end, because packets may be queued.
        """
        with suppress(ProcessLookupError):
            os.killpg(self._process.pid, signal.SIGKILL)
        self.socket.close()
        with suppress(subprocess.TimeoutExpired):  # Else the next Popen reaps it.
            self._process.wait(wait_s)


def printable(said: bytes) -> str:
    """Decode a worker's message with control characters replaced, so that it is safe on a
    terminal.
    """
    return "".join(c if c.isprintable() else "?" for c in said.decode(errors="replace"))


def check_startup(orders: Sequence[ClassifierSpec], timeout_s: float = START_S_MAX) -> None:
    """Start the classifiers in parallel and stop them again; raise RefusedError if one does not
    start.
    """
    deadline = time.monotonic() + timeout_s
    with ExitStack() as stack:
        starting: dict[socket.socket, ClassifierProcess] = {}
        for order in orders:
            try:
                worker = ClassifierProcess(order, quiet=True)
            except OSError as error:
                raise _refusal(order, str(error)) from None
            stack.callback(worker.kill, END_S_MAX)
            starting[worker.socket] = worker
        while starting:
            ready = select.select(starting, [], [], max(0.0, deadline - time.monotonic()))[0]
            if not ready:
                late = next(iter(starting.values()))
                raise _refusal(late.order, f"it was not ready within {timeout_s:g} s")
            for worker in map(starting.pop, ready):
                if why := worker.start_error():
                    raise _refusal(worker.order, why)


def _refusal(order: ClassifierSpec, why: str) -> RefusedError:
    """Return the error for a classifier that cannot start."""
    return RefusedError(f"classifier {order.name} cannot start: {why}")
