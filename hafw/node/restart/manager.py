"""Lead a rolling restart or an upgrade from a gateway, and take this node through it. Shell.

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
from time import monotonic, time
from typing import Annotated, assert_never
from uuid import uuid4

import msgspec
import structlog
from msgspec.structs import replace

from cluster.raft.state import SetMemberState, State, decode_state
from cluster.raft.state_machine import find_member
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, PeerError, RefusedError, StateError
from hafw.base.ipc.untrusted import one_line, sanitized
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.node.restart import consent
from hafw.node.restart.machine import Machine
from hafw.node.restart.roll import (
    STEP_S,
    ClusterView,
    Effect,
    GiveOrder,
    NodeState,
    RestartNode,
    Roll,
    SendPackage,
    advance,
    after_absence,
    current_node,
    halted,
    is_drained_by_roll,
    restart_order,
    start_problem,
    stopped,
)
from hafw.node.restart.roll_file import (
    LastUpgrade,
    boot_identity,
    boot_seconds,
    is_stop_requested,
    read_last_upgrade,
    read_roll_file,
    write_last_upgrade,
    write_roll_file,
)
from hafw.node.restart.upgrade import (
    CHUNK_BYTES,
    Order,
    Reboot,
    RunJob,
    StoreChunk,
    Upgrade,
    manual_steps,
    planned_steps,
    why_left_out,
)
from hafw.runtime.channel import PolicyChannel
from hafw.runtime.clients.api import UpgradeNodes, Work
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    NextPass,
    Publish,
    Reconciler,
    RestartAnnounced,
)

TOPIC = "restart"
ORDER_TOPIC = "upgrade"
RESTARTED_FOR = "HAFW_RESTARTED_FOR"
POLL_S = 0.5
ASK_S = 5.0
SEND_S = 3.0
"""How long one pass sends a package, before the leader asks for the nodes' states again."""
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
    with_machine: bool = False
    upgrade: Annotated[str, msgspec.Meta(pattern=r"^[0-9a-f]{0,32}\Z")] = ""
    """The id of the sender's upgrade. The sender may now be silent for `absence_s`."""
    absence_s: float = 0.0
    leader: str = ""
    """The sender, if it leads a roll. That is an upgrade if `with_machine` is set."""
    result: str = ""
    """``done`` or ``failed``, in the one request that follows the end of the sender's roll."""


class SignedOrder(msgspec.Struct, frozen=True):
    """An encoded `Order`, with a signature if it is for a witness. The answer is an error text."""

    order: bytes
    signature: bytes = b""


class RestartManager(Reconciler):
    """The component that leads rolling restarts, and answers the gateway that leads one.

    `describe` returns this node's state. `restart` stops all daemons, and starts a new hafwd with
    further environment variables. Without `machine`, the node takes part in no upgrade.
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
        machine: Machine | None = None,
    ) -> None:
        super().__init__()
        self._machine = machine
        self._awaited = ("", 0.0)
        """The upgrade that another gateway leads, and until when that gateway may continue it."""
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
        self._has_started_afresh = not self._restarted_for
        """True if no roll has started this hafwd, or has had a turn for this node since."""
        self._progress: tuple[Condition, float] | None = None
        """The note about the roll that is under way, and when it expires without news."""
        self._last_upgrade = read_last_upgrade(paths)
        self.roll = read_roll_file(paths)
        """The newest rolling restart that this gateway has led since its boot, or upgrade."""
        channel.serve(TOPIC, self._serve)
        if machine:
            channel.serve(ORDER_TOPIC, self._serve_order)

    async def start(
        self,
        nodes: Collection[str],
        *,
        why: str,
        key: str = "",
        dry_run: bool = False,
        step_s: float = STEP_S,
        new: ClusterConfig | None = None,
    ) -> Roll:
        """Check and begin a rolling restart, which then runs by itself. Raises HafwError.

        If the newest one has the same `key`, that one is returned, whatever its state. `new` is
        the configuration of the revision that needs the restart.
        """
        own = self._paths.node
        self._require_nodes(nodes)
        async with self._starting:
            if self.roll and key and self.roll.key == key:
                return self.roll
            self._require_idle()
            settled_at = boot_seconds() + SETTLE_S
            while True:
                view = await self._view()
                order = restart_order({*nodes, *self._left_drained(nodes, view)}, view)
                now = boot_seconds()
                roll = Roll(uuid4().hex, own, why, order, now + step_s, step_s, key)
                if not (problem := start_problem(roll, view, new)):
                    break
                if now >= settled_at:
                    raise RefusedError(f"{problem}; no node was restarted")
                await asyncio.sleep(POLL_S)
            if not dry_run:
                self._begin(roll, f"a rolling restart of {', '.join(order)} begins: {why}")
            return roll

    def _left_drained(self, nodes: Collection[str], view: ClusterView) -> list[str]:
        """Return the gateways that an interrupted restart has drained, if a new one needs them.

        The gateways among `nodes` could not give their groups to them. What a failed upgrade has
        drained is left to the operator.
        """
        is_needed = any(map(self._is_gateway, nodes))
        if view.raft is None or not is_needed or self._last_upgrade.is_newest_roll:
            return []
        return [name for name in view.nodes if is_drained_by_roll(find_member(view.raft, name))]

    async def start_upgrade(self, request: UpgradeNodes) -> tuple[dict[str, str], dict[str, str]]:
        """Check and begin an upgrade, which then runs by itself. Raises HafwError.

        Return the steps of each included node in their order, and what remains for the others.
        """
        nodes = request.nodes or tuple(self._config.nodes)
        self._require_nodes(nodes)
        async with self._starting:
            self._require_idle()
            settled_at = boot_seconds() + SETTLE_S
            while True:
                view = await self._view(with_machines=True)
                roll, problem = self._plan_upgrade(request, nodes, view)
                if not problem:
                    break
                if boot_seconds() >= settled_at:
                    raise RefusedError(f"{problem}; no node was changed")
                await asyncio.sleep(POLL_S)
            if not request.dry_run:
                self._begin(roll, f"an upgrade of {', '.join(roll.pending)} begins")
        steps = {}
        for name in roll.pending:
            machine = view.nodes[name].machine
            assert machine is not None
            steps[name] = planned_steps(request.work, machine, is_gateway=self._is_gateway(name))
        assert roll.upgrade is not None
        return steps, roll.upgrade.remaining

    def _plan_upgrade(
        self, request: UpgradeNodes, nodes: Collection[str], view: ClusterView
    ) -> tuple[Roll, str]:
        """Return the roll for an upgrade, and why it cannot begin, or ""."""
        remaining = {}
        for name in nodes:
            if reason := self._why_left_out(name, request.work, view):
                steps = manual_steps(request.work, name, is_gateway=self._is_gateway(name))
                remaining[name] = f"{name} is left out: {reason}. By hand: {steps}"
        order = restart_order(set(nodes) - remaining.keys(), view)
        own = self._paths.node
        gateways = [name for name in view.nodes if name != own and self._is_gateway(name)]
        if not any(view.nodes[name].machine for name in gateways):
            # No gateway could tell this one to go on after its reboot, so it comes last.
            order = tuple(sorted(order, key=lambda name: name == own))
        roll = Roll(
            uuid4().hex, own, "an upgrade", order, boot_seconds() + request.step_s,
            request.step_s, step="prepare",
            upgrade=Upgrade(request.work, boot_identity(), remaining),
        )  # fmt: skip
        if not order:
            return roll, "\n".join([*remaining.values(), "no node is left to upgrade"])
        if any(map(self._is_gateway, remaining)):
            # The traffic would move to a gateway that lacks the upgrade.
            only = " ".join(f"--only {name}" for name in order)
            hint = f"every gateway must take part. To upgrade only the other nodes, add {only}"
            return roll, "\n".join([*remaining.values(), hint])
        if not request.dry_run and set(order) != set(request.confirmed):
            return roll, "the plan has changed since it was shown: run the command again"
        return roll, start_problem(roll, view)

    def _why_left_out(self, name: str, work: Work, view: ClusterView) -> str:
        """Return why an upgrade cannot include a node, or ""."""
        if name not in view.nodes:
            return (
                f"its hafwd does not answer on TCP port {self._config.raft.port} "
                "(on both nodes: hafwctl doctor), or is too old for this command"
            )
        key = "" if self._is_gateway(name) else consent.public_key(self._paths)
        return why_left_out(work, view.nodes[name].machine, witness_key=key)

    def _is_gateway(self, name: str) -> bool:
        """Return True if the node with this name is a gateway."""
        return self._config.nodes[name].role == "gateway"

    def _require_nodes(self, nodes: Collection[str]) -> None:
        """Raise RefusedError unless this node is a gateway, and the cluster has these nodes."""
        known = self._config.nodes
        if not self._is_gateway(self._paths.node):
            raise RefusedError(f"{self._paths.node} is a witness: run this on a gateway")
        if not nodes or not known.keys() >= set(nodes):
            raise RefusedError(f"the nodes are {', '.join(known)}; nothing was changed")

    def _require_idle(self) -> None:
        """Raise RefusedError while this gateway leads a roll."""
        if self.roll and self._leads and self.roll.upgrade:
            raise RefusedError("an upgrade is under way: hafwctl cluster upgrade")
        if self._leads:
            raise RefusedError("a rolling restart is under way: hafwctl cluster restart")

    def _begin(self, roll: Roll, message: str) -> None:
        """Store a new roll, and begin to lead it. Raises StateError."""
        write_roll_file(self._paths, roll)
        self.roll = roll
        self._log.info("rolling_restart_begun", message=message)
        self.wake()

    async def reconcile(self) -> NextPass:
        """Take the next steps of the rolling restart that this gateway leads, if any."""
        if self.roll is None or not self._leads:
            return await self._check_own_drain()
        stored = self.roll
        self.roll = after_absence(stored, boot_identity(), now=boot_seconds())
        view = await self._view(with_machines=stored.upgrade is not None)
        roll = self.roll
        if stored.upgrade and is_stop_requested(self._paths, stored):
            roll = halted(roll, view, "an operator has asked for that", now=boot_seconds())
        roll, effect = advance(roll, view, now=boot_seconds())
        is_stored = await self._keep(roll, stored, view)
        if is_stored and (refusal := await self._carry_out(effect, roll, view)):
            await self._keep(stopped(roll, view, refusal), roll, view)
        return NextPass(rest_s=POLL_S, poll_s=0.0)

    async def _keep(self, roll: Roll, stored: Roll, view: ClusterView) -> bool:
        """Store the roll's new state, and log its end. If that fails, halt it and return False."""
        is_stored = True
        try:
            on_disk = read_roll_file(self._paths)
            if roll != stored or on_disk is None or on_disk.id != roll.id:
                await asyncio.to_thread(write_roll_file, self._paths, roll)
        except StateError as error:  # The next hafwd would not know how to go on.
            is_stored = False
            if not roll.error:
                roll = _unstorable(stored, view, f"{roll.leader} {error}")
            with suppress(StateError):
                await asyncio.to_thread(write_roll_file, self._paths, roll)
        self.roll = roll
        if roll.error:
            self._log.error("rolling_restart_failed", message=roll.error.replace("\n", ". "))
        elif not roll.pending:
            message = f"the {roll.title} of {', '.join(roll.finished)} is complete"
            self._log.info("rolling_restart_completed", message=message)
        if roll.state != "running":
            request = RestartRequest(result=roll.state)
            await asyncio.gather(*(self._ask(name, request) for name in self._config.nodes))
        return is_stored

    def conditions(self) -> list[Condition]:
        """Return a note during a roll, or a warning about a drain that nobody will end."""
        if self.roll and self._leads:
            kind = hafwd.UPGRADE_RUNNING if self.roll.upgrade else hafwd.RESTART_RUNNING
            return [kind(leader=self.roll.leader, peer=current_node(self.roll))]
        if self._progress:
            note, expires_at = self._progress
            if boot_seconds() < expires_at:
                return [note]
        if not self._is_abandoned:
            return []
        if self._last_upgrade.is_newest_roll:
            return [hafwd.UPGRADE_STOPPED(leader=self._last_upgrade.leader)]
        return [hafwd.RESTART_ABANDONED()]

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
        if self._is_abandoned and await self._has_finished_its_turn():
            await self._raft.propose_async(
                SetMemberState(self._paths.node, "online", at_s=round(time()))
            )
        return ON_TICK if self._is_abandoned else WHEN_WOKEN

    async def _has_finished_its_turn(self) -> bool:
        """Return True if a boot has interrupted this node's restart, and the node is ready now."""
        if self.roll or not self._has_started_afresh or self._last_upgrade.is_newest_roll:
            return False
        return not (await self._describe()).not_ready

    @property
    def _leads(self) -> bool:
        """True while a rolling restart of this gateway is under way."""
        return self.roll is not None and self.roll.state == "running"

    async def _carry_out(self, effect: Effect | None, roll: Roll, view: ClusterView) -> str:
        """Carry out an effect, and return a node's refusal. A later pass repeats a failure."""
        match effect:
            case SetMemberState():
                await self._raft.propose_async(replace(effect, at_s=round(time())))
            case RestartNode(name):
                await self._ask(name, RestartRequest(roll.id))
            case SendPackage():
                return await self._send_package(effect, roll, view) or ""
            case GiveOrder(name, order):
                return await self._give_order(name, order, view) or ""
            case None:
                pass
            case _:
                assert_never(effect)
        return ""

    async def _send_package(self, send: SendPackage, roll: Roll, view: ClusterView) -> str | None:
        """Send a node the next chunks of a package. The result is that of `_give_order`."""
        package = send.package
        ends_at = monotonic() + SEND_S
        for offset in range(send.offset, package.size, CHUNK_BYTES):
            try:
                data = await asyncio.to_thread(_read_chunk, package.path, offset)
            except OSError as error:
                return f"cannot read {package.path}: {error.strerror}"
            if not data:
                return f"{package.path} has changed since the upgrade began"
            chunk = StoreChunk(roll.id, package.sha256, offset, data)
            refusal = await self._give_order(send.name, chunk, view)
            if refusal != "" or monotonic() >= ends_at:
                return refusal
        return ""

    async def _give_order(self, name: str, order: Order, view: ClusterView) -> str | None:
        """Send an order to a node, which may be this one. Return its refusal, "", or else None."""
        machine = view.nodes[name].machine
        assert machine is not None
        signed = SignedOrder(msgspec.msgpack.encode(order))
        try:
            if not self._is_gateway(name):
                signature = consent.sign(self._paths, name, machine.challenge, signed.order)
                signed = replace(signed, signature=signature)
            request = msgspec.msgpack.encode(signed)
            if name == self._paths.node:
                answer: bytes | None = await self._serve_order(request)
            else:
                answer = await self._channel.ask_about(name, ORDER_TOPIC, request, ASK_S)
        except HafwError as error:
            return str(error)
        if not answer:
            return None if answer is None else ""
        refusal = one_line(answer[:TEXT_CHARS_MAX].decode(errors="replace"))
        return f"{name} refuses: {refusal}"

    async def _serve_order(self, encoded: bytes) -> bytes:
        """Carry out a gateway's order, and return why that is impossible. Raises PeerError."""
        if self._machine is None:
            raise PeerError("this node takes no orders")
        try:
            signed = msgspec.msgpack.decode(encoded, type=SignedOrder)
            if not self._machine.is_authorized(signed.order, signed.signature):
                return b""
            order: Order = msgspec.msgpack.decode(signed.order, type=Order)
        except RefusedError as error:
            return str(error).encode()
        except (ValueError, msgspec.MsgspecError, RecursionError):
            raise PeerError("not an order of an upgrade") from None
        installs = isinstance(order, RunJob) and order.action == "install"
        if installs or isinstance(order, Reboot):
            state = await self._describe()
            if not _may_stop(state) or self._paths.node in state.losses:
                return b""  # The leader sees the reason in the next state.
            message = "packages are installed" if installs else "the machine reboots"
            self._log.info("upgrading", message=f"{message} for an upgrade")
        try:
            await self._machine.carry_out(order)
        except (HafwError, OSError) as error:
            return str(error).encode()
        return b""

    async def _view(self, *, with_machines: bool = False) -> ClusterView:
        """Ask all nodes for their states, and then hafw-raftd for the cluster's."""
        names = list(self._config.nodes)
        request = RestartRequest(with_machine=with_machines)
        if (roll := self.roll) and self._leads:
            request = replace(request, turn=roll.pending[0], leader=roll.leader)
            if roll.upgrade and not roll.upgrade.is_resuming:
                request = replace(request, upgrade=roll.id, absence_s=roll.step_s)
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
                if self._is_gateway(name):
                    return state
                return replace(state, leads=False, losses={}, awaits="")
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
        await self._note_progress(request)
        self.wake()
        if request.turn == self._paths.node:
            self._has_started_afresh = False
        if request.turn in self._config.nodes:
            self._publish(RestartAnnounced(request.turn))
        if request.upgrade:
            self._awaited = (request.upgrade, boot_seconds() + request.absence_s)
        state = await self._describe()
        if request.with_machine and self._machine:
            state = replace(state, machine=await self._machine.state())
        awaited, until = self._awaited
        state = replace(state, awaits=awaited if boot_seconds() < until else "")
        state = sanitized(state, TEXT_CHARS_MAX)
        if request.roll not in ("", self._restarted_for) and _may_stop(state):
            self._log.info("restarting", message="all daemons restart for a rolling restart")
            self._restart({RESTARTED_FOR: request.roll})
        return replace(state, restarted_for=self._restarted_for, leads=self._leads)

    async def _note_progress(self, request: RestartRequest) -> None:
        """Keep what a request says about the sender's roll, for `conditions` and `hafwctl`."""
        now = boot_seconds()
        if request.result:
            self._progress = None
            self._awaited = ("", 0.0)  # The leader may have been unable to store the end.
        if request.result == "failed" and self._last_upgrade.is_newest_roll:
            self._last_request_s = now - ABANDONED_S
        elif request.turn or not request.with_machine:  # The plan of an upgrade ends no drain.
            self._last_request_s = now
            self._is_abandoned = False
        if not {request.leader, request.turn} <= self._config.nodes.keys():
            return
        kind = hafwd.UPGRADE_RUNNING if request.with_machine else hafwd.RESTART_RUNNING
        silence_s = ABANDONED_S
        if request.turn == request.leader:
            silence_s = max(silence_s, request.absence_s)
        self._progress = kind(leader=request.leader, peer=request.turn), now + silence_s
        last = replace(self._last_upgrade, is_newest_roll=False)
        if request.with_machine:
            last = LastUpgrade(request.leader, is_newest_roll=True)
        if last != self._last_upgrade and self._is_gateway(self._paths.node):
            self._last_upgrade = last
            await asyncio.to_thread(write_last_upgrade, self._paths, last)


def _unstorable(roll: Roll, view: ClusterView, reason: str) -> Roll:
    """Halt a roll that cannot be stored. If it was halted already, stop it."""
    if roll.trial and roll.trial.failure:
        return stopped(roll, view, f"{roll.trial.failure}\n{reason}")
    return halted(roll, view, reason, now=boot_seconds())


def _may_stop(state: NodeState) -> bool:
    """Return True if a node knows of no reason against stopping its daemons now."""
    return not (state.cannot_start or state.needed or state.not_drained)


def _read_chunk(path: str, offset: int) -> bytes:
    """Read one chunk of a package. Raises OSError."""
    with open(path, "rb") as stream:
        stream.seek(offset)
        return stream.read(CHUNK_BYTES)
