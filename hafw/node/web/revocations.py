"""Bring the revocations of API tokens to every node (ADR 0030). Shell.

A gateway sends each other node all revocations that it knows, and gets that node's in return. A
revocation only takes access away, so those of a witness count too.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress

import msgspec

from hafw.base.errors import PeerError, StateError
from hafw.node.web import audit
from hafw.node.web.tokens import Revocations, read_revocations, revoke
from hafw.runtime.component import ON_TICK, NextPass, Reconciler
from hafw.runtime.exchange import Exchange, decode
from hafw.runtime.peers import GatewayPeers

TOPIC = "token-revocations"
ASK_S = 3.0
ROUND_S = 10.0
"""How often all nodes are asked. A witness cannot send its own revocations unasked."""
MESSAGE_BYTES_MAX = 4 << 20


class RevocationSharing(Reconciler):
    """The component that exchanges revocations while the API is on. A witness only answers."""

    gateway_only = True

    def __init__(self, peers: GatewayPeers) -> None:
        super().__init__()
        self._peers = peers
        self._known: Revocations = {}
        others = [name for name in peers.config.nodes if name != peers.paths.node]
        self._exchange = Exchange(peers, others, self._exchange_with, period_s=ROUND_S)
        peers.channel.serve(TOPIC, self._serve)

    async def run(self) -> None:
        """Watch the revocations and exchange them, until cancelled."""
        if self._peers.config.api.enabled:
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._exchange.run())
                await super().run()

    async def reconcile(self) -> NextPass:
        """Have the revocations sent if they have changed."""
        known = await asyncio.to_thread(read_revocations, self._peers.paths)
        if known != self._known:
            self._known = known
            self._exchange.wake()
        return ON_TICK

    async def _exchange_with(self, name: str) -> None:
        """Send a node this one's revocations, and take those in its answer. Raises HafwError."""
        request = msgspec.msgpack.encode(self._known)
        answer = await self._peers.channel.ask_about(name, TOPIC, request, ASK_S)
        await asyncio.to_thread(self._take, answer)

    async def _serve(self, request: bytes) -> bytes:
        """Take a gateway's revocations, and return this node's. Raises HafwError."""
        return msgspec.msgpack.encode(await asyncio.to_thread(self._take, request))

    def _take(self, message: bytes | None) -> Revocations:
        """Carry out the revocations in a message, and return all known. Raises HafwError."""
        if message and len(message) > MESSAGE_BYTES_MAX:
            raise PeerError("too many revocations")
        revocations = decode(message, Revocations)
        paths = self._peers.paths
        with audit.locked_directory(paths.etc):
            ended = revoke(paths, revocations, is_own=False)
        for token in ended:
            with suppress(StateError):  # A full disk must not prevent a revocation.
                audit.record(paths, "token_revoked", token=token.name, user="another node")
        return read_revocations(paths)
