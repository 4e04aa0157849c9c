"""A BPF assembler for small programs without loops. Pure.

One instruction is 8 bytes: ``u8 opcode; u8 dst | src << 4; s16 offset; s32 immediate``, in the
machine's byte order (linux/bpf.h, struct bpf_insn). A program is a list of instructions with
labels; `assemble` turns the labels into offsets. Registers: r0 result, r1..r5 arguments (lost in a
call), r6..r9 kept over a call.
"""

from __future__ import annotations

import struct

import msgspec

_ATOMIC_ADD = 0x00
_PSEUDO_MAP_FD = 1
_PSEUDO_MAP_VALUE = 2


class Label(msgspec.Struct, frozen=True):
    """A place a jump can go to; takes no room."""

    name: str


class Insn(msgspec.Struct, frozen=True):
    """One instruction. `target` names the label of a jump."""

    opcode: int
    dst: int = 0
    src: int = 0
    offset: int = 0
    immediate: int = 0
    target: str | None = None


def mov_imm(dst: int, immediate: int) -> Insn:
    """``dst = immediate``, sign-extended to 64 bits (BPF_ALU64 | BPF_MOV | BPF_K)."""
    return Insn(0xB7, dst=dst, immediate=immediate)


def mov_reg(dst: int, src: int) -> Insn:
    """``dst = src`` (BPF_ALU64 | BPF_MOV | BPF_X)."""
    return Insn(0xBF, dst=dst, src=src)


def load64(dst: int, src: int, offset: int) -> Insn:
    """``dst = *(u64 *)(src + offset)`` (BPF_LDX | BPF_MEM | BPF_DW)."""
    return Insn(0x79, dst=dst, src=src, offset=offset)


def load32(dst: int, src: int, offset: int) -> Insn:
    """``dst = *(u32 *)(src + offset)`` (BPF_LDX | BPF_MEM | BPF_W)."""
    return Insn(0x61, dst=dst, src=src, offset=offset)


def load16(dst: int, src: int, offset: int) -> Insn:
    """``dst = *(u16 *)(src + offset)`` (BPF_LDX | BPF_MEM | BPF_H)."""
    return Insn(0x69, dst=dst, src=src, offset=offset)


def load8(dst: int, src: int, offset: int) -> Insn:
    """``dst = *(u8 *)(src + offset)`` (BPF_LDX | BPF_MEM | BPF_B)."""
    return Insn(0x71, dst=dst, src=src, offset=offset)


def shift_left(dst: int, bits: int) -> Insn:
    """``dst <<= bits`` (BPF_ALU64 | BPF_LSH | BPF_K)."""
    return Insn(0x67, dst=dst, immediate=bits)


def shift_right(dst: int, bits: int) -> Insn:
    """``dst >>= bits`` (BPF_ALU64 | BPF_RSH | BPF_K)."""
    return Insn(0x77, dst=dst, immediate=bits)


def add_imm(dst: int, immediate: int) -> Insn:
    """``dst += immediate`` (BPF_ALU64 | BPF_ADD | BPF_K)."""
    return Insn(0x07, dst=dst, immediate=immediate)


def add_reg(dst: int, src: int) -> Insn:
    """``dst += src`` (BPF_ALU64 | BPF_ADD | BPF_X)."""
    return Insn(0x0F, dst=dst, src=src)


def and_imm(dst: int, immediate: int) -> Insn:
    """``dst &= immediate`` (BPF_ALU64 | BPF_AND | BPF_K)."""
    return Insn(0x57, dst=dst, immediate=immediate)


def store64(dst: int, offset: int, src: int) -> Insn:
    """``*(u64 *)(dst + offset) = src`` (BPF_STX | BPF_MEM | BPF_DW)."""
    return Insn(0x7B, dst=dst, src=src, offset=offset)


def store32(dst: int, offset: int, src: int) -> Insn:
    """``*(u32 *)(dst + offset) = src`` (BPF_STX | BPF_MEM | BPF_W)."""
    return Insn(0x63, dst=dst, src=src, offset=offset)


def store16(dst: int, offset: int, src: int) -> Insn:
    """``*(u16 *)(dst + offset) = src`` (BPF_STX | BPF_MEM | BPF_H)."""
    return Insn(0x6B, dst=dst, src=src, offset=offset)


def store8(dst: int, offset: int, src: int) -> Insn:
    """``*(u8 *)(dst + offset) = src`` (BPF_STX | BPF_MEM | BPF_B)."""
    return Insn(0x73, dst=dst, src=src, offset=offset)


def atomic_add64(dst: int, offset: int, src: int) -> Insn:
    """``lock *(u64 *)(dst + offset) += src`` (BPF_STX | BPF_ATOMIC | BPF_DW, BPF_ADD)."""
    return Insn(0xDB, dst=dst, src=src, offset=offset, immediate=_ATOMIC_ADD)


def jump_ge(dst: int, src: int, target: str) -> Insn:
    """``if dst >= src goto target``, unsigned (BPF_JMP | BPF_JGE | BPF_X)."""
    return Insn(0x3D, dst=dst, src=src, target=target)


def jump_lt(dst: int, src: int, target: str) -> Insn:
    """``if dst < src goto target``, unsigned (BPF_JMP | BPF_JLT | BPF_X)."""
    return Insn(0xAD, dst=dst, src=src, target=target)


def jump_equal(dst: int, immediate: int, target: str) -> Insn:
    """``if dst == immediate goto target`` (BPF_JMP | BPF_JEQ | BPF_K)."""
    return Insn(0x15, dst=dst, immediate=immediate, target=target)


def jump_not_zero(dst: int, target: str) -> Insn:
    """``if dst != 0 goto target`` (BPF_JMP | BPF_JNE | BPF_K)."""
    return Insn(0x55, dst=dst, target=target)


def jump(target: str) -> Insn:
    """``goto target`` (BPF_JMP | BPF_JA)."""
    return Insn(0x05, target=target)


def jump_unequal(dst: int, immediate: int, target: str) -> Insn:
    """``if dst != immediate goto target`` (BPF_JMP | BPF_JNE | BPF_K)."""
    return Insn(0x55, dst=dst, immediate=immediate, target=target)


def jump_any(dst: int, bits: int, target: str) -> Insn:
    """``if dst & bits goto target`` (BPF_JMP | BPF_JSET | BPF_K)."""
    return Insn(0x45, dst=dst, immediate=bits, target=target)


def call(function: int) -> Insn:
    """Call the kernel's function of that number (BPF_JMP | BPF_CALL)."""
    return Insn(0x85, immediate=function)


def exit_() -> Insn:
    """Return r0 (BPF_JMP | BPF_EXIT)."""
    return Insn(0x95)


def load_map(dst: int, map_fd: int) -> list[Insn]:
    """``dst = the map``, for a helper: BPF_LD | BPF_IMM | BPF_DW with BPF_PSEUDO_MAP_FD."""
    return [Insn(0x18, dst=dst, src=_PSEUDO_MAP_FD, immediate=map_fd), Insn(0x00)]


def load_map_value(dst: int, map_fd: int, offset: int) -> list[Insn]:
    """``dst = address of byte `offset` in the array's first value``: two instructions.

    BPF_LD | BPF_IMM | BPF_DW with BPF_PSEUDO_MAP_VALUE; the kernel puts the address in. Only for
    an array of one entry (kernel/bpf/arraymap.c, array_map_direct_value_addr).
    """
    return [
        Insn(0x18, dst=dst, src=_PSEUDO_MAP_VALUE, immediate=map_fd),
        Insn(0x00, immediate=offset),
    ]


def assemble(program: list[Insn | Label]) -> bytes:
    """The program's bytes. Jump offsets count instructions from the one after the jump."""
    places: dict[str, int] = {}
    insns: list[Insn] = []
    for item in program:
        match item:
            case Label(name):
                assert name not in places, f"label {name} is set twice"
                places[name] = len(insns)
            case Insn():
                insns.append(item)
    out = bytearray()
    for place, insn in enumerate(insns):
        offset = insn.offset
        if insn.target is not None:
            offset = places[insn.target] - place - 1
            assert offset >= 0, f"jump to {insn.target} goes backwards"
        out += struct.pack("=BBhi", insn.opcode, insn.dst | insn.src << 4, offset, insn.immediate)
    return bytes(out)
