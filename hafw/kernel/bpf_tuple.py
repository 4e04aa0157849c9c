"""The tuple of a flow as a key of BPF maps: ``struct tuple`` in ``bpf/packet.h``. Pure.

A packed tuple is ``protocol, family, 0, 0, ports, source, destination``.
"""

from __future__ import annotations

import struct
import sys

from hafw.base.flow import AF_INET, AF_INET6, Tuple

TUPLE_BYTES = {AF_INET: 16, AF_INET6: 40}
PADDED_TUPLE_BYTES = TUPLE_BYTES[AF_INET6]
"""The size of a tuple where both families share a map. An IPv4 tuple is padded with zeros."""

_HEAD = struct.Struct("!BBxxHH")


def pack_tuple(one: Tuple) -> bytes:
    """Encode a tuple as a key of a map of its family."""
    return _HEAD.pack(one.proto, one.family, one.sport, one.dport) + one.src + one.dst


def unpack_tuple(packed: bytes) -> Tuple | None:
    """Decode a packed tuple, which may be padded. Return None if it is malformed."""
    if len(packed) < _HEAD.size or len(packed) < TUPLE_BYTES.get(packed[1], sys.maxsize):
        return None
    proto, family, sport, dport = _HEAD.unpack_from(packed)
    middle = (_HEAD.size + TUPLE_BYTES[family]) // 2
    ends = packed[_HEAD.size : middle], packed[middle : TUPLE_BYTES[family]]
    return Tuple(family, proto, *ends, sport, dport)
