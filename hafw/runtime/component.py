"""The base classes of hafwd's components, and the events that they receive. Shell.

Every part of hafwd is a `Component`, and `hafw.node.node` lists them all. Most are a `Reconciler`:
they compare the system with what it should be, correct it, and say when to do so again.

A component gets the components that it calls as constructor arguments, so it can call only those
that are built before it. News travels the other way as an `Event`, which reaches all components.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterator
from contextvars import ContextVar
from functools import partial
from typing import NamedTuple, TypeVar

import msgspec
import structlog

from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import KernelError, StateError
from hafw.base.ipc.messages import LeasedStatus
from hafw.base.needs import NeedEvidence
from hafw.config.attraction.observed import Observation

TICK_S = 1.0
"""All periodic work shares one tick, because waking the process costs more than the work."""
_FIRST_TICK = time.monotonic()

SYSTEM_ERRORS = (OSError, KernelError, StateError)
"""The errors that a component survives. Any other is a bug, and ends hafwd."""
RETRY_S = 1.0
FAILED_ALARM_S = 10.0
"""How long a component's last error is reported."""
_on_error: ContextVar[Callable[[Exception], None]] = ContextVar("on_error")
"""The function that records an error of the component to which the current task belongs."""


def until_tick_s() -> float:
    """Return the time until hafwd's next tick."""
    return TICK_S - (time.monotonic() - _FIRST_TICK) % TICK_S


class SysctlsChanged(msgspec.Struct, frozen=True):
    """The event that the kernel has reported a change of forwarding or rp_filter."""


class InterfacesChanged(msgspec.Struct, frozen=True):
    """The event that the kernel has reported a change of an interface or an address."""


class Author(str):
    """The process that has changed nftables. As text it is "nft (pid 7)", or empty if unknown."""

    pid: int

    def __new__(cls, program: str = "", pid: int = 0) -> Author:
        self = super().__new__(cls, f"{program} (pid {pid})" if program else "")
        self.pid = pid
        return self


class OwnTablesChanged(msgspec.Struct, frozen=True):
    """The event that an nftables transaction has changed one of hafw's tables."""

    author: Author


class ForeignRulesChanged(msgspec.Struct, frozen=True):
    """The event that an nftables transaction has changed chains or rules that are not hafw's."""


class DevicesChecked(msgspec.Struct, frozen=True):
    """The event that hafwd has checked its devices, and has tried to repair what was wrong."""


class PolicyChecked(msgspec.Struct, frozen=True):
    """The event that a policy may have come into force, or may be gone."""


class ChecksChanged(msgspec.Struct, frozen=True):
    """The event that one of the `checks` of cluster.yaml has begun to fail or to pass."""


class LinesChanged(msgspec.Struct, frozen=True):
    """The event that the state of a provider's line has changed (`LineState`)."""


class LeasedPolled(msgspec.Struct, frozen=True):
    """The event that hafwd has asked hafw-leased for its status, as it does on every tick."""

    status: LeasedStatus | None
    """None if hafw-leased did not answer."""


class EndedFlowsSubmitted(msgspec.Struct, frozen=True):
    """The event that another process is about to end flows, and waits until they are recorded."""

    recorded: asyncio.Future[list[str]]
    """Its result is the other gateways whose ended flows this one knows."""


class ReloadRequested(msgspec.Struct, frozen=True):
    """The event that hafwd has received SIGHUP."""


class ConfigTaken(msgspec.Struct, frozen=True):
    """The event that devices, policy and daemons all follow this hafwd's cluster.yaml."""


class RestartAnnounced(msgspec.Struct, frozen=True):
    """The event that a rolling restart is dealing with a node. It repeats while that lasts."""

    node: str


class StopRequested(msgspec.Struct, frozen=True):
    """The event that hafwd begins to shut down."""

    is_replaced: bool = False
    """True if a new hafwd follows in the same process."""


NodeEvent = (
    SysctlsChanged
    | InterfacesChanged
    | OwnTablesChanged
    | ForeignRulesChanged
    | DevicesChecked
    | PolicyChecked
    | ChecksChanged
    | LinesChanged
    | LeasedPolled
    | EndedFlowsSubmitted
    | ReloadRequested
    | ConfigTaken
    | RestartAnnounced
    | StopRequested
)
Publish = Callable[[NodeEvent], None]


class Component:
    """The base class of every part of hafwd. A subclass overrides the methods that it needs."""

    gateway_only = False
    """If True, `run` is not called on a witness."""
    runs_while_stopping = False
    """If True, `run` is cancelled only after the child daemons have stopped."""

    async def run(self) -> None:
        """Do the component's background work, until it is done or the task is cancelled."""

    def on_event(self, event: NodeEvent) -> None:
        """React to an event without blocking, usually by waking the reconcile loop."""

    def conditions(self) -> list[Condition]:
        """Return the component's current failures, warnings and notes. Called on every tick."""
        return []

    def counters(self) -> dict[str, int]:
        """Return the component's counters for `hafwctl status` and the metrics."""
        return {}

    def observations(self) -> list[Observation]:
        """Return whether this gateway could attract each group's traffic, and whether it has."""
        return []

    def evidence(self) -> list[NeedEvidence]:
        """Return what the component has seen of the things that hosts need, for the verdict."""
        return []

    def close(self) -> None:
        """Release the component's sockets and files when hafwd exits."""


class NextPass(NamedTuple):
    """When a reconciler runs again. A call of `Reconciler.wake` ends every wait but the rest."""

    rest_s: float = 0.0
    """A pause that comes first, and limits the load that a burst of events can cause."""
    poll_s: float | None = None
    """The longest wait after the rest; None for no limit."""
    on_tick: bool = False
    """If True, the wait also ends at the next tick."""


WHEN_WOKEN = NextPass()
ON_TICK = NextPass(on_tick=True)


class Reconciler(Component):
    """A component that calls `reconcile` at the start, when it is woken, and when a poll is due.

    Passes never overlap. Any number of wake-ups during a pass lead to one more pass.
    """

    def __init__(self) -> None:
        self.woken = False
        """True during a pass that `wake` asked for, False during the first pass or a poll."""
        self._wake_requested = False
        self._due = asyncio.Event()

    async def reconcile(self) -> NextPass:
        """Bring the system to the wanted state once, and return when to do so again."""
        raise NotImplementedError

    def wake(self) -> None:
        """Request another pass as soon as the current pass and its rest are over."""
        self._wake_requested = True
        self._due.set()

    async def run(self) -> None:
        """Run the reconcile loop until the task is cancelled."""
        while True:
            self.woken = self._wake_requested
            self._wake_requested = False
            self._due.clear()
            try:
                next_pass = await self.reconcile()
            except SYSTEM_ERRORS as error:
                on_error = _on_error.get(None)
                task = asyncio.current_task()
                if on_error is None or (task and task.cancelling()):
                    raise
                on_error(error)  # The component's other loops go on meanwhile.
                self._wake_requested |= self.woken
                next_pass = NextPass(rest_s=RETRY_S, poll_s=0.0)
            await self._wait(next_pass)

    async def _wait(self, next_pass: NextPass) -> None:
        """Rest, then wait for a wake-up or the next poll."""
        rest_s, poll_s, on_tick = next_pass
        if rest_s:
            await asyncio.sleep(rest_s)
        if on_tick:
            poll_s = until_tick_s() if poll_s is None else min(poll_s, until_tick_s())
        if poll_s is None:
            await self._due.wait()
            return
        # A timer is cheaper than `asyncio.timeout`, which cancels the task at every poll.
        timer = asyncio.get_running_loop().call_later(poll_s, self._due.set)
        try:
            await self._due.wait()
        finally:
            timer.cancel()


class ReconcileLoop(Reconciler):
    """A reconciler made from a function, for a component that needs several independent loops."""

    def __init__(self, reconcile: Callable[[], Awaitable[NextPass]]) -> None:
        super().__init__()
        self._reconcile = reconcile

    async def reconcile(self) -> NextPass:
        """Call the function once, and return when to call it again."""
        return await self._reconcile()


AnyComponent = TypeVar("AnyComponent", bound=Component)


class Components:
    """The list of hafwd's components, in the order in which they start and receive events.

    One of `SYSTEM_ERRORS` in a component becomes a condition, and does not affect the others.
    """

    def __init__(self, log: structlog.stdlib.BoundLogger | None = None) -> None:
        self._log = log
        self._all: list[Component] = []
        self._is_stopping = False
        self._errors: dict[str, tuple[str, float]] = {}
        """The last error of each component, and until when it is reported."""

    def __iter__(self) -> Iterator[Component]:
        return iter(self._all)

    def add(self, component: AnyComponent) -> AnyComponent:
        """Append a component to the list, and return it."""
        self._all.append(component)
        return component

    async def run(self, component: Component) -> None:
        """Run a component, and start it again after each system error. Give it its own task."""
        _on_error.set(partial(self._record_error, component))
        while True:
            try:
                return await component.run()
            except* SYSTEM_ERRORS as errors:
                self._record_error(component, errors)
            # An error during the clean-up of a cancelled task replaces the cancellation.
            if self._is_stopping and not component.runs_while_stopping:
                return None
            await asyncio.sleep(RETRY_S)

    def publish(self, event: NodeEvent) -> None:
        """Pass an event to every component."""
        self._is_stopping |= isinstance(event, StopRequested)
        self._for_each(lambda component: component.on_event(event))

    def conditions(self) -> list[Condition]:
        """Return the failures, warnings and notes of all components."""
        found: list[Condition] = []
        self._for_each(lambda component: found.extend(component.conditions()))
        for name, (error, until) in self._errors.items():
            if time.monotonic() < until:
                found.append(hafwd.COMPONENT_FAILED(what=name, error=error))
        return found

    def counters(self) -> dict[str, int]:
        """Return the counters of all components."""
        counters: dict[str, int] = {}
        self._for_each(lambda component: counters.update(component.counters()))
        return counters

    def observations(self) -> list[Observation]:
        """Return what all components know about the groups' traffic."""
        found: list[Observation] = []
        self._for_each(lambda component: found.extend(component.observations()))
        return found

    def evidence(self) -> list[NeedEvidence]:
        """Return what all components have seen of the things that hosts need."""
        found: list[NeedEvidence] = []
        self._for_each(lambda component: found.extend(component.evidence()))
        return found

    def _for_each(self, call: Callable[[Component], None]) -> None:
        """Call a function with every component, and record its system errors."""
        for component in self._all:
            try:
                call(component)
            except SYSTEM_ERRORS as error:
                self._record_error(component, error)

    def _record_error(self, component: Component, error: Exception) -> None:
        """Log a component's error, and keep it for `conditions`."""
        while isinstance(error, ExceptionGroup):
            error = error.exceptions[0]
        name = type(component).__name__
        text = str(error) or type(error).__name__
        self._errors[name] = (text, time.monotonic() + FAILED_ALARM_S)
        if self._log is not None:
            self._log.error("component_failed", subject=name, error=text)
