"""Derives the keys of ct_sync from a sync key. Pure."""

from __future__ import annotations

import hmac
import struct

_HASH_BYTES = 32


def hkdf_sha256(master: bytes, info: bytes) -> bytes:
    """Return the first 32 bytes of HKDF-SHA256 without a salt (RFC 5869, section 2)."""
    extracted = hmac.digest(bytes(_HASH_BYTES), master, "sha256")
    return hmac.digest(extracted, info + b"\x01", "sha256")


def derive_key(master: bytes, *, cluster_id: int, sender_id: int, session: int) -> bytes:
    """Derive the 32-byte AES key of one session of one node from a sync key."""
    assert len(master) == _HASH_BYTES, len(master)
    info = b"hafw ct_sync 2" + struct.pack(">IBQ", cluster_id, sender_id, session)
    return hkdf_sha256(master, info)
