"""The token with which a node fetches its files from the first node. Pure.

The token is the base64url encoding of: version (1 byte), expiry (4, Unix seconds), port (2),
fingerprint of the first node's certificate (16), secret (16), the first node's addresses (4 each)
and a checksum (3). Whoever has the token can get the cluster's keys, once.

A gateway that runs a policy accepts no connection from a joining node, so it connects to that node
instead. Its token has another version, and the addresses on which the joining node listens.

If any address is IPv6, the version is higher by two, and every address takes 16 bytes.
"""

from __future__ import annotations

import binascii
import hashlib
import struct
from base64 import urlsafe_b64decode, urlsafe_b64encode
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv6Address, ip_address

from hafw.base.errors import RefusedError

_HEAD = struct.Struct(">BIH16s16s")
_VERSION, _VERSION_LISTENS = 0x84, 0x85
"""These values keep a token from beginning with a dash."""
_WIDE = 0x02
_MAPPED = bytes(10) + b"\xff\xff"
"""The prefix of an IPv4-mapped address (RFC 4291, section 2.5.5.2)."""
_CHECK_BYTES = 3
SECRET_BYTES = 16


@dataclass(frozen=True, slots=True)
class SetupToken:
    """A one-time token that tells a joining node how to reach and authenticate the first node."""

    addresses: tuple[IPv4Address | IPv6Address, ...]
    port: int
    fingerprint: bytes
    secret: bytes
    good_until: int
    listens: bool = False
    """True if `addresses` are the joining node's own, on which it waits for the first node."""


def fingerprint_of(certificate: bytes) -> bytes:
    """Return the first 16 bytes of the SHA-256 digest of a DER certificate."""
    return hashlib.sha256(certificate).digest()[:16]


def encode_token(token: SetupToken) -> str:
    """Encode a setup token as base64url text with a checksum."""
    version = _VERSION_LISTENS if token.listens else _VERSION
    parts = [address.packed for address in token.addresses]
    if any(address.version == 6 for address in token.addresses):
        version = version | _WIDE
        parts = [(_MAPPED + part)[-16:] for part in parts]
    body = _HEAD.pack(
        version, token.good_until, token.port, token.fingerprint, token.secret
    ) + b"".join(parts)
    return urlsafe_b64encode(body + _checksum(body)).decode().rstrip("=")


def decode_token(text: str) -> SetupToken:
    """Parse the text of a setup token. Raises RefusedError that says what is wrong with it."""
    text = "".join(text.split())
    try:
        content = urlsafe_b64decode(text + "=" * (-len(text) % 4))
    except (binascii.Error, ValueError):
        content = b""
    body = content[:-_CHECK_BYTES]
    check = content[-_CHECK_BYTES:]
    addresses = body[_HEAD.size :]
    size = 16 if body and body[0] & _WIDE else 4
    is_whole = _checksum(body) == check and addresses and not len(addresses) % size
    if not is_whole or body[0] & ~_WIDE not in (_VERSION, _VERSION_LISTENS):
        raise RefusedError(
            "this is not a token, or it is incomplete: copy the whole line that hafwctl setup "
            "shows on the first node"
        )
    version, good_until, port, fingerprint, secret = _HEAD.unpack_from(body)
    parts = [
        addresses[offset : offset + size].removeprefix(_MAPPED)
        for offset in range(0, len(addresses), size)
    ]
    listens = version & ~_WIDE == _VERSION_LISTENS
    return SetupToken(
        tuple(map(ip_address, parts)), port, fingerprint, secret, good_until, listens
    )


def _checksum(body: bytes) -> bytes:
    """Return the short checksum that detects a mistyped or truncated token."""
    return hashlib.sha256(b"hafw setup token" + body).digest()[:_CHECK_BYTES]
