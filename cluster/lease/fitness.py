"""Why this node cannot forward a group, if it cannot: what its kernel says, put beside its peers.

Pure. Most faults are a node's own: a dead segment, forwarding that is off, an address that is
gone. A missing default route is one only while another candidate of the group has one, for many
gateways need none; heartbeats tell who has. As one router that comes or goes is seen a little
earlier here than there, that must last for `OUTDONE_BEATS` heartbeats.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.lease.events import BlockedSaid, LeaseParams, Note, OwnFaults
from cluster.lease.wire import REASON_CHARS_MAX

FAMILIES = (4, 6)
OUTDONE_BEATS = 3
FORWARDING_OFF = "forwarding is off"
NO_CARRIER = "no carrier on"
NO_INTERFACE = "there is no interface"
UNFILTERED = "no policy is in force: hafwctl policy show"
_ROUTE_ADD = {4: "ip route add", 6: "ip -6 route add"}


def upstream_fails(segment: str) -> str:
    """hafwd looks for these words among the alarms, to keep new flows off an uplink."""
    return f"the upstream check of segment {segment} fails"


class Fitness:
    """Of one node, for each of its groups."""

    def __init__(self, params: LeaseParams) -> None:
        self._groups = {group.index: group for group in params.groups}
        self._own = params.node_id
        self.faults = OwnFaults()
        self._blocked: Mapping[int, str] = {}
        self._outdone: dict[tuple[int, int], int] = {}
        """By group and family: for how many heartbeats a peer has had a default route."""
        self._reasons: dict[int, list[str]] = {}
        self._noted = "", ""
        self._judged = False
        """Whether anything may have changed since `news` was asked last."""

    def take(self, faults: OwnFaults | BlockedSaid) -> None:
        if isinstance(faults, BlockedSaid):
            self._blocked = faults.reasons
        else:
            self.faults = faults
        self._judge()

    @property
    def routes(self) -> frozenset[int]:
        """The families in which this node has a default route."""
        return frozenset(FAMILIES) - self.faults.routeless

    @property
    def compares_routes(self) -> bool:
        """Whether it matters which routes the peers have."""
        return bool(self.faults.routeless or self._outdone)

    def compare(self, routes: Mapping[int, frozenset[int]]) -> None:
        """At each heartbeat: in which families the peers that are heard have a default route."""
        self._outdone = {
            (index, family): self._outdone.get((index, family), 0) + 1
            for index, group in self._groups.items()
            if self._own in group.order
            for family in group.families
            if family in self.faults.routeless
            and any(family in routes.get(node, ()) for node in group.order)
        }
        self._judge()

    def _judge(self) -> None:
        self._reasons = {}
        self._judged = True
        for index in self._groups:
            carrier = self.carrier(index)
            reasons = [carrier] if carrier else []
            if self.faults.unfiltered:
                reasons.append(UNFILTERED)
            reasons += [
                why
                for group, why in self.faults.unfit
                # Without a policy hafwd keeps forwarding off: no fault of its own.
                if group == index and not (self.faults.unfiltered and FORWARDING_OFF in why)
            ]
            if index in self._blocked:
                reasons.append(self._blocked[index])
            reasons += [
                f"no IPv{family} default route, a peer has one: "
                f"{_ROUTE_ADD[family]} default via ROUTER"
                for (group, family), beats in sorted(self._outdone.items())
                if group == index and beats >= OUTDONE_BEATS
            ]
            if reasons:
                self._reasons[index] = reasons

    # ---- reasons ------------------------------------------------------------------------------

    def all_reasons(self) -> list[str]:
        """Of all groups, each once, with what to do about it."""
        return list(dict.fromkeys(why for whys in self._reasons.values() for why in whys))

    def news(self) -> list[Note]:
        """What has changed since the last heartbeat, for the log."""
        if not self._judged:
            return []
        self._judged = False
        silent = ", ".join(sorted({segment for _, segment in self.faults.unanswered}))
        state = "; ".join(self.all_reasons()), silent
        if state == self._noted:
            return []
        self._noted = state
        return [Note("fitness_changed", (("cannot_forward", state[0]), ("unanswered", silent)))]

    def why_not(self, group: int) -> str:
        """The worst reason, short enough for a heartbeat; empty: this node can forward."""
        reasons = self._reasons.get(group)
        if not reasons:
            return ""
        worst = reasons[0]
        if len(worst) > REASON_CHARS_MAX and not self.carrier(group):
            worst = worst.partition(": ")[0]  # Without what to type: half a command is none.
        return worst[:REASON_CHARS_MAX]

    def carrier(self, group: int) -> str:
        """Which segments of the group are dead here; empty: none."""
        if not self.faults.dead or group not in self._groups:
            return ""
        absent = self.faults.absent
        return "; ".join(
            f"segment {name}: {NO_INTERFACE if name in absent else NO_CARRIER} {device}"
            for name, device in self._groups[group].segments
            if name in self.faults.dead
        )[:REASON_CHARS_MAX]

    def upstream(self, group: int) -> str:
        """Which segment's far side does not answer this node; empty: none that is checked."""
        if not self.faults.unanswered:
            return ""
        silent = sorted(segment for index, segment in self.faults.unanswered if index == group)
        return "".join(map(upstream_fails, silent[:1]))
