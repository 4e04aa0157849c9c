"""Bring API tokens to every gateway, and their revocations to every node (ADR 0030). Shell.

A gateway sends each other node all revocations that it knows, and gets that node's in return. A
revocation only takes access away, so those of a witness count too. After the revocations, two
gateways exchange their shared tokens in the same way. A witness neither gets nor gives a token.
"""

from __future__ import annotations

import asyncio
from contextlib import suppress
from typing import Any

import msgspec

from hafw.base.errors import PeerError, RefusedError, StateError
from hafw.node.web import audit, tokens
from hafw.node.web.tokens import Revocations, SharedToken
from hafw.runtime.component import ON_TICK, NextPass, Reconciler
from hafw.runtime.exchange import Exchange, decode
from hafw.runtime.peers import GatewayPeers

REVOCATIONS_TOPIC, TOKENS_TOPIC = "token-revocations", "tokens"
ASK_S = 3.0
ROUND_S = 10.0
"""How often all nodes are asked. A witness cannot send its own revocations unasked."""
MESSAGE_BYTES_MAX = 4 << 20


class TokenSharing(Reconciler):
    """The component that exchanges tokens and revocations. A witness only answers."""

    gateway_only = True

    def __init__(self, peers: GatewayPeers) -> None:
        super().__init__()
        self._peers = peers
        self._paths = peers.paths
        self._seen: tuple[Revocations, list[SharedToken]] = {}, []
        others = [name for name in peers.config.nodes if name != peers.paths.node]
        self._exchange = Exchange(peers, others, self._exchange_with, period_s=ROUND_S)
        peers.channel.serve(REVOCATIONS_TOPIC, self._serve_revocations)
        if peers.paths.node in peers.names:
            peers.channel.serve(TOKENS_TOPIC, self._serve_tokens)

    async def run(self) -> None:
        """Watch the files and exchange them, until cancelled.

        That goes on while the API is off, so that a token which is revoked then cannot return.
        """
        if self._peers.config.api.enabled or tokens.shared_file(self._paths).exists():
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._exchange.run())
                await super().run()

    async def reconcile(self) -> NextPass:
        """Have the tokens and the revocations sent if they have changed."""
        stored = await asyncio.to_thread(self._read)
        if stored != self._seen:
            self._seen = stored
            self._exchange.wake()
        return ON_TICK

    def _read(self) -> tuple[Revocations, list[SharedToken]]:
        """Return the revocations and the shared tokens. `WebDaemon` reports a damaged file."""
        shared = []
        with suppress(StateError):
            shared = tokens.read_shared(self._paths)
        return tokens.read_revocations(self._paths), shared

    async def _exchange_with(self, name: str) -> None:
        """Send a node what this one has, and take what it answers. Raises HafwError."""
        channel = self._peers.channel
        revocations, _ = await asyncio.to_thread(self._read)
        request = msgspec.msgpack.encode(revocations)
        answer = await channel.ask_about(name, REVOCATIONS_TOPIC, request, ASK_S)
        await asyncio.to_thread(self._take_revocations, answer)
        if name not in self._peers.names:
            return
        # Read again: a gateway that was away has only now dropped its revoked tokens.
        _, shared = await asyncio.to_thread(self._read)
        with suppress(RefusedError):  # Its release takes none. They follow its upgrade.
            request = msgspec.msgpack.encode(shared)
            answer = await channel.ask_about(name, TOKENS_TOPIC, request, ASK_S)
            await asyncio.to_thread(self._take_tokens, answer)

    async def _serve_revocations(self, request: bytes) -> bytes:
        """Take a gateway's revocations, and return this node's. Raises HafwError."""
        return msgspec.msgpack.encode(await asyncio.to_thread(self._take_revocations, request))

    async def _serve_tokens(self, request: bytes) -> bytes:
        """Take a gateway's shared tokens, and return this one's. Raises HafwError."""
        return msgspec.msgpack.encode(await asyncio.to_thread(self._take_tokens, request))

    def _take_revocations(self, message: bytes | None) -> Revocations:
        """Carry out the revocations in a message, and return all known. Raises HafwError."""
        revocations = _decode(message, Revocations)
        with audit.locked_directory(self._paths.etc):
            ended = tokens.revoke(self._paths, revocations, is_own=False)
        for token in ended:
            self._record("token_revoked", token=token.name)
        return tokens.read_revocations(self._paths)

    def _take_tokens(self, message: bytes | None) -> list[SharedToken]:
        """Store the tokens in a message, and return all shared ones. Raises HafwError."""
        offered = _decode(message, list[SharedToken])
        with audit.locked_directory(self._paths.etc):
            taken = tokens.take_shared(self._paths, offered)
        for token in taken:
            self._record("token_added", token=token.name, scope=tokens.format_scopes(token.scopes))
        return tokens.read_shared(self._paths)

    def _record(self, event: str, **facts: str) -> None:
        """Write to the audit log. A full disk must not prevent a revocation."""
        with suppress(StateError):
            audit.record(self._paths, event, **facts, user="another node")


def _decode(message: bytes | None, kind: Any) -> Any:
    """Decode another node's message. Raises PeerError."""
    if message and len(message) > MESSAGE_BYTES_MAX:
        raise PeerError("too many tokens or revocations")
    return decode(message, kind)
