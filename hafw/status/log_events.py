"""Decide which moves and conditions hafwd logs, at which level and in which words. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal, NamedTuple

from cluster.raft.state import MoveRecord
from hafw.base.conditions import Severity, status
from hafw.base.conditions.fields import FIELD_TYPES, FieldType
from hafw.base.conditions.leased import HELD_ALONE
from hafw.base.human import format_epoch
from hafw.base.ipc.messages import GroupLeaseStatus, LeasedStatus, RaftStatus
from hafw.config.model import ClusterConfig
from hafw.status.condition_rows import condition_of, headline
from hafw.status.facts import raft_state
from hafw.status.model import ProblemRow
from hafw.status.takeovers import (
    find_takeover,
    is_handover,
    stall_reason,
    takeover_reason,
    with_fault,
)

REASON_WAIT_S = 2.5
"""How long a move waits for Raft's history to say that it was planned."""
ROUTINE_S = 10.0
"""How long a condition may last unlogged if it is part of a start, a move or a policy load."""
RESTART_S = 60.0
"""How long a peer's absence may last unlogged if a rolling restart has announced it."""
FLAPS, STABLE_S = 3, 60.0
"""A condition flaps once it has appeared `FLAPS` times without being absent for `STABLE_S`."""
_ROUTINE = (status.NOT_SYNCED, status.POLICY_LOADING, status.VOTE_PENDING)
_GATE_AGAINST_ROLE = (status.BACKUP_GATE_OPEN, status.ACTIVE_GATE_CLOSED)
"""These must be seen twice, because a group can move between the readings of role and gate."""
_PEER_ABSENT = (status.PEER_UNREACHABLE, status.LINK_UNREACHABLE, HELD_ALONE)

Level = Literal["info", "warning", "error"]


class LogEvent(NamedTuple):
    """One line for hafwd's log. `facts` has the sentence in ``message``."""

    level: Level
    event: str
    facts: dict[str, object]


# ---- conditions --------------------------------------------------------------------------------


@dataclass(slots=True)
class _Episode:
    """A condition from its first appearance until it has been absent for `STABLE_S`."""

    row: ProblemRow
    since: float
    planned: bool
    """True if the latest appearance is the absence of a peer for a rolling restart."""
    absent_since: float | None = None
    appearances: int = 1
    logged: bool = False
    """True if the log has the condition's beginning, but not its end."""


class ConditionLog:
    """The tracker that logs when a node's problems begin and end.

    The end of a condition that flaps is logged only once the condition has stayed away. The last
    line about a condition therefore never says that it is over while it keeps returning.
    """

    def __init__(self, *, now: float) -> None:
        self._started_at = now
        self._episodes: dict[tuple[str, ...], _Episode] = {}
        self._expected_until: dict[str, float] = {}

    def expect_absence(self, peer: str, *, now: float) -> None:
        """Treat an absence of `peer` that begins within `ROUTINE_S` as planned."""
        self._expected_until[peer] = now + ROUTINE_S

    def update(self, problems: list[ProblemRow], *, now: float) -> list[LogEvent]:
        """Return the lines that are due, given all current problems. Call it on every tick."""
        present = {(row["scope"], *condition_of(row).identity): row for row in problems}
        events = []
        for key, episode in list(self._episodes.items()):
            if key not in present:
                if episode.absent_since is None:
                    episode.absent_since = now
                is_over = now - episode.absent_since >= STABLE_S
                if episode.logged and (is_over or episode.appearances < FLAPS):
                    episode.logged = False
                    events.append(_cleared(episode))
                if is_over:
                    del self._episodes[key]
        for key, row in present.items():
            planned = self._is_expected(row, now)
            episode = self._episodes.setdefault(key, _Episode(row, now, planned))
            if episode.absent_since is not None:
                episode.since = now
                episode.absent_since = None
                episode.planned = planned
                episode.appearances += 1
            if not episode.logged and self._is_due(episode, now):
                episode.row = row
                episode.logged = True
                events.append(_raised(episode))
        return events

    def _is_expected(self, row: ProblemRow, now: float) -> bool:
        """Return True if a problem is the absence of a peer whose restart was just announced."""
        condition = condition_of(row)
        until = self._expected_until.get(str(condition.fields.get("peer")), now)
        return condition.kind in _PEER_ABSENT and now < until

    def _is_due(self, episode: _Episode, now: float) -> bool:
        """Return True if a present condition is not just a step of a routine operation."""
        kind = condition_of(episode.row).kind
        if kind in _GATE_AGAINST_ROLE and now == episode.since:
            return False
        if kind in _ROUTINE and now - episode.since < ROUTINE_S:
            return False
        if episode.planned and now - episode.since < RESTART_S:
            return False
        return now - self._started_at >= ROUTINE_S


def _condition_facts(row: ProblemRow) -> dict[str, object]:
    """Return the facts of both lines about a condition. The rate limit is per ``subject``."""
    condition = condition_of(row)
    names = [
        " ".join(map(str, value)) if isinstance(value, list) else str(value)
        for name, value in condition.fields.items()
        if value and FIELD_TYPES[name] not in (FieldType.TEXT, FieldType.MEASURE, FieldType.FLAG)
    ]
    return {
        "code": condition.code,
        "scope": row["scope"],
        "subject": " ".join((row["scope"], *names)),
        "severity": row["severity"],
        "text": headline(condition),
    }


def _raised(episode: _Episode) -> LogEvent:
    """Return the line for the beginning of a condition, with its remedy."""
    row = episode.row
    facts = _condition_facts(episode.row)
    is_failure = row["severity"] == Severity.FAILURE
    message = f"{'problem' if is_failure else 'warning'}: {row['scope']}: {facts['text']}"
    if episode.appearances >= FLAPS:
        message += f" (it comes and goes; its end is logged after {STABLE_S:g} s without it)"
    if row["do"]:
        message += f" -> {row['do']}"
    level: Level = "error" if is_failure else "warning"
    return LogEvent(level, "condition_raised", facts | {"message": message})


def _cleared(episode: _Episode) -> LogEvent:
    """Return the line for the end of a condition."""
    facts = _condition_facts(episode.row)
    message = f"cleared: {episode.row['scope']}: {facts['text']}"
    if episode.appearances >= FLAPS:
        message += f" (it appeared {episode.appearances} times)"
    return LogEvent("info", "condition_cleared", facts | {"message": message})


# ---- moves -------------------------------------------------------------------------------------


@dataclass(slots=True)
class _Logged:
    """What the log last said about a group, and a change that waits for its reason."""

    holder_id: int
    epoch: int
    lost: bool = False
    """True if the log says that this node has lost the group to no known successor."""
    waiting: GroupLeaseStatus | None = None
    waiting_since: float = 0.0


class MoveLog:
    """The tracker that logs who is ACTIVE for each group, and why that has changed.

    It follows hafw-leased, because a failover needs no Raft. Raft's history only adds reasons, and
    moves that began and ended between two polls. Epochs before the first poll are never logged.
    """

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._config = config
        self._own_id = config.nodes[node].id
        self._names = {group.index: name for name, group in config.groups.items()}
        self._logged: dict[int, _Logged] = {}
        self._has_history = False
        """False while this node's Raft learns of no moves, as with a full disk."""
        self._explained: dict[int, int] = {}
        """For each group, the last epoch whose stall needs no line of its own."""

    def update(
        self, leased: LeasedStatus, raft: RaftStatus | None, *, now: float
    ) -> list[LogEvent]:
        """Return the lines that are due, given the daemons' answers to a poll."""
        events: list[LogEvent] = []
        self._has_history = raft is not None and not raft.read_only
        for group in leased.groups:
            if group.group not in self._names:
                continue
            if logged := self._logged.get(group.group):
                events += self._follow(logged, group, leased, raft, now)
                events += self._late_stall(group.group, logged.epoch, leased)
            elif group.holder_id:
                self._logged[group.group] = _Logged(group.holder_id, group.epoch)
                self._explained[group.group] = group.epoch
                events.append(self._holder(group))
        return events

    def _late_stall(self, group: int, epoch: int, leased: LeasedStatus) -> Iterator[LogEvent]:
        """Yield a line for the stall that led to an epoch, unless a failover has named it."""
        takeover = find_takeover(leased, group, epoch)
        if takeover is None or not takeover.stall_ms or self._explained[group] == epoch:
            return
        self._explained[group] = epoch
        name = self._names[group]
        message = f"group {name}: the lease ended because {stall_reason(self._config, takeover)}"
        facts: dict[str, object] = {"group": name, "epoch": format_epoch(epoch)}
        yield LogEvent("warning", "stall_learnt", facts | {"message": message})

    def _follow(
        self,
        logged: _Logged,
        group: GroupLeaseStatus,
        leased: LeasedStatus,
        raft: RaftStatus | None,
        now: float,
    ) -> Iterator[LogEvent]:
        """Yield the lines about one group, and update `logged`."""
        waiting = logged.waiting
        if waiting and (waiting.holder_id, waiting.epoch) != (group.holder_id, group.epoch):
            logged.waiting = None
            if waiting.holder_id:  # The group has moved on, so the reason can wait no longer.
                yield from self._moves(logged, waiting, leased, self._history(group, raft))
        if group.holder_id:
            changed = logged.lost or (group.holder_id, group.epoch) != (
                logged.holder_id, logged.epoch,
            )  # fmt: skip
        else:
            changed = logged.holder_id == self._own_id and not logged.lost
        if not changed:
            return
        if logged.waiting is None:
            logged.waiting = group
            logged.waiting_since = now
        is_due = now - logged.waiting_since >= REASON_WAIT_S
        if group.holder_id:
            history = self._history(group, raft)
            is_planned = any(move.planned and move.epoch == group.epoch for move in history)
            is_silent = any(p.node_id == logged.holder_id and not p.alive for p in leased.peers)
            if is_due or is_planned or is_silent or logged.lost:
                logged.waiting = None
                yield from self._moves(logged, group, leased, history)
        elif is_due:
            logged.waiting = None
            logged.lost = True
            yield self._loss(group, leased)

    def _history(self, group: GroupLeaseStatus, raft: RaftStatus | None) -> list[MoveRecord]:
        """Return the moves of a group that Raft has recorded, oldest first."""
        moves = raft_state(raft).history
        return [move for move in moves if move.group == self._names[group.group]]

    def _moves(
        self,
        logged: _Logged,
        group: GroupLeaseStatus,
        leased: LeasedStatus,
        history: Sequence[MoveRecord],
    ) -> Iterator[LogEvent]:
        """Yield a line for each change of the holder from `logged` to `group`."""
        records = {
            record.epoch: record
            for record in history
            if logged.epoch < record.epoch <= group.epoch
        }
        holders = {epoch: move.to_id for epoch, move in records.items()}
        for epoch, holder_id in sorted((holders | {group.epoch: group.holder_id}).items()):
            if holder_id != logged.holder_id:
                yield self._move(
                    group, leased, logged.holder_id, holder_id, epoch, records.get(epoch)
                )
                logged.lost = False
            logged.holder_id = holder_id
            logged.epoch = epoch
        if logged.lost:
            logged.lost = False
            yield self._holder(group)

    def _move(
        self,
        group: GroupLeaseStatus,
        leased: LeasedStatus,
        from_id: int,
        to_id: int,
        epoch: int,
        record: MoveRecord | None,
    ) -> LogEvent:
        """Return the line for a move. A failover is a warning on the two gateways involved."""
        name = self._names[group.group]
        old = self._config.node_name(from_id)
        new = self._config.node_name(to_id)
        planned = record is not None and record.planned
        takeover = find_takeover(leased, group.group, epoch)
        if takeover and takeover.stall_ms and not planned:
            self._explained[group.group] = epoch
            why = stall_reason(self._config, takeover)
        elif record is not None and (planned or record.from_id == from_id):
            why = record.why
        elif not self._has_history and is_handover(leased, takeover, from_id):
            planned = True
            why = f"{old} handed it over, and reports no fault"
        else:
            if from_id == self._own_id:
                why = f"{old} has released or lost its lease"
            else:
                why = takeover_reason(self._config, leased, from_id, takeover)
            why = with_fault(why, self._config, group, leased, from_id)
        kind = "switchover" if planned else "failover"
        message = f"group {name}: {kind} from {old} to {new}: {why}"
        facts = {"group": name, "from": old, "to": new, "planned": planned, "why": why}
        if planned:  # Only failovers share a rate limit.
            facts["subject"] = format_epoch(epoch)
        is_warning = not planned and self._own_id in (from_id, to_id)
        return LogEvent(
            "warning" if is_warning else "info",
            "group_moved",
            {**facts, "epoch": format_epoch(epoch), "message": message},
        )

    def _holder(self, group: GroupLeaseStatus) -> LogEvent:
        """Return the line that names a group's holder, when there is no move to report."""
        name = self._names[group.group]
        holder = self._config.node_name(group.holder_id)
        message = f"group {name}: {holder} is ACTIVE"
        return LogEvent("info", "holder_learnt", {"group": name, "to": holder, "message": message})

    def _loss(self, group: GroupLeaseStatus, leased: LeasedStatus) -> LogEvent:
        """Return the line for a group that this node has lost, and that has no known holder."""
        name = self._names[group.group]
        own = self._config.node_name(self._own_id)
        message = f"group {name}: {own} is no longer ACTIVE, and knows of no successor"
        if silent := [self._config.node_name(p.node_id) for p in leased.peers if not p.alive]:
            message += f": no heartbeat from {' and '.join(silent)}"
        return LogEvent("error", "group_lost", {"group": name, "from": own, "message": message})
