"""Where the running kernel keeps a member of a struct: by its own description, BTF. Pure parser.

``/sys/kernel/btf/vmlinux`` is a header, types and strings (Documentation/bpf/btf.rst)::

    u16 magic, u8 version, u8 flags, u32 header length, then offset and length of types and strings
    type    u32 name, u32 info (vlen in bits 0-15, kind in 24-28, flag in 31), u32 size or type
    member  u32 name, u32 type, u32 offset in bits (in bits 0-23 if the struct has the flag)

A type is followed by what its kind has, so all before it are passed to find one. All types of a
kernel take a tenth of a second, so nobody goes further than he must.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterator, Mapping, Sequence

_HEADER = struct.Struct("=HBBIIIII")
_RECORD = struct.Struct("=III")
_MAGIC = 0xEB9F
_STRUCT = 4
_UNION = 5
_TRAILS = {
    1: (4, 0), 3: (12, 0), 4: (0, 12), 5: (0, 12), 6: (0, 8), 13: (0, 8), 14: (4, 0), 15: (0, 12),
    17: (4, 0), 19: (0, 12),
}  # fmt: skip
"""By kind: bytes after the type, and for each of its `vlen` parts."""


def member_offsets(
    btf: bytes, wanted: Mapping[str, Sequence[str]]
) -> dict[tuple[str, str], int] | None:
    """Bytes from the start of each struct to each of its members, those of nameless structs and
    unions in it included. None if one is missing, or this is no BTF."""
    if len(btf) < _HEADER.size:
        return None
    magic, _, _, head, types_at, types_bytes, strings_at, _ = _HEADER.unpack_from(btf)
    if magic != _MAGIC:
        return None
    strings = btf[head + strings_at :]
    names = {name: strings.find(b"\0%s\0" % name.encode()) + 1 for name in wanted}
    places = [0]
    found: dict[str, int] = {}
    types = _types(btf, head + types_at, head + types_at + types_bytes)
    of_name = {offset: name for name, offset in names.items() if offset}
    for offset, name, kind in types:
        if kind == _STRUCT and name in of_name:
            found.setdefault(of_name[name], len(places))
        places.append(offset)
        if len(found) == len(wanted):
            break

    def place_of(number: int) -> int:
        while len(places) <= number:
            places.append(next(types)[0])
        return places[number]

    offsets: dict[tuple[str, str], int] = {}
    for struct_name, members in wanted.items():
        known = (
            _members(btf, place_of, found[struct_name], strings) if struct_name in found else {}
        )
        offsets |= {(struct_name, member): known[member] for member in members if member in known}
    return offsets if len(offsets) == sum(map(len, wanted.values())) else None


def _types(btf: bytes, offset: int, end: int) -> Iterator[tuple[int, int, int]]:
    """Place, name and kind of each."""
    read = _RECORD.unpack_from
    while offset < end:
        name, info, _ = read(btf, offset)
        kind = info >> 24 & 31
        yield offset, name, kind
        once, per_member = _TRAILS.get(kind, (0, 0))
        offset += _RECORD.size + once + per_member * (info & 0xFFFF)


def _members(
    btf: bytes, place_of: Callable[[int], int], number: int, strings: bytes
) -> dict[str, int]:
    """Yield the members of a kernel struct or union as BTF describes them."""
    _, info, _ = _RECORD.unpack_from(btf, place_of(number))
    found: dict[str, int] = {}
    for place in range(info & 0xFFFF):
        record_offset = place_of(number) + _RECORD.size * (1 + place)
        name_at, member_type, bits = _RECORD.unpack_from(btf, record_offset)
        offset = (bits & 0xFFFFFF if info >> 31 else bits) // 8
        if name_at:
            found[strings[name_at : strings.index(b"\0", name_at)].decode()] = offset
        elif _RECORD.unpack_from(btf, place_of(member_type))[1] >> 24 & 31 in (_STRUCT, _UNION):
            inner = _members(btf, place_of, member_type, strings)
            found |= {name: offset + deeper for name, deeper in inner.items()}
    return found
