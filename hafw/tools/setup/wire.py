"""The messages between a joining node and the first node, over TLS. Pure.

::

    the joining node                  the first node
    Hello (secret, its devices)  ->
                                 <-   Waiting (missing nodes), repeated on each change
                                 <-   Texts (cluster.yaml, policy), once all have connected
    Ready: the files are valid   ->
                                 <-   Keys: the secret is now used up
    Done: the files are in place ->

Refused, with a reason, can replace any answer. Each message is a 4-byte length and tagged JSON.
"""

from __future__ import annotations

import struct
from typing import Annotated

import msgspec

from hafw.base.errors import PeerError

LENGTH = struct.Struct(">I")
HELLO_BYTES_MAX = 1 << 16
"""The size limit for messages from a joining node, which may not be authenticated yet."""
MESSAGE_BYTES_MAX = 192 << 20
"""A policy with its files may have 128 MiB as JSON."""


class JoinDevice(msgspec.Struct, frozen=True):
    """A network device of the joining node, with its addresses."""

    name: str
    addresses: list[str]


class JoinHello(msgspec.Struct, frozen=True, tag="Hello"):
    """A joining node's first message: its secret, devices, ssh clients and sshd ports."""

    secret: str
    devices: list[JoinDevice]
    ssh: list[str] = []
    ssh_ports: list[Annotated[int, msgspec.Meta(ge=1, le=65535)]] = []
    configured: list[JoinDevice] = []
    """All devices with all their addresses, including those that setup would not propose."""
    free_ports: dict[str, bool] = {}
    """Whether each port without a static address has a carrier."""


class JoinWaiting(msgspec.Struct, frozen=True, tag="Waiting"):
    """The first node's notice that it is still waiting for the `missing` nodes to connect."""

    node: str
    cluster: str
    missing: list[str]


class JoinFiles(msgspec.Struct, frozen=True, tag="Texts"):
    """The message with a joining node's configuration files and the fingerprints of its keys."""

    node: str
    cluster: str
    policy: str
    prints: dict[str, int]
    named: dict[str, str] = {}


class JoinReady(msgspec.Struct, frozen=True, tag="Ready"):
    """A joining node's message that it accepts the configuration and wants the keys."""


class JoinKeys(msgspec.Struct, frozen=True, tag="Keys"):
    """The message with a joining node's keys, in hexadecimal, by file name."""

    keys: dict[str, str]


class JoinDone(msgspec.Struct, frozen=True, tag="Done"):
    """A joining node's message that it has installed all its files."""


class JoinRefused(msgspec.Struct, frozen=True, tag="Refused"):
    """The message with which either side aborts the join, and its reason."""

    reason: str


JoinMessage = JoinHello | JoinWaiting | JoinFiles | JoinReady | JoinKeys | JoinDone | JoinRefused


def encode(message: JoinMessage) -> bytes:
    """Encode a setup message as JSON with a 4-byte length prefix."""
    body = msgspec.json.encode(message)
    return LENGTH.pack(len(body)) + body


def decode(body: bytes) -> JoinMessage:
    """Decode the JSON body of a setup message. Raises PeerError."""
    try:
        return msgspec.json.decode(body, type=JoinMessage)
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise PeerError(
            "the other node sent an invalid message: does it run the same hafw version?"
        ) from None


class SetupBundle(msgspec.Struct, frozen=True):
    """A node's configuration and keys as one JSON document, for ``hafwctl setup join -``."""

    hafw_setup: int
    node: str
    cluster: str
    policy: str
    keys: dict[str, str]
    named: dict[str, str] = {}
