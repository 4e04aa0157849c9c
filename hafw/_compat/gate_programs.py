"""The gate's programs as earlier releases assembled them, and their loader. Frozen.

Tests compare the programs in ``bpf/`` with these, and `hafw._compat.downgrade` attaches them."""

from __future__ import annotations

import ctypes
import errno
import struct
from functools import cache
from pathlib import Path

from cluster.gate.program import (
    ACCEPT,
    ANNOUNCE,
    DROPPED_IN,
    DROPPED_OUT,
    DROPPED_OWN,
    GATE_HANDOVER_MARK,
    GATE_OPEN_MARK,
    GROUP_INDEX_MAX,
    HANDOVER,
    MAP_BYTES,
    SLOT_BYTES,
    TCX_DROP,
    TCX_NEXT,
    Hook,
    program_name,
)
from hafw._compat.bpf_assembler import (
    Insn,
    Label,
    add_imm,
    add_reg,
    and_imm,
    assemble,
    atomic_add64,
    call,
    exit_,
    jump_equal,
    jump_ge,
    jump_lt,
    jump_not_zero,
    load16,
    load32,
    load64,
    load_map,
    load_map_value,
    mov_imm,
    mov_reg,
    store32,
    store64,
)
from hafw._compat.btf import member_offsets
from hafw.errors import KernelError
from hafw.kernel import bpf

KTIME_GET_BOOT_NS = 125
_MAP_LOOKUP = 1
_PROBE_READ_KERNEL = 113
_PROG_LOAD = 5
_PROG_TYPE_SCHED_CLS = 3
_PROG_TYPE_NETFILTER = 32
_LOG_BYTES = 65536
_SKB_PACKET_TYPE, _SKB_MARK = 4, 8  # struct __sk_buff: len, pkt_type, mark. PACKET_HOST is 0.
_R0 = 0
_R1 = 1
_R2 = 2
_R3 = 3
_R6 = 6
_R7 = 7
_R8 = 8
_R10 = 10
_BTF = Path("/sys/kernel/btf/vmlinux")
_READ = {
    "sk_buff": ("head", "network_header"),
    "nf_hook_state": ("in", "out"),
    "net_device": ("ifindex",),
}
_FAMILIES = {2: 12, 10: 8}
"""The offset of the source address in the IP header, for NFPROTO_IPV4 and NFPROTO_IPV6."""
_LOOPBACK = 1
_ACCEPT = 1
_DROP = 0
_MAPPED = b"\0\0\xff\xff"


def load_program(name: str, code: bytes, *, netfilter: bool = False) -> int:
    """Load assembled instructions as a tc or netfilter program, and return its descriptor."""
    insns = ctypes.create_string_buffer(code, len(code))
    licence = ctypes.create_string_buffer(b"Dual BSD/GPL")
    log = ctypes.create_string_buffer(_LOG_BYTES)
    attr = struct.pack(
        "=IIQQIIQII16sII",
        _PROG_TYPE_NETFILTER if netfilter else _PROG_TYPE_SCHED_CLS,
        len(code) // 8,
        ctypes.addressof(insns),
        ctypes.addressof(licence),
        1,
        _LOG_BYTES,
        ctypes.addressof(log),
        0,
        0,
        name.encode(),
        0,
        bpf.ATTACH_NETFILTER if netfilter else 0,
    )
    try:
        return bpf._bpf(_PROG_LOAD, attr, "a BPF program", name)
    except KernelError as error:
        words = log.value.decode(errors="replace").strip().splitlines()[-3:]
        hint = f"verifier: {' | '.join(words)}" if words else bpf.HINTS.get(error.errno)
        raise KernelError(error.errno, error.request, error.target, hint) from None


def program_bytes(hook: Hook, group_index: int, map_fd: int, *, always_pass: bool) -> bytes:
    """Assemble the gate's program for one hook of one group's virtual MAC devices."""
    assert 1 <= group_index <= GROUP_INDEX_MAX, group_index
    slot = load_map_value(_R7, map_fd, group_index * SLOT_BYTES)
    if always_pass:
        # Refers to the map all the same, so that it is recognised as ours.
        return assemble([*slot, mov_imm(_R0, TCX_NEXT), exit_()])
    match hook:
        case Hook.IN:
            return assemble(
                [
                    mov_reg(_R6, _R1),
                    call(KTIME_GET_BOOT_NS),
                    *slot,
                    load64(_R1, _R7, ACCEPT),
                    jump_ge(_R0, _R1, "drop"),
                    load64(_R1, _R7, ANNOUNCE),
                    jump_lt(_R0, _R1, "pass"),
                    mov_imm(_R1, GATE_HANDOVER_MARK),
                    store32(_R6, _SKB_MARK, _R1),
                    mov_imm(_R1, 1),
                    atomic_add64(_R7, HANDOVER, _R1),
                    Label("pass"),
                    mov_imm(_R0, TCX_NEXT),
                    exit_(),
                    *_drop(DROPPED_IN),
                ]
            )
        case Hook.OUT:
            return assemble(
                [
                    call(KTIME_GET_BOOT_NS),
                    *slot,
                    load64(_R1, _R7, ANNOUNCE),
                    jump_ge(_R0, _R1, "drop"),
                    mov_imm(_R0, TCX_NEXT),
                    exit_(),
                    *_drop(DROPPED_OUT),
                ]
            )


def _drop(counter: int) -> list[Insn | Label]:
    """Return the instructions that increment a counter and drop the frame."""
    return [
        Label("drop"),
        mov_imm(_R1, 1),
        atomic_add64(_R7, counter, _R1),
        mov_imm(_R0, TCX_DROP),
        exit_(),
    ]


def fresh_tags(group_index: int) -> dict[Hook, bytes]:
    """Return the kernel's tag of the assembled gate program for each hook."""
    tags = {}
    with bpf.closing(bpf.create_array("hafw_judge", MAP_BYTES)) as map_fd:
        for hook in Hook:
            code = program_bytes(hook, group_index, map_fd, always_pass=False)
            name = program_name(hook, group_index, always_pass=False)
            with bpf.closing(load_program(name, code)) as fd:
                tags[hook] = bpf.program_info(fd).tag
    return tags


def open_mark_program(group_index: int, map_fd: int) -> bytes:
    """Assemble the program that marks packets while one group's gate is open."""
    assert 1 <= group_index <= GROUP_INDEX_MAX, group_index
    return assemble(
        [
            mov_reg(_R6, _R1),
            load32(_R1, _R6, _SKB_PACKET_TYPE),
            jump_not_zero(_R1, "next"),
            call(KTIME_GET_BOOT_NS),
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


@cache
def kernel_offsets() -> dict[tuple[str, str], int]:
    """Return the offsets of the kernel's fields that netfilter programs read. KernelError."""
    try:
        found = member_offsets(_BTF.read_bytes(), _READ)
    except OSError:
        found = None
    if found is None:
        hint = "the kernel needs CONFIG_DEBUG_INFO_BTF"
        raise KernelError(errno.ENOENT, "its own description", str(_BTF), hint)
    return found


def own_packets_program(family: int, gate_fd: int, vips_fd: int) -> bytes:
    """Assemble the gate for the node's own packets. `vips_fd` maps a VIP to its slot's offset."""
    offsets = kernel_offsets()
    length = 4 if family == 2 else 16
    return assemble(
        [
            load64(_R6, _R1, 8),  # struct bpf_nf_ctx: state, skb.
            load64(_R1, _R1, 0),
            load64(_R1, _R1, offsets["nf_hook_state", "out"]),
            load32(_R1, _R1, offsets["net_device", "ifindex"]),
            jump_equal(_R1, _LOOPBACK, "pass"),
            # The key: an IPv4 address as IPv6 maps it.
            mov_imm(_R1, 0),
            store64(_R10, -16, _R1),
            mov_imm(_R1, *struct.unpack("=i", _MAPPED)),
            store32(_R10, -8, _R1),
            mov_imm(_R1, 0),
            store32(_R10, -4, _R1),
            load64(_R3, _R6, offsets["sk_buff", "head"]),
            load16(_R1, _R6, offsets["sk_buff", "network_header"]),
            add_reg(_R3, _R1),
            add_imm(_R3, _FAMILIES[family]),
            mov_reg(_R1, _R10),
            add_imm(_R1, -length),
            mov_imm(_R2, length),
            call(_PROBE_READ_KERNEL),
            *load_map(_R1, vips_fd),
            mov_reg(_R2, _R10),
            add_imm(_R2, -16),
            call(_MAP_LOOKUP),
            jump_equal(_R0, 0, "pass"),
            load32(_R8, _R0, 0),
            and_imm(_R8, MAP_BYTES - SLOT_BYTES),
            *load_map_value(_R7, gate_fd, 0),
            add_reg(_R7, _R8),
            call(KTIME_GET_BOOT_NS),
            load64(_R1, _R7, ANNOUNCE),
            jump_lt(_R0, _R1, "pass"),
            mov_imm(_R1, 1),
            atomic_add64(_R7, DROPPED_OWN, _R1),
            mov_imm(_R0, _DROP),
            exit_(),
            Label("pass"),
            mov_imm(_R0, _ACCEPT),
            exit_(),
        ]
    )
