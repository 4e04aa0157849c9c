"""Timeouts that stretch when the machine is busy.

Twelve daemons that start next to a compiler take three times as long, although nothing is wrong. A
timeout here therefore counts only the time in which a CPU is idle. Pending work keeps the CPUs
busy, so anything that has not happened after that much idle time will not happen.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hafw.base.errors import StateError

if TYPE_CHECKING:
    import subprocess


WAIT_S_MAX = 300.0
"""The upper limit of any wait, for a machine whose CPUs are never idle."""
COMMAND_POLL_S = 0.5
POLL_S = 0.002


class IdleTimeout:
    """A timeout that expires after `bound_s` of both real and idle CPU time, or after `most_s`."""

    def __init__(self, bound_s: float, most_s: float = WAIT_S_MAX) -> None:
        self._bound_s = bound_s
        self._most_s = most_s
        self._began = time.monotonic()
        self._idle_s = idle_cpu_seconds()

    @property
    def waited_s(self) -> float:
        """The seconds elapsed since the timeout started."""
        return time.monotonic() - self._began

    @property
    def is_over(self) -> bool:
        """True once the timeout has expired."""
        waited_s = self.waited_s
        if waited_s <= self._bound_s:
            return False
        return waited_s > self._most_s or idle_cpu_seconds() - self._idle_s > self._bound_s


def wait_until(
    bound_s: float,
    claim: Callable[[], bool],
    *,
    poll_s: float = POLL_S,
    most_s: float = WAIT_S_MAX,
) -> bool:
    """Poll `claim` until it returns True. Return False if the idle-time timeout expires first."""
    patience = IdleTimeout(bound_s, most_s)
    while not claim():
        if patience.is_over:
            return False
        time.sleep(poll_s)
    return True


def wait_for_one(
    bound_s: float, find: Callable[[], list[str]], what: str, poll_s: float = POLL_S
) -> str:
    """Poll until `find` returns exactly one node, and return that node.

    Raises StateError at the timeout. Its text is `what`, followed by the nodes that were found.
    """
    timeout = IdleTimeout(bound_s)
    while len(nodes := find()) != 1:
        if timeout.is_over:
            raise StateError(f"{what} {', '.join(nodes) or 'no node'}")
        time.sleep(poll_s)
    return nodes[0]


def run_with_idle_timeout(
    argv: Sequence[str], bound_s: float, *, stdin: str = "", **popen: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command and capture its output. Kill it and raise StateError on an idle-time
    timeout.
    """
    import subprocess
    import tempfile  # Imported late, because most callers only wait.

    popen = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | popen
    patience = IdleTimeout(bound_s)
    with tempfile.TemporaryFile("w+") as source:
        source.write(stdin)
        source.seek(0)
        process = subprocess.Popen(argv, stdin=source, text=True, **popen)
    with process:
        while True:
            try:
                stdout, stderr = process.communicate(timeout=COMMAND_POLL_S)
            except subprocess.TimeoutExpired:
                if patience.is_over:
                    process.kill()
                    raise StateError(
                        f"{' '.join(argv[:4])} did not end in {patience.waited_s:.0f} s"
                    ) from None
            else:
                return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)


def idle_cpu_seconds() -> float:
    """Return the seconds since boot in which a CPU was idle or did work of low priority.

    Such work yields to the lab, so it explains no delay.
    """
    with Path("/proc/stat").open() as file:
        _name, _user, nice, _system, idle, *_others = file.readline().split()
    return (int(nice) + int(idle)) / os.sysconf("SC_CLK_TCK")
