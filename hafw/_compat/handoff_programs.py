"""The dispatch and admit programs as earlier releases assembled them. Frozen.

Tests compare the programs in ``bpf/`` with these."""

from __future__ import annotations

import sys

from hafw._compat import bpf_assembler as a
from hafw.flow import AF_INET, AF_INET6, IPPROTO_ICMP, IPPROTO_ICMPV6, IPPROTO_TCP, IPPROTO_UDP
from sync.handoff.programs import (
    DIRECTOR,
    FLOWS_MAX,
    LANES,
    LINKS,
    OWNER_LANES,
    OWNERS,
    PROBE,
    REPORT_FROM,
    SEGMENTS,
    SLOT_OWNER,
    SLOT_STOP,
    SLOTS,
    STOP_SYN,
    STOP_UNUSUAL,
    Maps,
    dispatch_address,
)

_Code = list[a.Insn | a.Label]
_R0, _R1, _R2, _R3, _R4, _R5, _SKB, _AT, _END, _STOP, _STACK = range(11)
# linux/bpf.h: struct __sk_buff, the numbers of helpers, enum tcx_action_base.
_LEN, _PACKET_TYPE, _MARK, _TAGGED, _PRIORITY, _IFINDEX, _DATA, _DATA_END = (
    0, 4, 8, 20, 32, 40, 76, 80,
)  # fmt: skip
_LOOKUP, _UPDATE, _STORE_BYTES, _REDIRECT, _LOAD_BYTES, _PULL, _PUSH, _COARSE_NS = (
    1, 2, 9, 23, 26, 39, 87, 160,
)  # fmt: skip
_NEXT = -1
_DROP = 2
_BULK = 2
"""TC_PRIO_BULK: the last band of a queue that has bands. Heartbeats and deltas have the first."""
_KEY = -40
_SCRATCH = -56
_HEADERS_BYTES_MAX = 256
_EXTENSIONS_MAX = 3
_FRAGMENT = 44
_OPTIONS = (0, 43, 60)
_REPORT_EVERY_MAX = 1 << 16


def _loaded(octets: bytes) -> int:
    """Return the immediate operand that equals a load of these bytes."""
    return int.from_bytes(octets, sys.byteorder, signed=len(octets) == 4)


def _on_stack(register: int, place: int) -> _Code:
    """Emit instructions that point a register at a place on the stack."""
    return [a.mov_reg(register, _STACK), a.add_imm(register, place)]


def _ends(label: str, verdict: int) -> _Code:
    """Emit instructions that return a verdict, under a label."""
    return [a.Label(label), a.mov_imm(_R0, verdict), a.exit_()]


def _needs(size: int, short: str) -> _Code:
    """Emit instructions that jump to `short` unless the packet has `size` more bytes."""
    return [a.mov_reg(_R1, _AT), a.add_imm(_R1, size), a.jump_lt(_END, _R1, short)]


def _copy(start: int, size: int, place: int) -> _Code:
    """Emit instructions that copy bytes from the packet into the key on the stack."""
    return [
        instruction
        for offset in range(0, size, 4)
        for instruction in (
            a.load32(_R1, _AT, start + offset),
            a.store32(_STACK, _KEY + place + offset, _R1),
        )
    ]


def _overwrite(size: int) -> _Code:
    """Emit instructions that overwrite the start of the frame with the bytes that r3 points at."""
    return [
        *(a.mov_reg(_R1, _SKB), a.mov_imm(_R2, 0), a.mov_imm(_R4, size), a.mov_imm(_R5, 0)),
        *(a.call(_STORE_BYTES), a.jump_not_zero(_R0, "drop")),
    ]


# ---- dispatch -----------------------------------------------------------------------------------


def dispatch_program(
    maps: Maps, address: bytes, *, ipv4: bool = True, with_segment: bool = False
) -> bytes:
    """Assemble the dispatch program for the virtual MAC device with this dispatch address.

    `with_segment` also records the segment in each counter, which needs values of 12 bytes."""
    return a.assemble([
        a.mov_reg(_SKB, _R1),
        a.load32(_R1, _SKB, _PACKET_TYPE), a.jump_not_zero(_R1, "next"),
        a.load32(_R1, _SKB, _TAGGED), a.jump_not_zero(_R1, "next"),
        *_parse(maps, "first", "pull", ipv4=ipv4),
        # Some drivers leave headers in pages, where a program cannot read them.
        a.Label("pull"),
        a.load32(_R2, _SKB, _LEN), a.mov_imm(_R1, _HEADERS_BYTES_MAX),
        a.jump_lt(_R2, _R1, "whole"), a.mov_reg(_R2, _R1),
        a.Label("whole"), a.mov_reg(_R1, _SKB), a.call(_PULL),
        *_parse(maps, "second", "next", ipv4=ipv4),
        a.Label("looked up"), a.jump_equal(_R0, 0, "young"),
        *_known(maps, address),
        *_young(maps, address[5] if with_segment else None),
        *_ends("next", _NEXT),
        *_ends("drop", _DROP),
    ])  # fmt: skip


def _parse(maps: Maps, turn: str, short: str, *, ipv4: bool) -> _Code:
    """Emit instructions that put the packet's tuple on the stack and its lookup result in r0."""
    four = f"{turn} 4"
    six = f"{turn} 6"
    code: _Code = [
        a.load32(_AT, _SKB, _DATA), a.load32(_END, _SKB, _DATA_END), a.mov_imm(_STOP, 0),
        *_needs(14 + 20, short),
        a.load16(_R1, _AT, 12), a.add_imm(_AT, 14),
        a.jump_equal(_R1, _loaded(b"\x86\xdd"), six),
    ]  # fmt: skip
    code += [a.jump("next")] if not ipv4 else [
        a.jump_unequal(_R1, _loaded(b"\x08\x00"), "next"),
        *_copy(12, 8, 8), *(a.store64(_STACK, _KEY + offset, _STOP) for offset in (16, 24, 32)),
        a.load8(_R2, _AT, 9), a.load8(_R3, _AT, 0), a.load16(_R1, _AT, 6),
        a.jump_any(_R1, _loaded(b"\x1f\xff"), "next"),  # A later fragment has no ports.
        a.jump_any(_R1, _loaded(b"\x20\x00"), f"{four} unusual"),
        a.jump_equal(_R3, 0x45, f"{four} usual"),
        a.Label(f"{four} unusual"), a.mov_imm(_STOP, STOP_UNUSUAL),
        a.Label(f"{four} usual"), a.and_imm(_R3, 15), a.shift_left(_R3, 2), a.add_reg(_AT, _R3),
        *_transport(maps, AF_INET, four, short),
    ]  # fmt: skip
    code += [a.Label(six), *_needs(40, short), *_copy(8, 32, 8)]
    code += [a.load8(_R2, _AT, 6), a.add_imm(_AT, 40)]
    for number in range(_EXTENSIONS_MAX):
        options = f"{six} options {number}"
        skip = f"{six} skip {number}"
        code += [
            *_needs(8, short),
            *(a.jump_equal(_R2, kind, options) for kind in _OPTIONS),
            a.jump_unequal(_R2, _FRAGMENT, f"{six} transport"),
            a.load16(_R1, _AT, 2), a.jump_any(_R1, _loaded(b"\xff\xf8"), "next"),
            a.mov_imm(_R3, 0), a.jump(skip),
            a.Label(options), a.load8(_R3, _AT, 1), a.shift_left(_R3, 3),
            a.Label(skip), a.load8(_R2, _AT, 0), a.add_reg(_AT, _R3), a.add_imm(_AT, 8),
            a.mov_imm(_STOP, STOP_UNUSUAL),
        ]  # fmt: skip
    return [*code, a.Label(f"{six} transport"), *_transport(maps, AF_INET6, six, short)]


def _transport(maps: Maps, family: int, name: str, short: str) -> _Code:
    """Emit instructions that complete the tuple from the transport header and look it up."""
    icmp, request, reply = (
        (IPPROTO_ICMP, 8, 0) if family == AF_INET else (IPPROTO_ICMPV6, 128, 129)
    )
    return [
        a.mov_imm(_R1, _loaded(bytes((0, family, 0, 0)))), a.store32(_STACK, _KEY, _R1),
        a.store8(_STACK, _KEY, _R2),
        *_needs(8, short),
        a.jump_equal(_R2, IPPROTO_TCP, f"{name} tcp"),
        a.jump_not_zero(_STOP, "next"),
        a.jump_equal(_R2, IPPROTO_UDP, f"{name} ports"),
        a.jump_unequal(_R2, icmp, "next"),
        a.load8(_R1, _AT, 0),
        a.jump_equal(_R1, request, f"{name} echo"), a.jump_unequal(_R1, reply, "next"),
        a.Label(f"{name} echo"),  # Id, type and code, as `hafw.flow.Tuple` has them.
        a.load16(_R1, _AT, 4), a.store16(_STACK, _KEY + 4, _R1),
        a.load16(_R1, _AT, 0), a.store16(_STACK, _KEY + 6, _R1),
        a.jump(f"{name} whole"),
        a.Label(f"{name} tcp"), *_needs(14, short),
        a.load8(_R1, _AT, 13), a.and_imm(_R1, 0x02), a.jump_equal(_R1, 0, f"{name} ports"),
        a.mov_imm(_STOP, STOP_SYN),
        a.Label(f"{name} ports"), *_copy(0, 4, 4),
        a.Label(f"{name} whole"),
        *a.load_map(_R1, maps.known[family]), *_on_stack(_R2, _KEY), a.call(_LOOKUP),
        a.jump("looked up"),
    ]  # fmt: skip


def _known(maps: Maps, address: bytes) -> _Code:
    """Emit instructions that count a packet of a known flow and send it to the owner."""
    slot = _AT
    owner = _END
    return [
        a.load32(slot, _R0, 0), a.and_imm(slot, FLOWS_MAX - 1), a.shift_left(slot, 3),
        *a.load_map_value(_R2, maps.page, SLOTS), a.add_reg(_R2, slot),
        # Not atomic: a count may be lost, and costs no lock.
        a.load32(_R1, _R2, 0), a.add_imm(_R1, 1), a.store32(_R2, 0, _R1),
        a.jump_equal(_STOP, 0, "usual"), a.store8(_R2, SLOT_STOP, _STOP), a.jump("next"),
        a.Label("usual"),
        a.load8(_R3, _R2, SLOT_OWNER), a.jump_equal(_R3, 0, "next"),
        a.load8(_R1, _R2, SLOT_STOP), a.jump_not_zero(_R1, "next"),
        a.and_imm(_R3, 63), a.shift_left(_R3, 7),
        *a.load_map_value(owner, maps.page, OWNERS), a.add_reg(owner, _R3),
        a.call(_COARSE_NS), a.load64(_R1, owner, 0), a.jump_ge(_R0, _R1, "next"),
        a.and_imm(slot, (LANES - 1) * 8), a.add_reg(owner, slot),
        a.load64(_R1, owner, OWNER_LANES), a.store64(_STACK, _SCRATCH, _R1),
        a.mov_imm(_R1, _loaded(address[2:])), a.store32(_STACK, _SCRATCH + 8, _R1),
        *_on_stack(_R3, _SCRATCH), *_overwrite(12),
        a.mov_imm(_R1, _BULK), a.store32(_SKB, _PRIORITY, _R1),
        a.load8(_R2, _STACK, _SCRATCH + 6), a.and_imm(_R2, 0x70), a.shift_right(_R2, 2),
        *a.load_map_value(_R1, maps.page, LINKS), a.add_reg(_R1, _R2), a.load32(_R1, _R1, 0),
        a.mov_imm(_R2, 0), a.call(_REDIRECT), a.exit_(),
    ]  # fmt: skip


def _young(maps: Maps, segment: int | None) -> _Code:
    """Emit instructions that count an unknown tuple, and report it when it has grown by half."""
    of_key = [*a.load_map(_R1, maps.young), *_on_stack(_R2, _KEY)]
    return [
        a.Label("young"), a.jump_not_zero(_STOP, "next"),
        *of_key, a.call(_LOOKUP), a.jump_not_zero(_R0, "count"),
        a.store64(_STACK, _SCRATCH, _STOP), a.store32(_STACK, _SCRATCH + 8, _STOP),
        *of_key, *_on_stack(_R3, _SCRATCH), a.mov_imm(_R4, 0), a.call(_UPDATE),
        *of_key, a.call(_LOOKUP), a.jump_equal(_R0, 0, "next"),
        a.Label("count"), a.load32(_R2, _R0, 0), a.add_imm(_R2, 1), a.store32(_R0, 0, _R2),
        *([] if segment is None else [a.mov_imm(_R1, segment), a.store8(_R0, 8, _R1)]),
        *a.load_map_value(_R1, maps.page, REPORT_FROM), a.load32(_R1, _R1, 0),
        a.jump_lt(_R2, _R1, "next"),
        a.load32(_R1, _R0, 4), a.jump_lt(_R2, _R1, "next"),
        a.mov_reg(_R3, _R2), a.shift_right(_R3, 1), a.mov_imm(_R1, _REPORT_EVERY_MAX),
        a.jump_lt(_R3, _R1, "report"), a.mov_reg(_R3, _R1),
        a.Label("report"), a.add_reg(_R2, _R3), a.store32(_R0, 4, _R2),
        *a.load_map(_R1, maps.reports), *_on_stack(_R2, _KEY), a.mov_imm(_R3, 0), a.call(_PUSH),
    ]  # fmt: skip


# ---- admit --------------------------------------------------------------------------------------


def admit_program(page: int, tag: bytes) -> bytes:
    """Assemble the admit program for the group with this tag."""
    row = _STOP
    return a.assemble([
        a.mov_reg(_SKB, _R1),
        a.load32(_AT, _SKB, _DATA), a.load32(_END, _SKB, _DATA_END), *_needs(14, "next"),
        a.load16(_R1, _AT, 8), a.jump_unequal(_R1, _loaded(tag[1:]), "next"),
        a.load16(_R1, _AT, 6), a.and_imm(_R1, _loaded(b"\x8f\xff")),
        a.jump_unequal(_R1, _loaded(dispatch_address(tag, 0)[:2]), "next"),
        a.load32(_R1, _SKB, _TAGGED), a.jump_not_zero(_R1, "next"),  # For a VLAN on this device.
        a.load32(_R1, _SKB, _PACKET_TYPE), a.jump_not_zero(_R1, "drop"),
        *a.load_map_value(row, page, 0),
        a.call(_COARSE_NS), a.load64(_R1, row, 0), a.jump_ge(_R0, _R1, "drop"),
        a.load8(_R1, _AT, 10), a.load32(_R2, row, DIRECTOR),
        a.jump_lt(_R1, _R2, "drop"), a.jump_lt(_R2, _R1, "drop"),
        a.load16(_R1, _AT, 12), a.jump_equal(_R1, _loaded(PROBE.to_bytes(2)), "probe"),
        a.jump_equal(_R1, _loaded(b"\x08\x00"), "packet"),
        a.jump_unequal(_R1, _loaded(b"\x86\xdd"), "drop"),
        a.Label("packet"),
        a.load8(_R1, _AT, 11), a.shift_left(_R1, 4), a.add_reg(row, _R1), a.add_imm(row, SEGMENTS),
        a.mov_reg(_R3, row), *_overwrite(6),
        a.load32(_R1, row, 12), a.store32(_SKB, _MARK, _R1),
        a.load32(_R1, row, 8), a.mov_imm(_R2, 1), a.call(_REDIRECT), a.exit_(),  # BPF_F_INGRESS
        a.Label("probe"),
        a.mov_reg(_R1, _SKB), a.mov_imm(_R2, 14), *_on_stack(_R3, _SCRATCH), a.mov_imm(_R4, 14),
        a.call(_LOAD_BYTES), a.jump_not_zero(_R0, "drop"),
        *_on_stack(_R3, _SCRATCH), *_overwrite(14),
        a.load32(_R1, _SKB, _IFINDEX), a.mov_imm(_R2, 0), a.call(_REDIRECT), a.exit_(),
        *_ends("next", _NEXT),
        *_ends("drop", _DROP),
    ])  # fmt: skip
