"""Run worker processes with a time limit. Shell.

hafwd leaves heavy or blocking work, such as device set-up and policy loads, to workers, so that
nothing can stall its API.
"""

from __future__ import annotations

import os
from collections.abc import Sequence

import msgspec

from hafw.base.process.runner import ProcessSpec, run_process_async
from hafw.config.inherited import encode_cluster
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import INHERIT_ON_STDIN


class WorkerResult(msgspec.Struct, frozen=True):
    """The output of a worker process, and an error message unless it exited with code 0."""

    stdout: bytes
    error: str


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
    spec = ProcessSpec(
        command,
        timeout_s,
        stdin=encode_cluster(cluster) if cluster else task or b"",
        environment=os.environ | (INHERIT_ON_STDIN if cluster else {}),
        directory="/",
        cpus=cpus,
    )
    result = await run_process_async(spec)
    return WorkerResult(result.stdout, result.error)
