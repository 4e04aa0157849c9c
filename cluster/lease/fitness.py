"""Track which faults this node has in each group, and what they weigh. Pure.

Most faults are local: a segment without carrier, forwarding switched off, a missing address. A
missing default route is a fault only while another candidate of the group has one, because many
gateways need none. Heartbeats carry that information. Nodes notice a router's arrival at slightly
different times, so the difference must last for `MISSING_ROUTE_BEATS` heartbeats.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from typing import NamedTuple

from msgspec.structs import replace

from cluster.lease.burden import WHOLE_GROUP, Burden, WeighedFault, burden_of
from cluster.lease.events import (
    NS_PER_MS,
    BlockedReported,
    GroupParams,
    LeaseParams,
    LogEvent,
    OwnFaults,
)
from cluster.lease.settling import Settling
from cluster.lease.wire import REASON_CHARS_MAX
from hafw.base.conditions import Condition, fitness, leased, self_test
from hafw.base.conditions.model import UNCLASSIFIED, sentences
from hafw.base.ipc.messages import SEGMENT_WEIGHT, Fault

FAMILIES = (4, 6)
MISSING_ROUTE_BEATS = 3
_UPSTREAM = "upstream"
_POLICY_WEIGHTS = {
    fitness.NO_POLICY.code: 8 * WHOLE_GROUP,
    fitness.POLICY_OUTDATED.code: SEGMENT_WEIGHT,
}
"""The faults with which a node never counts as synced, even if all nodes have them.

Nothing passes without a policy, whatever else is broken. An outdated policy still forwards, so it
is no reason to move a group to a node with a dead segment.
"""


def upstream_fails(segment: str) -> str:
    """Describe a failing upstream check, for the log and for the history of moves."""
    return f"the upstream check of segment {segment} fails"


class _Summary(NamedTuple):
    """What heartbeats need to know about one group's faults, kept to save recomputing it."""

    why_not: str = ""
    carrier: str = ""
    upstream: str = ""
    lacks_policy: bool = False


_NO_FAULTS = _Summary()


class FaultScale:
    """The weights of one group's faults on this node."""

    def __init__(self, group: GroupParams) -> None:
        self._group = group
        self._weights = {name: SEGMENT_WEIGHT for name, _ in group.segments} | dict(group.weights)
        # The fault of an interface that segments share counts for the heaviest of them.
        ports = sorted(group.segments, key=lambda port: self._weights[port[0]])
        self._segments = {device: name for name, device in (*ports, *group.virtual)}

    def dead(self, segment: str, device: str, *, absent: bool) -> WeighedFault:
        """Return the fault of a segment that has no carrier, or no interface if `absent`."""
        kind = fitness.NO_INTERFACE if absent else fitness.NO_CARRIER
        why = kind(segment=segment, interface=device)
        return WeighedFault("dead", why, self._weights[segment], segment, dead=True)

    def unanswered(self, segment: str) -> WeighedFault:
        """Return the fault of a failing upstream check."""
        why = leased.UPSTREAM_CHECK_FAILS(group=self._group.label, segment=segment)
        weight = self._weights.get(segment, SEGMENT_WEIGHT)
        settle_ns = self._group.upstream_ns
        return WeighedFault(_UPSTREAM, why, weight, segment, soft=True, settle_ns=settle_ns)

    def reported(self, fault: Fault, stopped: Collection[int] = ()) -> WeighedFault:
        """Return a fault that hafwd has found, with its weight.

        `stopped` has the `family` of each of the group's reported faults.
        """
        if fault.segment:
            weight = self._weights.get(fault.segment, SEGMENT_WEIGHT)
        elif fault.family:
            families = self._group.families
            stops_all = all(family in stopped for family in families)
            weight = WHOLE_GROUP // max(1, len(families)) if stops_all else self.half_weight()
        else:
            weight = fault.weight or self._group_weight(fault.condition)
        wait_ns = fault.settle_ms * NS_PER_MS
        return WeighedFault(
            fault.name, fault.condition, weight, fault.segment, soft=fault.soft, settle_ns=wait_ns
        )

    def found(self, why: Condition) -> WeighedFault:
        """Return any other reason for being unfit as a fault, of a segment if it names one."""
        fields = why.fields
        # Interface names and own addresses differ between the nodes.
        shared = [str(fields[name]) for name in ("family", "ipv6", "network") if name in fields]
        name = why.text if why.kind is UNCLASSIFIED else " ".join([why.code, *shared])
        segment = self._segments.get(str(fields.get("interface")), "")
        if not segment:
            return WeighedFault(name, why, self._group_weight(why))
        weight = self._weights.get(segment, SEGMENT_WEIGHT)
        if why.kind is fitness.GATE_MISSING and not weight:
            return WeighedFault(f"{name} {segment}", why, SEGMENT_WEIGHT)  # Never harmless.
        return WeighedFault(name, why, weight, segment)

    def weigh_lost_providers(self, faults: list[WeighedFault]) -> list[WeighedFault]:
        """Return the faults, made heavier than a lost address family if no host has a provider.

        That is so if all uplinks are broken, or the only other segment. A gateway that lacks one
        of two families still forwards the other one to a provider. Several other segments keep
        their weights, or the restart of a switch that all gateways share could move the group.
        """
        if len(self._group.families) < 2:
            return faults
        required = {name for name, weight in self._weights.items() if weight}
        uplinks = required & self._group.upstream_segments
        broken = {fault.segment for fault in faults if _breaks_segment(fault)}
        inside = required - uplinks
        for side in (uplinks, inside) if len(inside) == 1 else (uplinks,):
            missing = self.half_weight() + 1 - sum(self._weights[name] for name in side)
            if not side or not side <= broken or missing <= 0:
                continue
            raised = min(side)
            faults = [
                replace(fault, weight=fault.weight + missing) if fault.segment == raised else fault
                for fault in faults
            ]
        return faults

    def subjects(self, fault: WeighedFault) -> set[str]:
        """Return the subjects whose change may explain a fault (`cluster.lease.settling`)."""
        fields = fault.condition.fields
        segment = fault.segment or self._segments.get(str(fields.get("interface")), "")
        if not segment:
            is_of_family = "ipv6" in fields
            return {f"family {6 if fields['ipv6'] else 4}" if is_of_family else fault.name}
        found = {f"segment {segment}"}
        if not fault.dead:
            found.add(f"upstream {segment}" if fault.soft else f"addresses {segment}")
        return found

    def _group_weight(self, why: Condition) -> int:
        """Return the weight of a fault that affects all segments.

        If it stops only one of two address families, it weighs half of all segments.
        """
        if "ipv6" in why.fields and len(self._group.families) > 1:
            return self.half_weight()
        return _POLICY_WEIGHTS.get(why.code, WHOLE_GROUP)

    def half_weight(self) -> int:
        """Return half the weight of all segments, which is that of one of two address families."""
        return max(1, sum(self._weights.values()) // 2)


class FitnessTracker:
    """The faults of this node, tracked for each group."""

    def __init__(self, params: LeaseParams) -> None:
        self.groups = {group.index: group for group in params.groups}
        self._own = params.node_id
        self.faults = OwnFaults()
        self._reported: tuple[Fault, ...] = ()
        """The `reasons` of hafwd's last report, to recognize its repetition."""
        self._outdone: dict[tuple[int, int], int] = {}
        """For how many heartbeats only a peer has had a default route, by group and family."""
        self._scales = {group.index: FaultScale(group) for group in params.groups}
        self.weighed: dict[int, list[WeighedFault]] = {}
        """The faults that count, the most serious first, for each group that has any."""
        self.burdens: dict[int, Burden] = {}
        """The cost of `weighed`."""
        self.optional: list[WeighedFault] = []
        """The faults of optional segments, which do not count."""
        self._shared: dict[int, set[str]] = {}
        """The identities of the faults that a peer was seen to have too, by group."""
        self._summaries: dict[int, _Summary] = {}
        self._noted = "", ""
        self._recomputed = False
        """True if the reasons were recomputed since the last call of `changes_to_log`."""
        self.settling = Settling(params.settle_ns)
        self.waived: dict[int, list[str]] = {}
        """The identities of the faults that do not count yet, for each group that has any."""
        self.revision = 0
        """The sort key of the revision that hafwd has loaded."""
        self.outdated: set[int] = set()
        """The groups left to a gateway with a later revision (`cluster.lease.precedence`)."""

    def reconfigure(self, params: LeaseParams, faults: OwnFaults, now_ns: int) -> list[int]:
        """Weigh `faults` by a new file. Return the groups that have new or changed subjects."""
        old = self.groups
        self.groups = {group.index: group for group in params.groups}
        self._scales = {group.index: FaultScale(group) for group in params.groups}
        changed = self.settling.begin_probation(
            {index: group.subjects for index, group in old.items()},
            {index: group.subjects for index, group in self.groups.items()},
            now_ns,
        )
        # hafwd's report and the comparison of routes are renewed only later.
        self._reported = tuple(
            fault
            for fault in self._reported
            if fault.group in self.groups
            and (not fault.segment or fault.segment in dict(self.groups[fault.group].segments))
        )
        self._outdone = {
            (index, family): beats
            for (index, family), beats in self._outdone.items()
            if index in self.groups and family in self.groups[index].families
        }
        self.take(faults)
        return changed

    def identities(self, group: int) -> set[str]:
        """Return the identities of the faults that count in the group."""
        return {fault.identity for fault in self.weighed.get(group, ())}

    def is_mostly_broken(self, group: int) -> bool:
        """Return True if this node's hard faults weigh at least half of the group's segments."""
        burden = self.burdens.get(group)
        return burden is not None and burden.hard.weight >= self._scales[group].half_weight()

    def is_excused(self, group: int) -> bool:
        """Return True if a change of cluster.yaml may explain all faults in the group."""
        excused = self.settling.excused.get(group)
        return excused is not None and self.identities(group) <= excused

    def settle(self, *, agreed: bool, now_ns: int) -> None:
        """Advance the probation of new subjects, and count their faults once it has ended."""
        if self.settling.advance(self.waived, agreed=agreed, now_ns=now_ns):
            self._recompute()

    def take(self, faults: OwnFaults | BlockedReported) -> None:
        """Replace the known local faults or blocked groups, and recompute the reasons."""
        if isinstance(faults, BlockedReported):
            if faults.faults == self._reported:
                return
            self._reported = faults.faults
        else:
            self.faults = faults
        self._recompute()

    @property
    def routes(self) -> frozenset[int]:
        """The address families in which this node has a default route."""
        return frozenset(FAMILIES) - self.faults.routeless

    @property
    def group_routes(self) -> frozenset[int]:
        """The address families whose default route leaves by a segment or a group's device."""
        return self.routes - self.faults.by_management - self.faults.by_own_device

    @property
    def compares_routes(self) -> bool:
        """True if the peers' default routes can affect this node's fitness."""
        return bool(self.faults.routeless or self.faults.by_management or self._outdone)

    def compare(
        self,
        routes: Mapping[int, frozenset[int]],
        group_routes: Mapping[int, frozenset[int]] | None = None,
        *,
        only_known: bool = False,
    ) -> None:
        """Count, once per heartbeat, the default routes that a peer has and this node lacks.

        `routes` maps each reachable peer to the families in which it has a default route, and
        `group_routes` to its `group_routes`. Only those outdo a management port's route. With
        `only_known`, no further route begins to count.
        """
        rivals = dict.fromkeys(self.faults.by_management, group_routes or {})
        rivals |= dict.fromkeys(self.faults.routeless, routes)
        before = self._outdone
        self._outdone = {
            (index, family): min(before.get((index, family), 0) + 1, MISSING_ROUTE_BEATS)
            for index, group in self.groups.items()
            if self._own in group.order
            for family in group.families
            if family in rivals
            and ((index, family) in before or not only_known)
            and any(family in rivals[family].get(node, ()) for node in group.order)
        }
        if self._outdone != before:
            self._recompute()

    def mark_shared(self, group: int) -> None:
        """Record that a peer has the same faults, so that later ones are named before them."""
        self._shared[group] = self.identities(group)

    def _recompute(self) -> None:
        """Recompute each group's faults, their cost and their descriptions."""
        shared = self._shared
        self._shared = {}
        self.weighed = {}
        self.burdens = {}
        self.optional = []
        self._summaries = {}
        self.waived = {}
        self._recomputed = True
        for index in self.groups:
            found = self._without_waived(index, self._faults_of(index))
            found = self._scales[index].weigh_lost_providers(found)
            self.optional += [fault for fault in found if not fault.weight]
            if faults := [fault for fault in found if fault.weight]:
                self.burdens[index] = burden_of(faults)
                self.weighed[index] = faults
                self._shared[index] = shared.get(index, set()) & self.identities(index)
                self._summaries[index] = _summarize(faults, self._shared[index])

    def _without_waived(self, index: int, faults: list[WeighedFault]) -> list[WeighedFault]:
        """Return a group's faults that are not on probation, and note the others in `waived`."""
        if not (probation := self.settling.probation.get(index)):
            return faults
        counted = []
        for fault in faults:
            if probation.keys().isdisjoint(self._scales[index].subjects(fault)):
                counted.append(fault)
            else:
                self.waived.setdefault(index, []).append(fault.identity)
        return counted

    def _faults_of(self, index: int) -> list[WeighedFault]:
        """Return the faults of one group, the most serious first."""
        faults = self.faults
        scale = self._scales[index]
        reasons = [why for group, why in faults.unfit if group == index]
        if faults.unfiltered:
            # Without a policy hafwd keeps forwarding off, which is no separate fault.
            reasons = [why for why in reasons if why.kind is not fitness.FORWARDING_OFF]
            reasons.insert(0, fitness.NO_POLICY())
        reported = [fault for fault in self._reported if fault.group == index]
        stopped = {fault.family for fault in reported if fault.family}
        return [
            *(
                scale.dead(name, device, absent=name in faults.absent)
                for name, device in self.groups[index].segments
                if name in faults.dead
            ),
            *map(scale.found, reasons),
            *(scale.reported(fault, stopped) for fault in reported),
            *(
                scale.found(fitness.DEFAULT_ROUTE_MISSING(ipv6=family == 6, router=""))
                for (group, family), beats in sorted(self._outdone.items())
                if group == index and beats >= MISSING_ROUTE_BEATS
            ),
            *(
                scale.unanswered(name)
                for group, name in sorted(faults.unanswered)
                if group == index
            ),
        ]

    # ---- reasons ------------------------------------------------------------------------------

    def conditions(self) -> list[Condition]:
        """Return the distinct reasons for being unfit, over all groups."""
        hard = [fault for faults in self.weighed.values() for fault in faults if not fault.soft]
        return list(dict.fromkeys(fault.condition for fault in hard))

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
        """Describe this node's main hard fault in the group. Return "" if it has none.

        The text has no remedy, and is shortened to fit in a heartbeat.
        """
        return self._summaries.get(group, _NO_FAULTS).why_not

    def carrier(self, group: int) -> str:
        """Describe the group's required segments that have no carrier. Return "" for none."""
        return self._summaries.get(group, _NO_FAULTS).carrier

    def has_only_dead_ports(self, group: int) -> bool:
        """Return True if none of the group's segments has a carrier, on probation or not."""
        dead = self.faults.dead
        if not dead or group not in self.groups:
            return False
        segments = self.groups[group].segments
        return bool(segments) and all(name in dead for name, _ in segments)

    def upstream(self, group: int) -> str:
        """Describe the group's first failing upstream check. Return "" if none fails."""
        return self._summaries.get(group, _NO_FAULTS).upstream

    def lacks_policy(self, group: int) -> bool:
        """Return True if this node has no policy, or an outdated one."""
        return group in self.outdated or self._summaries.get(group, _NO_FAULTS).lacks_policy


def _breaks_segment(fault: WeighedFault) -> bool:
    """Return True if a fault leaves nothing of its segment to forward to."""
    return fault.dead or fault.name in (_UPSTREAM, self_test.PORT_DEAD.code)


def _describe_soft(fault: WeighedFault) -> str:
    """Describe a failing upstream check, or one of the `checks` of cluster.yaml."""
    is_upstream = fault.condition.kind is leased.UPSTREAM_CHECK_FAILS
    return (
        upstream_fails(fault.segment) if is_upstream else fault.condition.text[:REASON_CHARS_MAX]
    )


def _summarize(faults: list[WeighedFault], shared: set[str]) -> _Summary:
    """Describe a group's faults. Those in `shared` come last, because they explain no move."""
    faults = sorted(faults, key=lambda fault: fault.identity in shared)
    hard = [fault for fault in faults if not fault.soft]
    carrier = "; ".join(fault.condition.text for fault in hard if fault.dead)[:REASON_CHARS_MAX]
    why_not = carrier if not hard or hard[0].dead else hard[0].condition.text[:REASON_CHARS_MAX]
    upstream = next((_describe_soft(fault) for fault in faults if fault.soft), "")
    lacks_policy = any(fault.condition.code in _POLICY_WEIGHTS for fault in hard)
    return _Summary(why_not, carrier, upstream, lacks_policy)
