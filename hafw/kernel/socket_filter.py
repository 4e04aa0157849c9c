"""Assemble classic BPF socket filters (linux/filter.h), and attach them to sockets."""

from __future__ import annotations

import ctypes
import socket
import struct

_INSTRUCTION = struct.Struct("=HBBI")
_RET = 0x06
_WHOLE = 0xFFFFFFFF
_SO_ATTACH_FILTER = 26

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
    program += [(_RET, "", "", _WHOLE), (_RET, "", "", 0)]
    bytecode = bytearray()
    for index, (code, true, false, operand) in enumerate(program):
        yes, no = (places[label] - index - 1 if label else 0 for label in (true, false))
        bytecode += _INSTRUCTION.pack(code, yes, no, operand)
    return bytes(bytecode)


def attach_filter(sock: socket.socket, program: bytes) -> None:
    """Attach a classic BPF program to a socket. Raises OSError."""
    held = ctypes.create_string_buffer(program, len(program))
    # struct sock_fprog: the number of instructions and their address.
    option = struct.pack("@HP", len(program) // _INSTRUCTION.size, ctypes.addressof(held))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, option)
