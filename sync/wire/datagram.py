"""The framing and encryption of replication datagrams: header, keys and nonces. Pure.

====== ===== ===================================================================================
offset bytes field (big-endian)
====== ===== ===================================================================================
0      4     magic ``hCTS``
4      1     version, 2
5      1     type: 1 DELTAS, 2 BEACON, 3 NACK, 4 CHALLENGE, 5 CHALLENGE_REPLY,
              6 PROBE, 7 HANDOFF
6      2     length of the payload, without header and tag
8      4     cluster id
12     1     sender: node id, 1 to 62
13     1     key id: which of the cluster's sync keys
14     2     zero
16     8     session: random, drawn at each start of the sender's syncd
24     8     epoch
32     8     seq
40     8     fresh: new for each datagram (see *Nonces*)
48     n     payload, AES-256-GCM
48 + n 16    tag; the header is the associated data
====== ===== ===================================================================================

*Keys.* HKDF-SHA256 derives one key for each (cluster, sender, session) from one of the cluster's
32-byte sync keys. A restart draws a new session and so a new key, so no counter must survive it.

*Nonces.* A nonce is the 8 bytes of ``fresh``, then 3 bits of type and the low 29 bits of seq.
Within one process, seq grows for each type (the sealer asserts it), and ``fresh`` covers its
wrapping. But a process can be duplicated unknowingly, by a fork or by a virtual machine snapshot
that is resumed twice, and both copies then continue with the same session and seq. So ``fresh`` is
a BLAKE2b-64, keyed with a secret of the sender, of 16 bytes from the kernel's generator, the
preceding header and the payload. Two copies diverge at the first random byte that differs. Even if
the generator repeats itself, a nonce recurs only for the same plaintext, which gives the same
ciphertext. A retransmission resends the stored bytes and encrypts nothing again (ADR 0008).

*Trust.* The payload is not parsed before the tag is verified. Header fields are read earlier only
to find the key. A forged datagram costs at most one key derivation and no memory, because a key is
cached only after it has decrypted a datagram.
"""

from __future__ import annotations

import struct
from collections import OrderedDict
from collections.abc import Collection, Mapping
from enum import IntEnum
from typing import Protocol

import msgspec

from hafw.base.crypto.cipher import Cipher, cipher_factory
from hafw.base.errors import PeerError
from sync.wire.derivation import derive_key as derive_key

MAGIC = b"hCTS"
VERSION = 2
_HEADER = struct.Struct(">4sBBHIBB2xQQQ")
_NONCE_END = struct.Struct(">I")
_SEQ_NONCE_BITS = 29
FRESH_BYTES = 8
HEADER_BYTES = _HEADER.size + FRESH_BYTES
TAG_BYTES = 16
KEY_BYTES = 32
DATAGRAM_BYTES_MAX = 1400
"""The default datagram size limit, which fits an MTU of 1,500 with room for a tunnel."""
PAYLOAD_BYTES_MAX = DATAGRAM_BYTES_MAX - HEADER_BYTES - TAG_BYTES
CACHED_KEYS_MAX = 64


class MessageType(IntEnum):
    """The type of a datagram. Each type has its own sequence numbers."""

    DELTAS = 1
    BEACON = 2
    NACK = 3
    CHALLENGE = 4
    CHALLENGE_REPLY = 5
    PROBE = 6
    HANDOFF = 7


class SyncDatagramError(PeerError):
    """An error for a datagram that must be dropped. `reason` names the counter to increment:

    ``truncated`` ``bad_magic`` ``wrong_version`` ``unknown_type`` ``wrong_cluster``
    ``foreign_sender`` ``unknown_key`` ``lying_length`` ``bad_tag`` ``bad_payload``.
    """

    def __init__(self, reason: str, detail: str) -> None:
        self.reason = reason
        super().__init__(f"datagram refused ({reason}): {detail}")


class UnknownKeyError(SyncDatagramError):
    """An error for a datagram whose header names a key that this node does not have."""

    def __init__(self, sender_id: int, key_id: int) -> None:
        self.sender_id = sender_id
        self.key_id = key_id
        super().__init__("unknown_key", f"node {sender_id} encrypts with key {key_id}")


class Header(msgspec.Struct, frozen=True):
    """The cleartext header of a datagram. It must not be trusted until the tag is verified."""

    type: MessageType
    payload_bytes: int
    cluster_id: int
    sender_id: int
    key_id: int
    session: int
    epoch: int
    seq: int


def parse_header(
    datagram: bytes, *, cluster_id: int, senders: Collection[int] | None = None
) -> Header:
    """Parse a datagram's header, and make every check that needs no key.

    `senders` has the node ids to accept, or is None for any. Raises WireError.
    """
    size = len(datagram)
    if size < HEADER_BYTES + TAG_BYTES:
        raise SyncDatagramError("truncated", f"{size} bytes; at least {HEADER_BYTES + TAG_BYTES}")
    magic, version, kind, length, cluster, sender, key_id, session, epoch, seq = (
        _HEADER.unpack_from(datagram)
    )
    if magic != MAGIC:
        raise SyncDatagramError("bad_magic", magic.hex())
    if version != VERSION:
        raise SyncDatagramError("wrong_version", f"version {version}; this node speaks {VERSION}")
    if cluster != cluster_id:
        raise SyncDatagramError(
            "wrong_cluster", f"cluster {cluster:#010x}; ours is {cluster_id:#010x}"
        )
    if senders is not None and sender not in senders:
        raise SyncDatagramError("foreign_sender", f"node {sender} is not a peer of this node")
    if HEADER_BYTES + length + TAG_BYTES != size:
        raise SyncDatagramError(
            "lying_length", f"states {length} bytes of payload in {size} bytes"
        )
    try:
        kind = _TYPES[kind]
    except KeyError:
        raise SyncDatagramError("unknown_type", f"type {kind}") from None
    return Header(kind, length, cluster, sender, key_id, session, epoch, seq)


_TYPES = {kind.value: kind for kind in MessageType}


def nonce_of(datagram: bytes) -> bytes:
    """Return a datagram's 12-byte AES-GCM nonce, which is built from its header."""
    kind = datagram[5]
    seq = int.from_bytes(datagram[36:40], "big")
    return datagram[40:48] + _NONCE_END.pack(
        kind << _SEQ_NONCE_BITS | seq & ((1 << _SEQ_NONCE_BITS) - 1)
    )


class DatagramSealer(Protocol):
    """The interface for encrypting one session's datagrams, which the native `Sealer` has."""

    @property
    def session(self) -> int:
        """The id of the sender's replication session."""

    @property
    def key_id(self) -> int:
        """The id of the key that encrypts the datagrams."""

    def use_key(self, key_id: int, master: bytes) -> None:
        """Switch to this sync key for future datagrams."""

    def seal(self, type: MessageType, seq: int, epoch: int, payload: bytes) -> bytes:  # noqa: A002
        """Return the complete encrypted datagram for a payload."""


class Opener:
    """Authenticates and decrypts the peers' datagrams, with a bounded cache of session keys.

    It does not detect replays. The caller needs a `ReplayWindow` for each sender, session and
    type.
    """

    def __init__(
        self,
        keys: Mapping[int, bytes],
        *,
        cluster_id: int,
        senders: Collection[int] | None = None,
    ) -> None:
        self._cluster_id = cluster_id
        self._senders = None if senders is None else frozenset(senders)
        self._new_cipher = cipher_factory()
        self._ciphers: OrderedDict[tuple[int, int, int], Cipher] = OrderedDict()
        self.accept_keys(keys)

    def accept_keys(self, keys: Mapping[int, bytes]) -> None:
        """Replace the accepted sync keys, given by id. Datagrams under any other key are
        refused.
        """
        assert all(len(key) == KEY_BYTES for key in keys.values())
        self._masters = dict(keys)
        self._ciphers.clear()

    def open(self, datagram: bytes) -> tuple[Header, bytes]:
        """Authenticate and decrypt a datagram, and return its header and payload. Raises
        WireError.
        """
        header = parse_header(datagram, cluster_id=self._cluster_id, senders=self._senders)
        return header, self.open_payload(header, datagram)

    def open_payload(self, header: Header, datagram: bytes) -> bytes:
        """Authenticate and decrypt a datagram whose header is already parsed. Raises WireError."""
        who = (header.key_id, header.sender_id, header.session)
        aead = self._ciphers.get(who)
        known = aead is not None
        if aead is None:
            master = self._masters.get(header.key_id)
            if master is None:
                raise UnknownKeyError(header.sender_id, header.key_id)
            aead = self._new_cipher(
                derive_key(
                    master,
                    cluster_id=self._cluster_id,
                    sender_id=header.sender_id,
                    session=header.session,
                )
            )
        head = bytes(datagram[:HEADER_BYTES])
        body = bytes(datagram[HEADER_BYTES:])
        if (payload := aead.open_bytes(nonce_of(head), body, head)) is None:
            raise SyncDatagramError("bad_tag", f"from node {header.sender_id}")
        if known:
            self._ciphers.move_to_end(who)
        else:
            # Cache the key only now, so that forged sessions cannot evict the peers' keys.
            self._ciphers[who] = aead
            if len(self._ciphers) > CACHED_KEYS_MAX:
                self._ciphers.popitem(last=False)
        return payload

    def key_of(self, key_id: int, sender_id: int, session: int) -> bytes | None:
        """Return a session's derived key if it has successfully decrypted a datagram, else
        None.
        """
        if (key_id, sender_id, session) not in self._ciphers:
            return None
        return derive_key(
            self._masters[key_id],
            cluster_id=self._cluster_id,
            sender_id=sender_id,
            session=session,
        )

    @property
    def cached_keys(self) -> int:
        """The number of session keys in the cache."""
        return len(self._ciphers)
