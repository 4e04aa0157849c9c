"""Decides whether this node is synced: able to carry a group without losing flows. Pure.

A holder is synced while it receives all its conntrack events. A follower is synced while it has
everything that the last known holder had: a complete snapshot, and the stream since without a gap.
A follower *stays* synced when the holder dies, because it must then take over. It becomes unsynced
when hafw-leased reports the holder alive and only the replication is silent, a failure that other
tools hide.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

SILENT_S = 1.0
"""If a live holder's beacons are missing for this long, its replication counts as silent."""
GAP_LAG_MAX = 512
"""The number of datagrams by which a synced follower may lag behind the sender."""
SMALL_LOSS_S = 5.0
SMALL_LOSS_FLOWS = 16
SMALL_LOSS_SHARE = 0.1
"""A loss is small up to this many seconds of the stream, and this number or share of the flows."""


class HoldFacts(msgspec.Struct, frozen=True):
    """The facts that decide whether a group's holder is synced."""

    overrun: bool = False
    """True if events were lost and the repair pass has not finished."""
    stale: int = 0
    replacing: bool = False
    """True while this node's own stale entries are being replaced."""
    recovering: bool = False
    """True until a restarted hafw-syncd has published all flows again."""


def why_holder_unsynced(facts: HoldFacts) -> str:
    """Return why a holder is not synced, or an empty string if it is synced."""
    if facts.replacing:
        return f"replacing own stale entries, {facts.stale} known to be left"
    if facts.overrun:
        return "conntrack events were lost; comparing with the table"
    if facts.recovering:
        return "restarted; sending all flows again"
    return ""


class FollowFacts(msgspec.Struct, frozen=True):
    """The facts that decide whether a follower is synced. Ages are in seconds."""

    holder: str
    """Name of the last known holder; empty if none is known."""
    holder_is_self: bool
    holder_lives: bool
    """True if hafw-leased reports that this holder has the lease now."""
    session_accepted: bool
    snapshot_done: bool
    """True if a snapshot from the holder's current session is complete, with nothing lost
    since.
    """
    caught_up: bool
    """True if the stream has been applied up to the position at which the snapshot began."""
    stale: int
    heard_age_s: float
    gap_age_at_contact_s: float
    lag: int
    beacon_s: float
    table_full: bool
    repair: str = ""
    """A description of the digest difference that is being repaired, if any."""
    refusal: str = ""
    """Name of the errno with which the kernel refused replicas."""
    unanswered_over: str = ""
    """The links over which snapshot requests went unanswered. Empty unless all links were
    tried.
    """


class VacantGroups:
    """The groups that have no holder, and for which this follower has the last holder's flows.

    If the last holder reboots before any node can take over, its new stream says nothing about the
    group. The follower must stay synced, or the rebooted node might win with an empty table.
    """

    def __init__(self) -> None:
        self._synced: dict[int, tuple[int, int | None]] = {}
        """The last epoch, and its holder's session."""

    def judge(self, group: int, facts: FollowFacts, *, epoch: int, session: int | None) -> str:
        """Return why the follower is not synced. `session` is the last holder's current one."""
        known = self._synced.get(group)
        if known and not facts.holder_lives and epoch == known[0] and session != known[1]:
            return ""
        if (reason := why_follower_unsynced(facts)) or facts.holder_lives:
            self._synced.pop(group, None)
        else:
            self._synced[group] = epoch, session
        return reason


class _HolderChange(msgspec.Struct):
    """What a node may have missed of one group since it last had all flows."""

    holder: str
    """The holder at `seen_at`, or an empty string for this node."""
    seen_at: float
    has_begun: bool = False
    missed_s: float = 0.0


class HolderChanges:
    """The groups of which this node had all flows when another node became the holder.

    Such a node is unsynced until the new holder has confirmed or replaced its entries. It lacks no
    flow meanwhile, as long as it applies the new holder's stream. Stale entries are no loss,
    because a node that takes over replaces its own.
    """

    def __init__(self, missed_s_max: float) -> None:
        self._missed_s_max = missed_s_max
        self._changes: dict[int, _HolderChange] = {}

    def on_complete(self, group: int, holder: str, *, now: float) -> None:
        """Record that this node has all flows of a live holder, whose name is "" for this node."""
        self._changes[group] = _HolderChange(holder, now)

    def has_kept_up(self, group: int, facts: FollowFacts, *, now: float) -> bool:
        """Count the missed time. Return True if the holder has changed, and little was missed."""
        change = self._changes.get(group)
        if change is None:
            return False
        is_new_holder = facts.holder != change.holder
        if not (is_new_holder or change.has_begun):
            return False
        # Time without a holder counts once a holder is seen, because this node may be cut off.
        if is_new_holder or facts.holder_lives:
            elapsed_s = now - change.seen_at
            if elapsed_s > SILENT_S or not _applies_stream(facts):
                change.missed_s += elapsed_s
            change.holder = facts.holder
            change.seen_at = now
            change.has_begun = True
        return change.missed_s <= self._missed_s_max

    def forget(self, group: int) -> None:
        """Forget that this node had all flows of the group."""
        self._changes.pop(group, None)


def _applies_stream(facts: FollowFacts) -> bool:
    """Return True if a follower would be synced but for its unfinished snapshot."""
    finished = replace(facts, stale=0, snapshot_done=True, caught_up=True)
    return not (facts.refusal or why_follower_unsynced(finished))


class SmallLosses:
    """The groups in which this follower is unsynced, but has nearly all flows.

    Only the holder can repair a loss. If the holder dies first, waiting would interrupt all flows
    and save none, so hafw-leased claims these groups almost as early as synced ones.
    """

    def __init__(self, lease_s: float) -> None:
        self.groups: set[int] = set()
        # A dead holder may count as alive until its lease ends.
        self._window_s = SMALL_LOSS_S + lease_s
        self._in_step: dict[int, tuple[str, float]] = {}
        """Whose stream this node last followed without a gap since a snapshot, and when."""
        self._changes = HolderChanges(self._window_s)

    def on_held(self, group: int, *, now: float) -> None:
        """Record that this node holds the group, and so has all its flows."""
        self.forget(group)
        self._changes.on_complete(group, "", now=now)

    def observe(
        self, group: int, facts: FollowFacts, *, replicas: int, missing: int, now: float
    ) -> None:
        """Update `groups`. `missing` is the number of flows that are known to be lost or wrong."""
        is_synced = not why_follower_unsynced(facts)
        if is_synced or not why_follower_unsynced(replace(facts, repair="")):
            self._in_step[group] = facts.holder, now
            if facts.holder_lives and not facts.holder_is_self:
                self._changes.on_complete(group, facts.holder, now=now)
        missing_max = max(min(SMALL_LOSS_FLOWS, replicas), SMALL_LOSS_SHARE * replicas)
        if is_synced:
            self.groups.discard(group)
        elif missing <= missing_max and (
            self._changes.has_kept_up(group, facts, now=now)
            or self._was_in_step(group, facts, now)
        ):
            self.groups.add(group)
        else:
            self.forget(group)

    def _was_in_step(self, group: int, facts: FollowFacts, now: float) -> bool:
        """Return True if this node was in step with the same holder until recently."""
        if group not in self._in_step:
            return False
        holder, in_step_at = self._in_step[group]
        is_outdated = facts.holder_lives and now - in_step_at > self._window_s
        return holder == facts.holder and not (facts.stale or is_outdated)

    def forget(self, group: int) -> None:
        """Count no loss in the group as small until this node has been in step again."""
        self.groups.discard(group)
        self._in_step.pop(group, None)
        self._changes.forget(group)


def why_follower_unsynced(facts: FollowFacts) -> str:
    """Return why a follower is not synced, or an empty string if it is synced."""
    if not facts.holder:
        return "no holder known yet"
    if facts.holder_is_self:
        return ""  # Nobody has held the group since this node did.
    if facts.table_full:
        return "conntrack table full: replicas refused"
    if not facts.session_accepted:
        return f"stream of {facts.holder} not accepted yet"
    if facts.unanswered_over and (facts.stale or not facts.snapshot_done):
        return f"no snapshot from {facts.holder} over {facts.unanswered_over}: no answer"
    if facts.refusal and not facts.snapshot_done:
        return f"kernel refused replicas: {facts.refusal}"
    if facts.stale:
        return f"{facts.stale} stale entries await replacement from {facts.holder}"
    if not facts.snapshot_done:
        return f"snapshot from {facts.holder} not finished"
    if not facts.caught_up:
        return f"catching up with the stream of {facts.holder}"
    if facts.repair:
        return facts.repair
    if facts.holder_lives and facts.heard_age_s > SILENT_S:
        return f"replication from {facts.holder} silent for {facts.heard_age_s:.0f} s"
    if facts.gap_age_at_contact_s > max(facts.beacon_s, 0.02) or facts.lag > GAP_LAG_MAX:
        return f"gap in the stream of {facts.holder}"
    return ""
