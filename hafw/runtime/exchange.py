"""The loop that keeps a component's state equal on several nodes. Shell.

A component says how to exchange its state with one node, and this module decides when:

- at the start, and when the node's heartbeats arrive again;
- after `Exchange.wake`, which the component calls when it has news;
- on every tick after a failure, and every `period_s` otherwise.

Each node has its own task, so one that is off delays no other.
"""

from __future__ import annotations

import asyncio
import math
import time  # noqa: TID251 - a shell
from collections.abc import Awaitable, Callable, Iterable
from typing import TypeVar

import msgspec

from hafw.base.errors import PeerError, RefusedError
from hafw.runtime.component import ON_TICK, Component, NextPass, Reconciler
from hafw.runtime.peers import GatewayPeers

LATE_S = 15.0
"""How long exchanges may fail before that is reported. A hafwd restarts in less."""

_Message = TypeVar("_Message")


def decode(message: bytes | None, kind: type[_Message]) -> _Message:
    """Decode another node's message. Raises PeerError if it is malformed, or if none has come."""
    if message is None:
        raise PeerError("no answer")
    try:
        return msgspec.msgpack.decode(message, type=kind)
    except (msgspec.DecodeError, ValueError) as error:
        raise PeerError(f"malformed message: {error}") from None


class Exchange(Component):
    """The loops that call `exchange_with` for each of the nodes in `names`.

    That function raises PeerError or RefusedError if the exchange must be repeated. Its calls for
    one node never overlap.
    """

    def __init__(
        self,
        peers: GatewayPeers,
        names: Iterable[str],
        exchange_with: Callable[[str], Awaitable[None]],
        *,
        period_s: float = math.inf,
    ) -> None:
        self._loops = {name: _NodeLoop(peers, name, exchange_with, period_s) for name in names}

    async def run(self) -> None:
        """Run the loops until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for loop in self._loops.values():
                tasks.create_task(loop.run())

    def wake(self, name: str | None = None) -> None:
        """Begin an exchange with one node or with all, after any that is under way."""
        for loop in self._loops.values() if name is None else [self._loops[name]]:
            loop.is_due = True
            loop.wake()

    def late(self) -> list[str]:
        """Return the nodes with which exchanges keep failing, although their heartbeats arrive."""
        return sorted(name for name, loop in self._loops.items() if loop.is_late)


class _NodeLoop(Reconciler):
    """The loop for one node."""

    def __init__(
        self,
        peers: GatewayPeers,
        name: str,
        exchange_with: Callable[[str], Awaitable[None]],
        period_s: float,
    ) -> None:
        super().__init__()
        self._peers = peers
        self._name = name
        self._exchange_with = exchange_with
        self._period_s = period_s
        self.is_due = True
        self._due_at = math.inf
        self._was_heard = False
        self._pending_since: float | None = None
        """When the first exchange began that has not succeeded, while the node was heard."""

    @property
    def is_late(self) -> bool:
        """True if the node is heard, and no exchange has succeeded for too long."""
        if self._pending_since is None or self._name not in self._peers.heard():
            return False
        return time.monotonic() - self._pending_since > LATE_S

    async def reconcile(self) -> NextPass:
        """Exchange the state with the node if that is due."""
        now = asyncio.get_running_loop().time()
        is_heard = self._name in self._peers.heard()
        has_returned = is_heard and not self._was_heard
        self._was_heard = is_heard
        if not (self.is_due or has_returned or now >= self._due_at):
            return ON_TICK
        if self._pending_since is None or has_returned or not is_heard:
            self._pending_since = time.monotonic()
        self.is_due = False
        self._due_at = now  # Any failure leaves the exchange due.
        try:
            await self._exchange_with(self._name)
        except (PeerError, RefusedError):
            return ON_TICK
        self._pending_since = None
        self._due_at = now + self._period_s
        return ON_TICK
