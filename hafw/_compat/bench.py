"""Adapters for the released functions of the benchmarks."""

from __future__ import annotations

from contextlib import AbstractContextManager
from pathlib import Path

from hafw.errors import StateError
from hafw.lab.bench.harness import Progress
from hafw.lab.bench.systems import (
    FailoverCluster,
    Keepalived,
    SystemSpec,
    find_program,
    running_cluster,
)


def find_conntrackd() -> Path | None:
    """Return the path of the conntrackd program, or None if it is missing."""
    try:
        return find_program("conntrackd")
    except StateError:
        return None


def running(
    spec: SystemSpec, say: Progress, rival: type[Keepalived] = Keepalived
) -> AbstractContextManager[FailoverCluster]:
    """Return a context manager for a new lab that runs one failover system."""
    return running_cluster(spec, say, rival)
