"""Send requests to the gateways, and pass their requests to the right handler. Shell."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Collection
from typing import Any, Protocol

import msgspec

from hafw.base.ipc.messages import LeasedStatus
from hafw.base.ipc.untrusted import one_line
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.kernel.clock import boot_ms
from hafw.ledger.decisions import (
    AnnounceDecision,
    PolicyAnswer,
    RefreshList,
    Request,
    ShareLists,
    TryPack,
    TryRevision,
)
from hafw.lists.cluster_time import ClockReading
from hafw.policy.loader.client import LOAD_S_MAX
from hafw.runtime.channel import PolicyChannel

TELL_S = 5.0
SEND_S = 30.0
REFRESH_S_MAX = 280.0
"""How long a gateway is given to fetch a list and to distribute it."""
RequestHandler = Callable[[Any], Awaitable[PolicyAnswer]]


class ClockExchange(Protocol):
    """The part of hafwd that keeps the cluster time by the readings in requests and answers."""

    def read(self) -> ClockReading:
        """Return this gateway's reading."""

    async def meet(self, other: ClockReading) -> None:
        """Take the reading that came with another gateway's request."""

    async def on_answer(self, name: str, other: ClockReading | None, waited_ms: int) -> None:
        """Take the reading that came with a gateway's answer."""


class GatewayPeers:
    """This node's client and server for requests about revisions and live lists."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self.config = config
        self.paths = paths
        self.names = [name for name, node in config.nodes.items() if node.role == "gateway"]
        self.others = [name for name in self.names if name != paths.node]
        self.channel = PolicyChannel(config, paths, self._serve)
        self.leased: LeasedStatus | None = None
        """The latest status of hafw-leased, which knows whose heartbeats arrive."""
        self.timekeeper: ClockExchange | None = None
        """It gets the clock readings that come with requests and answers."""
        self._handlers: dict[type[Request], RequestHandler] = {}

    def register(self, handler: RequestHandler, *kinds: type[Request]) -> None:
        """Have a function answer the requests of these kinds."""
        self._handlers |= dict.fromkeys(kinds, handler)

    def heard(self) -> list[str]:
        """Return the names of the other nodes whose heartbeats arrive."""
        peers = self.leased.peers if self.leased else []
        return [self.config.node_name(peer.node_id) for peer in peers if peer.alive]

    @property
    def may_decide_alone(self) -> bool:
        """True if this gateway needs no majority to forward, and so none to change its policy."""
        leased = self.leased
        if leased and (leased.sole_voter == self.paths.node or leased.has_fallen_back):
            return True
        return self.config.quorum == "two-node"

    def active_first(self) -> list[str]:
        """Return the gateways, beginning with those that hold a group and so have its routes."""
        holders = {group.holder_id for group in self.leased.groups} if self.leased else ()
        return sorted(self.names, key=lambda name: self.config.nodes[name].id not in holders)

    async def ask(self, names: Collection[str], request: Request) -> dict[str, PolicyAnswer]:
        """Send a request to these gateways at once, possibly this one too; return the answers."""
        answers = await asyncio.gather(*(self.ask_gateway(name, request) for name in names))
        return {name: answer for name, answer in zip(names, answers, strict=True) if answer}

    async def ask_gateway(self, name: str, request: Request) -> PolicyAnswer | None:
        """Send a request to one gateway, which may be this one; return None without a valid
        answer.
        """
        if name == self.paths.node:
            return await self._answer(request)
        within_s = TELL_S if isinstance(request, AnnounceDecision) else SEND_S
        within_s += LOAD_S_MAX if isinstance(request, TryPack | TryRevision) else 0.0
        if isinstance(request, RefreshList) and request.fetch != "no":
            within_s = REFRESH_S_MAX
        keeper = self.timekeeper
        if keeper and isinstance(request, AnnounceDecision | ShareLists) and not request.clock:
            request = msgspec.structs.replace(request, clock=keeper.read())
        asked_ms = boot_ms()
        encoded = await self.channel.ask(name, msgspec.msgpack.encode(request), within_s)
        try:
            answer = msgspec.msgpack.decode(encoded or b"", type=PolicyAnswer)
        except ValueError:
            return None
        if keeper:
            await keeper.on_answer(name, answer.clock, boot_ms() - asked_ms)
        error = "\n".join(map(one_line, answer.error.split("\n")))
        return msgspec.structs.replace(answer, error=error)

    async def _serve(self, encoded: bytes) -> bytes:
        """Decode another gateway's request, handle it, and return the encoded answer."""
        keeper = self.timekeeper
        try:
            request: Request = msgspec.msgpack.decode(encoded, type=Request)
            if keeper and isinstance(request, AnnounceDecision | ShareLists) and request.clock:
                await keeper.meet(request.clock)
            answer = await self._answer(request)
        except msgspec.DecodeError as error:
            answer = PolicyAnswer(f"its release does not understand this: {error}")
        if keeper:
            answer = msgspec.structs.replace(answer, clock=keeper.read())
        return msgspec.msgpack.encode(answer)

    async def _answer(self, request: Request) -> PolicyAnswer:
        """Return the answer of the handler for this kind of request."""
        return await self._handlers[type(request)](request)
