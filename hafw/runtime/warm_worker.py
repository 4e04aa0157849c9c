"""Run workers as forks of one process that has imported them already (ADR 0006). Shell.

Most of a worker's time goes into its imports. `hafw.runtime.fork_server` pays for them once. It
starts on demand and ends when idle, so it costs nothing at rest.
"""

from __future__ import annotations

import asyncio
import json
import os
import socket
import subprocess
import sys
from collections.abc import Mapping, Sequence
from contextlib import ExitStack, suppress
from pathlib import Path

import hafw
from hafw.base.process.descendants import kill_tree
from hafw.base.process.runner import (
    KILLED_S_MAX,
    OUTPUT_BYTES_MAX,
    WORKER_OOM_SCORE,
    failure_reason,
    peek_exit_code,
    set_oom_score,
    temporary_affinity,
)
from hafw.runtime.component import Component
from hafw.runtime.worker import WorkerResult

IDLE_S = 600.0
"""How long the process stays after an operator's last command, for the next one."""
_RELEASE_FILE = Path(hafw.__file__).with_name("VERSION")
_READ_BYTES = 1 << 16


class WarmWorker(Component):
    """The component that owns the process.

    `modules` are those that it can run, each with those that it imports only inside functions. The
    process imports them for their first job, so that a cold start pays only for what it needs.
    """

    def __init__(self, modules: Mapping[str, Sequence[str]], cpus: frozenset[int]) -> None:
        self._modules = modules
        self._cpus = cpus
        self._process: subprocess.Popen[bytes] | None = None
        self._requests: socket.socket | None = None
        self._release: object = None
        self._jobs = 0
        self._timer: asyncio.TimerHandle | None = None
        """Runs while the process is wanted."""

    def expect_work(self) -> None:
        """Let the jobs of the next `IDLE_S` run warm."""
        if self._timer:
            self._timer.cancel()
        self._timer = asyncio.get_running_loop().call_later(IDLE_S, self._on_idle)

    def takes(self, command: Sequence[str]) -> bool:
        """Return True if work is expected, and a command is ``python -m`` with a known module."""
        is_module = list(command[:2]) == [sys.executable, "-m"]
        return self._timer is not None and is_module and command[2] in self._modules

    async def run_job(
        self, command: Sequence[str], *, timeout_s: float, task: bytes = b""
    ) -> WorkerResult:
        """Run a command that the process `takes`, as `hafw.runtime.worker.run_worker` would."""
        name = command[2]
        if self._jobs == 0 and not self._is_current():
            self._stop()
        self._jobs += 1
        try:
            async with asyncio.timeout(timeout_s):
                return await self._run(command[2:], task)
        except TimeoutError:
            return WorkerResult(b"", f"{name} did not end within {timeout_s:g} s and was killed")
        except OSError as error:
            return WorkerResult(b"", f"{name} cannot be started: {error.strerror}")
        finally:
            self._jobs -= 1
            if self._timer is None and self._jobs == 0:
                self._stop()

    def close(self) -> None:
        """End the process with its jobs."""
        self._stop()

    async def _run(self, argv: Sequence[str], task: bytes) -> WorkerResult:
        """Send one job, and wait for its end. Raises OSError."""
        requests = self._requests or self._start()
        with ExitStack() as resources:
            stdin = resources.enter_context(os.fdopen(os.memfd_create("hafw-input"), "w+b"))
            stderr = resources.enter_context(os.fdopen(os.memfd_create("hafw-errors"), "w+b"))
            stdin.write(task)
            stdin.seek(0)
            # With a socket as stdout, a load notices that hafwd has gone.
            output, stdout = map(resources.enter_context, socket.socketpair())
            ending, exit_code = map(resources.enter_context, socket.socketpair())
            output.setblocking(False)
            ending.setblocking(False)
            with stdout, exit_code:
                descriptors = [file.fileno() for file in (stdin, stdout, stderr, exit_code)]
                imports = [argv[0], *self._modules[argv[0]]]
                socket.send_fds(requests, [json.dumps([imports, argv]).encode()], descriptors)
            code, printed = await _until_ended(ending, output)
            if code is None:
                if requests is self._requests:
                    self._stop()
                return WorkerResult(b"", f"the process that runs {argv[0]} has ended")
            stderr.seek(0)
            reason = failure_reason(stderr.read(OUTPUT_BYTES_MAX)) if code else ""
        return WorkerResult(printed, reason or (f"{argv[0]} ended with {code}" if code else ""))

    def _start(self) -> socket.socket:
        """Start the process, and return the socket for its jobs. Raises OSError."""
        requests, given = socket.socketpair(type=socket.SOCK_SEQPACKET)
        self._release = _installed_release()
        with given, temporary_affinity(self._cpus):
            self._process = subprocess.Popen(
                [sys.executable, "-m", "hafw.runtime.fork_server"],
                stdin=given.fileno(),
                stdout=subprocess.DEVNULL,
                cwd="/",
                start_new_session=True,
            )
        set_oom_score(self._process.pid, WORKER_OOM_SCORE)
        requests.setblocking(False)
        self._requests = requests
        return requests

    def _is_current(self) -> bool:
        """Return True if the process runs, and no upgrade has replaced the code that it has."""
        if self._process is None or peek_exit_code(self._process.pid) is not None:
            return False
        return self._release == _installed_release()

    def _on_idle(self) -> None:
        """End the process now, or after its last job."""
        self._timer = None
        if self._jobs == 0:
            self._stop()

    def _stop(self) -> None:
        """Kill the process and its forks, if it runs."""
        if self._process and self._requests:
            kill_tree(self._process.pid)
            self._requests.close()
            with suppress(subprocess.TimeoutExpired):
                self._process.wait(KILLED_S_MAX)
        self._process = None
        self._requests = None


async def _until_ended(ending: socket.socket, output: socket.socket) -> tuple[int | None, bytes]:
    """Return a job's exit code, or None without one, and its output. Cancelling kills the job."""
    loop = asyncio.get_running_loop()
    reading = asyncio.create_task(_read_all(output))
    try:
        code = await loop.sock_recv(ending, _READ_BYTES)
    except asyncio.CancelledError:
        reading.cancel()
        ending.shutdown(socket.SHUT_WR)
        with suppress(OSError):  # The next job must not begin beside this one.
            await asyncio.wait_for(loop.sock_recv(ending, _READ_BYTES), KILLED_S_MAX)
        raise
    output.shutdown(socket.SHUT_RD)  # A daemon that the job has started may keep it open.
    return int(code) if code else None, await reading


async def _read_all(output: socket.socket) -> bytes:
    """Read a job's output to its end. A job that prints too much gets a broken pipe."""
    printed = bytearray()
    while chunk := await asyncio.get_running_loop().sock_recv(output, _READ_BYTES):
        printed += chunk
        if len(printed) > OUTPUT_BYTES_MAX:
            output.shutdown(socket.SHUT_RD)
    return bytes(printed)


def _installed_release() -> object:
    """Return a value that changes when hafw's package is replaced."""
    with suppress(OSError):
        status = _RELEASE_FILE.stat()
        return status.st_ino, status.st_ctime_ns
    return None
