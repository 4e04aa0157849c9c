"""Lead a rolling restart from a gateway, and restart this node when its turn comes. Shell.

The requests travel over hafwd's channel, on which a gateway accepts only holders of sync.key. Raft
carries the drains, but cannot restart anything.

A node restarts by stopping its daemons and replacing hafwd's process image, which needs no service
manager. The new hafwd finds the roll's id in its environment. If it is killed before the leader
has seen that id, the node is merely restarted once more.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import suppress
from time import time
from typing import Annotated, assert_never
from uuid import uuid4

import msgspec
import structlog
from msgspec.structs import replace

from cluster.raft.state import SetMemberState, State, decode_state
from cluster.raft.state_machine import find_member
from hafw.clients.client import Unavailable
from hafw.clients.raft import RaftClient
from hafw.conditions import Condition, hafwd
from hafw.config.model import ClusterConfig
from hafw.errors import PeerError, RefusedError, StateError
from hafw.ipc.untrusted import sanitized
from hafw.node.policy.channel import PolicyChannel
from hafw.node.restart.roll import (
    STEP_S,
    ClusterView,
    Effect,
    NodeState,
    RestartNode,
    Roll,
    advance,
    is_drained_by_roll,
    restart_order,
    start_problem,
)
from hafw.node.restart.roll_file import boot_seconds, read_roll_file, write_roll_file
from hafw.node.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    NextPass,
    Publish,
    Reconciler,
    RestartAnnounced,
)
from hafw.paths import NodePaths

TOPIC = "restart"
RESTARTED_FOR = "HAFW_RESTARTED_FOR"
POLL_S = 0.5
ASK_S = 5.0
SETTLE_S = 5.0
"""How long a start waits for its checks to pass, as during an election or just after a move."""
ABANDONED_S = 60.0
"""A rolling restart has ended if its leader has sent no request for this long."""
ANSWER_BYTES_MAX = 1 << 20
TEXT_CHARS_MAX = 500


class RestartRequest(msgspec.Struct, frozen=True):
    """A request for a node's `NodeState`. With the id of a `roll`, the node also restarts."""

    roll: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,32}\Z")] = ""
    turn: str = ""
    """The node whose turn it is in the sender's rolling restart, if the sender leads one."""


class RestartManager(Reconciler):
    """The component that leads rolling restarts, and answers the gateway that leads one.

    `describe` returns this node's state. `restart` stops all daemons, and starts a new hafwd with
    further environment variables.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        channel: PolicyChannel,
        raft: RaftClient,
        describe: Callable[[], Awaitable[NodeState]],
        restart: Callable[[Mapping[str, str]], None],
        environment: Mapping[str, str],
        publish: Publish,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._channel = channel
        self._raft = raft
        self._describe = describe
        self._restart = restart
        self._log = log
        self._publish = publish
        self._restarted_for = environment.get(RESTARTED_FOR, "")
        self._starting = asyncio.Lock()
        self._last_request_s = boot_seconds()
        self._is_abandoned = False
        self.roll = read_roll_file(paths)
        """The newest rolling restart that this gateway has led since its boot."""
        channel.serve(TOPIC, self._serve)

    async def start(
        self,
        nodes: Collection[str],
        *,
        why: str,
        key: str = "",
        dry_run: bool = False,
        step_s: float = STEP_S,
    ) -> Roll:
        """Check and begin a rolling restart, which then runs by itself. Raises HafwError.

        If the newest one has the same `key`, that one is returned, whatever its state.
        """
        own = self._paths.node
        known = self._config.nodes
        if known[own].role != "gateway":
            raise RefusedError(f"{own} is a witness: run this on a gateway")
        if not nodes or not known.keys() >= set(nodes):
            raise RefusedError(f"the nodes are {', '.join(known)}; nothing was changed")
        async with self._starting:
            if self.roll and key and self.roll.key == key:
                return self.roll
            if self._leads:
                raise RefusedError("a rolling restart is under way: hafwctl cluster restart")
            settled_at = boot_seconds() + SETTLE_S
            while True:
                view = await self._view()
                order = restart_order(set(nodes), view)
                now = boot_seconds()
                roll = Roll(uuid4().hex, own, why, order, now + step_s, step_s, key)
                if not (problem := start_problem(roll, view)):
                    break
                if now >= settled_at:
                    raise RefusedError(f"{problem}; no node was restarted")
                await asyncio.sleep(POLL_S)
            if not dry_run:
                write_roll_file(self._paths, roll)
                self.roll = roll
                message = f"a rolling restart of {', '.join(order)} begins: {why}"
                self._log.info("rolling_restart_begun", message=message)
                self.wake()
            return roll

    async def reconcile(self) -> NextPass:
        """Take the next steps of the rolling restart that this gateway leads, if any."""
        if self.roll is None or not self._leads:
            return await self._check_own_drain()
        roll, effect = advance(self.roll, await self._view(), now=boot_seconds())
        try:
            if roll != self.roll or read_roll_file(self._paths) is None:
                await asyncio.to_thread(write_roll_file, self._paths, roll)
        except StateError as error:  # The next hafwd would not know how to go on.
            roll = replace(roll, error=f"the rolling restart has stopped: {error}")
            effect = None
        self.roll = roll
        if roll.error:
            self._log.error("rolling_restart_failed", message=roll.error)
        elif not roll.pending:
            message = f"the rolling restart of {', '.join(roll.done)} is complete"
            self._log.info("rolling_restart_completed", message=message)
        await self._carry_out(effect, roll)
        return NextPass(rest_s=POLL_S, poll_s=0.0)

    def conditions(self) -> list[Condition]:
        """Return a warning if this node is drained for a rolling restart that nobody leads."""
        return [hafwd.RESTART_ABANDONED()] if self._is_abandoned else []

    async def _check_own_drain(self) -> NextPass:
        """Find out whether a rolling restart has left this node drained, once it is silent."""
        left_s = self._last_request_s + ABANDONED_S - boot_seconds()
        if left_s > 0:
            self._is_abandoned = False
            return NextPass(poll_s=left_s)
        agreed = await self._agreed()
        if agreed is None:
            return ON_TICK
        self._is_abandoned = is_drained_by_roll(find_member(agreed, self._paths.node))
        return ON_TICK if self._is_abandoned else WHEN_WOKEN

    @property
    def _leads(self) -> bool:
        """True while a rolling restart of this gateway is under way."""
        return self.roll is not None and self.roll.state == "running"

    async def _carry_out(self, effect: Effect | None, roll: Roll) -> None:
        """Drain a node, put it online or have it restart. A later pass repeats a failure."""
        match effect:
            case SetMemberState():
                await self._raft.propose_async(replace(effect, at_s=round(time())))
            case RestartNode(name):
                await self._ask(name, RestartRequest(roll.id))
            case None:
                pass
            case _:
                assert_never(effect)

    async def _view(self) -> ClusterView:
        """Ask all nodes for their states, and then hafw-raftd for the cluster's."""
        names = list(self._config.nodes)
        request = RestartRequest(turn=self.roll.pending[0] if self.roll and self._leads else "")
        states = await asyncio.gather(*(self._ask(name, request) for name in names))
        answers = {name: state for name, state in zip(names, states, strict=True) if state}
        return ClusterView(answers, await self._agreed())

    async def _agreed(self) -> State | None:
        """Return Raft's state, or None if it may be out of date."""
        raft = await self._raft.status_async()
        if isinstance(raft, Unavailable) or raft.read_only or raft.applied < raft.commit:
            return None
        state = decode_state(raft.state)
        return state if state.members else None

    async def _ask(self, name: str, request: RestartRequest) -> NodeState | None:
        """Send a request to a node, which may be this one; return None without a valid answer."""
        if name == self._paths.node:
            return await self._answer(request)
        with suppress(RefusedError, ValueError, msgspec.MsgspecError, RecursionError):
            answer = await self._channel.ask_about(
                name, TOPIC, msgspec.msgpack.encode(request), ASK_S
            )
            if answer and len(answer) <= ANSWER_BYTES_MAX:
                state = sanitized(msgspec.msgpack.decode(answer, type=NodeState), TEXT_CHARS_MAX)
                is_gateway = self._config.nodes[name].role == "gateway"
                return replace(state, leads=state.leads and is_gateway)
        return None

    async def _serve(self, encoded: bytes) -> bytes:
        """Answer a gateway's encoded request. Raises PeerError if it is malformed."""
        try:
            request = msgspec.msgpack.decode(encoded, type=RestartRequest)
        except (ValueError, msgspec.MsgspecError, RecursionError):
            raise PeerError("not a request about a restart") from None
        return msgspec.msgpack.encode(await self._answer(request))

    async def _answer(self, request: RestartRequest) -> NodeState:
        """Return this node's state, and begin to restart if that is asked for and still safe."""
        self._last_request_s = boot_seconds()
        self._is_abandoned = False
        self.wake()
        if request.turn in self._config.nodes:
            self._publish(RestartAnnounced(request.turn))
        state = sanitized(await self._describe(), TEXT_CHARS_MAX)
        is_safe = not (state.cannot_start or state.needed or state.not_drained)
        if request.roll not in ("", self._restarted_for) and is_safe:
            self._log.info("restarting", message="all daemons restart for a rolling restart")
            self._restart({RESTARTED_FOR: request.roll})
        return replace(state, restarted_for=self._restarted_for, leads=self._leads)
