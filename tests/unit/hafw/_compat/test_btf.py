"""Test that struct members are located in BTF, including anonymous members and bit fields."""

import struct

from hafw._compat.btf import member_offsets

STRINGS = b"\0int\0packet\0len\0mark\0data\0unused\0"
INT, STRUCT, UNION, FUNC = 1, 4, 5, 12


def name(text):
    return STRINGS.index(b"\0%s\0" % text.encode()) + 1 if text else 0


def of_kind(text, kind, parts, size, *, flag=0):
    return struct.pack("=III", name(text), flag << 31 | kind << 24 | parts, size)


def member(text, of, bits):
    return struct.pack("=III", name(text), of, bits)


def btf(*types):
    body = b"".join(types)
    head = struct.pack("=HBBIIIII", 0xEB9F, 1, 0, 24, 0, len(body), len(body), len(STRINGS))
    return head + body + STRINGS


DESCRIBED = btf(
    of_kind("int", INT, 0, 4) + struct.pack("=I", 32),  # 1
    of_kind("unused", FUNC, 1, 1),  # 2: `vlen` of a function is its linkage, and has no parts.
    of_kind("", UNION, 2, 8) + member("mark", 1, 32) + member("data", 1, 0),  # 3
    of_kind("packet", STRUCT, 2, 16, flag=1) + member("len", 1, 8 << 24 | 16) + member("", 3, 64),
)


def test_members_in_nameless_parts_and_bit_fields():
    found = member_offsets(DESCRIBED, {"packet": ["len", "mark", "data"]})
    assert found == {("packet", "len"): 2, ("packet", "mark"): 12, ("packet", "data"): 8}


def test_what_is_not_there_is_no_guess():
    assert member_offsets(DESCRIBED, {"packet": ["len", "head"]}) is None
    assert member_offsets(DESCRIBED, {"frame": ["len"]}) is None
    assert member_offsets(b"\x7fELF" + bytes(30), {"packet": ["len"]}) is None
    assert member_offsets(b"", {"packet": ["len"]}) is None
