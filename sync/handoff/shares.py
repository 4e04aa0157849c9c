"""Computes how many flows each gateway should have, from weights and load. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

LOAD_THRESHOLD = 0.6
"""The CPU load up to which a node keeps its full weight."""
WEIGHT_LEFT_MIN = 0.5
"""The fraction of its weight that a node keeps at full load. Load never empties a node."""
LOAD_SAMPLES = 10
"""The number of samples, one a second, over which the load is smoothed."""
FULL_SAMPLES, CALM_SAMPLES = 3, 60
"""A share is halved after a link was full in three seconds that are less than three seconds apart.
It is doubled again after a minute without congestion.
"""
HALVINGS_MAX = 4
"""The number of halvings at which all flows are taken back."""


def shares(weights: Mapping[int, int], loads: Mapping[int, float]) -> dict[int, float]:
    """Return the fraction of flows for each node in `loads`: its weight, reduced under high load.

    The result is empty if none of the nodes has a weight.
    """
    eased = {}
    for node, load in loads.items():
        strain = max(0.0, load - LOAD_THRESHOLD) / (1 - LOAD_THRESHOLD)
        eased[node] = weights.get(node, 0) * (1 - strain * (1 - WEIGHT_LEFT_MIN))
    total = sum(eased.values())
    return {node: weight / total for node, weight in eased.items() if weight}


def quotas(parts: Mapping[int, float], flows: int) -> dict[int, int]:
    """Divide `flows` among the nodes in proportion to `parts`, by the largest remainder method."""
    whole = {node: int(part * flows) for node, part in parts.items()}
    by_remainder = sorted(parts, key=lambda node: (whole[node] - parts[node] * flows, node))
    for node in by_remainder[: flows - sum(whole.values())]:
        whole[node] += 1
    return whole


class CongestionBackoff:
    """A back-off that reduces an owner's share of flows while its links are congested."""

    def __init__(self) -> None:
        self.link = ""
        """The link that was full last."""
        self._halvings = self._full = self._calm = 0

    @property
    def part(self) -> float:
        """The fraction of its share that the owner gets, from 0 to 1."""
        return 0.0 if self._halvings == HALVINGS_MAX else 0.5**self._halvings

    def sample(self, full_link: str) -> None:
        """Take one second's result: the name of a link that is full, or an empty string."""
        self._calm = 0 if full_link else self._calm + 1
        # An overloaded link also loses probes, and then carries nothing for a second or two.
        self._full = 0 if self._calm >= FULL_SAMPLES else self._full + bool(full_link)
        if self._full >= FULL_SAMPLES:
            self._full = 0
            self.link = full_link
            self._halvings = min(self._halvings + 1, HALVINGS_MAX)
        elif self._calm >= CALM_SAMPLES:
            self._calm = 0
            self._halvings = max(self._halvings - 1, 0)


class CpuInterruptLoad:
    """The smoothed fraction of one CPU's time spent in interrupts, where packets are forwarded."""

    def __init__(self) -> None:
        self.value = 0.0
        self._last: tuple[int, int] | None = None

    def sample(self, line: str) -> None:
        """Update the load from the CPU's line of /proc/stat.

        The columns are user, nice, system, idle, iowait, irq, softirq and steal.
        """
        ticks = [int(word) for word in line.split()[1:9]]
        busy = ticks[5] + ticks[6]
        total = sum(ticks)
        if self._last is not None and total > self._last[1]:
            part = (busy - self._last[0]) / (total - self._last[1])
            self.value += (min(max(part, 0.0), 1.0) - self.value) / LOAD_SAMPLES
        self._last = busy, total


class BusiestCpu:
    """The highest interrupt load among the CPUs. One saturated CPU is enough to drop packets."""

    def __init__(self) -> None:
        self.value = 0.0
        self._loads: defaultdict[str, CpuInterruptLoad] = defaultdict(CpuInterruptLoad)

    def sample(self, lines: Iterable[str]) -> None:
        """Update the load from the lines of /proc/stat. An offline CPU has no line and is
        ignored.
        """
        values = []
        for line in lines:
            name = line.partition(" ")[0]
            if not name.startswith("cpu"):
                break
            if name != "cpu":
                self._loads[name].sample(line)
                values.append(self._loads[name].value)
        self.value = max(values, default=0.0)
