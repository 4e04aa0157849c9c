"""How many flows each gateway should have: by weights and by load. Pure."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable, Mapping

LOAD_EASY = 0.6
"""Up to this load a node has its whole weight."""
WEIGHT_LEFT_MIN = 0.5
"""At full load it has this part of it: load never empties a node."""
LOAD_SAMPLES = 10
"""A load is about the mean of so many, one a second."""
FULL_SAMPLES, CALM_SAMPLES = 3, 60
"""A share is halved when a link was full in three seconds, with shorter pauses between them than
that. It is doubled again after a minute without any."""
HALVINGS_MAX = 4
"""The last of them takes all flows back."""


def shares(weights: Mapping[int, int], loads: Mapping[int, float]) -> dict[int, float]:
    """Of the nodes that `loads` names. Empty if none of them has a weight."""
    eased = {}
    for node, load in loads.items():
        strain = max(0.0, load - LOAD_EASY) / (1 - LOAD_EASY)
        eased[node] = weights.get(node, 0) * (1 - strain * (1 - WEIGHT_LEFT_MIN))
    total = sum(eased.values())
    return {node: weight / total for node, weight in eased.items() if weight}


def quotas(parts: Mapping[int, float], flows: int) -> dict[int, int]:
    """Whole numbers whose sum is `flows`: the largest remainders get what is left."""
    whole = {node: int(part * flows) for node, part in parts.items()}
    by_remainder = sorted(parts, key=lambda node: (whole[node] - parts[node] * flows, node))
    for node in by_remainder[: flows - sum(whole.values())]:
        whole[node] += 1
    return whole


class LinkRoom:
    """The part of an owner's share that its links have room for."""

    def __init__(self) -> None:
        self.link = ""
        """The link that was full last."""
        self._halvings = self._full = self._calm = 0

    @property
    def part(self) -> float:
        return 0.0 if self._halvings == HALVINGS_MAX else 0.5**self._halvings

    def sample(self, full_link: str) -> None:
        """Take one second's result: the name of a link that is full, or an empty string."""
        self._calm = 0 if full_link else self._calm + 1
        # An overloaded link also loses probes, and then carries nothing for a second or two.
        self._full = 0 if self._calm >= FULL_SAMPLES else self._full + bool(full_link)
        if self._full >= FULL_SAMPLES:
            self._full, self.link = 0, full_link
            self._halvings = min(self._halvings + 1, HALVINGS_MAX)
        elif self._calm >= CALM_SAMPLES:
            self._calm, self._halvings = 0, max(self._halvings - 1, 0)


class Load:
    """The part of a CPU's time that goes into interrupts, where packets are forwarded."""

    def __init__(self) -> None:
        self.value = 0.0
        self._last: tuple[int, int] | None = None

    def sample(self, line: str) -> None:
        """Take a line of /proc/stat: user, nice, system, idle, iowait, irq, softirq, steal."""
        ticks = [int(word) for word in line.split()[1:9]]
        busy, total = ticks[5] + ticks[6], sum(ticks)
        if self._last is not None and total > self._last[1]:
            part = (busy - self._last[0]) / (total - self._last[1])
            self.value += (min(max(part, 0.0), 1.0) - self.value) / LOAD_SAMPLES
        self._last = busy, total


class BusiestCpu:
    """The highest `Load` of the machine's CPUs: one saturated CPU already drops packets."""

    def __init__(self) -> None:
        self.value = 0.0
        self._loads: defaultdict[str, Load] = defaultdict(Load)

    def sample(self, lines: Iterable[str]) -> None:
        """Take the lines of /proc/stat. A CPU that is offline has no line and does not count."""
        values = []
        for line in lines:
            name = line.partition(" ")[0]
            if not name.startswith("cpu"):
                break
            if name != "cpu":
                self._loads[name].sample(line)
                values.append(self._loads[name].value)
        self.value = max(values, default=0.0)
