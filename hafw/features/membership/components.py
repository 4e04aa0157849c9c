"""Relay between hafw-leased, which knows nothing of Raft, and hafw-raftd, which must not reach it.

Towards Raft, a node reports the groups that it has taken over, and the probable reason. A takeover
that the history lacks is kept (`hafw.features.membership.seen_takeovers`), and proposed again at
each poll until a majority has decided on it.

Towards hafw-leased, a node passes on the agreed state that ranks the candidates, whenever it
changes, and saves it in a file for the next hafw-leased. The holder also makes the moves that
follow from that state (`hafw.features.membership.mover`). The Raft leader's hafwd requests the
next change of the voter set (`cluster.membership.voters`).
"""

from __future__ import annotations

import asyncio
import math
import time
from collections.abc import Iterable
from contextlib import suppress

import structlog
from msgspec.structs import replace

from cluster.leased.placement_file import placement_of, write_placement
from cluster.membership.voters import VoterPlanner
from cluster.raft.state import (
    DAMPED_MAX,
    DampedNode,
    MoveRecord,
    RecordDamped,
    RecordMove,
    State,
)
from cluster.raft.state_machine import DAMPED_AGAIN_S
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError
from hafw.base.ipc.messages import (
    DampedStatus,
    LeasedStatus,
    MoveReply,
    MoveRequest,
    Placement,
    ProposeReply,
    RaftStatus,
)
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.membership.mover import MovePlanner, PlannedMove, budget_wait_s, recent_moves
from hafw.features.membership.seen_takeovers import (
    SeenTakeover,
    missing_record,
    read_takeovers,
    with_current_takeovers,
    write_takeovers,
)
from hafw.runtime.clients.client import LocalClient, Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.runtime.component import (
    Component,
)
from hafw.runtime.context import NodeContext
from hafw.status.corrections_file import store_corrections
from hafw.status.facts import raft_state
from hafw.status.takeovers import stall_corrections


def unrecorded_takeovers(
    config: ClusterConfig,
    leased: LeasedStatus,
    raft: RaftStatus,
    *,
    now_s: float | None = None,
    obstacles: dict[tuple[str, str], str] | None = None,
    seen: Iterable[SeenTakeover] = (),
) -> list[RecordMove]:
    """Return Raft commands for this node's takeovers that the history lacks; none if read-only.

    They are the current ones and those `seen` earlier. `obstacles` says why traffic would not
    reach a gateway, by group and gateway.
    """
    if raft.read_only:
        return []
    now_s = time.time() if now_s is None else now_s
    takeovers = with_current_takeovers(
        seen, config, leased, now_s=now_s, obstacles=obstacles or {}
    )
    history = list(raft_state(raft).history)
    found = []
    for takeover in takeovers:
        if move := missing_record(config, takeover, leased.node_id, history):
            history.append(move)
            found.append(RecordMove(move))
    return found


def planned_move(
    config: ClusterConfig,
    state: State,
    reply: MoveReply,
    *,
    group: str,
    target: str,
    why: str,
    now_s: float | None = None,
) -> RecordMove:
    """Return the Raft command that records a completed planned move in the history."""
    earlier = [m for m in state.history if m.group == group and m.epoch < reply.epoch]
    from_id = max(earlier, key=lambda m: m.epoch).to_id if earlier else 0
    at_s = time.time() if now_s is None else now_s
    to_id = config.nodes[target].id
    return RecordMove(
        MoveRecord(group, reply.epoch, from_id, to_id, round(at_s, 3), why[:120], planned=True)
    )


def newly_damped(
    config: ClusterConfig,
    leased: LeasedStatus,
    before: list[DampedStatus],
    *,
    now_s: float | None = None,
    held_only: bool = True,
) -> list[RecordDamped]:
    """Return Raft commands for the nodes damped since `before`, in the held or in all groups."""
    known = {(damped.group, damped.node_id): damped.losses for damped in before}
    names = {group.index: name for name, group in config.groups.items()}
    wanted = {group.group for group in leased.groups if group.active or not held_only}
    at_s = round(time.time() if now_s is None else now_s, 3)
    return [
        RecordDamped(
            DampedNode(names[damped.group], damped.node_id, damped.losses, at_s, damped.why[:120])
        )
        for damped in leased.damped
        if damped.group in wanted & names.keys()
        and damped.losses > known.get((damped.group, damped.node_id), 0)
    ]


def paused_moves(config: ClusterConfig, leased: LeasedStatus) -> list[Condition]:
    """Return a note for each group held here that has used up its budget of moves."""
    names = {group.index: name for name, group in config.groups.items()}
    return [
        hafwd.MOVES_PAUSED(
            group=names[group.group], count=len(group.moves_counted_s), left_s=wait_s
        )
        for group in leased.groups
        if group.active and group.group in names and (wait_s := budget_wait_s(leased, group.group))
    ]


def _is_recorded(state: State, damped: DampedNode, within_s: float) -> bool:
    """Return True if the history has this damping, as reported by any node."""
    return any(
        (known.group, known.node_id, known.losses) == (damped.group, damped.node_id, damped.losses)
        and abs(known.at_s - damped.at_s) < within_s
        for known in state.damped
    )


def _is_decided(reply: ProposeReply | Unavailable) -> bool:
    """Return True if Raft has accepted a command, or has refused it for good."""
    return isinstance(reply, ProposeReply) and reply.known and not reply.again


class RaftRelay(Component):
    """The component that passes state between hafw-leased and Raft, and makes automatic moves."""

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        client: LocalClient,
        raft: RaftClient,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._config = config
        self._client = client
        self._raft = raft
        self._log = log
        self._paths = NodePaths(node)
        self._file = self._paths.standing
        self._written: Placement | None = None
        self._file_error = ""
        self._sent: object = None
        self._noted: object = None
        self._takeovers_file = self._paths.lib / "unrecorded-takeovers"
        self._takeovers = self._stored_takeovers = read_takeovers(self._takeovers_file)
        self._corrected: object = None
        self.mover = MovePlanner(config, node)
        self.unattractive: dict[tuple[str, str], str] = {}
        """Why traffic would not reach a gateway, by group and gateway. The poller sets this."""
        self._damped: list[DampedStatus] | None = None
        self._unrecorded_dampings: list[RecordDamped] = []
        self._voters = VoterPlanner()
        self._paused: list[Condition] = []
        self.moved = self.refused = 0

    async def on_daemons_polled(self, leased: LeasedStatus, raft: RaftStatus) -> None:
        """Record takeovers in Raft, send hafw-leased the agreed state, and start due changes."""
        self._paused = paused_moves(self._config, leased)
        await self._record_takeovers(leased, raft)
        await self._record_stalls(leased, raft)
        if self._unrecorded_dampings or leased.damped != self._damped:
            await self._record_dampings(leased, raft)
        state = raft_state(raft)
        if not state.members:
            return  # A cluster that has never had a leader agrees on nothing.
        if self._sent != (raft.state, leased.session) or not self._file.exists():
            standing = placement_of(state)
            moves = recent_moves(state, now_s=time.time())
            delivered = self._client.tell_standing(replace(standing, moves=moves))
            await asyncio.to_thread(self._save_placement, standing)
            self._sent = (
                (raft.state, leased.session) if delivered and not self._file_error else None
            )
        await self._change_voters(leased, state, leads=raft.role == "leader" and raft.quorum)
        for move in self.mover.observe(leased, state, now=time.monotonic()):
            await self._move(move, state)

    async def on_leased_polled(self, leased: LeasedStatus) -> None:
        """Keep this node's takeovers while hafw-raftd does not answer."""
        self._note_takeovers(leased)
        await self._store_takeovers()

    def conditions(self) -> list[Condition]:
        """Return the moves and voter changes that are stuck, and a failure to save the order."""
        found = [
            hafwd.GROUP_CANNOT_LEAVE(group=name, reason=reason)
            for name, reason in self.mover.stuck.items()
        ]
        if self._file_error:
            found.append(hafwd.PLACEMENT_NOT_SAVED(error=self._file_error))
        return found + self._paused + self._voters.conditions(time.monotonic())

    def counters(self) -> dict[str, int]:
        """Return how many automatic moves were made, and how many refused."""
        return {"moves_made": self.moved, "moves_refused": self.refused}

    def _note_takeovers(self, leased: LeasedStatus) -> None:
        """Add the takeovers that have happened since the last poll to those that wait."""
        held = [(group.group, group.epoch) for group in leased.groups if group.active]
        if held != self._noted:
            self._noted = held
            obstacles = self.unattractive
            self._takeovers = with_current_takeovers(
                self._takeovers, self._config, leased, now_s=time.time(), obstacles=obstacles
            )

    async def _record_takeovers(self, leased: LeasedStatus, raft: RaftStatus) -> None:
        """Propose the waiting takeovers in order, and store those that Raft has not decided."""
        self._note_takeovers(leased)
        if self._takeovers:
            history = raft_state(raft).history
            waiting = {
                (seen.group, seen.epoch): seen
                for seen in self._takeovers
                if missing_record(self._config, seen, leased.node_id, history)
            }
            for command in unrecorded_takeovers(self._config, leased, raft, seen=waiting.values()):
                key = command.move.group, command.move.epoch
                if key not in waiting:
                    continue  # Raft has decided on it, and this node's state is behind.
                if not _is_decided(await self._raft.propose_async(command)):
                    break
                del waiting[key]
            self._takeovers = list(waiting.values())
        await self._store_takeovers()

    async def _store_takeovers(self) -> None:
        """Write the waiting takeovers to their file, if they have changed."""
        takeovers = self._takeovers
        if takeovers != self._stored_takeovers:
            with suppress(HafwError):  # The next poll retries.
                await asyncio.to_thread(write_takeovers, self._takeovers_file, takeovers)
                self._stored_takeovers = takeovers

    async def _record_stalls(self, leased: LeasedStatus, raft: RaftStatus) -> None:
        """Store the stalls that have turned out to be the reasons of recorded takeovers."""
        inputs = raft.state, leased.takeovers
        if inputs == self._corrected:
            return
        if corrections := stall_corrections(self._config, leased, raft_state(raft)):
            try:
                await asyncio.to_thread(store_corrections, self._paths, corrections)
            except HafwError:
                return  # The next poll retries.
        self._corrected = inputs

    async def _record_dampings(self, leased: LeasedStatus, raft: RaftStatus) -> None:
        """Propose the dampings in the groups held here, until Raft has decided on them.

        A standby keeps a damping for a while, because the same loss may make it the holder.
        """
        # The dampings that the first poll finds may be of any age.
        within_s = math.inf if self._damped is None else DAMPED_AGAIN_S
        new = newly_damped(self._config, leased, self._damped or [], held_only=False)
        reports = self._unrecorded_dampings + new
        self._damped = leased.damped
        active = {group.group for group in leased.groups if group.active}
        held = {name for name, group in self._config.groups.items() if group.index in active}
        is_writable = not raft.read_only
        waiting = []
        for report in reports[-DAMPED_MAX:]:
            if _is_recorded(raft_state(raft), report.damped, within_s):
                continue
            if report.damped.group not in held:
                if time.time() - report.damped.at_s < DAMPED_AGAIN_S:
                    waiting.append(report)
                continue
            if is_writable:
                is_writable = _is_decided(await self._raft.propose_async(report))
            if not is_writable:
                waiting.append(report)
        self._unrecorded_dampings = waiting

    async def _change_voters(self, leased: LeasedStatus, state: State, *, leads: bool) -> None:
        """Ask hafw-leased for the next change of the voter set, if one is due."""
        request = self._voters.observe(leased, state, leads=leads, now=time.monotonic())
        if request is None:
            return
        answer = await asyncio.to_thread(self._client.ask_voters, request)
        reason = answer.reason
        self._log.info("voters_asked", id=request.id, members=request.members, reason=reason)

    def _save_placement(self, standing: Placement) -> None:
        """Write the agreed ranking to its file, if it has changed or the file is missing."""
        if standing == self._written and self._file.exists():
            return
        try:
            write_placement(self._file, standing)
        except HafwError as error:
            self._file_error = str(error)
        else:
            self._written = standing
            self._file_error = ""

    async def _move(self, move: PlannedMove, state: State) -> None:
        """Ask hafw-leased to hand a group over, and record the result."""
        if move.target not in self._config.nodes:  # Any member can write names into the state.
            reason = f"{move.target} is not in this node's cluster.yaml"
            self.mover.refused(move.group, reason, now=time.monotonic())
            return
        group = self._config.groups[move.group]
        request = MoveRequest(
            group=group.index, target_id=self._config.nodes[move.target].id, wait_s=0.0
        )
        answer = await self._client.move_async(request)
        facts = {"group": move.group, "target": move.target, "why": move.why}
        if isinstance(answer, Unavailable) or not answer.moved:
            self.refused += 1
            released = not isinstance(answer, Unavailable) and answer.released
            now = time.monotonic()
            self.mover.refused(move.group, answer.reason, now=now, released=released)
            self._log.warning("move_refused", reason=answer.reason, **facts)
            return
        self.moved += 1
        self.mover.done(move.group, now=time.monotonic())
        await self._raft.propose_async(
            planned_move(
                self._config, state, answer,
                group=move.group, target=move.target, why=move.why,
            )
        )  # fmt: skip


def add_to(node: NodeContext) -> RaftRelay:
    """Relay between hafw-leased and hafw-raftd."""
    daemons = node.daemons
    return node.add(RaftRelay(node.config, node.name, daemons.client, daemons.raft, node.log))
