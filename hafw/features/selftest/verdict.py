"""Turn the rounds of the self-test into findings, and decide when to give up a group. Pure.

Only complete rounds arrive here. A round in which an answer was late or missing is no evidence.

An ACTIVE node *resigns*, which makes it unfit for the group, only if all of this holds:

- It saw a probe come in unchanged and not leave, `RESIGN_ROUNDS` times in a row.
- Each time, plain datagrams crossed both segments, so the wire and the peer work.
- The same probe has just passed through that peer.
- No other gateway has resigned from the group. The fault would then not be this node's alone.

The node stays unfit until it has seen the fault end, so the group cannot come back to it too
early. As a BACKUP it can see that only if its probes failed in that role too. Otherwise the fault
has either ended at once or shows only on an ACTIVE node, and the node tries again after a hold.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable
from dataclasses import dataclass, field
from enum import Enum, auto
from typing import NamedTuple, assert_never

from hafw.base.conditions import Condition, fitness, self_test
from hafw.config.probe_paths import ProbePath

ALARM_ROUNDS, RESIGN_ROUNDS = 10, 15
"""The consecutive rounds with the same finding that raise an alarm, and that end a term."""
WINDOW_ROUNDS = 20
"""A virtual MAC with two owners flaps, so its losses count within this many rounds instead."""
FLAP_PASSES = 6
"""The consecutive passes that end the diagnosis of such a path. VRRP advertises every second."""
CLEAR_ROUNDS = 3
"""The consecutive passes that end an alarm."""
REPRODUCED_ROUNDS = 3
"""The consecutive failures as a BACKUP that show that the fault is visible in that role."""
RECOVERY_S, RECOVERY_S_MAX = 10.0, 3600.0
"""How long probes must pass before a resigned node is fit again. Each resignation doubles it."""
HOLD_FACTOR = 12
"""The hold as a multiple of the recovery time. It is long, because a retry may cost an outage."""
CONDITIONS_MAX = 6
"""The most findings that are reported, because a node's report must stay small."""


class Hop(Enum):
    """The place where probes are lost."""

    SEGMENT = auto()
    GROUP_MAC = auto()
    FORWARDING = auto()
    CONNTRACK = auto()
    DELIVERY = auto()
    SIZE = auto()


_OF_BACKUP = (Hop.FORWARDING, Hop.CONNTRACK, Hop.SIZE)
"""What a BACKUP reports. The ACTIVE node's probes cover the wire."""


class Finding(NamedTuple):
    """A hop that has lost a probe, the segment that it belongs to, and the size if it matters."""

    hop: Hop
    segment: str
    size: int = 0


@dataclass(frozen=True, slots=True)
class Evidence:
    """What both gateways saw in a diagnosis round whose full-size probe did not return."""

    size: int
    full_came_in: bool
    small_came_in: bool
    small_left: bool
    small_returned: bool
    inward_arrived: bool
    outward_arrived: bool
    conntrack_full: bool


def locate(path: ProbePath, seen: Evidence) -> Finding:
    """Name the first hop of the path that the evidence does not clear."""
    if seen.small_returned:
        return Finding(Hop.SIZE, path.egress if seen.full_came_in else path.ingress, seen.size)
    if not seen.inward_arrived:
        return Finding(Hop.SEGMENT, path.ingress)
    if not seen.small_came_in:
        return Finding(Hop.GROUP_MAC, path.ingress)
    if not seen.outward_arrived:  # A probe cannot leave either while the peer is not resolved.
        return Finding(Hop.SEGMENT, path.egress)
    if seen.small_left:
        return Finding(Hop.DELIVERY, path.egress)
    # Any host can fill the table, and the next gateway has the same flows.
    return Finding(Hop.CONNTRACK if seen.conntrack_full else Hop.FORWARDING, path.ingress)


@dataclass(slots=True)
class PathRecord:
    """The recent results of one path, within one role of the node."""

    suspected: bool = False
    """True from a lost probe until the path has passed again. Its rounds are then diagnoses."""
    latest: Finding | None = None
    streak: int = 0
    """The number of consecutive rounds with the result `latest`, which is None for a pass."""
    proven: int = 0
    """The number of consecutive rounds that count towards a resignation."""
    recent: deque[Finding | None] = field(default_factory=lambda: deque(maxlen=WINDOW_ROUNDS))
    alarm: Finding | None = None
    judged_at: float | None = None

    @property
    def passes(self) -> bool:
        """Whether the latest probe has returned, and no alarm is left."""
        return self.judged_at is not None and not self.suspected

    def add(self, finding: Finding | None, *, unaltered: bool = True, now: float) -> None:
        """Record a round's result. `unaltered` is False if the probe came in changed."""
        self.streak = self.streak + 1 if finding == self.latest else 1
        self.latest = finding
        self.judged_at = now
        at_fault = finding is not None and finding.hop is Hop.FORWARDING and unaltered
        self.proven = self.proven + 1 if at_fault else 0
        self.recent.append(finding)
        flaps = [
            finding
            for finding in self.recent
            if finding is not None and finding.hop is Hop.GROUP_MAC
        ]
        if len(flaps) >= ALARM_ROUNDS:
            self.alarm = flaps[-1]
        elif self.streak >= (CLEAR_ROUNDS if finding is None else ALARM_ROUNDS):
            self.alarm = finding
        may_flap = bool(flaps) and self.streak < FLAP_PASSES
        self.suspected = finding is not None or self.alarm is not None or may_flap


@dataclass(slots=True)
class Resignation:
    """A node's withdrawal from one group, because of the probes on `path`."""

    path: ProbePath
    recovery_s: float
    resigned_at: float
    reproduced: bool = False
    """True once the probes have failed on the BACKUP too."""
    passing_since: float | None = None

    @property
    def reason(self) -> Condition:
        """The reason for being unfit that hafw-leased gets."""
        return fitness.SELF_TEST_FAILED(segment=self.path.ingress, other=self.path.egress)

    def concerns(self, path: ProbePath) -> bool:
        """Return True if `path` is the failed one, whichever peer probes it."""
        return path._replace(peer=self.path.peer) == self.path

    def is_ended_by(self, record: PathRecord, *, active: bool, now: float) -> bool:
        """Note the latest round on the failed path. Return True if the node is fit again."""
        self.reproduced |= not active and record.proven >= REPRODUCED_ROUNDS
        is_hold_over = now - self.resigned_at >= HOLD_FACTOR * self.recovery_s
        if not record.passes or not (active or self.reproduced or is_hold_over):
            self.passing_since = None
            return False
        if self.passing_since is None:
            self.passing_since = now
        return now - self.passing_since >= self.recovery_s


def recovery_s(earlier_resignations: int) -> float:
    """Return how long probes must pass after a resignation that follows this many others."""
    return min(RECOVERY_S * (1 << min(earlier_resignations, 16)), RECOVERY_S_MAX)


def alarm_conditions(alarms: Iterable[tuple[ProbePath, Finding, bool]]) -> list[Condition]:
    """Return the conditions for (path, finding, whether ACTIVE), with both families as one."""
    families: dict[Condition, set[int]] = {}
    for path, finding, active in sorted(
        alarms, key=lambda alarm: alarm[1].hop is not Hop.FORWARDING
    ):
        if active or finding.hop in _OF_BACKUP:
            families.setdefault(_condition(path, finding), set()).add(path.family)
    return [
        condition.replace(family=min(found) if len(found) == 1 else 0)
        for condition, found in families.items()
    ][:CONDITIONS_MAX]


def _condition(path: ProbePath, finding: Finding) -> Condition:
    """Return the condition of one finding, without its family."""
    common: dict[str, str | int] = {"group": path.group, "family": 0}
    place = {**common, "segment": finding.segment, "peer": path.peer}
    match finding.hop:
        case Hop.SEGMENT:
            return self_test.SEGMENT_LOSES(**place)
        case Hop.GROUP_MAC:
            return self_test.GROUP_MAC_LOSES(**place)
        case Hop.FORWARDING:
            return self_test.FORWARDING_LOSES(**common, segment=path.ingress, other=path.egress)
        case Hop.CONNTRACK:
            return self_test.CONNTRACK_LOSES(**common)
        case Hop.DELIVERY:
            return self_test.DELIVERY_LOSES(**place)
        case Hop.SIZE:
            return self_test.SIZE_LOSES(**place, mtu=finding.size)
        case _:
            assert_never(finding.hop)
