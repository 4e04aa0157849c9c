"""Read and encode a node's key files: 32 random bytes, or a keyring. Shell.

A new key file holds only 32 bytes, which are key 0. From its first rotation on, `sync.key` is a
*keyring*, one line of JSON::

    {"hafw_keyring": 1, "seals": 1, "flow_secret": HEX, "keys": [{"id": 0, "key": HEX,
     "made": DATE}, {"id": 1, ...}]}

`keys` are the keys that this node decrypts with: one, or two during a rotation. `seals` is the id
of the active key, with which it encrypts. `flow_secret` keys the flow hash, which must stay the
same on every node while flows live. It is derived from the first key and outlives it.
"""

from __future__ import annotations

import hashlib
import hmac
import os
import stat
from collections.abc import Mapping
from contextlib import suppress
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

import msgspec

from hafw.base.errors import StateError

KEY_NAMES: dict[str, tuple[str, ...]] = {
    "gateway": ("lease.key", "sync.key", "raft.key"),
    "witness": ("lease.key", "raft.key"),
}
"""The names of the key files that a node of each role has."""
KEY_BYTES = 32
KEY_IDS = 256
"""Key ids are one byte on the wire, and wrap around."""
FILE_BYTES_MAX = 4096
KEY_REMEDY = (
    "copy it from another node, or replace the keys of all nodes with: hafwctl key init --force"
)
FLOW_HASH_LABEL = b"hafw flow hash 1"


class KeyFileError(StateError):
    """A key file that cannot be used. `cause` is the message without the advice."""

    def __init__(self, cause: str, advice: str) -> None:
        self.cause = cause
        super().__init__(f"{cause}; {advice}")


class KeyAccessError(KeyFileError):
    """A key file that others may read, or that does not belong to the uid `owner`."""

    def __init__(self, path: Path, cause: str, *, owner: int | None = None) -> None:
        self.wrong_owner = owner is not None
        self.command = f"chown {owner}" if self.wrong_owner else "chmod 0600"
        """The command that corrects the file, without the path."""
        first = "after making sure who wrote it: " if self.wrong_owner else ""
        super().__init__(cause, f"{first}{self.command} {path}")


@lru_cache(maxsize=4)  # Every beacon carries the fingerprints.
def fingerprint(key: bytes) -> int:
    """Return a 32-bit hash that identifies a key without revealing it."""
    return int.from_bytes(hashlib.sha256(b"hafw key fingerprint 1" + key).digest()[:4], "big")


def show_fingerprint(value: int) -> str:
    """Format a key fingerprint as eight hex digits."""
    return f"{value:08x}"


def show_keys(opens: Mapping[int, int]) -> str:
    """Format key fingerprints by id, as ``0 (2ba3ffe6) and 1 (f0270607)``."""
    return " and ".join(f"{id_} ({show_fingerprint(opens[id_])})" for id_ in sorted(opens))


def flow_secret_of(key: bytes) -> bytes:
    """Derive the secret of the flow hash from a cluster's first sync key."""
    # HKDF-SHA256 (RFC 5869) without salt, by hand, so that hafw-leased loads no crypto library.
    extracted = hmac.digest(bytes(32), key, "sha256")
    return hmac.digest(extracted, FLOW_HASH_LABEL + b"\x01", "sha256")


@dataclass(frozen=True, slots=True)
class RingKey:
    """One key of a keyring. `made` is its creation time in UTC (ISO 8601), or empty."""

    id: int
    key: bytes
    made: str = ""


@dataclass(frozen=True, slots=True)
class Keyring:
    """A node's one or two replication keys. It decrypts with any, and encrypts with `seals`."""

    keys: tuple[RingKey, ...]
    seals: int
    flow_secret: bytes

    def get(self, key_id: int) -> RingKey | None:
        """Return the key with this id, or None."""
        return next((key for key in self.keys if key.id == key_id), None)

    @property
    def sealing(self) -> RingKey:
        """The active key, with which this node encrypts."""
        key = self.get(self.seals)
        assert key is not None, self.seals
        return key

    @property
    def other(self) -> RingKey | None:
        """The key that this node accepts but does not encrypt with, or None."""
        return next((key for key in self.keys if key.id != self.seals), None)

    @property
    def by_id(self) -> dict[int, bytes]:
        """The keys' secret bytes by key id."""
        return {key.id: key.key for key in self.keys}

    @property
    def fingerprints(self) -> dict[int, int]:
        """The keys' fingerprints by key id."""
        return {key.id: fingerprint(key.key) for key in self.keys}


class _KeyText(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """One key as it is stored in the keyring's JSON, in hex."""

    id: int
    key: str
    made: str = ""


class _Version(msgspec.Struct, frozen=True):
    """Only the version field of a keyring file, which is decoded before the rest."""

    hafw_keyring: int


class _RingText(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The JSON content of a keyring file."""

    hafw_keyring: int
    seals: int
    flow_secret: str
    keys: list[_KeyText]


def encode_keyring(ring: Keyring) -> bytes:
    """Return the content of the keyring's file."""
    keys = [_KeyText(key.id, key.key.hex(), key.made) for key in ring.keys]
    text = _RingText(1, ring.seals, ring.flow_secret.hex(), keys)
    return msgspec.json.encode(text) + b"\n"


def decode_keyring(content: bytes) -> Keyring:
    """Parse a plain key or a keyring. Raises ValueError, which never quotes the content."""
    if len(content) == KEY_BYTES:
        return Keyring((RingKey(0, content),), 0, flow_secret_of(content))
    version = 1
    with suppress(msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        version = msgspec.json.decode(content, type=_Version).hafw_keyring
    if version != 1:  # Checked first, because another version may have other fields.
        raise ValueError(f"a keyring of version {version}; this release reads version 1")
    try:
        text = msgspec.json.decode(content, type=_RingText)
        keys = tuple(RingKey(key.id, bytes.fromhex(key.key), key.made) for key in text.keys)
        ring = Keyring(keys, text.seals, bytes.fromhex(text.flow_secret))
    except (msgspec.DecodeError, UnicodeDecodeError, RecursionError, ValueError):
        raise ValueError(f"neither {KEY_BYTES} random bytes nor a keyring") from None
    ids = [key.id for key in keys]
    if not 1 <= len(ids) <= 2 or len(set(ids)) != len(ids) or ring.seals not in ids:
        raise ValueError("invalid keyring: expected one or two keys, one of them active")
    if not all(0 <= key.id < KEY_IDS for key in keys):
        raise ValueError(f"invalid keyring: key ids must be from 0 to {KEY_IDS - 1}")
    if any(len(secret) != KEY_BYTES for secret in (ring.flow_secret, *(k.key for k in keys))):
        raise ValueError(f"each key and the flow secret must have {KEY_BYTES} bytes")
    return ring


def read_key(path: Path) -> bytes:
    """Read a plain key file of 32 bytes.

    Raises StateError, with a remedy, if the file is missing, has another length, or could be read
    or replaced by other users.
    """
    key = _read_private(path)
    if len(key) != KEY_BYTES:
        size = f"{len(key)} bytes"
        raise KeyFileError(f"key {path} has {size}, a key is {KEY_BYTES} random bytes", KEY_REMEDY)
    return key


def read_keyring(path: Path) -> Keyring:
    """Read a plain key file or a keyring. Raises StateError like `read_key`."""
    return decode_keyring(read_key_file(path))


def read_key_file(path: Path) -> bytes:
    """Return the validated bytes of a key file or keyring. Raises StateError like `read_key`."""
    content = _read_private(path)
    try:
        decode_keyring(content)
    except ValueError as error:
        raise KeyFileError(f"key {path} has {len(content)} bytes: {error}", KEY_REMEDY) from None
    return content


def _read_private(path: Path) -> bytes:
    """Read a key file after checking its type, owner and mode. Raises StateError."""
    make = f"make one with: hafwctl key init --node {path.parent.name}"
    try:
        # Without O_NONBLOCK, a FIFO would wait for a writer.
        fd = os.open(path, os.O_RDONLY | os.O_CLOEXEC | os.O_NONBLOCK)
    except FileNotFoundError:
        raise KeyFileError(f"key {path} does not exist", make) from None
    except OSError as error:
        raise StateError(f"cannot read key {path}: {error.strerror}") from None
    info = os.fstat(fd)
    if not stat.S_ISREG(info.st_mode):
        os.close(fd)
        raise KeyFileError(f"key {path} is not a regular file", make)
    with os.fdopen(fd, "rb") as file:
        if info.st_uid != os.geteuid():
            cause = f"key {path} belongs to uid {info.st_uid}, not to uid {os.geteuid()}"
            raise KeyAccessError(path, cause, owner=os.geteuid())
        if info.st_mode & 0o077:
            cause = f"key {path} has mode {stat.S_IMODE(info.st_mode):04o}, others may read it"
            raise KeyAccessError(path, cause)
        return file.read(FILE_BYTES_MAX + 1)
