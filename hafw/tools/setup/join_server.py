"""The server by which the first node gives cluster.yaml, policy.yaml and keys to the others.

It listens only on the node's links, and only while `hafwctl setup` waits. cluster.yaml is adapted
to each node that connects, so no node gets a file until all have connected. A client without a
valid secret learns nothing, and each secret yields the keys once.

A gateway of a running cluster does not listen, because its policy drops such connections. It
connects to the joining node, and then speaks the same protocol, still as the TLS server.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import secrets
import socket
import ssl
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address, ip_interface
from itertools import cycle

from hafw.base.errors import HafwError, PeerError, RefusedError, StateError
from hafw.base.ipc.untrusted import one_line
from hafw.config.load import read_cluster
from hafw.config.sections import JOIN_PORT
from hafw.tools.setup.adapt import adapt_cluster, allow_ssh
from hafw.tools.setup.node_files import (
    NodeFiles,
    check_texts,
    files_for,
    install_files,
    key_fingerprints,
)
from hafw.tools.setup.plan import Address, FoundDevice, FoundPort
from hafw.tools.setup.tls import server_context
from hafw.tools.setup.token import SECRET_BYTES, SetupToken, encode_token
from hafw.tools.setup.wire import (
    HELLO_BYTES_MAX,
    LENGTH,
    JoinDone,
    JoinFiles,
    JoinHello,
    JoinKeys,
    JoinMessage,
    JoinReady,
    JoinRefused,
    JoinWaiting,
    decode,
    encode,
)

ANSWER_S = 15.0
"""The timeout for the TLS handshake and for each message of a joining node."""
CHECK_S = 120.0
"""The additional time for a node to receive and check the files that a policy names."""
CLOSE_S = 1.0
DIAL_S = 1.0
"""The timeout of a running gateway's attempt to connect, and the pause before the next."""
UNAUTHENTICATED_MAX = 16
"""The limit on unauthenticated connections. Further ones are closed before the TLS handshake."""
UNAUTHENTICATED_PER_ADDRESS_MAX = 8
"""This keeps one machine from using all slots and locking the nodes out."""
BAD_TOKEN_REPORTS_MAX = 5
_DEVICE_NAME = re.compile(r"[\w.@+-]{1,15}")


@dataclass(slots=True)
class JoiningNode:
    """A node that is expected to join. `here` is True while it is connected."""

    name: str
    secret: bytes
    here: bool = False
    done: bool = False


class JoinServer:
    """The TLS server that gives each joining node its configuration and keys during setup.

    `files` are the first node's own, and may change until all nodes have connected. `say` prints a
    line for the operator, and `invite` shows a node's name and token. If the cluster is
    `running`, the files are final and stay as they are here, and only one node can join.
    """

    def __init__(
        self,
        files: NodeFiles,
        nodes: Sequence[str],
        *,
        good_for_s: float,
        say: Callable[[str], None],
        invite: Callable[[str, str], None],
        running: bool = False,
    ) -> None:
        self.files = files
        self._running = running
        self._nodes = [JoiningNode(name, _new_secret()) for name in nodes]
        self._good_for_s = good_for_s
        self._good_until = int(time.time() + good_for_s)
        self._say = say
        self._invite = invite
        self._used: dict[bytes, str] = {}
        self._handed_out = False
        self._connections = 0
        self._unauthenticated: Counter[str] = Counter()
        """The number of unauthenticated connections, by address."""
        self._bad_tokens = 0
        self._failure: HafwError | None = None
        self._changed = asyncio.Event()
        self._fingerprint = b""

    async def run(self) -> None:
        """Show the tokens, and serve until all nodes have their files.

        Raises RefusedError when the tokens expire, and StateError if the port cannot be opened or
        a file cannot be written.
        """
        context, self._fingerprint = server_context()
        links = read_cluster(self.files.cluster).nodes[self.files.node].links.values()
        stop: Callable[[], object]
        if self._running:
            stop = asyncio.create_task(self._dial(context)).cancel
        else:
            stop = (await self._listen([str(link.address.ip) for link in links], context)).close
        for joiner in self._nodes:
            self._invite(joiner.name, self._token(joiner))
        try:
            async with asyncio.timeout(self._good_for_s):
                while self._failure is None and not all(joiner.done for joiner in self._nodes):
                    await self._changed.wait()
        except TimeoutError:
            late = ", ".join(joiner.name for joiner in self._nodes if not joiner.done)
            raise RefusedError(f"{late} did not join in time") from None
        finally:
            stop()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                while self._connections:
                    await self._changed.wait()
        if self._failure is not None:
            raise self._failure

    async def _listen(self, addresses: Sequence[str], context: ssl.SSLContext) -> asyncio.Server:
        """Start listening on the setup port of these addresses. Raises StateError."""
        try:
            return await asyncio.start_server(partial(self._serve, context), addresses, JOIN_PORT)
        except OSError as error:
            where = f"{', '.join(addresses)}, port {JOIN_PORT}"
            raise StateError(f"cannot listen on {where}: {error.strerror or error}") from None

    async def _dial(self, context: ssl.SSLContext) -> None:
        """Keep connecting to the joining node over each link in turn, and serve it."""
        (joiner,) = self._nodes
        loop = asyncio.get_running_loop()
        for own, other in cycle(self._shared_links(joiner)):
            if not self._connections:
                family = socket.AF_INET6 if own.version == 6 else socket.AF_INET
                with socket.socket(family) as plain, suppress(OSError):
                    plain.setblocking(False)
                    plain.bind((str(own), 0))
                    async with asyncio.timeout(DIAL_S):
                        await loop.sock_connect(plain, (str(other), JOIN_PORT))
                    # With a callback the streams take the server's side in TLS.
                    await loop.connect_accepted_socket(
                        lambda: asyncio.StreamReaderProtocol(
                            asyncio.StreamReader(), partial(self._serve, context)
                        ),
                        plain.dup(),
                    )
            await asyncio.sleep(DIAL_S)

    def _shared_links(self, joiner: JoiningNode) -> list[tuple[Address, Address]]:
        """Return this node's and a joining node's address on each link that both have."""
        nodes = read_cluster(self.files.cluster).nodes
        own = nodes[self.files.node].links
        other = nodes[joiner.name].links
        return [(own[name].address.ip, other[name].address.ip) for name in own if name in other]

    def _token(self, joiner: JoiningNode) -> str:
        """Return a node's setup token, with the addresses of the side that listens."""
        listens = self._running
        addresses = tuple(other if listens else own for own, other in self._shared_links(joiner))
        return encode_token(
            SetupToken(
                addresses, JOIN_PORT, self._fingerprint, joiner.secret, self._good_until, listens
            )
        )

    def _notify(self) -> None:
        """Wake all tasks that wait for a change of state."""
        self._changed.set()
        self._changed = asyncio.Event()

    # ---- one node ------------------------------------------------------------------------------

    async def _serve(
        self, context: ssl.SSLContext, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Handle one connection: authenticate the node, wait for the others, and send its
        files.
        """
        where = str((writer.get_extra_info("peername") or ("somebody",))[0])
        if (
            self._unauthenticated.total() >= UNAUTHENTICATED_MAX
            or self._unauthenticated[where] >= UNAUTHENTICATED_PER_ADDRESS_MAX
        ):
            writer.transport.abort()
            return
        self._connections += 1
        joiner = None
        try:
            self._unauthenticated += Counter([where])
            try:
                # Nothing may be awaited before this, or the reader would take the ClientHello.
                await writer.start_tls(context, ssl_handshake_timeout=ANSWER_S)
                hello = await self._receive(reader)
            finally:
                self._unauthenticated -= Counter([where])
            joiner = self._admit(hello, where)
            await self._wait_for_all(joiner, reader, writer)
            await self._send_files(joiner, where, reader, writer)
        except (OSError, EOFError, TimeoutError, PeerError):
            if joiner is not None:
                self._report_disconnect(joiner, where)
        except HafwError as error:
            if not isinstance(error, RefusedError):
                self._failure = error
            with suppress(OSError):
                writer.write(encode(JoinRefused(str(error))))
                await writer.drain()
        finally:
            if joiner is not None:
                joiner.here = False
            self._notify()
            writer.close()
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await writer.wait_closed()
            self._connections -= 1
            self._notify()

    async def _receive(self, reader: asyncio.StreamReader, more_s: float = 0.0) -> JoinMessage:
        """Read one message from a joining node. Raises TimeoutError, EOFError or PeerError."""
        async with asyncio.timeout(ANSWER_S + more_s):
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            if length > HELLO_BYTES_MAX:
                raise PeerError("too long")
            return decode(await reader.readexactly(length))

    def _admit(self, hello: JoinMessage, where: str) -> JoiningNode:
        """Authenticate a Hello by its secret, adapt the files to its sender, and return that node.

        Raises RefusedError or PeerError.
        """
        if not isinstance(hello, JoinHello):
            raise PeerError("unexpected message")
        given = hello.secret.encode()
        for secret, user in self._used.items():
            if hmac.compare_digest(secret.hex().encode(), given):
                self._report_bad_token(
                    f"{where} presented a token that was already used, and got nothing"
                )
                raise RefusedError(f"this token was used already, from {user}. {_IF_NOT_YOU}")
        known = [g for g in self._nodes if hmac.compare_digest(g.secret.hex().encode(), given)]
        if not known:
            self._report_bad_token(f"{where} presented a wrong token, and got nothing")
            raise RefusedError("this token is not one that hafwctl setup shows there now")
        joiner = known[0]
        if joiner.here:
            raise RefusedError(
                f"{joiner.name} is joining already, from another terminal or machine"
            )
        try:
            devices, configured = (
                [FoundDevice(d.name, tuple(map(ip_interface, d.addresses))) for d in described]
                for described in (hello.devices, hello.configured)
            )
            clients = list(map(ip_address, hello.ssh))
        except ValueError:
            raise PeerError("no addresses") from None
        # These become part of cluster.yaml and policy.yaml.
        if any(
            "%" in text
            for text in (
                *hello.ssh,
                *(address for d in hello.devices + hello.configured for address in d.addresses),
            )
        ):
            raise PeerError("an address with a scope")
        devices = [found for found in devices if _DEVICE_NAME.fullmatch(found.device)]
        configured = [found for found in configured if _DEVICE_NAME.fullmatch(found.device)]
        free_ports = [
            FoundPort(name, has_carrier=has_carrier)
            for name, has_carrier in hello.free_ports.items()
            if _DEVICE_NAME.fullmatch(name)
        ]
        self._adapt_files(joiner.name, devices, configured, free_ports, clients, hello.ssh_ports)
        joiner.here = True
        self._say(f"{joiner.name} is here ({where})")
        self._notify()
        return joiner

    def _adapt_files(
        self,
        node: str,
        devices: Sequence[FoundDevice],
        configured: Sequence[FoundDevice],
        free_ports: Sequence[FoundPort],
        clients: Sequence[Address],
        ports: Sequence[int],
    ) -> None:
        """Adapt cluster.yaml and policy.yaml to a node's devices and ssh logins.

        Raises RefusedError if that is impossible.
        """
        try:
            cluster, changes = adapt_cluster(
                self.files.cluster, node, devices, configured, free_ports
            )
            if self._running and changes:
                raise RefusedError(
                    f"{'; '.join(changes)}, but the cluster's cluster.yaml says otherwise. Give "
                    "this machine the interface names and addresses of that file, and try again"
                )
            if self._running:
                return
            is_gateway = read_cluster(cluster).nodes[node].role == "gateway"
            policy = (
                allow_ssh(self.files.policy, clients, ports) if is_gateway else self.files.policy
            )
            if policy != self.files.policy:
                changes.append(f"policy.yaml is changed so that ssh to {node} keeps working")
            if (cluster, policy) == (self.files.cluster, self.files.policy):
                return
            if self._handed_out:
                raise RefusedError("; ".join(changes) + ": other nodes have another cluster.yaml")
            check_texts(cluster, policy, self.files.named)
        except RefusedError:
            raise
        except HafwError as error:
            raise RefusedError(f"{node} does not fit: {error}") from None
        self.files = replace(self.files, cluster=cluster, policy=policy)
        for line in changes:
            self._say(one_line(line))

    async def _wait_for_all(
        self, joiner: JoiningNode, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Wait until all nodes have connected, and tell this one which are missing.

        Raises EOFError if this node disconnects meanwhile.
        """
        cluster = read_cluster(self.files.cluster).name
        gone = asyncio.create_task(reader.read(1))
        try:
            while missing := [g.name for g in self._nodes if not (g.here or g.done)]:
                writer.write(encode(JoinWaiting(joiner.name, cluster, missing)))
                changed = asyncio.create_task(self._changed.wait())
                await asyncio.wait({gone, changed}, return_when=asyncio.FIRST_COMPLETED)
                changed.cancel()
                if gone.done():
                    raise EOFError
        finally:
            gone.cancel()
            with suppress(asyncio.CancelledError, OSError):
                await gone

    async def _send_files(
        self,
        joiner: JoiningNode,
        where: str,
        reader: asyncio.StreamReader,
        writer: asyncio.StreamWriter,
    ) -> None:
        """Install the final files locally, then send a node its files and, if it accepts, its
        keys.

        Raises HafwError, OSError, EOFError or TimeoutError.
        """
        self._handed_out = True
        if not self._running:
            install_files(self.files)
        files = files_for(joiner.name, self.files)
        keys = files.keys
        writer.write(
            encode(
                JoinFiles(
                    joiner.name, files.cluster, files.policy, key_fingerprints(keys), files.named
                )
            )
        )
        answer = await self._receive(reader, CHECK_S if files.named else 0.0)
        if isinstance(answer, JoinRefused):
            self._say(f"{joiner.name} did not take the files: {one_line(answer.reason)}")
            return
        if not isinstance(answer, JoinReady):
            raise PeerError("unexpected message")
        self._used[joiner.secret] = where
        writer.write(encode(JoinKeys({name: key.hex() for name, key in keys.items()})))
        if not isinstance(await self._receive(reader), JoinDone):
            raise PeerError("unexpected message")
        joiner.done = True
        self._say(f"{joiner.name} has its files")

    # ---- for the operator ----------------------------------------------------------------------

    def _report_disconnect(self, joiner: JoiningNode, where: str) -> None:
        """Tell the operator that a node disconnected, with a new token if the old one is used
        up.
        """
        if joiner.secret not in self._used:
            self._say(f"{joiner.name} disconnected; its token is still valid")
            return
        self._say(
            f"{where} got the keys for {joiner.name} and did not confirm that they are installed. "
            f"{_IF_NOT_YOU} Otherwise run this there:"
        )
        joiner.secret = _new_secret()
        self._invite(joiner.name, self._token(joiner))

    def _report_bad_token(self, text: str) -> None:
        """Tell the operator of a client with a bad token, but only the first few times."""
        self._bad_tokens += 1
        if self._bad_tokens <= BAD_TOKEN_REPORTS_MAX:
            self._say(text)


_IF_NOT_YOU = (
    "If that was not you, somebody else has the keys of this cluster: begin again with new ones "
    "(hafwctl key init --force on all nodes)."
)


def _new_secret() -> bytes:
    """Return the random secret for a new join token."""
    return secrets.token_bytes(SECRET_BYTES)
