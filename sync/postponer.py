"""Postpones flows while a peer cannot keep up, and reports that. Shell.

`sync.peers.backlog` measures the peers, `sync.groups.overload` chooses the level, and
`sync.groups.postponed` says which flows it covers.
"""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING

from hafw.base.conditions import Condition, syncd
from hafw.base.errors import KernelError
from hafw.config.model import ClusterConfig
from sync.assembly import SyncdParts
from sync.groups.overload import GROWTH_FLOWS, OverloadControl
from sync.groups.postponed import PostponeLevel
from sync.peers.backlog import Backlog, BacklogMeter, StreamMark

if TYPE_CHECKING:
    import structlog

LAG_S = 0.1
LAG_BEACONS = 3
"""A peer keeps up while it lags by less than `LAG_S`, or by less than this many beacons."""
WARNING_LAG_S = 1.0
"""A longer lag is reported here, because the peer cannot know what still waits in its socket."""


class Postponer:
    """Passes the peers' acknowledgements to the control, and its level to holder and filter."""

    def __init__(
        self,
        config: ClusterConfig,
        node_id: int,
        parts: SyncdParts,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._node_id = node_id
        self._config = config
        self._parts = parts
        self._log = log
        self._flows = parts.holder.postponed
        self.is_enabled = config.sync.postpone
        lag_s = max(LAG_S, LAG_BEACONS * config.sync.beacon_ms / 1e3)
        self._meter = BacklogMeter(lag_s)
        self._control = OverloadControl(lag_s)
        self._backlogs: dict[int, Backlog] = {}
        self._filtered: frozenset[int] = frozenset()
        self._counters: Counter[str] = Counter()

    def on_beacon(self, *, now: float) -> None:
        """Measure the peers after this node has sent a beacon, and adjust the level."""
        parts = self._parts
        flows = self._flows
        if not (parts.holder.held or flows.level):
            self._backlogs = {}
            return
        outbox = parts.outbox
        published = parts.publisher.counters["first"]
        mark = StreamMark(now, outbox.session, outbox.beacons_said, outbox.position, published)
        listeners = parts.audience.listeners
        acks = {peer: ack for peer, ack in parts.inbox.peer_acks.items() if peer in listeners}
        backlogs = self._meter.on_beacon(mark, acks)
        self._backlogs = backlogs
        flows.allowance = min(flows.allowance, 0) + self._control.allowance(backlogs, published)
        if self.is_enabled:
            own = {self._node_id: parts.holder.own_backlog(now=now)}
            self._control.observe(backlogs | own, flows.count, now=now)
        else:
            self._control.level = PostponeLevel.NOTHING
        if self._control.level != flows.level:
            self._change_level(self._control.level)
        self._filter(frozenset(parts.holder.held if flows.level else ()))

    def _change_level(self, level: PostponeLevel) -> None:
        """Pass a new level to the holder, and log it."""
        if not self._flows.level:
            self._counters["postponements"] += 1
        self._parts.holder.postpone(level)
        if level:
            peer = self._config.node_name(self._control.peer_id)
            self._log.warning("flows_postponed", peer=peer, flows=level.name.lower())
        else:
            self._log.info("postponing_ended")

    def _filter(self, groups: frozenset[int]) -> None:
        """Make the kernel drop the events of these groups' new flows, or try again next time."""
        if groups == self._filtered:
            return
        try:
            self._parts.events.attach_filter(self._parts.applier.port_id, groups)
        except KernelError:
            self._counters["event_filter_unchanged"] += 1
        else:
            self._filtered = groups

    def counters(self) -> Counter[str]:
        """Return how often postponing began, and how many flows it has affected."""
        self._counters["flows_postponed"] = self._flows.count
        return self._counters

    def conditions(self, *, now: float) -> list[Condition]:
        """Return a warning for each lagging peer, and for each group with postponed flows."""
        found = []
        for peer_id, backlog in self._backlogs.items():
            if backlog.lag_s >= WARNING_LAG_S and backlog.flows >= GROWTH_FLOWS:
                peer = self._config.node_name(peer_id)
                found.append(syncd.REPLICATION_LAGS(peer=peer, age_s=round(backlog.lag_s)))
        for name, group in self._config.groups.items():
            held = self._parts.holder.held.get(group.index)
            if held is None or not held.postponed:
                continue
            peer = self._config.node_name(self._control.peer_id)
            if held.postponed is PostponeLevel.UNANSWERED:
                found.append(syncd.UNANSWERED_FLOWS_POSTPONED(group=name, peer=peer))
            else:
                age_s = round(self._flows.at_risk_s(now=now) + WARNING_LAG_S)
                found.append(syncd.YOUNG_FLOWS_POSTPONED(group=name, peer=peer, age_s=age_s))
        return found
