"""What a node that joins and the first one say to each other, over TLS. Pure.

::

    the joining node                  the first node
    Hello (secret, what it has)  ->
                                 <-   Waiting (for whom), again when that changes
                                 <-   Texts (cluster.yaml, a gateway's policy), once all are here
    Ready: they suit it          ->
                                 <-   Keys: from here on the secret is used up
    Done: all files are in place ->

Refused, with a reason, can come instead of any answer. Each message is its length (4 bytes) and
JSON with its type.
"""

from __future__ import annotations

import struct
from typing import Annotated

import msgspec

from hafw.errors import PeerError

LENGTH = struct.Struct(">I")
HELLO_BYTES_MAX = 1 << 16
"""From whom nothing is known yet."""
MESSAGE_BYTES_MAX = 192 << 20
"""A policy with its files may have 128 MiB as JSON."""


class Device(msgspec.Struct, frozen=True):
    name: str
    addresses: list[str]


class Hello(msgspec.Struct, frozen=True, tag=True):
    secret: str
    devices: list[Device]
    ssh: list[str] = []
    ssh_ports: list[Annotated[int, msgspec.Meta(ge=1, le=65535)]] = []


class Waiting(msgspec.Struct, frozen=True, tag=True):
    node: str
    cluster: str
    missing: list[str]


class Texts(msgspec.Struct, frozen=True, tag=True):
    """`prints` tell the keys that will follow from others."""

    node: str
    cluster: str
    policy: str
    prints: dict[str, int]
    named: dict[str, str] = {}


class Ready(msgspec.Struct, frozen=True, tag=True):
    pass


class Keys(msgspec.Struct, frozen=True, tag=True):
    keys: dict[str, str]


class Done(msgspec.Struct, frozen=True, tag=True):
    pass


class Refused(msgspec.Struct, frozen=True, tag=True):
    reason: str


Message = Hello | Waiting | Texts | Ready | Keys | Done | Refused


def encode(message: Message) -> bytes:
    body = msgspec.json.encode(message)
    return LENGTH.pack(len(body)) + body


def decode(body: bytes) -> Message:
    """Raises PeerError."""
    try:
        return msgspec.json.decode(body, type=Message)  # type: ignore[no-any-return]
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        raise PeerError("the other node speaks another language: has it the same hafw?") from None


class Bundle(msgspec.Struct, frozen=True):
    """All of a node's files, for ``hafwctl setup join -``."""

    hafw_setup: int
    node: str
    cluster: str
    policy: str
    keys: dict[str, str]
    named: dict[str, str] = {}
