"""Run worker processes with a time limit. Shell.

hafwd leaves heavy or blocking work, such as device set-up and policy loads, to workers, so that
nothing can stall its API.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path

import msgspec

from hafw.config.inherited import cluster_memfd
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import INHERIT_ON_STDIN

OUTPUT_BYTES_MAX = 1 << 20
WORKER_OOM_SCORE = 500
"""A worker is killed first when memory runs out, because it can be run again."""


class WorkerResult(msgspec.Struct, frozen=True):
    """The output of a worker process, and an error message unless it exited with code 0."""

    stdout: bytes
    error: str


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
    """Set this thread's CPU affinity during the block, so that processes started in it inherit
    it.
    """
    mine = os.sched_getaffinity(0)
    try:
        os.sched_setaffinity(0, cpus)
        yield
    finally:
        os.sched_setaffinity(0, mine)


async def run_worker(
    command: Sequence[str],
    *,
    timeout_s: float,
    cpus: frozenset[int],
    cluster: ClusterConfig | None = None,
    task: bytes | None = None,
) -> WorkerResult:
    """Run a command to its end, and return its output and error without raising.

    The process is killed at the timeout, or if the caller is cancelled. If `cluster` is given, the
    process gets it on stdin and need not read cluster.yaml. Otherwise it gets `task` there.
    """
    name = command[-1] if len(command) < 3 else command[2]  # python -m MODULE ...
    stdin = os.open(os.devnull, os.O_RDONLY) if cluster is None else cluster_memfd(cluster)
    try:
        with temporary_affinity(cpus):
            process = await asyncio.create_subprocess_exec(
                *command,
                stdin=stdin if task is None else asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.PIPE,
                cwd="/",
                env=os.environ | (INHERIT_ON_STDIN if cluster else {}),
                limit=OUTPUT_BYTES_MAX,
            )
        set_oom_score(process.pid, WORKER_OOM_SCORE)
    except OSError as error:
        return WorkerResult(b"", f"{name} cannot be started: {error.strerror}")
    finally:
        os.close(stdin)
    try:
        async with asyncio.timeout(timeout_s):
            stdout, stderr = await process.communicate(task)
    except TimeoutError:
        return WorkerResult(b"", f"{name} did not end within {timeout_s:g} s and was killed")
    finally:
        if process.returncode is None:
            with suppress(ProcessLookupError):
                process.kill()
            await process.wait()
    if process.returncode == 0:
        return WorkerResult(stdout, "")
    return WorkerResult(stdout, _reason(stderr) or f"{name} ended with {process.returncode}")


def _reason(stderr: bytes) -> str:
    """Return the messages of all ``NAME: error: …`` lines in stderr, or else its last line."""
    lines = [line for line in stderr.decode(errors="replace").splitlines() if line.strip()]
    errors = [line.split(": error: ", 1)[1] for line in lines if ": error: " in line[:60]]
    return "; ".join(errors) if errors else (lines[-1].strip() if lines else "")
