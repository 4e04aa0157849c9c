"""How long to wait for what a slow or busy machine only delays. Shell.

A fixed time judges the machine: twelve daemons that start beside a compiler need three times as
long, and nothing is wrong. So a bound counts here only while a CPU has nothing to do. Work that
is still to come keeps the CPUs busy, and what has not come after so much idleness never will.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

from hafw.errors import StateError

if TYPE_CHECKING:
    import subprocess


WAIT_S_MAX = 300.0
"""Where no CPU is ever idle: the end of any patience."""
LOOK_S = 0.5
POLL_S = 0.002


class Patience:
    """Over when `bound_s` have passed, and as much idle time of a CPU, or after `most_s`."""

    def __init__(self, bound_s: float, most_s: float = WAIT_S_MAX) -> None:
        self._bound_s, self._most_s = bound_s, most_s
        self._began = time.monotonic()
        self._idle_s = _idle_s()

    @property
    def waited_s(self) -> float:
        return time.monotonic() - self._began

    @property
    def is_over(self) -> bool:
        waited_s = self.waited_s
        if waited_s <= self._bound_s:
            return False
        return waited_s > self._most_s or _idle_s() - self._idle_s > self._bound_s


def wait_until(
    bound_s: float,
    claim: Callable[[], bool],
    *,
    poll_s: float = POLL_S,
    most_s: float = WAIT_S_MAX,
) -> bool:
    """Poll a claim until it holds; False when patience is over."""
    patience = Patience(bound_s, most_s)
    while not claim():
        if patience.is_over:
            return False
        time.sleep(poll_s)
    return True


def run_patiently(
    argv: Sequence[str], bound_s: float, *, stdin: str = "", **popen: Any
) -> subprocess.CompletedProcess[str]:
    """Run a command to its end. Raises StateError, and kills it, when patience is over."""
    import subprocess
    import tempfile  # Who only waits needs neither.

    popen = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE} | popen
    patience = Patience(bound_s)
    with tempfile.TemporaryFile("w+") as source:
        source.write(stdin)
        source.seek(0)
        process = subprocess.Popen(argv, stdin=source, text=True, **popen)
    with process:
        while True:
            try:
                stdout, stderr = process.communicate(timeout=LOOK_S)
            except subprocess.TimeoutExpired:
                if patience.is_over:
                    process.kill()
                    raise StateError(
                        f"{' '.join(argv[:4])} did not end in {patience.waited_s:.0f} s"
                    ) from None
            else:
                return subprocess.CompletedProcess(argv, process.returncode, stdout, stderr)


def _idle_s() -> float:
    """Of all CPUs since the machine started: proc_stat(5), the fourth number of the first line."""
    with Path("/proc/stat").open() as file:
        return int(file.readline().split()[4]) / os.sysconf("SC_CLK_TCK")
