"""Notice from the relay's counters that routers have not followed a group (ADR 0066)."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass

from hafw.attraction.observed import Observation
from hafw.conditions import Condition, hafwd
from hafw.config.model import ClusterConfig
from hafw.node.runtime.component import Component, LeasedPolled, NodeEvent

ARRIVED_POLLS = 2
"""The polls without a relayed packet after which the routers count as having followed."""
PAUSE_POLLS = 5
"""The polls without a relayed packet that end a period of relaying."""
WARNING_POLLS = 20
"""The length of such a period from which it is reported."""


@dataclass(slots=True)
class _Relaying:
    """What this gateway has recently relayed for one group on one segment."""

    holder: str = ""
    packets: int = 0
    idle_polls: int = PAUSE_POLLS
    polls: int = 0


class RelayedTraffic(Component):
    """The component that reports traffic which should go to the holder, but still arrives here.

    Relaying is normal with shards and with routes that hafw does not announce. It then counts
    only if the relay to the holder is blocked.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        sent: Callable[[], Mapping[tuple[int, str], int]],
        is_blocked: Callable[[str], bool],
    ) -> None:
        self._config = config
        self._node = node
        self._sent = sent
        self._is_blocked = is_blocked
        groups = {name: group for name, group in config.groups.items() if node in group.order}
        self._names = {group.index: name for name, group in groups.items()}
        self._relaying = {
            (group.index, segment): _Relaying()
            for group in groups.values()
            for segment in config.routed_segments_of(group)
        }
        self._announced = {
            (group.index, segment)
            for name, group in groups.items()
            for segment in group.announce
            if not (config.shards and name in config.shards.groups)
        }
        self._is_accepted = any(
            entry.warning == hafwd.STILL_RELAYING.code and node in (entry.nodes or [node])
            for entry in config.acknowledged
        )

    def on_event(self, event: NodeEvent) -> None:
        """Read the counters on every tick."""
        if not (self._relaying and isinstance(event, LeasedPolled) and event.status):
            return
        holders = {
            group.group: self._config.node_name(group.holder_id)
            for group in event.status.groups
            if group.holder_id
        }
        sent = self._sent()
        for (index, segment), relaying in self._relaying.items():
            holder = holders.get(index, "")
            packets = sent.get((index, segment), 0)
            has_left = relaying.holder == self._node != holder
            is_busy = has_left or packets != relaying.packets
            relaying.idle_polls = 0 if is_busy else relaying.idle_polls + 1
            continues = holder == relaying.holder and relaying.idle_polls < PAUSE_POLLS
            relaying.polls = relaying.polls + 1 if holder and continues else 0
            relaying.holder = holder
            relaying.packets = packets

    def conditions(self) -> list[Condition]:
        """Return a warning for each segment whose routers ignore the holder's announcement."""
        return [
            hafwd.STILL_RELAYING(group=self._names[index], segment=segment, peer=relaying.holder)
            for (index, segment), relaying in self._relaying.items()
            if (index, segment) in self._announced and relaying.polls >= WARNING_POLLS
        ]

    def observations(self) -> list[Observation]:
        """Return the groups whose traffic has gone astray. A move may be newer than the poll."""
        sent = self._sent()
        found = []
        for place, relaying in self._relaying.items():
            if relaying.idle_polls >= ARRIVED_POLLS and sent.get(place, 0) == relaying.packets:
                continue
            index, segment = place
            astray = f"the routers on {segment} still send packets here"
            if self._is_blocked(relaying.holder):
                astray += ", and the relay is blocked"
            elif self._is_accepted or place not in self._announced:
                continue
            else:
                astray += "; if they ignore MED on purpose, add still_relaying to `acknowledged`"
                astray += " in cluster.yaml"
            found.append(Observation(self._names[index], astray=astray))
        return found
