"""Encodes and decodes a digest, which is one kind of delta (`sync.wire.delta_codec`). Pure.

====== ============== ==========================================================================
bytes  field          present if
====== ============== ==========================================================================
2      flags          always: DIGEST, and EPOCH
1      group          always, 1 to 15
1      first bucket   always
1      buckets        always, 1 to 128
8      epoch          EPOCH; else it is that of the datagram's header
8 each sums           always
====== ============== ==========================================================================
"""

from __future__ import annotations

import struct

from sync.wire.delta import DeltaError, GroupDigest, Version
from sync.wire.flow_hash import BUCKETS

BUCKETS_A_DELTA = 128
"""The most buckets in one delta, which then fills a datagram. `sync.flows.digests` sends fewer."""
GROUP_MAX = 15

_HEAD = struct.Struct(">HBBB")
_U64 = struct.Struct(">Q")


def encode_digest(delta: GroupDigest, flags: int, epoch: int | None) -> bytes:
    """Encode a digest delta without its length prefix. `epoch` is None if the header has it."""
    count = len(delta.sums)
    assert 1 <= count <= BUCKETS_A_DELTA, count
    assert 0 <= delta.first <= BUCKETS - count, delta.first
    assert 1 <= delta.group <= GROUP_MAX, delta.group
    return b"".join(
        (
            _HEAD.pack(flags, delta.group, delta.first, count),
            b"" if epoch is None else _U64.pack(epoch),
            struct.pack(f">{count}Q", *delta.sums),
        )
    )


def decode_digest(payload: bytes, offset: int, epoch: int | None) -> tuple[GroupDigest, int]:
    """Decode a digest delta that starts at its flags, and return it with the offset after it.

    `epoch` is the header's epoch, or None if the delta has its own. Raises DeltaError, and
    struct.error if the payload is truncated.
    """
    _, group, first, count = _HEAD.unpack_from(payload, offset)
    offset += _HEAD.size
    if epoch is None:
        (epoch,) = _U64.unpack_from(payload, offset)
        offset += 8
    if not 1 <= count <= min(BUCKETS_A_DELTA, BUCKETS - first) or not 1 <= group <= GROUP_MAX:
        raise DeltaError("bad_value", f"digest of group {group}: {count} buckets from {first}")
    sums = struct.unpack_from(f">{count}Q", payload, offset)
    return GroupDigest(group, first, sums, Version(epoch, 0)), offset + 8 * count
