"""The two keyed hashes of a flow: its identity, and its contribution to a digest. Pure.

Both are 64 bits of a Carter-Wegman hash under one secret of the cluster, so that all nodes compute
the same values and no outsider can cause a collision. Over the canonical text of a flow,
``h = (h * k + w) mod p`` with p = 2^61 - 1 for each 7 bytes `w` (big-endian, the last may be
shorter), then once for the length of the text; the hash is ``fmix64(h ^ k2)`` (MurmurHash3's
finalizer). `k` is the first 8 bytes of the secret mod p (0 becomes 1), `k2` the next 8.

Canonical texts, all integers big-endian:

============ =================================================================================
flow         zone 2, family 1 (4 or 6), protocol 1, orig src, orig dst, orig keys 2 + 2
contribution flow, incarnation 4, reply src, reply dst, reply keys 2 + 2, helper name in ASCII
============ =================================================================================

The contribution covers a flow's identity and nothing that changes while the flow lives.
"""

from __future__ import annotations

import struct

from hafw.base.flow import AF_INET, FlowEntry, FlowKey, Tuple

SECRET_BYTES = 32
BUCKETS = 256
"""The number of buckets in a digest. The top 8 bits of a flow's hash select its bucket."""

_P = (1 << 61) - 1
_M64 = (1 << 64) - 1
_M56 = (1 << 56) - 1
_HEAD = struct.Struct(">HBB")
_PORTS = struct.Struct(">HH")
_U32 = struct.Struct(">I")


def bucket_of(flow_hash: int) -> int:
    """Return the digest bucket of a flow, which is the top 8 bits of its hash."""
    return flow_hash >> 56


class FlowHash:
    """Computes a flow's two keyed 64-bit hashes: its registry key and its digest contribution."""

    def __init__(self, secret: bytes) -> None:
        assert len(secret) == SECRET_BYTES, len(secret)
        self.secret = secret
        self._k = int.from_bytes(secret[:8], "big") % _P or 1
        self._k2 = int.from_bytes(secret[8:16], "big")

    def flow(self, key: FlowKey) -> int:
        """Return the hash that identifies a flow by its zone and original tuple."""
        return self._hash(_flow_text(key))

    def contribution(self, entry: FlowEntry, incarnation: int) -> int:
        """Return the hash that this incarnation of the flow adds to the sum of its digest
        bucket.
        """
        helper = "" if entry.helper is None else entry.helper
        return self._hash(
            _flow_text(entry.key)
            + _U32.pack(incarnation)
            + _tuple_text(entry.reply)
            + helper.encode("ascii", "replace")
        )

    def _hash(self, text: bytes) -> int:
        """Return the keyed 64-bit hash of a byte string."""
        k = self._k
        size = len(text)
        # One big integer, cut by shifts: faster than a slice for each word.
        whole, odd = divmod(size, 7)
        number = int.from_bytes(text, "big")
        shift = 8 * (size - 7)
        h = 0
        for _ in range(whole):
            h = (h * k + (number >> shift & _M56)) % _P
            shift -= 56
        if odd:
            h = (h * k + (number & (1 << 8 * odd) - 1)) % _P
        h = (h * k + size) % _P ^ self._k2
        h = (h ^ h >> 33) * 0xFF51AFD7ED558CCD & _M64
        h = (h ^ h >> 33) * 0xC4CEB9FE1A85EC53 & _M64
        return h ^ h >> 33


def _flow_text(key: FlowKey) -> bytes:
    """Return the canonical bytes of a flow's zone, family, protocol and original tuple."""
    orig = key.orig
    family = 4 if orig.family == AF_INET else 6
    return _HEAD.pack(key.zone, family, orig.proto) + _tuple_text(orig)


def _tuple_text(flow_tuple: Tuple) -> bytes:
    """Return the canonical bytes of a tuple's addresses and ports."""
    return flow_tuple.src + flow_tuple.dst + _PORTS.pack(flow_tuple.sport, flow_tuple.dport)
