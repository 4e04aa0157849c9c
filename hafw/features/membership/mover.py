"""Decide which groups a node should hand over for a drain, maintenance or preemption. Pure.

A node that is to stop voting hands its groups over as well: it cannot claim a group, so it should
not hold one. The holder decides for itself, from Raft's state and from its hafw-leased's status. A
move is retried until it is done or no longer wanted. A refusal is followed by a back-off, so that
a target that is never synced does not cost an attempt every second.

hafw-leased moves groups too (`cluster.lease.handover`), and two deciders that ranked nodes
differently would move a group back and forth for ever. So both use one ranking
(`cluster.lease.preference`). Every move goes to a node that ranks above the holder. While nothing
else changes, a group therefore moves at most once per node:

- A holder that is drained or is to stop voting hands over to the best node that is online and
  synced. No hafw-leased gives the group back unless that node stops being synced or loses a
  segment. A group that has come to a drained node in this way waits for a target that is no worse.
- Preemption is only a preference, so its target must have nothing against it. That includes lost
  heartbeats on a segment, although they do not show which of the two gateways has the fault.

If the group comes back all the same, or the target does not take it, the next attempt waits twice
as long each time, for up to `RETURNED_S`.

Only the first move after a change of the member's state is an operator's, or that of a restart
which has asked the budget already. All others wait for it (`cluster.lease.move_budget`).
"""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from cluster.lease.move_budget import WINDOW_S, wait_for_moves_s
from cluster.lease.preference import Preference
from cluster.raft.state import ClusterMember, GroupSettings, State
from cluster.raft.state_machine import find_group, find_member
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.model import ClusterConfig

REFUSED_S = (2.0, 30.0)
"""The first and the longest back-off after a refused move. It doubles each time."""
RETURNED_S = (8.0, 3600.0)
"""The first and the longest back-off after a move that released the group in vain."""
BACK_SOON_S = 30.0
"""A hand-over counts as futile if the group returns to this node within this time."""


class PlannedMove(msgspec.Struct, frozen=True):
    """A move that this node should make: a group, the target node and the reason."""

    group: str
    target: str
    why: str


def move_target_problem(leased: LeasedStatus, group: int, member: ClusterMember) -> str:
    """Return why a group should not be moved to a member automatically, or "" if it may be."""
    if member.state != "online":
        words = {"draining": "being drained", "maintenance": "in maintenance"}
        return f"{member.name} is {words.get(member.state, 'no longer a member')}"
    if member.votes == "no":
        return f"{member.name} is being removed from the voters"
    peer = next((peer for peer in leased.peers if peer.node_id == member.id), None)
    if peer is None or not peer.alive:
        return f"{member.name} is unreachable"
    if not peer.synced.get(group, False):
        return f"{member.name} is not synced ({peer.reasons.get(group) or 'it gives no reason'})"
    return ""


def budget_wait_s(leased: LeasedStatus, group: int, moves: int = 1) -> float:
    """Return how long hafw must wait before it chooses to move a group this often, or 0."""
    counted = (status.moves_counted_s for status in leased.groups if status.group == group)
    return wait_for_moves_s(next(counted, []), moves)


def recent_moves(state: State, *, now_s: float) -> list[tuple[int, int, int]]:
    """Return `Placement.moves`. A record from a clock that is far ahead has no usable age."""
    indexes = {group.name: group.index for group in state.groups}
    return [
        (indexes[move.group], move.epoch, max(0, int((now_s - move.at_s) * 1000)))
        for move in state.history
        if move.group in indexes
        and move.from_id not in (0, move.to_id)
        and abs(now_s - move.at_s) < WINDOW_S
    ]


def _faults(leased: LeasedStatus, group: int, member: ClusterMember) -> tuple[int, bool]:
    """Return the cost of a member's faults, and whether they make it worse than the holder.

    While faults cannot be compared, only the upstream checks rank a node.
    """
    for candidate in leased.candidates:
        if (candidate.group, candidate.node_id) == (group, member.id):
            return candidate.cost, candidate.worse
    peer = next((peer for peer in leased.peers if peer.node_id == member.id), None)
    silent = peer is not None and not peer.upstream.get(group, True)
    return int(silent), silent


def _is_silent_on(leased: LeasedStatus, member: ClusterMember, segments: set[str]) -> bool:
    """Return True if a member's heartbeats have stopped arriving on one of the segments.

    A path that has never worked does not count, because some networks isolate their ports.
    """
    return any(
        path.name in segments and path.received and not path.alive
        for peer in leased.peers
        if peer.node_id == member.id
        for path in peer.links
    )


def _came_later(state: State, group: str, holder: ClusterMember) -> bool:
    """Return True if the history shows that a group came to its holder in its present state.

    A takeover is missing from the history if hafwd was down. `since_s` is in whole seconds.
    """
    for move in reversed(state.history):
        if move.group == group and move.from_id != move.to_id:
            return move.to_id != holder.id or round(move.at_s) >= holder.since_s
    return False


class _Candidates(msgspec.Struct, frozen=True):
    """The candidates of one group, best first, and which of the other nodes could take it.

    `problems` says why a node cannot take the group. `fit` are those that can, and `well` those of
    them that are not damped, not worse than the holder by their faults, and heard on all segments.
    """

    members: list[ClusterMember]
    problems: dict[str, str]
    fit: list[str]
    well: list[str]


class MovePlanner:
    """The planner of one node's automatic moves. It remembers back-offs and who is fit since
    when.
    """

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._config = config
        self._node = node
        self._fit_since: dict[tuple[str, str], float] = {}
        self._pause: dict[str, tuple[float, float]] = {}
        """The end and the length of each group's current back-off."""
        self._given_at: dict[str, float] = {}
        """When each group was last handed over from this node."""
        self._state: tuple[str, str] | None = None
        """This node's member state and voting state in Raft, at the last call of `observe`."""
        self._evacuating: set[str] = set()
        """The groups that this node has held without a break since its state last changed."""
        self.stuck: dict[str, str] = {}
        """The groups that should leave this node but cannot, with the reason."""
        self.obstacles: dict[tuple[str, str], str] = {}
        """Why the traffic would not follow a move, by group and target. The caller sets this."""

    def observe(self, leased: LeasedStatus, state: State, *, now: float) -> list[PlannedMove]:
        """Return the moves that this node should start now, given its leases and Raft's state."""
        names = {group.index: name for name, group in self._config.groups.items()}
        held = [names[g.group] for g in leased.groups if g.active and g.group in names]
        own = find_member(state, self._node)
        self.stuck = {name: why for name, why in self.stuck.items() if name in held}
        if own is not None and (own.state, own.votes) != self._state:  # A new reason to move.
            self._evacuating = set(held)
            if self._state is None:  # The state may be much older than this hafwd.
                self._evacuating -= {name for name in held if _came_later(state, name, own)}
            self._state = (own.state, own.votes)
            self._pause = {}
            self._given_at = {}
        self._evacuating &= set(held)
        moves = []
        for name in held:
            group = find_group(state, name)
            if own is None or group is None:
                continue
            self._note_return(name, now)
            move = self._due_move(group, own, self._candidates(leased, state, group, now), now)
            if move is None or now < self._pause.get(name, (0.0, 0.0))[0]:
                continue
            is_ordered = name in self._evacuating and (own.state != "online" or own.votes == "no")
            if is_ordered or not budget_wait_s(leased, group.index):
                moves.append(move)
        self._forget(held, now)
        return moves

    def done(self, group: str, *, now: float) -> None:
        """Record that a group was handed over successfully."""
        self._given_at[group] = now
        self._evacuating.discard(group)
        self.stuck.pop(group, None)
        self._fit_since = {key: since for key, since in self._fit_since.items() if key[0] != group}

    def refused(self, group: str, reason: str, *, now: float, released: bool = False) -> None:
        """Record a failed move and extend the group's back-off.

        `released` is True if this node released the group and the target did not take it.
        """
        first_s, most_s = RETURNED_S if released else REFUSED_S
        _, pause_s = self._pause.get(group, (0.0, 0.0))
        pause_s = max(pause_s, min(max(2 * pause_s, first_s), most_s))
        self._pause[group] = (now + pause_s, pause_s)
        self.stuck[group] = reason

    def _note_return(self, group: str, now: float) -> None:
        """Start a long back-off if a group held here was handed over only a moment ago."""
        given_at = self._given_at.pop(group, None)
        if given_at is not None and now - given_at < BACK_SOON_S:
            reason = f"it came back {now - given_at:.0f} s after it was handed over"
            self.refused(group, reason, now=now, released=True)

    def _candidates(
        self, leased: LeasedStatus, state: State, group: GroupSettings, now: float
    ) -> _Candidates:
        """Sort a group's other candidates by whether they could take it now."""
        members = [m for m in (find_member(state, n) for n in group.ranked) if m is not None]
        others = [member for member in members if member.name != self._node]
        damped = {record.node_id for record in leased.damped if record.group == group.index}
        problems = {m.name: move_target_problem(leased, group.index, m) for m in others}
        for name in problems:
            problems[name] = problems[name] or self.obstacles.get((group.name, name), "")
        faults = {m.name: _faults(leased, group.index, m) for m in others}
        worse = {name for name, (_, is_worse) in faults.items() if is_worse}
        if self._is_last_resort(group.name):
            for name in worse:
                problems[name] = problems[name] or f"{name} has a fault that this gateway lacks"
        own = self._config.groups[group.name]
        required = set(own.segments) - set(own.optional_segments)
        links = {link for link, name in self._config.segment_links.items() if name in required}
        silent = {m.name for m in others if _is_silent_on(leased, m, required | links)}
        worse |= silent
        fit = [member for member in others if not problems[member.name]]

        def preference(member: ClusterMember) -> Preference:
            return Preference(
                fault_cost=faults[member.name][0],
                is_partly_silent=member.name in silent,
                is_damped=member.id in damped,
            )

        fit.sort(key=preference)
        self._note_fit(
            group.name, {n: not why and n not in worse for n, why in problems.items()}, now
        )
        well = [m.name for m in fit if m.name not in worse and m.id not in damped]
        return _Candidates(members, problems, [member.name for member in fit], well)

    def _is_last_resort(self, group: str) -> bool:
        """Return True if this node has taken the group although it was drained."""
        member_state, votes = self._state or ("", "")
        return member_state == "draining" and votes != "no" and group not in self._evacuating

    def _due_move(
        self, group: GroupSettings, own: ClusterMember, others: _Candidates, now: float
    ) -> PlannedMove | None:
        """Return the move that is due for a group held here, or None; record if it is stuck."""
        if own.state != "online" or own.votes == "no":
            if not others.fit:
                reasons = "; ".join(why for why in others.problems.values() if why)
                self.stuck[group.name] = reasons or "there is no other candidate"
                return None
            words = {
                "online": "being removed from the voters",
                "draining": "drained",
                "maintenance": "in maintenance",
            }
            why = f"{own.name} is {words.get(own.state, 'no longer a member')}"
            return PlannedMove(group.name, others.fit[0], f"{why}: {own.why}" if own.why else why)
        self.stuck.pop(group.name, None)
        if not group.preempt:
            return None
        members = others.members
        better = [m.name for m in members[: members.index(own)]] if own in members else []
        for name in better:
            since = self._fit_since.get((group.name, name))
            if name in others.well and since is not None and now - since >= group.preempt_after_s:
                why = f"preempt: {name} is better and has been fit for {group.preempt_after_s:g} s"
                return PlannedMove(group.name, name, why)
        return None

    def _note_fit(self, group: str, fit: dict[str, bool], now: float) -> None:
        """Update since when each candidate of a group has been without a problem."""
        for name, is_fit in fit.items():
            if not is_fit:
                self._fit_since.pop((group, name), None)
            else:
                self._fit_since.setdefault((group, name), now)

    def _forget(self, held: Iterable[str], now: float) -> None:
        """Drop the state of the groups that are not held here, unless they may return soon."""
        kept = set(held)
        self._fit_since = {key: since for key, since in self._fit_since.items() if key[0] in kept}
        kept.update(name for name, (end, _) in self._pause.items() if now < end + BACK_SOON_S)
        kept.update(
            name for name, given_at in self._given_at.items() if now < given_at + BACK_SOON_S
        )
        self._pause = {name: pause for name, pause in self._pause.items() if name in kept}
