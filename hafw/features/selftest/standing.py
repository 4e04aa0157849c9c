"""Say what the results of `hafw.features.selftest.reach` mean for one group on this gateway. Pure.

A port that refuses a foreign MAC is a soft fault of its segment in every role. A new holder thus
gives the group back, the group does not return to it, and gateways that all refuse stay as they
are. A holder that has been reached in its term is excused, unless the spare MAC is refused too.

After a refusal, the spare MAC no longer proves the port. The port is *doubtful* until the virtual
MAC itself has passed. That is no fault, but `hafwctl status` promises no failover to the gateway.

An *inconclusive* test is no fault either, and confirms nothing.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import NamedTuple

from hafw.base.conditions import Condition, self_test
from hafw.config.probe_paths import ReachTarget
from hafw.features.selftest.contract import ReachReport

PENDING_S = 7.0
"""How long a new holder waits for a first result. A dead port is found within this time."""
RETEST_MS = 10_000
"""How long a gateway with an old refusal may keep a group, so that it is tested again."""
GIVE_BACK_MS = 2000
"""The same for a refusal in this term. The results of the other segments come in meanwhile."""


class GroupStanding(NamedTuple):
    """The self-test's conclusions. `reach` and `foreign_mac` are those of an `Observation`."""

    reach: str
    astray: str
    foreign_mac: dict[str, str]
    refusals: list[Condition]
    alarms: list[Condition]
    """The failures that the current term has shown."""
    faults: dict[str, Condition]
    """The refusals that lower the gateway's rank, by segment."""

    @property
    def settle_ms(self) -> int:
        """How long the faults must last before they move the group."""
        return GIVE_BACK_MS if self.alarms else RETEST_MS


def group_standing(
    report: ReachReport,
    targets: Collection[ReachTarget],
    group: str,
    *,
    term: int,
    held_s: float,
    dead_port: Condition | None = None,
) -> GroupStanding:
    """Judge a group. `term` is the gate's, which is 0 on a BACKUP; the report may be older."""
    own = [target for target in targets if target.group == group]
    spares = {target.segment: target for target in targets if not target.group}
    reached = {target for target in own if (target, term) in report.reached} - report.inconclusive
    foreign_mac = {}
    refusals = []
    faults = {}
    for target in own:
        if not target.mac:
            continue
        spare = spares.get(target.segment)
        is_reached = target in reached
        refused = [tried for tried in (spare, target) if tried and tried in report.refused]
        if target in refused or (refused and not is_reached):
            refusal = self_test.MAC_REFUSED(**refused[0]._asdict())
            refusals.append(refusal)
            foreign_mac[target.segment] = "refused"
            if not is_reached or spare in refused:
                faults[target.segment] = refusal
        elif target in report.doubted and not is_reached:
            foreign_mac[target.segment] = "doubtful"
        elif is_reached or (spare, 0) in report.reached:
            foreign_mac[target.segment] = "proven"
        elif target in report.inconclusive:
            foreign_mac[target.segment] = "inconclusive"

    is_current = report.terms.get(group) == term
    alarms = [alarm for target, alarm in report.alarms if is_current and target in own]
    missing = [target.segment for target in own if target not in reached]
    is_awaited = held_s < PENDING_S or (is_current and group in report.suspected)
    failures = [dead_port] if dead_port else alarms
    if not failures and not is_awaited:
        failures = refusals
    astray = ""
    if not term:
        reach = ""
    elif failures:
        reach = "failed"
        astray = failures[0].text
    elif missing and is_awaited:
        reach = "pending"
        astray = f"the self-test has not reached it on {missing[0]} yet"
        if held := [target.segment for target in own if is_current and target in report.awaited]:
            astray = f"a switch on {held[0]} may still keep the virtual MAC at the previous port"
    else:
        reach = "untested" if missing or not own else "confirmed"
    return GroupStanding(reach, astray, foreign_mac, refusals, alarms, faults)
