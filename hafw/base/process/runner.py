"""Run a command to its end, with a time limit. Shell.

This is the only runner of short commands. It never raises for a command that cannot be started,
hangs or prints without end. A command that times out, or whose caller is cancelled, is killed with
its descendants.
"""

from __future__ import annotations

import os
import select
import subprocess
import time
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, closing, contextmanager, nullcontext, suppress
from pathlib import Path
from typing import NamedTuple

from hafw.base.process.descendants import kill_tree

OUTPUT_BYTES_MAX = 256 << 20
WORKER_OOM_SCORE = 500
"""A worker is killed first when memory runs out, because it can be run again."""
KILLED_S_MAX = 10.0
"""The longest wait for a killed process, which may be stuck in the kernel."""
_READ_BYTES = 1 << 16


class ProcessSpec(NamedTuple):
    """A command line, and the conditions under which it runs."""

    argv: Sequence[str]
    timeout_s: float
    stdin: bytes = b""
    environment: Mapping[str, str] | None = None
    """The whole environment; None for this process's."""
    directory: str | None = None
    cpus: frozenset[int] | None = None
    output_bytes_max: int = OUTPUT_BYTES_MAX
    own_session: bool = False
    """If True, the command has no terminal, and its background processes end with it."""

    @property
    def name(self) -> str:
        """The program, or the module of ``python -m MODULE``."""
        return self.argv[2] if list(self.argv[1:2]) == ["-m"] else self.argv[0]


class ProcessResult(NamedTuple):
    """How a command has ended. It has output only if it has ended by itself."""

    code: int | None = None
    """The exit code or the negated signal; None if it has not started or had to be killed."""
    stdout: bytes = b""
    stderr: bytes = b""
    error: str = ""
    """One sentence on why the command has failed. It is empty for exit code 0 only."""
    timed_out: bool = False
    start_error: OSError | None = None

    @property
    def text(self) -> str:
        """The standard output as text."""
        return self.stdout.decode(errors="replace")

    @property
    def error_output(self) -> str:
        """All that a failed command has written to stderr, or else `error`."""
        return self.error and (self.stderr.decode(errors="replace").strip() or self.error)


def run_process(spec: ProcessSpec) -> ProcessResult:
    """Run a command, and block until it has ended."""
    try:
        child = _Child(spec)
    except OSError as error:
        return _not_started(spec, error)
    with closing(child):
        try:
            while (result := child.poll()) is None:
                child.events.poll(child.left_s)
            return result
        finally:
            if child.kill():
                child.events.poll(KILLED_S_MAX)


async def run_process_async(spec: ProcessSpec) -> ProcessResult:
    """Run a command without blocking the event loop."""
    try:
        child = _Child(spec)
    except OSError as error:
        return _not_started(spec, error)
    with closing(child):
        try:
            while (result := child.poll()) is None:
                await _until_readable(child.events.fileno(), child.left_s)
            return result
        finally:
            if child.kill():
                await _until_readable(child.events.fileno(), KILLED_S_MAX)


def set_oom_score(pid: int, *scores: int) -> None:
    """Set a process's oom_score_adj to the first of `scores` that is permitted.

    Lowering a score needs CAP_SYS_RESOURCE (proc_pid_oom_score_adj(5)).
    """
    for score in scores:
        with suppress(OSError):
            Path(f"/proc/{pid}/oom_score_adj").write_text(str(score))
            return


@contextmanager
def temporary_affinity(cpus: frozenset[int]) -> Iterator[None]:
    """Set this thread's CPUs during the block, so that processes started in it inherit them.

    The block must not await, or another task would take these CPUs for the thread's own.
    """
    own = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, cpus)
        yield
    finally:
        with suppress(OSError):  # If those CPUs have gone offline, the kernel chooses others.
            os.sched_setaffinity(0, own)


def peek_exit_code(pid: int) -> int | None:
    """Return a child's exit code or negated signal without reaping it; None while it runs."""
    status = os.waitid(os.P_PID, pid, os.WEXITED | os.WNOHANG | os.WNOWAIT)
    if status is None:
        return None
    return status.si_status if status.si_code == os.CLD_EXITED else -status.si_status


class _Child:
    """A started command. `events` is readable when it has output or has ended. Raises OSError."""

    def __init__(self, spec: ProcessSpec) -> None:
        self._spec = spec
        self._code: int | None = None
        self._outputs: dict[int, bytearray] = {}
        self._open_pipes: set[int] = set()
        with ExitStack() as resources:
            self.events = resources.enter_context(select.epoll())
            self._process = _spawn(spec)
            resources.callback(self._process.kill)  # This reaps a process that has ended.
            for pipe in (self._process.stdout, self._process.stderr):
                assert pipe is not None
                resources.enter_context(pipe)
                self.events.register(pipe, select.EPOLLIN)
                self._outputs[pipe.fileno()] = bytearray()
                self._open_pipes.add(pipe.fileno())
            pidfd = os.pidfd_open(self._process.pid)
            resources.callback(os.close, pidfd)
            self.events.register(pidfd, select.EPOLLIN)
            self._resources = resources.pop_all()
        set_oom_score(self._process.pid, WORKER_OOM_SCORE)
        self._deadline = time.monotonic() + spec.timeout_s

    @property
    def left_s(self) -> float:
        """The time until the command times out."""
        return max(0.0, self._deadline - time.monotonic())

    def poll(self) -> ProcessResult | None:
        """Read the available output, and return the result once there is one.

        The command's exit counts, and not the end of its pipes, which a daemon may keep open.
        """
        spec = self._spec
        try:
            self._code = peek_exit_code(self._process.pid)
        except ChildProcessError:  # This process was started with SIGCHLD ignored.
            self._code = self._process.poll()
        while self._read():
            if sum(map(len, self._outputs.values())) > spec.output_bytes_max:
                return ProcessResult(error=f"{spec.name} printed too much and was killed")
            if self._code is None:
                break
        if self._code is not None:
            stdout, stderr = map(bytes, self._outputs.values())
            error = ""
            if self._code:
                error = failure_reason(stderr) or f"{spec.name} ended with {self._code}"
            return ProcessResult(self._code, stdout, stderr, error)
        if not self.left_s:
            error = f"{spec.name} did not end within {spec.timeout_s:g} s and was killed"
            return ProcessResult(error=error, timed_out=True)
        return None

    def kill(self) -> bool:
        """Kill what has to end. Return True if `events` has yet to report the command's exit."""
        if self._code is None or self._spec.own_session:
            kill_tree(self._process.pid)
        while self._open_pipes:
            self.events.unregister(self._open_pipes.pop())
        return self._code is None

    def close(self) -> None:
        """Reap the process, and close its descriptors."""
        self._resources.close()

    def _read(self) -> bool:
        """Read once from each pipe that is ready, and return True if any was."""
        ready = [fd for fd, _ in self.events.poll(0) if fd in self._open_pipes]
        for fd in ready:
            if chunk := os.read(fd, _READ_BYTES):
                self._outputs[fd] += chunk
            else:
                self.events.unregister(fd)
                self._open_pipes.remove(fd)
        return bool(ready)


def _spawn(spec: ProcessSpec) -> subprocess.Popen[bytes]:
    """Start a command. Its input is a file in memory, so writing that never blocks."""
    with open(os.memfd_create("hafw-input"), "w+b") as stdin:
        stdin.write(spec.stdin)
        stdin.flush()
        stdin.seek(0)
        with temporary_affinity(spec.cpus) if spec.cpus else nullcontext():
            return subprocess.Popen(
                spec.argv,
                stdin=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.PIPE,
                cwd=spec.directory,
                env=spec.environment,
                start_new_session=spec.own_session,
            )


async def _until_readable(fd: int, timeout_s: float) -> None:
    """Wait until a descriptor is readable, or the time is over."""
    import asyncio  # hafwctl and hafw-roled start faster without it.

    loop = asyncio.get_running_loop()
    is_due = asyncio.Event()
    loop.add_reader(fd, is_due.set)
    timer = loop.call_later(timeout_s, is_due.set)
    try:
        await is_due.wait()
    finally:
        timer.cancel()
        loop.remove_reader(fd)


def _not_started(spec: ProcessSpec, error: OSError) -> ProcessResult:
    """Return the result of a command that could not be started."""
    reason = f"{spec.name} cannot be started: {error.strerror}"
    return ProcessResult(error=reason, start_error=error)


def failure_reason(stderr: bytes) -> str:
    """Return the messages of all ``NAME: error: …`` lines in stderr, or else its last line."""
    lines = [line for line in stderr.decode(errors="replace").splitlines() if line.strip()]
    errors = [line.split(": error: ", 1)[1] for line in lines if ": error: " in line[:60]]
    return "; ".join(errors) if errors else (lines[-1].strip() if lines else "")
