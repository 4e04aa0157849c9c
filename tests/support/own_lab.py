"""A private lab for one test: the default lab with extra lines in its cluster.yaml."""

from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import hafw.lab
from hafw.lab.lab import Lab

FOLDER = Path(hafw.lab.__file__).parent
READY_S = 60.0
STARTING_TIMERS = {"heartbeat_ms": 20, "lease_ms": 100}
"""The timers with which a default cluster starts, for tests in which they must not change."""
TOLERANT_TIMERS = {"heartbeat_ms": 50, "lease_ms": 250}
"""The timers for tests whose bounds are multiples of the lease.

A kernel without preemption can hold both CPUs for most of the default lease, for example while it
compacts memory. Such a pause excuses only one missed time bound.
"""


@contextmanager
def own_lab(
    folder: Path,
    more: str,
    policy: str | None = None,
    cluster: str | None = None,
    without: frozenset[str] = frozenset(),
) -> Iterator[Lab]:
    """Yield a ready lab, and remove it afterwards.

    `more` is appended to cluster.yaml, whose last lines belong to the group `main`.
    """
    file = folder / "cluster.yaml"
    cluster = cluster or (FOLDER / "cluster.yaml").read_text()
    file.write_text(f"{cluster.rstrip()}\n{more}\n")
    rules = (FOLDER / "policy.yaml").read_text() if policy is None else policy
    file.with_name("policy.yaml").write_text(rules)
    lab = Lab(file)
    lab.up(without=without)
    try:
        lab.wait_ready(READY_S)
        yield lab
    finally:
        lab.down()
