"""Decide whether this node can forward for each group, and if not, why. Pure.

Most faults are local: a segment without carrier, forwarding switched off, a missing address. A
missing default route is a fault only while another candidate of the group has one, because many
gateways need none. Heartbeats carry that information. Nodes notice a router's arrival at slightly
different times, so the difference must last for `MISSING_ROUTE_BEATS` heartbeats.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.lease.events import BlockedReported, LeaseParams, LogEvent, OwnFaults
from cluster.lease.wire import REASON_CHARS_MAX
from hafw.conditions import Condition, fitness
from hafw.conditions.model import as_condition, sentences
from hafw.messages import Fault

FAMILIES = (4, 6)
MISSING_ROUTE_BEATS = 3


def upstream_fails(segment: str) -> str:
    """Describe a failing upstream check, for the log and for the history of moves."""
    return f"the upstream check of segment {segment} fails"


class FitnessTracker:
    """The reasons why this node cannot forward, tracked for each group."""

    def __init__(self, params: LeaseParams) -> None:
        self._groups = {group.index: group for group in params.groups}
        self._own = params.node_id
        self.faults = OwnFaults()
        self._reported: tuple[Fault, ...] = ()
        self._sentences: dict[int, str] = {}
        """The `reasons` of hafwd's last report, to recognize its repetition."""
        self._outdone: dict[tuple[int, int], int] = {}
        """For how many heartbeats only a peer has had a default route, by group and family."""
        self._reasons: dict[int, list[Condition]] = {}
        self._noted = "", ""
        self._recomputed = False
        """True if the reasons were recomputed since the last call of `changes_to_log`."""

    def take(self, faults: OwnFaults | BlockedReported) -> None:
        """Replace the known local faults or blocked groups, and recompute the reasons."""
        if isinstance(faults, BlockedReported):
            texts = {group: str(reason) for group, reason in faults.reasons.items()}
            plain = all(isinstance(reason, str) for reason in faults.reasons.values())
            # hafwd repeats each report as plain sentences, which must not replace the faults.
            if faults.faults or not plain or texts != self._sentences:
                self._reported = faults.faults or tuple(
                    Fault(group, as_condition(reason).code, as_condition(reason))
                    for group, reason in faults.reasons.items()
                )
            self._sentences = texts
        else:
            self.faults = faults
        self._recompute()

    @property
    def routes(self) -> frozenset[int]:
        """The address families in which this node has a default route."""
        return frozenset(FAMILIES) - self.faults.routeless

    @property
    def compares_routes(self) -> bool:
        """True if the peers' default routes can affect this node's fitness."""
        return bool(self.faults.routeless or self._outdone)

    def compare(self, routes: Mapping[int, frozenset[int]]) -> None:
        """Count, once per heartbeat, the default routes that a peer has and this node lacks.

        `routes` maps each reachable peer to the families in which it has a default route.
        """
        self._outdone = {
            (index, family): self._outdone.get((index, family), 0) + 1
            for index, group in self._groups.items()
            if self._own in group.order
            for family in group.families
            if family in self.faults.routeless
            and any(family in routes.get(node, ()) for node in group.order)
        }
        self._recompute()

    def _recompute(self) -> None:
        """Recompute each group's reasons for being unfit, the most serious first."""
        self._reasons = {}
        self._recomputed = True
        for index in self._groups:
            reasons = self._dead_segments(index)
            found = [as_condition(why) for group, why in self.faults.unfit if group == index]
            if self.faults.unfiltered:
                reasons.append(fitness.NO_POLICY())
                # Without a policy hafwd keeps forwarding off, which is no separate fault.
                found = [why for why in found if why.kind is not fitness.FORWARDING_OFF]
            reasons += found
            reasons += [fault.condition for fault in self._reported if fault.group == index]
            reasons += [
                fitness.DEFAULT_ROUTE_MISSING(ipv6=family == 6, router="")
                for (group, family), beats in sorted(self._outdone.items())
                if group == index and beats >= MISSING_ROUTE_BEATS
            ]
            if reasons:
                self._reasons[index] = reasons

    # ---- reasons ------------------------------------------------------------------------------

    def conditions(self) -> list[Condition]:
        """Return the distinct reasons for being unfit, over all groups."""
        return list(dict.fromkeys(why for whys in self._reasons.values() for why in whys))

    def all_reasons(self) -> list[str]:
        """Return the reasons for being unfit as sentences."""
        return sentences(self.conditions())

    def changes_to_log(self) -> list[LogEvent]:
        """Return a log event if fitness or upstream checks have changed since the last call."""
        if not self._recomputed:
            return []
        self._recomputed = False
        silent = ", ".join(sorted({segment for _, segment in self.faults.unanswered}))
        state = "; ".join(self.all_reasons()), silent
        if state == self._noted:
            return []
        self._noted = state
        return [
            LogEvent("fitness_changed", (("cannot_forward", state[0]), ("unanswered", silent)))
        ]

    def why_not(self, group: int) -> str:
        """Return the main reason why this node cannot forward the group, or "" if it can.

        The text has no remedy, and is shortened to fit in a heartbeat.
        """
        reasons = self._reasons.get(group)
        return (self.carrier(group) or reasons[0].text[:REASON_CHARS_MAX]) if reasons else ""

    def carrier(self, group: int) -> str:
        """Describe the group's segments that have no carrier here. Return "" if all have one."""
        if not self.faults.dead or group not in self._groups:
            return ""
        return "; ".join(why.text for why in self._dead_segments(group))[:REASON_CHARS_MAX]

    def _dead_segments(self, group: int) -> list[Condition]:
        """Return a reason for each segment of the group that has no carrier or no interface."""
        return [
            fitness.NO_INTERFACE(segment=name, interface=device)
            if name in self.faults.absent
            else fitness.NO_CARRIER(segment=name, interface=device)
            for name, device in self._groups[group].segments
            if name in self.faults.dead
        ]

    def upstream(self, group: int) -> str:
        """Describe the group's first failing upstream check. Return "" if none fails."""
        if not self.faults.unanswered:
            return ""
        silent = sorted(segment for index, segment in self.faults.unanswered if index == group)
        return upstream_fails(silent[0]) if silent else ""
