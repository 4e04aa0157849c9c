"""What the gate says of packets from devices that hafw did not make. Pure.

A virtual MAC device drops what comes while its group is held elsewhere. A tunnel or a segment's
own device cannot: what is for the node itself (ssh, a routing daemon's neighbours) must come in on
a BACKUP as well, and only the routing decision tells that from what is to be forwarded. So the
program on the tc ingress of such a device writes the group's state into the packet's mark, and
the ruleset judges by it (`hafw.policy.tables.cluster_part`):

========================= ================================================================
mark                      the group here
========================= ================================================================
`GATE_OPEN_MARK`          ACTIVE; the ruleset takes the mark off again
`GATE_HANDOVER_MARK`      in a planned hand-over: no first packets, as on virtual MAC devices
any other                 held elsewhere, or nobody asked the gate: nothing is forwarded
========================= ================================================================

A device without the program is therefore shut, not open. Frames for another MAC (those that a
virtual MAC device on top will take) stay as they are.
"""

from __future__ import annotations

from cluster.gate.program import (
    ACCEPT,
    ANNOUNCE,
    GATE_HANDOVER_MARK,
    GROUP_INDEX_MAX,
    SLOT_BYTES,
    TCX_NEXT,
)
from hafw.kernel.bpf_assembler import (
    Label,
    assemble,
    call,
    exit_,
    jump_ge,
    jump_lt,
    jump_not_zero,
    load32,
    load64,
    load_map_value,
    mov_imm,
    mov_reg,
    store32,
)

GATE_OPEN_MARK = 0x4843
"""The skb mark of a packet that came by another device while its group's gate was open."""

_KTIME_GET_BOOT_NS = 125
_SKB_PACKET_TYPE, _SKB_MARK = 4, 8  # struct __sk_buff: len, pkt_type, mark. PACKET_HOST is 0.
_R0, _R1, _R6, _R7 = 0, 1, 6, 7


def open_mark_name(group_index: int) -> str:
    """Name the kernel shows for the program."""
    return f"hafw_open_{group_index:x}"


def open_mark_program(group_index: int, map_fd: int) -> bytes:
    """The program for the devices of one group."""
    assert 1 <= group_index <= GROUP_INDEX_MAX, group_index
    return assemble(
        [
            mov_reg(_R6, _R1),
            load32(_R1, _R6, _SKB_PACKET_TYPE),
            jump_not_zero(_R1, "next"),
            call(_KTIME_GET_BOOT_NS),
            *load_map_value(_R7, map_fd, group_index * SLOT_BYTES),
            load64(_R1, _R7, ACCEPT),
            jump_ge(_R0, _R1, "next"),
            load64(_R1, _R7, ANNOUNCE),
            jump_lt(_R0, _R1, "open"),
            mov_imm(_R1, GATE_HANDOVER_MARK),
            store32(_R6, _SKB_MARK, _R1),
            mov_imm(_R0, TCX_NEXT),
            exit_(),
            Label("open"),
            mov_imm(_R1, GATE_OPEN_MARK),
            store32(_R6, _SKB_MARK, _R1),
            Label("next"),
            mov_imm(_R0, TCX_NEXT),
            exit_(),
        ]
    )
