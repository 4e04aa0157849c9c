"""Bring the revocations of API tokens to every node (ADR 0030). Shell.

A gateway sends each other node all revocations that it knows, and gets that node's in return. A
revocation only takes access away, so those of a witness count too.
"""

from __future__ import annotations

import asyncio
import time  # noqa: TID251 - a shell, which reads the clock
from contextlib import suppress

import msgspec

from hafw.base.errors import PeerError, RefusedError, StateError
from hafw.node.web import audit
from hafw.node.web.tokens import Revocations, read_revocations, revoke
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler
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
        self._others = [name for name in peers.config.nodes if name != peers.paths.node]
        self._sent: dict[str, Revocations] = {}
        """What each node that is heard has been sent last."""
        self._round_at = 0.0
        peers.channel.serve(TOPIC, self._serve)

    async def reconcile(self) -> NextPass:
        """Ask the nodes that have returned or lack a revocation, and periodically all."""
        if not self._peers.config.api.enabled:
            return WHEN_WOKEN
        own = await asyncio.to_thread(read_revocations, self._peers.paths)
        heard = self._peers.heard() if self._peers.leased else self._others
        self._sent = {name: sent for name, sent in self._sent.items() if name in heard}
        due = [name for name in self._others if name in heard and self._sent.get(name) != own]
        if time.monotonic() >= self._round_at:
            self._round_at = time.monotonic() + ROUND_S
            due = self._others
        await asyncio.gather(*(self._exchange(name, own) for name in due))
        return ON_TICK

    async def _exchange(self, name: str, own: Revocations) -> None:
        """Send a node this one's revocations, and take those in its answer."""
        request = msgspec.msgpack.encode(own)
        try:
            answer = await self._peers.channel.ask_about(name, TOPIC, request, ASK_S)
        except RefusedError:  # Its release takes none. A round after its upgrade brings them.
            self._sent[name] = own
            return
        if answer is not None:
            self._sent[name] = own
            with suppress(PeerError):
                await asyncio.to_thread(self._take, answer)

    async def _serve(self, request: bytes) -> bytes:
        """Take a gateway's revocations, and return this node's. Raises HafwError."""
        return msgspec.msgpack.encode(await asyncio.to_thread(self._take, request))

    def _take(self, message: bytes) -> Revocations:
        """Carry out the revocations in a message, and return all known. Raises HafwError."""
        if len(message) > MESSAGE_BYTES_MAX:
            raise PeerError("too many revocations")
        try:
            revocations = msgspec.msgpack.decode(message, type=Revocations)
        except ValueError:
            raise PeerError("not a list of revocations") from None
        paths = self._peers.paths
        with audit.locked_directory(paths.etc):
            ended = revoke(paths, revocations, is_own=False)
        for token in ended:
            with suppress(StateError):  # A full disk must not prevent a revocation.
                audit.record(paths, "token_revoked", token=token.name, user="another node")
        return read_revocations(paths)
