"""Write the rules that send packets to the queue of a classifier or an inspection engine.

Some kernels lack nft's `queue` and have only the xtables target NFQUEUE, through nft_compat.
libnftables cannot write that target, so these rules are sent by netlink.
"""

from __future__ import annotations

import struct
from collections.abc import Mapping
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, be32, pack_attributes, string
from hafw.kernel.nft.batch import send_batch, single_rule_batch


class Queue(NamedTuple):
    """The target of a rule that queues packets."""

    number: int
    bypass: bool
    """True if packets pass while no program reads the queue."""
    total: int = 1
    """How many consecutive queues share the packets, by a symmetric hash of their addresses."""


def write_queues(table: str, chains: Mapping[str, Queue | tuple[int, bool]]) -> None:
    """Replace the rules of each chain by one rule that queues packets. Raises KernelError."""
    if not chains:
        return
    for expression in (_queue, _target):
        try:
            send_batch(
                b"".join(
                    single_rule_batch(table, c, expression(*queue)) for c, queue in chains.items()
                )
            )
        except KernelError as error:
            code = error.errno
        else:
            return
    hint = "`ask` and `inspect` need the kernel's nft_queue, or nft_compat and xt_NFQUEUE"
    raise KernelError(code, "adding a queue", f"inet {table}", hint)


def _queue(number: int, bypass: bool, total: int = 1) -> bytes:
    """Encode nft's `queue` expression."""
    values = {
        uapi.NFTA_QUEUE_NUM: number,
        uapi.NFTA_QUEUE_TOTAL: total,
        uapi.NFTA_QUEUE_FLAGS: bypass,
    }
    data = pack_attributes({kind: value.to_bytes(2) for kind, value in values.items()})
    return string(uapi.NFTA_EXPR_NAME, "queue") + attribute(uapi.NFTA_EXPR_DATA, data)


def _target(number: int, bypass: bool, total: int = 1) -> bytes:
    """Encode the expression that calls the xtables target NFQUEUE."""
    data = string(uapi.NFTA_TARGET_NAME, "NFQUEUE") + be32(uapi.NFTA_TARGET_REV, 3)
    settings = struct.pack("=HHH2x", number, total, bypass)  # struct xt_NFQ_info_v3
    data += attribute(uapi.NFTA_TARGET_INFO, settings)
    return string(uapi.NFTA_EXPR_NAME, "target") + attribute(uapi.NFTA_EXPR_DATA, data)
