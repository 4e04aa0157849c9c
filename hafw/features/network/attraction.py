"""The component that ranks this gateway by whether traffic would follow a group to it. Shell."""

from __future__ import annotations

from collections.abc import Callable, Iterator

from msgspec.structs import replace

from hafw.base.ipc.messages import SEGMENT_WEIGHT, WEIGHT_MAX, Fault
from hafw.config.attraction.observed import (
    UNKNOWN,
    AttractionState,
    Observation,
    combine,
    why_not_followed,
)
from hafw.config.model import ClusterConfig
from hafw.runtime.component import Component, LeasedPolled, NodeEvent
from hafw.runtime.faults import FaultSource
from hafw.status.facts import PeerReportFacts
from hafw.status.report import GroupReport
from hafw.status.verdict import REPORT_MS_MAX


class AttractionMonitor(Component):
    """The component that turns the observations of all others into faults and a state per group.

    The faults are soft, so an unable gateway still takes a group that no other gateway can hold.
    """

    def __init__(
        self,
        config: ClusterConfig,
        observe: Callable[[], list[Observation]],
        peer_reports: Callable[[], list[PeerReportFacts]],
        faults: FaultSource,
    ) -> None:
        self._config = config
        self._observe = observe
        self._peer_reports = peer_reports
        self._faults = faults
        self._held: set[int] = set()
        self._superseded: set[str] = set()
        """The groups whose traffic a peer has attracted while this gateway could not see that."""

    def on_event(self, event: NodeEvent) -> None:
        """Report the faults to hafw-leased on every tick."""
        if not isinstance(event, LeasedPolled):
            return
        if event.status is not None:
            self._held = {group.group for group in event.status.groups if group.active}
        self._superseded = {
            seen.group
            for seen in self._observe()
            if seen.unable and seen.arrived is not False
            if seen.group in self._superseded or (seen.is_total and self._has_left(seen.group))
        }
        self._faults.report(fault for seen in self._current() for fault in self._faults_of(seen))

    def states(self) -> dict[str, AttractionState]:
        """Return the state of each group that some component observes."""
        by_group: dict[str, list[Observation]] = {}
        for seen in self._current():
            by_group.setdefault(seen.group, []).append(seen)
        return {group: combine(observations) for group, observations in by_group.items()}

    def obstacles(self) -> dict[tuple[str, str], str]:
        """Return why the traffic would not follow a move from here, by group and target."""
        return {
            (group, peer): why_not_followed(peer, report.attraction or UNKNOWN, own)
            for group, own in self.states().items()
            for peer, report in self._reports_on(group).items()
        }

    def _current(self) -> list[Observation]:
        """Return all observations, corrected by what the peers know better."""
        return [
            replace(seen, arrived=False)
            if seen.unable and seen.group in self._superseded
            else seen
            for seen in self._observe()
        ]

    def _reports_on(self, group: str) -> dict[str, GroupReport]:
        """Return what each peer has recently reported about a group."""
        return {
            heard.report.node: report
            for heard in self._peer_reports()
            for report in heard.report.groups
            if report.name == group and heard.age_ms <= REPORT_MS_MAX
        }

    def _has_left(self, group: str) -> bool:
        """Return True if another gateway holds a group, and has seen the traffic arrive."""
        if self._config.groups[group].index in self._held:
            return False
        reports = self._reports_on(group).values()
        holders = (report.attraction or UNKNOWN for report in reports if report.role == "ACTIVE")
        return any(state.able and state.arrived for state in holders)

    def _faults_of(self, seen: Observation) -> Iterator[Fault]:
        """Yield the faults for an inability. The likelier the traffic is here, the lighter."""
        group = self._config.groups[seen.group]
        if seen.unable is None or seen.is_weighed or (seen.arrived and group.index in self._held):
            return
        name = "attraction" if seen.is_total else seen.unable.code
        fault = Fault(group.index, name, seen.unable, settle_ms=seen.settle_ms, soft=True)
        if seen.arrived:
            yield replace(fault, weight=1)
        elif not seen.is_total:
            yield replace(fault, weight=SEGMENT_WEIGHT // 2)
        else:
            yield replace(fault, weight=WEIGHT_MAX // 2 if seen.arrived is None else WEIGHT_MAX)
            # Only a segment's fault returns a group to a gateway that was drained before it began.
            for segment in sorted(set(group.segments) - set(group.optional_segments))[:1]:
                yield replace(fault, segment=segment)
