"""Encrypted requests from a gateway's hafwd to another node's, on TCP `raft.port` of the links.
Shell.

::

    server   "hafP1", 32 random bytes
    client   32 random bytes, the proof (32), the request
    server   the answer

Request and answer are each an encrypted length (4 + 16 bytes) and the encrypted text: AES-256-GCM,
with the nonces 0 to 3. Key and proof are derived from sync.key, which no witness has, raft.key,
the cluster, the server's id and both random values. So a recording cannot be replayed, and no more
than 64 bytes are read from a client that lacks a key.

If the server is a witness, lease.key takes the place of sync.key. No unprivileged daemon has both
of those keys. A witness only answers, because every gateway demands sync.key from its clients.

A request that begins with a *topic* between two zero bytes goes to that topic's handler, and the
answer repeats the topic. All other requests are about the policy, and only gateways take them.
"""

from __future__ import annotations

import asyncio
import hmac
import os
import socket
from collections import deque
from collections.abc import Awaitable, Callable
from contextlib import closing, suppress

from hafw.base.crypto.cipher import Cipher, cipher_factory
from hafw.base.crypto.keyring import read_key, read_keyring
from hafw.base.errors import HafwError, PeerError, RefusedError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig

GREETING = b"hafP1"
MESSAGE_BYTES_MAX = 128 << 20
CONNECTIONS_MAX = 64
"""At the limit, the oldest connection that has not authenticated makes room for a new one."""
CONNECT_S = 0.4
CONNECT_RETRIES = 4
"""How often to connect again over the link that worked last. TCP repeats a lost SYN only after one
second (RFC 6298), which is longer than a request should wait for a node that is off."""
GREET_S = 3.0
SERVE_S = 300.0
SEGMENT_BYTES = 536
"""The TCP segment size that every IPv4 path carries (RFC 9293, section 3.7.1). A switch with a
smaller MTU than the interfaces drops larger packets silently, and hafwd does not probe links."""
_IP_FREEBIND = 15
_DEAD_MS = 5000
_BROKEN = (OSError, EOFError, HafwError)
Handler = Callable[[bytes], Awaitable[bytes]]


class PolicyChannel:
    """A node's server for authenticated requests from gateways, and a gateway's client.

    `answer` handles each incoming request without a topic. The keys are read for every connection,
    so a rotation needs no notification.
    """

    def __init__(self, config: ClusterConfig, paths: NodePaths, answer: Handler) -> None:
        self._config = config
        self._paths = paths
        self._answer = answer
        self._links = config.nodes[paths.node].links
        self._topics: dict[bytes, Handler] = {}
        self._good_link: dict[str, str] = {}
        self._servers: dict[str, asyncio.Server] = {}
        self._authenticated = self.refused = 0
        self._unauthenticated: list[asyncio.StreamWriter] = []
        """The connections that have not authenticated yet, oldest first."""
        self.error = ""
        """Why the server cannot listen; empty if it can."""

    @property
    def has_keys(self) -> bool:
        """True if both key files that the channel needs exist."""
        paths = self._paths
        first = paths.lease_key if self._is_witness(paths.node) else paths.sync_key
        return first.exists() and paths.raft_key.exists()

    def serve(self, topic: str, handler: Handler) -> None:
        """Pass the requests on a topic to `handler`. If it raises HafwError, there is no
        answer.
        """
        self._topics[_prefix(topic)] = handler

    async def ask_about(
        self, name: str, topic: str, request: bytes, timeout_s: float
    ) -> bytes | None:
        """Send a request on a topic to any node, as `ask` does.

        Raises RefusedError if the node's release does not know the topic.
        """
        prefix = _prefix(topic)
        answer = await self.ask(name, prefix + request, timeout_s)
        if answer is not None and not answer.startswith(prefix):
            raise RefusedError(f"{name} runs an earlier release of hafw: upgrade it first")
        return None if answer is None else answer.removeprefix(prefix)

    async def listen(self) -> None:
        """Start listening on every link that has no listener yet; store a failure in `error`."""
        self.error = ""
        for name, link in self._links.items():
            if name not in self._servers and self.has_keys:
                address = str(link.address.ip)
                port = self._config.raft.port
                try:
                    bound = _bound(address, port)
                    self._servers[name] = await asyncio.start_server(self._serve, sock=bound)
                except OSError as error:
                    self.error = f"cannot listen on TCP {address}:{port}: {error.strerror}"

    def close(self) -> None:
        """Stop listening on all links."""
        for server in self._servers.values():
            server.close()
        self._servers.clear()

    async def ask(self, name: str, request: bytes, timeout_s: float) -> bytes | None:
        """Send a request to a node and return its answer, or None if none comes in time.

        If a link fails the next one is tried, so the request may arrive twice.
        """
        peer_links = self._config.nodes[name].links
        links = [link for link in self._links if link in peer_links] if self.has_keys else []
        good = self._good_link.get(name)
        attempts = deque(sorted(links, key=lambda link: link != good))
        retries = CONNECT_RETRIES
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while attempts:
                    link = attempts.popleft()
                    with suppress(*_BROKEN):
                        if (answer := await self._ask_over(link, name, request)) is not None:
                            self._good_link[name] = link
                            return answer
                        if link == good and retries:
                            retries -= 1
                            attempts.append(link)
        if retries < CONNECT_RETRIES:
            self._good_link.pop(name, None)
        return None

    async def _ask_over(self, link: str, name: str, request: bytes) -> bytes | None:
        """Send a request over one link. Return the answer, or None if connecting timed out."""
        try:
            async with asyncio.timeout(CONNECT_S):
                reader, writer = await asyncio.open_connection(
                    str(self._config.nodes[name].links[link].address.ip),
                    self._config.raft.port,
                    local_addr=(str(self._links[link].address.ip), 0),
                )
        except TimeoutError:
            return None
        with closing(writer):
            _enable_keepalive(writer)
            async with asyncio.timeout(GREET_S):
                greeting = await reader.readexactly(len(GREETING) + 32)
            own = os.urandom(32)
            proof, cipher = self._derive(self._keys(name)[0], name, greeting + own)
            writer.write(own + proof + _seal(cipher, 0, request))
            return await _read(reader, cipher, 2)

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        """Authenticate an incoming connection, and answer its one request."""
        try:
            cipher = await self._admit(reader, writer)
            self._authenticated += 1
            try:
                async with asyncio.timeout(SERVE_S):
                    answer = await self._dispatch(await _read(reader, cipher, 0))
                    writer.write(_seal(cipher, 2, answer))
                    await writer.drain()
            finally:
                self._authenticated -= 1
        except _BROKEN:
            self.refused += 1
        finally:
            writer.close()

    async def _dispatch(self, request: bytes) -> bytes:
        """Return the answer of the handler that is responsible for a request."""
        for prefix, handler in self._topics.items():
            if request.startswith(prefix):
                return prefix + await handler(request.removeprefix(prefix))
        return b"" if self._is_witness(self._paths.node) else await self._answer(request)

    async def _admit(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Cipher:
        """Authenticate a new connection. Idle connections cannot keep a gateway out."""
        waiting = self._unauthenticated
        if self._authenticated + len(waiting) >= CONNECTIONS_MAX:
            if not waiting:
                raise PeerError("busy")
            waiting.pop(0).transport.abort()
        waiting.append(writer)
        try:
            _enable_keepalive(writer)
            async with asyncio.timeout(GREET_S):
                return await self._greet(reader, writer)
        finally:
            if writer in waiting:
                waiting.remove(writer)

    async def _greet(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> Cipher:
        """Run the server's side of the handshake, and return the cipher. Raises PeerError."""
        greeting = GREETING + os.urandom(32)
        writer.write(greeting)
        reply = await reader.readexactly(64)
        for key in self._keys(self._paths.node):
            proof, cipher = self._derive(key, self._paths.node, greeting + reply[:32])
            if hmac.compare_digest(proof, reply[32:]):
                return cipher
        raise PeerError("another key")

    def _is_witness(self, name: str) -> bool:
        """Return True if the node with this name is a witness."""
        return self._config.nodes[name].role == "witness"

    def _keys(self, server: str) -> list[bytes]:
        """Return the keys that `server` accepts beside raft.key, the one for requests first."""
        if self._is_witness(server):
            return [read_key(self._paths.lease_key)]
        ring = read_keyring(self._paths.sync_key)
        return [key.key for key in (ring.sealing, ring.other) if key]

    def _derive(self, key: bytes, server: str, randoms: bytes) -> tuple[bytes, Cipher]:
        """Derive the client's proof and the cipher of one connection from the keys and randoms."""
        label = f"hafw policy {self._config.cluster_id} {self._config.nodes[server].id}\0"
        keys = key + read_key(self._paths.raft_key)
        both = hmac.digest(keys, label.encode() + randoms, "sha512")
        return both[:32], cipher_factory()(both[32:])


def _prefix(topic: str) -> bytes:
    """Return the bytes with which the messages on a topic begin."""
    return f"\0{topic}\0".encode()


def _seal(cipher: Cipher, nonce: int, text: bytes) -> bytes:
    """Encrypt a message as its length followed by its text, with `nonce` and the next one."""
    length = cipher.seal_bytes(nonce.to_bytes(12), len(text).to_bytes(4), b"")
    return length + cipher.seal_bytes((nonce + 1).to_bytes(12), text, b"")


async def _read(reader: asyncio.StreamReader, cipher: Cipher, nonce: int) -> bytes:
    """Read and decrypt one message that `_seal` made with this nonce."""
    length = int.from_bytes(_open(cipher, nonce, await reader.readexactly(20)))
    if length > MESSAGE_BYTES_MAX:
        raise PeerError("too long")
    return _open(cipher, nonce + 1, await reader.readexactly(length + 16))


def _open(cipher: Cipher, nonce: int, sealed: bytes) -> bytes:
    """Decrypt one part of a message. Raises PeerError if it is not authentic."""
    if (plain := cipher.open_bytes(nonce.to_bytes(12), sealed, b"")) is None:
        raise PeerError("the message is not authentic")
    return plain


def _bound(address: str, port: int) -> socket.socket:
    """Return a TCP socket with a small MSS, bound to an address that need not exist yet."""
    with socket.socket(socket.AF_INET6 if ":" in address else socket.AF_INET) as listener:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.setsockopt(socket.IPPROTO_IP, _IP_FREEBIND, 1)  # The address may come later.
        # The SYN,ACK announces the size, so it holds in both directions.
        listener.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, SEGMENT_BYTES)
        listener.bind((address, port))
        return listener.dup()


def _enable_keepalive(writer: asyncio.StreamWriter) -> None:
    """Enable TCP keepalives, because an answer may take minutes and a power cut sends no reset."""
    connection = writer.get_extra_info("socket")
    connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, 1)
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, _DEAD_MS)
