"""Decide whether a gateway can take a group over from its holder (ADR 0021). Pure.

`find_obstacles` is the only judge. The promise of `hafwctl status`, moves, drains, failbacks,
drills, `node online`, restarts, upgrades and the HTTP API all ask it, and differ only in how much
risk they accept:

    obstacle                           promise     move, node online   drain, failback, restart
    certain, and the successor's own   withdrawn   refused             refused
    in doubt, and the successor's own  withdrawn   warned of           refused
    any other                          withdrawn   warned of           allowed

Whether a gateway is synced and fit to hold the lease is not decided here. hafw-leased knows that
seconds earlier than the reports, and it refuses such a move itself.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import NamedTuple

import msgspec

from hafw.base.conditions import Condition, checks, comparison, leased, status
from hafw.base.conditions.fields import FIELD_TYPES, FieldType
from hafw.base.conditions.model import Failover
from hafw.config.attraction.observed import AttractionState, why_not_followed
from hafw.config.model import ClusterConfig
from hafw.status.differences import Difference, differences_of
from hafw.status.evidence import Evidence, concerns, counts_for

_RANKING = (leased.UPSTREAM_CHECK_FAILS, checks.CHECK_FAILS)
"""The faults that only rank the gateways, and so mean nothing if both have them."""


class Obstacle(NamedTuple):
    """Why a takeover would or might lose something, and the remedy.

    `is_own` is True if the successor is worse than the holder. It is False if the holder has the
    same fault, or if the cause lies with the holder or the hosts: keeping the group where it is
    would then repair nothing, and must not prevent maintenance.
    """

    cause: str
    do: str = ""
    is_certain: bool = True
    is_own: bool = True

    def __str__(self) -> str:
        return f"{self.cause} ({self.do})" if self.do else self.cause


def find_obstacles(
    config: ClusterConfig, evidence: Evidence, group: str, successor: str, holder: str
) -> list[Obstacle]:
    """Return what would spoil a takeover of `group` by `successor`, the certain causes first."""
    takeover = _Takeover(config, evidence, group, successor, holder)
    found = [
        *takeover.attraction(),
        *takeover.differences(),
        *takeover.faults(),
        *takeover.hosts_and_flows(),
        *takeover.segments(),
        *takeover.doubts(),
    ]
    return sorted(found, key=lambda obstacle: not obstacle.is_certain)


def first_refusal(obstacles: Iterable[Obstacle], *, in_doubt: bool) -> str:
    """Return the first obstacle that forbids a planned move, or "". Doubts count if `in_doubt`."""
    for obstacle in obstacles:
        if obstacle.is_own and (obstacle.is_certain or in_doubt):
            return str(obstacle)
    return ""


def caused_by(node: str, condition: Condition) -> Obstacle:
    """Return a node's condition as an obstacle."""
    do = condition.remedy(node) if condition.kind.has_safe_remedy else ""
    return Obstacle(f"on {node}, {condition.text}", do)


def _subject(condition: Condition) -> tuple[str, ...]:
    """Return what has failed, in a form that is equal on all gateways with the same fault."""
    names = [
        f"{name} {value}"
        for name, value in sorted(condition.fields.items())
        if FIELD_TYPES[name] is FieldType.NAME or name in ("family", "file")
        if name not in ("peer", "peers", "other")
    ]
    return condition.code, *names


class _Takeover:
    """One takeover of a group. Each public method yields the obstacles of one origin."""

    def __init__(
        self, config: ClusterConfig, evidence: Evidence, group: str, successor: str, holder: str
    ) -> None:
        self._config = config
        self._evidence = evidence
        self._group = group
        self._successor = successor
        self._holder = holder
        self._rows = {row["of"]: row for row in evidence.rows}
        self._differences = differences_of(evidence.rows, successor, holder)
        # Segments, devices, routes and services may differ until a rolling restart is complete.
        self._is_restarting = any(found.what == "cluster.yaml" for found in self._differences)

    def attraction(self) -> Iterator[Obstacle]:
        """Yield why the traffic would not follow the group."""
        state = self._attraction(self._successor)
        if cause := why_not_followed(self._successor, state):
            is_own = why_not_followed(self._successor, state, self._attraction(self._holder))
            yield Obstacle(cause, is_own=bool(is_own))

    def differences(self) -> Iterator[Obstacle]:
        """Yield the routes and services that the successor lacks."""
        for difference in self._differences:
            if difference.loses:
                # A duplicate MAC address does its harm wherever the group is.
                is_own = difference.what != "MAC address" and not self._is_restarting
                yield Obstacle(difference.text, difference.do, is_own=is_own)
            elif self._changes_service(difference) and not self._is_restarting:
                yield Obstacle(difference.text, difference.do)

    def faults(self) -> Iterator[Obstacle]:
        """Yield the successor's conditions with which it would serve the hosts worse."""
        shared = {_subject(condition) for condition in self._conditions(self._holder)}
        for condition in self._conditions(self._successor):
            is_shared = _subject(condition) in shared
            obstacle = caused_by(self._successor, condition)
            is_own = not (is_shared or self._fails_on_holder(condition))
            if Failover.BLOCKED in condition.kind.failover:
                names_part = not condition.fields.keys().isdisjoint({"segment", "device"})
                yield obstacle._replace(is_own=is_own and not (self._is_restarting and names_part))
            elif condition.kind in _RANKING and not is_shared:
                yield obstacle._replace(is_own=is_own)

    def hosts_and_flows(self) -> Iterator[Obstacle]:
        """Yield what would be lost with any successor."""
        for node, effect in (
            (self._holder, Failover.LOSES_HOSTS),
            (self._successor, Failover.LOSES_HOSTS),
            (self._holder, Failover.LOSES_FLOWS),
        ):
            for condition in self._conditions(node):
                if effect in condition.kind.failover:
                    yield caused_by(node, condition)._replace(is_own=False)

    def segments(self) -> Iterator[Obstacle]:
        """Yield the segments that seem to work on the holder, but may not on the successor."""
        holder = self._holder
        successor = self._successor
        settings = self._config.groups[self._group]
        working = set(settings.segments) - self._broken_segments(holder)
        for fault in self._evidence.of(successor, leased.OPTIONAL_SEGMENT_FAULT):
            if (segment := fault.fields["segment"]) in working:
                cause = f"the optional segment {segment} does not work on {successor}"
                yield Obstacle(cause, fault.remedy(successor), is_own=False)
        for silent in sorted(working & self._silent_segments()):
            cause = f"heartbeats do not cross {silent} between {holder} and {successor}"
            do = (
                f"check both ports on {silent}. This causes no failover: if the fault is at "
                f"{holder}, switch over with hafwctl group move"
            )
            obstacle = Obstacle(cause, do)
            for fault in self._evidence.segment_faults(successor):
                if fault.fields["segment"] == silent:
                    obstacle = caused_by(successor, fault)
                    break
            is_own = silent not in settings.optional_segments and not self._is_restarting
            yield obstacle._replace(is_certain=False, is_own=is_own)

    def doubts(self) -> Iterator[Obstacle]:
        """Yield what leaves the outcome unknown."""
        holder = self._holder
        successor = self._successor
        doubts = list(self._doubtful_conditions())
        shared = {_subject(condition) for _, condition, blamed in doubts if blamed == holder}
        for node, condition, blamed in doubts:
            if node in (holder, successor) or blamed == successor:
                is_own = blamed == successor and _subject(condition) not in shared
                is_own = is_own and not (self._is_restarting or self._fails_on_holder(condition))
                yield caused_by(node, condition)._replace(is_certain=False, is_own=is_own)
        for segment, result in self._attraction(successor).foreign_mac.items():
            if result == "doubtful":
                cause = f"the port of {successor} on {segment} may still refuse the virtual MAC"
                test = f"hafwctl group move {self._group} {successor}"
                yield Obstacle(cause, f"test the port with a switchover: {test}", is_certain=False)
        for nodes, text in (
            (self._evidence.unknown, "no current report from {}"),
            (self._evidence.incomplete, "{} has more problems than its report lists"),
        ):
            if holder in nodes:
                yield Obstacle(text.format(holder), is_certain=False, is_own=False)
            elif successor in nodes:
                yield Obstacle(text.format(successor), is_certain=False)

    def _doubtful_conditions(self) -> Iterator[tuple[str, Condition, str]]:
        """Yield each doubt with the node that reports it, and the gateway that it is about."""
        for node in self._evidence.conditions:
            for condition in self._conditions(node):
                effect = condition.kind.failover
                if Failover.DOUBTFUL in effect:
                    is_about_peer = Failover.BLOCKED not in effect and "peer" in condition.fields
                    yield node, condition, str(condition.fields["peer"]) if is_about_peer else node

    def _conditions(self, node: str) -> list[Condition]:
        """Return a node's conditions that concern the group."""
        serving = self._rows[node].get("serving", {}) if node in self._rows else {}
        check_groups = serving.get("check_groups", {})
        found = []
        for condition in self._evidence.conditions.get(node, ()):
            check = str(condition.fields.get("check"))
            is_checked = self._group in check_groups.get(check, [self._group])
            if is_checked and concerns(self._config, self._group, condition):
                found.append(condition)
        return found

    def _attraction(self, node: str) -> AttractionState:
        """Return whether a gateway could attract the group's traffic."""
        states = self._rows[node].get("attraction", {}) if node in self._rows else {}
        return msgspec.convert(states.get(self._group, {}), AttractionState)

    def _changes_service(self, difference: Difference) -> bool:
        """Return True if a service of the group would work differently on the successor."""
        condition = difference.condition
        if condition.kind is comparison.TIME_ZONES_DIFFER:
            return bool(self._rows[self._successor].get("serving", {}).get("uses_local_time"))
        return Failover.BLOCKED in condition.kind.failover and counts_for(self._group, condition)

    def _fails_on_holder(self, condition: Condition) -> bool:
        """Return True if a condition is about a segment that does not work on the holder."""
        return condition.fields.get("segment") in self._broken_segments(self._holder)

    def _broken_segments(self, node: str) -> set[str]:
        """Return the segments on which a gateway has a fault of its own."""
        faults = self._evidence.segment_faults(node)
        faults += self._evidence.of(node, leased.OPTIONAL_SEGMENT_FAULT)
        return {str(fault.fields["segment"]) for fault in faults}

    def _silent_segments(self) -> set[str]:
        """Return the paths on which the two gateways miss each other, shared links as segments."""
        kinds = status.LINK_UNREACHABLE, status.OPTIONAL_LINK_UNREACHABLE
        found = set()
        for node, peer in ((self._holder, self._successor), (self._successor, self._holder)):
            for silence in self._evidence.of(node, *kinds):
                if silence.fields["peer"] == peer:
                    path = str(silence.fields.get("link") or silence.fields.get("segment"))
                    found.add(self._config.segment_links.get(path, path))
        return found
