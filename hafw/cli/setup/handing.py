"""The server by which the first node gives cluster.yaml, policy.yaml and keys to the others.

It listens only on the node's links, and only while `hafwctl setup` waits. cluster.yaml is adapted
to each node that connects, so no node gets a file until all have connected. A client without a
valid secret learns nothing, and each secret yields the keys once.
"""

from __future__ import annotations

import asyncio
import hmac
import re
import secrets
import ssl
import time
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from functools import partial
from ipaddress import ip_address, ip_interface

from hafw.cli.setup.certificate import serving_context
from hafw.cli.setup.fitting import fit_cluster, let_in, read_cluster
from hafw.cli.setup.placing import NodeFiles, check_texts, files_for, place, prints_of
from hafw.cli.setup.plan import Address, Found
from hafw.cli.setup.token import SECRET_BYTES, SetupToken, encode_token
from hafw.cli.setup.wire import (
    HELLO_BYTES_MAX,
    LENGTH,
    Done,
    Hello,
    Keys,
    Message,
    Ready,
    Refused,
    Texts,
    Waiting,
    decode,
    encode,
)
from hafw.errors import HafwError, PeerError, RefusedError, StateError
from hafw.untrusted import one_line

PORT = 7414
ANSWER_S = 15.0
"""The timeout for the TLS handshake and for each message of a joining node."""
CHECK_S = 120.0
"""The additional time for a node to receive and check the files that a policy names."""
CLOSE_S = 1.0
STRANGERS_MAX = 16
"""The limit on unauthenticated connections. Further ones are closed before the TLS handshake."""
STRANGERS_PER_ADDRESS_MAX = 8
"""This keeps one machine from using all slots and locking the nodes out."""
STRANGERS_TOLD_MAX = 5
_DEVICE_NAME = re.compile(r"[\w.@+-]{1,15}")


@dataclass(slots=True)
class Guest:
    """A node that is expected to join. `here` is True while it is connected."""

    name: str
    secret: bytes
    here: bool = False
    done: bool = False


class Handing:
    """The TLS server that gives each joining node its configuration and keys during setup.

    `files` are the first node's own, and may change until all nodes have connected. `say` prints a
    line for the operator, and `invite` shows a node's name and token.
    """

    def __init__(
        self,
        files: NodeFiles,
        nodes: Sequence[str],
        *,
        good_for_s: float,
        say: Callable[[str], None],
        invite: Callable[[str, str], None],
    ) -> None:
        self.files = files
        self._guests = [Guest(name, _new_secret()) for name in nodes]
        self._good_for_s = good_for_s
        self._good_until = int(time.time() + good_for_s)
        self._say = say
        self._invite = invite
        self._used: dict[bytes, str] = {}
        self._handed_out = False
        self._connections = 0
        self._unproven: Counter[str] = Counter()
        """The number of unauthenticated connections, by address."""
        self._strangers = 0
        self._failure: HafwError | None = None
        self._changed = asyncio.Event()
        self._fingerprint = b""

    async def run(self) -> None:
        """Show the tokens, and serve until all nodes have their files.

        Raises RefusedError when the tokens expire, and StateError if the port cannot be opened or
        a file cannot be written.
        """
        context, self._fingerprint = serving_context()
        links = read_cluster(self.files.cluster).nodes[self.files.node].links.values()
        server = await self._listen([str(link.address.ip) for link in links], context)
        for guest in self._guests:
            self._invite(guest.name, self._token(guest))
        try:
            async with asyncio.timeout(self._good_for_s):
                while self._failure is None and not all(guest.done for guest in self._guests):
                    await self._changed.wait()
        except TimeoutError:
            late = ", ".join(guest.name for guest in self._guests if not guest.done)
            raise RefusedError(f"{late} did not come in time") from None
        finally:
            server.close()
        with suppress(TimeoutError):
            async with asyncio.timeout(CLOSE_S):
                while self._connections:
                    await self._changed.wait()
        if self._failure is not None:
            raise self._failure

    async def _listen(self, addresses: Sequence[str], context: ssl.SSLContext) -> asyncio.Server:
        """Start listening on the setup port of these addresses. Raises StateError."""
        try:
            return await asyncio.start_server(partial(self._serve, context), addresses, PORT)
        except OSError as error:
            where = f"{', '.join(addresses)}, port {PORT}"
            raise StateError(f"cannot listen on {where}: {error.strerror or error}") from None

    def _token(self, guest: Guest) -> str:
        """Return a node's setup token, with this node's addresses on the links that both share."""
        nodes = read_cluster(self.files.cluster).nodes
        own, others = nodes[self.files.node].links, nodes[guest.name].links
        common = tuple(link.address.ip for name, link in own.items() if name in others)
        return encode_token(
            SetupToken(common, PORT, self._fingerprint, guest.secret, self._good_until)
        )

    def _tell(self) -> None:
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
            self._unproven.total() >= STRANGERS_MAX
            or self._unproven[where] >= STRANGERS_PER_ADDRESS_MAX
        ):
            writer.transport.abort()
            return
        self._connections += 1
        guest = None
        try:
            self._unproven += Counter([where])
            try:
                # Nothing may be awaited before this, or the reader would take the ClientHello.
                await writer.start_tls(context, ssl_handshake_timeout=ANSWER_S)
                hello = await self._hear(reader)
            finally:
                self._unproven -= Counter([where])
            guest = self._welcome(hello, where)
            await self._wait_for_all(guest, reader, writer)
            await self._hand_over(guest, where, reader, writer)
        except (OSError, EOFError, TimeoutError, PeerError):
            if guest is not None:
                self._say_gone(guest, where)
        except HafwError as error:
            if not isinstance(error, RefusedError):
                self._failure = error
            with suppress(OSError):
                writer.write(encode(Refused(str(error))))
                await writer.drain()
        finally:
            if guest is not None:
                guest.here = False
            self._tell()
            writer.close()
            with suppress(OSError, TimeoutError):
                async with asyncio.timeout(CLOSE_S):
                    await writer.wait_closed()
            self._connections -= 1
            self._tell()

    async def _hear(self, reader: asyncio.StreamReader, more_s: float = 0.0) -> Message:
        """Read one message from a joining node. Raises TimeoutError, EOFError or PeerError."""
        async with asyncio.timeout(ANSWER_S + more_s):
            (length,) = LENGTH.unpack(await reader.readexactly(LENGTH.size))
            if length > HELLO_BYTES_MAX:
                raise PeerError("too long")
            return decode(await reader.readexactly(length))

    def _welcome(self, hello: Message, where: str) -> Guest:
        """Authenticate a Hello by its secret, adapt the files to its sender, and return that node.

        Raises RefusedError or PeerError.
        """
        if not isinstance(hello, Hello):
            raise PeerError("out of turn")
        given = hello.secret.encode()
        for secret, user in self._used.items():
            if hmac.compare_digest(secret.hex().encode(), given):
                self._say_stranger(f"{where} came with a token that was used, and got nothing")
                raise RefusedError(f"this token was used already, from {user}. {_IF_NOT_YOU}")
        known = [g for g in self._guests if hmac.compare_digest(g.secret.hex().encode(), given)]
        if not known:
            self._say_stranger(f"{where} came with a wrong token, and got nothing")
            raise RefusedError("this token is not one that hafwctl setup shows there now")
        guest = known[0]
        if guest.here:
            raise RefusedError(
                f"{guest.name} is joining already, from another terminal or machine"
            )
        try:
            devices = [Found(d.name, tuple(map(ip_interface, d.addresses))) for d in hello.devices]
            clients = list(map(ip_address, hello.ssh))
        except ValueError:
            raise PeerError("no addresses") from None
        # These become part of cluster.yaml and policy.yaml.
        if any(
            "%" in text
            for text in (*hello.ssh, *(at for d in hello.devices for at in d.addresses))
        ):
            raise PeerError("an address with a scope")
        devices = [found for found in devices if _DEVICE_NAME.fullmatch(found.device)]
        self._fit(guest.name, devices, clients, hello.ssh_ports)
        guest.here = True
        self._say(f"{guest.name} is here ({where})")
        self._tell()
        return guest

    def _fit(
        self, node: str, devices: Sequence[Found], clients: Sequence[Address], ports: Sequence[int]
    ) -> None:
        """Adapt cluster.yaml and policy.yaml to a node's devices and ssh logins.

        Raises RefusedError if that is impossible.
        """
        try:
            cluster, said = fit_cluster(self.files.cluster, node, devices)
            is_gateway = read_cluster(cluster).nodes[node].role == "gateway"
            policy = let_in(self.files.policy, clients, ports) if is_gateway else self.files.policy
            if policy != self.files.policy:
                said.append(f"policy.yaml is changed so that ssh to {node} keeps working")
            if (cluster, policy) == (self.files.cluster, self.files.policy):
                return
            if self._handed_out:
                raise RefusedError("; ".join(said) + ": other nodes have another cluster.yaml")
            check_texts(cluster, policy, self.files.named)
        except RefusedError:
            raise
        except HafwError as error:
            raise RefusedError(f"{node} does not fit: {error}") from None
        self.files = replace(self.files, cluster=cluster, policy=policy)
        for line in said:
            self._say(one_line(line))

    async def _wait_for_all(
        self, guest: Guest, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Wait until all nodes have connected, and tell this one which are missing.

        Raises EOFError if this node disconnects meanwhile.
        """
        cluster = read_cluster(self.files.cluster).name
        gone = asyncio.create_task(reader.read(1))
        try:
            while missing := [g.name for g in self._guests if not (g.here or g.done)]:
                writer.write(encode(Waiting(guest.name, cluster, missing)))
                changed = asyncio.create_task(self._changed.wait())
                await asyncio.wait({gone, changed}, return_when=asyncio.FIRST_COMPLETED)
                changed.cancel()
                if gone.done():
                    raise EOFError
        finally:
            gone.cancel()
            with suppress(asyncio.CancelledError, OSError):
                await gone

    async def _hand_over(
        self, guest: Guest, where: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> None:
        """Install the final files locally, then send a node its files and, if it accepts, its
        keys.

        Raises HafwError, OSError, EOFError or TimeoutError.
        """
        self._handed_out = True
        place(self.files)
        files = files_for(guest.name, self.files)
        keys = files.keys
        writer.write(
            encode(Texts(guest.name, files.cluster, files.policy, prints_of(keys), files.named))
        )
        answer = await self._hear(reader, CHECK_S if files.named else 0.0)
        if isinstance(answer, Refused):
            self._say(f"{guest.name} did not take the files: {one_line(answer.reason)}")
            return
        if not isinstance(answer, Ready):
            raise PeerError("out of turn")
        self._used[guest.secret] = where
        writer.write(encode(Keys({name: key.hex() for name, key in keys.items()})))
        if not isinstance(await self._hear(reader), Done):
            raise PeerError("out of turn")
        guest.done = True
        self._say(f"{guest.name} has its files")

    # ---- for the operator ----------------------------------------------------------------------

    def _say_gone(self, guest: Guest, where: str) -> None:
        """Tell the operator that a node disconnected, with a new token if the old one is used
        up.
        """
        if guest.secret not in self._used:
            self._say(f"{guest.name} went away; its command is still good")
            return
        self._say(
            f"{where} got the keys for {guest.name} and did not say that they are in place. "
            f"{_IF_NOT_YOU} Else type there:"
        )
        guest.secret = _new_secret()
        self._invite(guest.name, self._token(guest))

    def _say_stranger(self, text: str) -> None:
        """Tell the operator of a client with a bad token, but only the first few times."""
        self._strangers += 1
        if self._strangers <= STRANGERS_TOLD_MAX:
            self._say(text)


_IF_NOT_YOU = (
    "If that was not you, somebody else has the keys of this cluster: begin again with new ones "
    "(hafwctl key init --force on all nodes)."
)


def _new_secret() -> bytes:
    return secrets.token_bytes(SECRET_BYTES)
