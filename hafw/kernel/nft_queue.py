"""Rules that send packets to a queue, on kernels with nft's `queue` and on those that only have
the target NFQUEUE of xtables (by nft_compat), which libnftables cannot write."""

from __future__ import annotations

import struct
from collections.abc import Mapping

from hafw.errors import KernelError
from hafw.kernel.netlink import attribute
from hafw.kernel.nft_batch import only_rule, send_batch


def write_queues(table: str, chains: Mapping[str, tuple[int, bool]]) -> None:
    """Replace the rules of each chain by one: the queue's number, and whether packets pass while
    nobody has it. In the calling thread's network namespace. Raises KernelError."""
    if not chains:
        return
    for expression in (_queue, _target):
        try:
            send_batch(b"".join(only_rule(table, c, expression(*to)) for c, to in chains.items()))
        except KernelError as error:
            code = error.errno
        else:
            return
    hint = "`ask` needs the kernel's nft_queue, or nft_compat and xt_NFQUEUE"
    raise KernelError(code, "adding a queue", f"inet {table}", hint)


def _queue(number: int, bypass: bool) -> bytes:
    """NFTA_QUEUE_NUM, _TOTAL and _FLAGS."""
    return _expression(b"queue\0", *(struct.pack("!H", value) for value in (number, 1, bypass)))


def _target(number: int, bypass: bool) -> bytes:
    """NFTA_TARGET_NAME, _REV and _INFO: struct xt_NFQ_info_v3."""
    settings = struct.pack("=HHH2x", number, 1, bypass)
    return _expression(b"target\0", b"NFQUEUE\0", struct.pack("!I", 3), settings)


def _expression(name: bytes, *values: bytes) -> bytes:
    content = b"".join(attribute(kind, value) for kind, value in enumerate(values, 1))
    return attribute(1, name) + attribute(2, content)
