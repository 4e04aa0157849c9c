"""Fetch a joining node's files from the first node, or read them from standard input.

Nothing is sent until the first node has presented the certificate that the token identifies.
"""

from __future__ import annotations

import binascii
import os
import select
import socket
import ssl
import sys
import time
from collections.abc import Callable, Iterable
from contextlib import ExitStack, suppress

import msgspec

from hafw.base.crypto.keyring import KEY_NAMES
from hafw.base.errors import HafwError, PeerError, RefusedError, StateError
from hafw.config.load import read_cluster
from hafw.tools.setup.adapt import adapt_cluster
from hafw.tools.setup.node_files import NodeFiles, files_for
from hafw.tools.setup.plan import FoundDevice, MachineInventory
from hafw.tools.setup.tls import client_context
from hafw.tools.setup.token import SetupToken, fingerprint_of
from hafw.tools.setup.wire import (
    LENGTH,
    MESSAGE_BYTES_MAX,
    JoinDevice,
    JoinDone,
    JoinFiles,
    JoinHello,
    JoinKeys,
    JoinMessage,
    JoinReady,
    JoinRefused,
    JoinWaiting,
    SetupBundle,
    decode,
    encode,
)

CONNECT_S = 5.0
ANSWER_S = 30.0
KEEPALIVE_S = 30
LISTEN_S = 30.0
"""How long a node waits for a running gateway, which tries to connect about once a second."""


def fetch(
    token: SetupToken,
    machine: MachineInventory,
    *,
    before: Callable[[JoinFiles], None],
    say: Callable[[str], None],
    place: Callable[[NodeFiles], object],
) -> NodeFiles:
    """Download and install this node's files from the first node, once all nodes have connected.

    `before` may refuse the files by raising, in which case no key is sent. `place` installs them,
    and the first node is then told so. Raises HafwError.
    """
    hello = JoinHello(
        token.secret.hex(), _described(machine.devices), [str(client) for client in machine.ssh],
        [*machine.ssh_ports], _described(machine.configured),
        {port.device: port.has_carrier for port in machine.free_ports},
    )  # fmt: skip
    with _accept(token) if token.listens else _connect(token) as stream:
        try:
            stream.sendall(encode(hello))
            texts = _wait_for_texts(stream, say)
            try:
                before(texts)
            except HafwError as error:
                stream.sendall(encode(JoinRefused(str(error).splitlines()[0])))
                raise
            stream.sendall(encode(JoinReady()))
            stream.settimeout(ANSWER_S)
            answer = _receive(stream)
            if not isinstance(answer, JoinKeys):
                raise PeerError("the first node gave no keys")
            keys = {name: bytes.fromhex(key) for name, key in answer.keys.items()}
            files = NodeFiles(texts.node, texts.cluster, texts.policy, keys, texts.named)
            place(files)
            stream.sendall(encode(JoinDone()))
        except (OSError, EOFError):
            raise StateError(
                "the first node disconnected: check there whether hafwctl setup still runs"
            ) from None
    return files


def _described(devices: Iterable[FoundDevice]) -> list[JoinDevice]:
    """Convert devices to their form in a message."""
    return [
        JoinDevice(found.device, [str(address) for address in found.addresses])
        for found in devices
    ]


def _secure(plain: socket.socket, token: SetupToken, address: object) -> ssl.SSLSocket:
    """Start TLS as the client, and verify the certificate. Raises OSError or RefusedError."""
    with plain:  # The TLS socket takes the descriptor over.
        # While this node waits for the others, only keepalives reveal that the first node is down.
        plain.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
        plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, KEEPALIVE_S)
        plain.settimeout(CONNECT_S)
        stream = client_context().wrap_socket(plain)
    if fingerprint_of(stream.getpeercert(binary_form=True) or b"") == token.fingerprint:
        return stream
    stream.close()
    command = "the command" if token.listens else "hafwctl setup"
    raise RefusedError(
        f"the host at {address} did not create this token, so nothing was sent to it. If "
        f"{command} was restarted on the first node, use the command that it shows now. "
        "Otherwise the connection is being intercepted"
    )


def _accept(token: SetupToken) -> ssl.SSLSocket:
    """Wait on the token's addresses for the gateway that made it, and verify its certificate.

    Raises StateError or RefusedError.
    """
    with ExitStack() as closing:
        listeners = []
        reasons = []
        for address in token.addresses:
            family = socket.AF_INET6 if address.version == 6 else socket.AF_INET
            try:
                listener = socket.create_server((str(address), token.port), family=family)
            except OSError as error:
                reasons.append(f"{address}: {os.strerror(error.errno or 0)}")
            else:
                listener.setblocking(False)
                listeners.append(closing.enter_context(listener))
        if not listeners:
            raise RefusedError(
                f"cannot listen on TCP port {token.port} ({'; '.join(reasons)}). Give this "
                "machine the node's addresses, or use the command for another node"
            )
        deadline = time.monotonic() + LISTEN_S
        while (left_s := deadline - time.monotonic()) > 0:
            for listener in select.select(listeners, [], [], left_s)[0]:
                with suppress(OSError):
                    plain, (peer, *_) = listener.accept()
                    return _secure(plain, token, peer)
    raise StateError(
        "the gateway that made this token does not connect. Does its command still run, do the "
        f"links have a carrier, does a firewall here or there close TCP port {token.port}? "
        "Without a network: hafwctl setup pack --help"
    )


def _connect(token: SetupToken) -> ssl.SSLSocket:
    """Open a TLS connection to the token's first reachable address, and verify the certificate.

    Raises StateError or RefusedError.
    """
    reasons = []
    for address in token.addresses:
        try:
            plain = socket.create_connection((str(address), token.port), CONNECT_S)
            return _secure(plain, token, address)
        except OSError as error:
            reasons.append(f"{address}: {error.strerror or error}")
    if token.good_until < time.time():
        minutes = (time.time() - token.good_until) / 60
        raise RefusedError(
            f"this token expired {minutes:.0f} minutes ago, and the first node does not answer: "
            "run hafwctl setup on the first node again"
        )
    raise StateError(
        f"the first node does not answer ({'; '.join(reasons)}). Does hafwctl setup still run "
        f"there, do the links have a carrier, does a firewall close TCP port {token.port}? "
        "Without a network: hafwctl setup pack --help"
    )


def _wait_for_texts(stream: ssl.SSLSocket, say: Callable[[str], None]) -> JoinFiles:
    """Wait for the configuration texts and report progress. The first node enforces the
    timeout.
    """
    stream.settimeout(ANSWER_S)
    while True:
        answer = _receive(stream)
        match answer:
            case JoinFiles():
                return answer
            case JoinWaiting(node, cluster, missing):
                say(f"this is {node} of {cluster}; waiting for {', '.join(missing)}")
                stream.settimeout(None)
            case _:
                raise PeerError("the first node sent an unexpected message")


def _receive(stream: ssl.SSLSocket) -> JoinMessage:
    """Read one message from the first node.

    Raises RefusedError with the first node's reason, or PeerError, OSError or EOFError.
    """
    (length,) = LENGTH.unpack(_read_exactly(stream, LENGTH.size))
    if length > MESSAGE_BYTES_MAX:
        raise PeerError("the first node sent a message that is too long")
    answer = decode(_read_exactly(stream, length))
    if isinstance(answer, JoinRefused):
        raise RefusedError(answer.reason)
    return answer


def _read_exactly(stream: ssl.SSLSocket, size: int) -> bytes:
    """Read exactly `size` bytes. Raises EOFError if the connection closes first."""
    received = bytearray()
    while len(received) < size:
        part = stream.recv(min(size - len(received), 1 << 16))
        if not part:
            raise EOFError
        received += part
    return bytes(received)


# ---- by hand ------------------------------------------------------------------------------------


def pack(node: str, files: NodeFiles) -> bytes:
    """Encode the files and keys of `node` as a JSON bundle for `hafwctl setup join -`.

    Raises RefusedError if there is no such node or a key is missing.
    """
    nodes = read_cluster(files.cluster).nodes
    if node not in nodes:
        raise RefusedError(f"no node is named {node}; there are {', '.join(nodes)}")
    if lacking := [name for name in KEY_NAMES[nodes[node].role] if name not in files.keys]:
        raise RefusedError(f"{files.node} has no {lacking[0]} to give: run this on a gateway")
    files = files_for(node, files)
    keys = {name: key.hex() for name, key in files.keys.items()}
    return (
        msgspec.json.encode(SetupBundle(1, node, files.cluster, files.policy, keys, files.named))
        + b"\n"
    )


def unpack(machine: MachineInventory) -> NodeFiles:
    """Read a node's files and keys from a bundle on standard input.

    Raises RefusedError if the bundle is damaged or does not match this machine's devices.
    """
    content = sys.stdin.buffer.read(MESSAGE_BYTES_MAX)
    bundle = None
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        bundle = msgspec.json.decode(content, type=SetupBundle)
    if bundle is None or bundle.hafw_setup != 1:
        raise RefusedError("the input is not from hafwctl setup pack, or is incomplete")
    fitted, changes = adapt_cluster(
        bundle.cluster, bundle.node, machine.devices, machine.configured, machine.free_ports
    )
    if fitted != bundle.cluster:
        raise RefusedError(
            f"{'; '.join(changes)}: change that in cluster.yaml on the first node, and pack again"
        )
    try:
        keys = {name: bytes.fromhex(key) for name, key in bundle.keys.items()}
    except (ValueError, binascii.Error):
        raise RefusedError("the keys in the input are damaged") from None
    return NodeFiles(bundle.node, bundle.cluster, bundle.policy, keys, bundle.named)
