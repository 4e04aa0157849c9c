"""Decide which prefixes a gateway announces, and with which metric (ADR 0049). Pure.

Routers prefer the lowest metric, which BGP calls MED. A gateway that has lost power cannot
withdraw its routes, so its successor has to beat them: the metric falls as the epoch grows.
"""

from __future__ import annotations

import math
from collections.abc import Mapping

from hafw.base.human import epoch_counter, epoch_era
from hafw.config.model import ClusterConfig

ERAS, COUNTERS = 200_000, 10_000
"""The two parts of an epoch wrap at these numbers, so that every metric fits into 31 bits."""
STANDBY_METRIC = 2_100_000_000
"""The metric of a gateway that can only relay. It is worse than that of any epoch."""
LINGER_S = 2.0
"""How long a former holder keeps its metric. Until its successor's route has arrived, the routers
must not fall back on the stale route of a still earlier holder.
"""


def metric_of(*epochs: int) -> int:
    """Return a metric that falls whenever one of the epochs grows, except at a wrap."""
    steps = sum(epoch_era(epoch) * COUNTERS + epoch_counter(epoch) % COUNTERS for epoch in epochs)
    return ERAS * COUNTERS - steps % (ERAS * COUNTERS)


class AnnouncementPlanner:
    """The rules by which a gateway's announcements follow its roles and its fitness."""

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._node = node
        self._held: dict[int, tuple[int, float]] = {}
        """The latest term of each group that is held or lingers, and the time when it ends."""
        self.follow(config)

    def follow(self, config: ClusterConfig) -> None:
        """Use a configuration from now on."""
        self._own = {
            group.index: [str(prefix) for listed in group.announce.values() for prefix in listed]
            for group in config.groups.values()
            if self._node in group.order
        }
        shards = config.shards
        self._shards = [config.groups[name].index for name in shards.groups] if shards else []
        self._shared: list[str] = []
        if shards and self._own.keys() & self._shards:
            self._shared = [
                str(prefix) for listed in shards.announce.values() for prefix in listed
            ]

    def deadline(self) -> float:
        """Return when the result of `metrics` changes by itself."""
        return min((until for _, until in self._held.values()), default=math.inf)

    def metrics(
        self, terms: Mapping[int, int], epochs: Mapping[int, int], *, may_relay: bool, now: float
    ) -> dict[str, int]:
        """Return the metric of each prefix to announce. The mappings are keyed by group index.

        `terms` has 0 or nothing for a BACKUP. `may_relay` is True if the gateway should attract
        the packets of groups that it does not hold.
        """
        self._held = {
            index: (term, min(until, now + LINGER_S))
            for index, (term, until) in self._held.items()
            if now < until
        } | {index: (term, math.inf) for index, term in terms.items() if term}
        found: dict[str, int] = {}
        for index, prefixes in self._own.items():
            if index in self._held:
                found |= dict.fromkeys(prefixes, metric_of(self._held[index][0]))
            elif may_relay:
                found |= dict.fromkeys(prefixes, STANDBY_METRIC)
        if may_relay:
            # All live gateways arrive at the same sum, and a takeover leaves a dead one behind.
            shared = metric_of(*(epochs.get(index, 0) for index in self._shards))
            found |= dict.fromkeys(self._shared, shared)
        elif self._held.keys() & self._shards:
            found |= dict.fromkeys(self._shared, STANDBY_METRIC)  # Perhaps no gateway is fit.
        return found
