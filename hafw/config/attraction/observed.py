"""Whether a gateway could attract a group's traffic, and whether that traffic has arrived. Pure.

Any component of hafwd supplies an `Observation` from `Component.observations`.
`hafw.features.network.attraction` combines them, ranks the gateway by them, and puts the result
into the node's report. `hafw.status.attraction` answers questions from the reports of all
gateways.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from hafw.base.conditions import Condition

REASON_CHARS_MAX = 160
FOLLOWED, LATE, STALE = "followed", "late", "stale"
"""With `own_mac`, the hosts have sent to a former holder not at all, briefly, or for long."""


class Observation(msgspec.Struct, frozen=True):
    """What one component knows about one group's traffic on this gateway, in any role.

    The component also returns its failures from `conditions`, so that status lists them.
    """

    group: str
    unable: Condition | None = None
    """Why the traffic would not follow the group to this gateway."""
    is_total: bool = False
    """True if `unable` is worse than a dead segment. Otherwise it weighs half as much as one."""
    is_pending: bool = False
    """True until the component's first check has ended. A rolling restart waits for that."""
    arrived: bool | None = None
    """Whether all traffic is sent to this gateway now; None if the component cannot tell.

    True excuses `unable`, because a gateway that has the traffic need not attract it.
    """
    astray: str = ""
    """Why the traffic has not reached the holder, even if the holder cannot see that.

    An example is "it still relays packets", on a former holder.
    """
    settle_ms: int = 5000
    """How much later another gateway may notice that the same inability began or ended."""
    is_weighed: bool = False
    """True if the component itself reports `unable` as a fault, where it should be one."""
    reach: str = ""
    """On the holder, the self-test's result since the takeover: "confirmed", "pending", "failed"
    or "untested". While it is pending or has failed, `astray` says why."""
    foreign_mac: dict[str, str] = {}
    """By segment, whether a foreign MAC is "proven" to pass the port, "refused" or "doubtful"."""
    hosts: dict[str, str] = {}
    """By segment in `own_mac`, what the hosts did when the group last left this gateway."""


class AttractionState(msgspec.Struct, frozen=True, omit_defaults=True):
    """All observations of one group on one gateway, as its peers learn them. None is unknown."""

    able: bool | None = None
    reason: str = ""
    arrived: bool | None = None
    astray: str = ""
    reach: str = ""
    foreign_mac: dict[str, str] = {}
    hosts: dict[str, str] = {}

    @property
    def is_cut_off(self) -> bool:
        """True if the gateway neither has the traffic nor could attract it."""
        return self.able is False and not self.arrived


UNKNOWN = AttractionState()
"""The state of a gateway that observes nothing, or sends no report."""


def combine(observations: Sequence[Observation]) -> AttractionState:
    """Combine the observations of one group. A component's arrival excuses only its own fault."""
    failed = [seen for seen in observations if seen.unable]
    unexcused = [seen for seen in failed if not seen.arrived]
    reasons = [seen.unable.text for seen in unexcused or failed if seen.unable]
    able: bool | None = not failed
    if able and any(seen.is_pending for seen in observations):
        able = None
    arrivals = {seen.arrived for seen in observations}
    arrived = None
    if False in arrivals:
        arrived = False
    elif True in arrivals and not unexcused:
        arrived = True
    astray = next((seen.astray for seen in observations if seen.astray), "")
    reason = reasons[0] if reasons else ""
    reach = next((seen.reach for seen in observations if seen.reach), "")
    foreign_mac = next((seen.foreign_mac for seen in observations if seen.foreign_mac), {})
    hosts: dict[str, str] = {}
    for seen in observations:
        hosts |= seen.hosts
    return AttractionState(
        able,
        reason[:REASON_CHARS_MAX],
        arrived,
        astray[:REASON_CHARS_MAX],
        reach,
        foreign_mac,
        hosts,
    )


def why_not_followed(name: str, target: AttractionState, holder: AttractionState = UNKNOWN) -> str:
    """Return why the traffic would not follow a group to the gateway `name`, or "".

    There is no objection to a move that loses nothing, because the holder is no better off.
    """
    if not target.is_cut_off:
        return ""
    is_shared = (holder.reason, holder.arrived) == (target.reason, target.arrived)
    if holder.is_cut_off and (is_shared or holder.arrived is False):
        return ""
    return f"{name} could not attract the traffic ({target.reason})"
