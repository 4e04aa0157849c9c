"""Assemble classic BPF socket filters (linux/filter.h), and attach them to sockets."""

from __future__ import annotations

import ctypes
import socket
import struct
from collections.abc import Collection
from enum import IntEnum
from ipaddress import ip_address

_INSTRUCTION = struct.Struct("=HBBI")
_NETWORK = 0xFFF00000
"""SKF_NET_OFF, the offset of the IP header. A UDP socket's filter starts at the UDP header."""
_SOURCE_AT = {4: 12, 6: 8}
_WHOLE = 0xFFFFFFFF
_SO_ATTACH_FILTER = 26


class Op(IntEnum):
    """The opcodes. Loads, arithmetic and comparisons use the accumulator; X is the index."""

    LOAD_CONSTANT = 0x00
    LOAD_WORD = 0x20
    LOAD_HALF = 0x28
    LOAD_BYTE = 0x30
    LOAD_WORD_AT_X = 0x40
    LOAD_HALF_AT_X = 0x48
    LOAD_BYTE_AT_X = 0x50
    LOAD_LENGTH = 0x80
    SET_X = 0x01
    SET_X_TO_IP_HEADER = 0xB1
    COPY_TO_X = 0x07
    AND = 0x54
    SHIFT_RIGHT = 0x74
    JUMP = 0x05
    IF_EQUAL = 0x15
    IF_GREATER = 0x25
    IF_AT_LEAST = 0x35
    IF_ANY_BIT = 0x45
    RETURN = 0x06


Line = tuple[int, str, str, int]
"""An instruction: opcode, jump label if true, label if false ("" for the next), operand."""


def assemble(lines: list[Line | str]) -> bytes:
    """Assemble instructions and labels into a classic BPF program.

    The labels ``pass`` and ``drop`` are predefined, and their instructions are appended.
    """
    places = {}
    program: list[Line] = []
    for line in lines:
        if isinstance(line, str):
            places[line] = len(program)
        else:
            program.append(line)
    places["pass"] = len(program)
    places["drop"] = len(program) + 1
    program += [(Op.RETURN, "", "", _WHOLE), (Op.RETURN, "", "", 0)]
    bytecode = bytearray()
    for index, (code, true, false, operand) in enumerate(program):
        yes, no = (places[label] - index - 1 if label else 0 for label in (true, false))
        bytecode += _INSTRUCTION.pack(code, yes, no, operand)
    return bytes(bytecode)


def peer_filter(addresses: Collection[str], then: bytes = b"") -> bytes:
    """Assemble a filter that drops datagrams from all but these addresses, which have one family.

    The program `then`, if given, decides about the rest. This is not authentication, because an
    address can be forged. But a flood from another address costs the reader nothing.
    """
    sources = [ip_address(address) for address in sorted(addresses)]
    assert len({source.version for source in sources}) <= 1, "a socket has one family"
    # The checks are built backwards, so that each knows the distance to `then`.
    checks = [_INSTRUCTION.pack(Op.RETURN, 0, 0, 0)]
    for source in sources:
        check = [_INSTRUCTION.pack(Op.JUMP, 0, 0, len(checks))]
        for offset in range(0, len(source.packed), 4):
            place = _NETWORK + _SOURCE_AT[source.version] + offset
            word = int.from_bytes(source.packed[offset : offset + 4])
            load = _INSTRUCTION.pack(Op.LOAD_WORD, 0, 0, place)
            compare = _INSTRUCTION.pack(Op.IF_EQUAL, 0, len(check), word)
            check = [load, compare, *check]
        checks = check + checks
    return b"".join(checks) + (then or assemble([]))


def sender_filter(macs: Collection[bytes]) -> bytes:
    """Assemble a filter for a packet socket that drops the frames from all but these MACs."""
    lines: list[Line | str] = []
    for mac in macs:
        other = f"not {mac.hex()}"
        lines += [
            (Op.LOAD_WORD, "", "", 6),
            (Op.IF_EQUAL, "", other, int.from_bytes(mac[:4])),
            (Op.LOAD_HALF, "", "", 10),
            (Op.IF_EQUAL, "pass", other, int.from_bytes(mac[4:])),
            other,
        ]
    return assemble([*lines, (Op.RETURN, "", "", 0)])


def attach_filter(sock: socket.socket, program: bytes) -> None:
    """Attach a classic BPF program to a socket. Raises OSError."""
    held = ctypes.create_string_buffer(program, len(program))
    # struct sock_fprog: the number of instructions and their address.
    option = struct.pack("@HP", len(program) // _INSTRUCTION.size, ctypes.addressof(held))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, option)
