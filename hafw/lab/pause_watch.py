"""Start the pause sampler (`hafw.lab.pause_sampler`), and ask it whether a CPU has stalled."""

from __future__ import annotations

from hafw.base.errors import StateError
from hafw.config.cpus import usable_cpus
from hafw.lab.probes.process import LineProcess, spawn_here

ASK_S = 10.0


class PauseWatch:
    """The handle on a running pause sampler. Close it after use."""

    def __init__(self, lease_ms: int) -> None:
        self._shortest_ms = lease_ms / 2
        cpus = [str(cpu) for cpu in usable_cpus()]
        self.sampler = LineProcess(spawn_here, "", "hafw.lab.pause_sampler", *cpus)
        self.take_ms()  # The first answer shows that the sampler runs.

    def take_ms(self) -> int:
        """Return the longest pause since the last call, or 0 if it was under half a lease.

        A sampler that has ended, for example for lack of real-time priority, excuses nothing.
        """
        try:
            longest_ms = int(self.sampler.ask(b"", timeout_s=ASK_S))
        except StateError:
            return 0
        return longest_ms if longest_ms >= self._shortest_ms else 0

    def close(self) -> None:
        """Stop the sampler."""
        self.sampler.close()
