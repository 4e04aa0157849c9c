"""Notice from the relay's counters that traffic has not followed a group (ADR 0049)."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass

from hafw.base.conditions import Condition, hafwd
from hafw.base.conditions.model import Kind
from hafw.base.ipc.messages import Placement
from hafw.config.attraction.observed import Observation
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig
from hafw.runtime.component import Component, LeasedPolled, NodeEvent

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


class RelayWatch(Component):
    """A component that follows a relay's counters, on the segments that `segments_of` returns."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        sent: Callable[[], Mapping[tuple[int, str], int]],
        segments_of: Callable[[GroupConfig], Iterable[str]],
    ) -> None:
        self._config = config
        self._node = node
        self._sent = sent
        groups = {name: group for name, group in config.groups.items() if node in group.order}
        self._names = {group.index: name for name, group in groups.items()}
        self._relaying = {
            (group.index, segment): _Relaying()
            for group in groups.values()
            for segment in segments_of(group)
        }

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

    def _busy(self) -> dict[tuple[int, str], _Relaying]:
        """Return where packets are still being relayed. A move may be newer than the poll."""
        sent = self._sent()
        return {
            place: relaying
            for place, relaying in self._relaying.items()
            if relaying.idle_polls < ARRIVED_POLLS or sent.get(place, 0) != relaying.packets
        }

    def _is_acknowledged(self, warning: Kind) -> bool:
        """Return True if cluster.yaml accepts a warning on this node."""
        return any(
            entry.warning == warning.code and self._node in (entry.nodes or [self._node])
            for entry in self._config.acknowledged
        )


class RelayedTraffic(RelayWatch):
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
        super().__init__(config, node, sent, config.routed_segments_of)
        self._is_blocked = is_blocked
        groups = {name: group for name, group in config.groups.items() if node in group.order}
        self._announced = {
            (group.index, segment)
            for name, group in groups.items()
            for segment in group.announce
            if not (config.shards and name in config.shards.groups)
        }
        self._is_accepted = self._is_acknowledged(hafwd.STILL_RELAYING)

    def conditions(self) -> list[Condition]:
        """Return a warning for each segment whose routers ignore the holder's announcement."""
        return [
            hafwd.STILL_RELAYING(group=self._names[index], segment=segment, peer=relaying.holder)
            for (index, segment), relaying in self._relaying.items()
            if (index, segment) in self._announced and relaying.polls >= WARNING_POLLS
        ]

    def observations(self) -> list[Observation]:
        """Return the groups whose traffic has gone astray."""
        found = []
        for place, relaying in self._busy().items():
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


class StaleHosts(RelayWatch):
    """The component that reports hosts which keep this gateway's MAC on a segment in `own_mac`.

    The relay serves them, so they hold up no move. They hold up a drain, after which the gateway
    may be switched off.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        sent: Callable[[], Mapping[tuple[int, str], int]],
        placement: Callable[[], Placement],
    ) -> None:
        super().__init__(config, node, sent, lambda group: group.own_mac)
        self._placement = placement

    def conditions(self) -> list[Condition]:
        """Return a warning for each segment whose hosts ignore the holder's announcements."""
        return [
            hafwd.HOSTS_KEEP_OLD_MAC(
                group=self._names[index], segment=segment, peer=relaying.holder
            )
            for (index, segment), relaying in self._relaying.items()
            if relaying.polls >= WARNING_POLLS
        ]

    def observations(self) -> list[Observation]:
        """Return an observation of each segment, so that a drain waits for this node's report."""
        busy = self._busy()
        holds_up = (
            busy and self._is_drained() and not self._is_acknowledged(hafwd.HOSTS_KEEP_OLD_MAC)
        )
        found = []
        for index, segment in self._relaying:
            astray = ""
            if holds_up and (index, segment) in busy:
                astray = f"hosts on {segment} still send to its MAC; clear their ARP and ND caches"
            found.append(Observation(self._names[index], astray=astray))
        return found

    def _is_drained(self) -> bool:
        """Return True if this gateway is drained or in maintenance."""
        placement = self._placement()
        return self._config.nodes[self._node].id in (*placement.last, *placement.out)
