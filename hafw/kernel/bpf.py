"""bpf(2) by ctypes: maps, programs, tcx links, pins, and reading them back.

A file descriptor is the only handle; the caller closes it (`fd` as a context). Attributes are
packed by hand after ``union bpf_attr`` (linux/bpf.h); fields left out are zero, which every
kernel takes. Raises `KernelError` with the request in words.
"""

from __future__ import annotations

import ctypes
import errno
import os
import platform
import struct
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Literal

from hafw.errors import KernelError

_MAP_CREATE, _MAP_UPDATE, _PROG_LOAD, _OBJ_PIN, _OBJ_GET = 0, 2, 5, 6, 7
_MAP_LOOKUP, _MAP_DELETE, _MAP_POP = 1, 3, 21
_PROG_ATTACH, _PROG_DETACH = 8, 9
_OBJ_GET_INFO, _PROG_QUERY, _LINK_CREATE = 15, 16, 28
_PROG_BY_ID, _LINK_DETACH = 13, 34

_MAP_TYPE_HASH, _MAP_TYPE_ARRAY = 1, 2
_PROG_TYPE_SCHED_CLS, _PROG_TYPE_NETFILTER = 3, 32
_ATTACH_NETFILTER = 45
_LINK_TYPE_TCX = 11
_F_MMAPABLE = 1 << 10
_F_BEFORE = 1 << 3
"""Attach in front of every program that is there (kernel/bpf/mprog.c)."""

_MAP_KINDS = {"hash": (_MAP_TYPE_HASH, 1), "lru": (9, 0), "queue": (22, 0)}
"""Type and flags. A hash takes memory as it fills (BPF_F_NO_PREALLOC)."""
TCX_INGRESS = 46
ADMIT_NAME = "hafw_admit_"
"""So begin the names of the programs that hafw-syncd leaves on links."""

_LOG_BYTES = 65536
_PROGRAMS_MAX = 64
_MAPS_MAX = 8

_SYSCALL = {"x86_64": 321, "aarch64": 280, "riscv64": 280, "s390x": 351, "ppc64le": 361}
_libc = ctypes.CDLL(None, use_errno=True)

_HINTS = {
    errno.EPERM: "root, or CAP_BPF with CAP_NET_ADMIN, is needed",
    errno.ENOSYS: "the kernel needs CONFIG_BPF_SYSCALL",
}
_NETFILTER_HINTS = {
    errno.EBUSY: "another netfilter hook has the same priority; see: nft list hooks",
    errno.EOPNOTSUPP: "the kernel needs CONFIG_NETFILTER_BPF_LINK",
}


@dataclass(frozen=True, slots=True)
class ProgramInfo:
    """What the kernel says of a loaded program. `tag` is its hash of the instructions."""

    id: int
    name: str
    tag: bytes
    map_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LinkInfo:
    """A tcx link. `ifindex` is 0 once its device is gone; `attach_type` 46 in, 47 out."""

    id: int
    program_id: int
    ifindex: int
    attach_type: int


@contextmanager
def closing(fd: int) -> Iterator[int]:
    """Close the descriptor at the end."""
    try:
        yield fd
    finally:
        os.close(fd)


def _bpf(
    command: int, attr: bytes | bytearray, request: str, target: str, hint: str | None = None
) -> int:
    """One call; what the kernel writes back into the attributes lands in a bytearray `attr`."""
    number = _SYSCALL.get(platform.machine())
    if number is None:
        known = ", ".join(_SYSCALL)
        raise KernelError(
            errno.ENOSYS, request, target, f"hafw knows the number of bpf(2) on {known} only"
        )
    if isinstance(attr, bytearray):
        buffer = (ctypes.c_char * len(attr)).from_buffer(attr)
    else:
        buffer = ctypes.create_string_buffer(attr, len(attr))
    result: int = _libc.syscall(number, command, ctypes.byref(buffer), len(attr))
    if result < 0:
        code = ctypes.get_errno()
        raise KernelError(code, request, target, _HINTS.get(code) or hint)
    return result


def _address(buffer: ctypes.Array[ctypes.c_char]) -> int:
    return ctypes.addressof(buffer)


def create_array(name: str, value_bytes: int) -> int:
    """An array of one entry whose memory can be mapped (mmap(2))."""
    attr = struct.pack(
        "=IIIIIII16s", _MAP_TYPE_ARRAY, 4, value_bytes, 1, _F_MMAPABLE, 0, 0, name.encode()
    )
    request = "the creation of a mappable BPF array"
    return _bpf(_MAP_CREATE, attr, request, name, "it needs Linux 5.5 or newer")


def create_hash(name: str, entries: Mapping[bytes, bytes]) -> int:
    """A hash with these entries; keys are of one size, and so are values."""
    key, value = next(iter(entries.items()), (bytes(4), bytes(4)))
    made = Map(name, "hash", len(key), len(value), max(1, len(entries)))
    for key, value in entries.items():
        made.put(key, value)
    return made.fd


class Map:
    """A new hash, one that forgets its least used entries, or a queue, which has no keys."""

    def __init__(
        self,
        name: str,
        kind: Literal["hash", "lru", "queue"],
        key_bytes: int,
        value_bytes: int,
        entries: int,
    ) -> None:
        of, flags = _MAP_KINDS[kind]
        attr = struct.pack(
            "=7I16s", of, key_bytes, value_bytes, entries, flags, 0, 0, name.encode()
        )
        self.fd = _bpf(_MAP_CREATE, attr, "the creation of a BPF map", name)
        self._name = name
        self._key = ctypes.create_string_buffer(key_bytes)
        self._value = ctypes.create_string_buffer(value_bytes)
        self._of_key = struct.pack("=IIQ", self.fd, 0, _address(self._key) if key_bytes else 0)
        self._of_both = self._of_key + struct.pack("=Q", _address(self._value))

    def get(self, key: bytes) -> bytes | None:
        return self._value.raw if self._ask(_MAP_LOOKUP, key, self._of_both) else None

    def put(self, key: bytes, value: bytes) -> None:
        self._value.raw = value
        self._ask(_MAP_UPDATE, key, self._of_both)

    def delete(self, key: bytes) -> None:
        self._ask(_MAP_DELETE, key, self._of_key)

    def pop(self) -> bytes | None:
        return self._value.raw if self._ask(_MAP_POP, b"", self._of_both) else None

    def _ask(self, command: int, key: bytes, attr: bytes) -> bool:
        """False: there is no such entry."""
        assert len(key) == len(self._key), key
        self._key.raw = key
        try:
            _bpf(command, attr, "an entry of a BPF map", self._name)
        except KernelError as error:
            if error.errno != errno.ENOENT:
                raise
            return False
        return True


def load_program(name: str, code: bytes, *, netfilter: bool = False) -> int:
    """Load a tc classifier, or a program for a netfilter hook; the verifier's last words are in
    the error."""
    insns = ctypes.create_string_buffer(code, len(code))
    licence = ctypes.create_string_buffer(b"Dual BSD/GPL")
    log = ctypes.create_string_buffer(_LOG_BYTES)
    attr = struct.pack(
        "=IIQQIIQII16sII",
        _PROG_TYPE_NETFILTER if netfilter else _PROG_TYPE_SCHED_CLS,
        len(code) // 8,
        _address(insns),
        _address(licence),
        1,
        _LOG_BYTES,
        _address(log),
        0,
        0,
        name.encode(),
        0,
        _ATTACH_NETFILTER if netfilter else 0,
    )
    try:
        return _bpf(_PROG_LOAD, attr, "a BPF program", name)
    except KernelError as error:
        words = log.value.decode(errors="replace").strip().splitlines()[-3:]
        hint = f"verifier: {' | '.join(words)}" if words else _HINTS.get(error.errno)
        raise KernelError(error.errno, error.request, error.target, hint) from None


def pin(fd: int, path: Path) -> None:
    """Give an object a name in a bpffs. The name must be free."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    attr = struct.pack("=QII", _address(name), fd, 0)
    _bpf(_OBJ_PIN, attr, "a BPF pin", str(path))


def open_pin(path: Path) -> int:
    """Open a pinned object. KernelError with ENOENT if there is none."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    attr = struct.pack("=QII", _address(name), 0, 0)
    return _bpf(_OBJ_GET, attr, "opening a BPF pin", str(path))


def tcx_attach(
    program_fd: int, ifindex: int, attach_type: int, device: str, *, first: bool = True
) -> int:
    """Attach by link, in front of any other program of that hook, or behind. Returns the link."""
    flags = _F_BEFORE if first else 0
    attr = struct.pack("=IIIIIIQ", program_fd, ifindex, attach_type, flags, 0, 0, 0)
    hint = "tcx needs Linux 6.6 or newer with CONFIG_NET_XGRESS" if not probe_tcx() else None
    return _bpf(_LINK_CREATE, attr, "a tcx attachment", device, hint)


def netfilter_attach(program_fd: int, family: int, hook: int, priority: int) -> int:
    """Run the program at a hook of the caller's network namespace. Returns the link, which holds
    it there (kernel 6.4, net/netfilter/nf_bpf_link.c). KernelError with EBUSY if any other
    hook has that priority."""
    attr = struct.pack("=IIIIIIiI", program_fd, 0, _ATTACH_NETFILTER, 0, family, hook, priority, 0)
    try:
        return _bpf(_LINK_CREATE, attr, "a netfilter attachment", f"family {family}")
    except KernelError as error:
        hint = _NETFILTER_HINTS.get(error.errno) or _HINTS.get(error.errno)
        raise KernelError(error.errno, error.request, error.target, hint) from None


def netfilter_attach_free(program_fd: int, family: int, hook: int, priorities: range) -> int:
    """Attach like `netfilter_attach`, at the first of `priorities` that no other hook has."""
    for priority in priorities[:-1]:
        try:
            return netfilter_attach(program_fd, family, hook, priority)
        except KernelError as error:
            if error.errno != errno.EBUSY:
                raise
    return netfilter_attach(program_fd, family, hook, priorities[-1])


def tcx_add(program_fd: int, ifindex: int, attach_type: int, device: str) -> None:
    """Attach without a link, behind other programs: it stays until it is removed or its device
    goes, whoever attached it."""
    attr = struct.pack("=IIIIIIQ", ifindex, program_fd, attach_type, 0, 0, 0, 0)
    _bpf(_PROG_ATTACH, attr, "a tcx attachment", device)


def tcx_remove(program_fd: int, ifindex: int, attach_type: int, device: str) -> None:
    """Take off what `tcx_add` attached."""
    attr = struct.pack("=IIIIIIQ", ifindex, program_fd, attach_type, 0, 0, 0, 0)
    _bpf(_PROG_DETACH, attr, "the removal of a tcx program", device)


def tcx_remove_named(beginning: str, ifindex: int, device: str) -> None:
    """The same of all programs at a device's ingress whose names begin so."""
    for program_id, link_id in query_tcx(ifindex, TCX_INGRESS, device):
        with closing(open_program(program_id)) as fd:
            if not link_id and program_info(fd).name.startswith(beginning):
                tcx_remove(fd, ifindex, TCX_INGRESS, device)


def detach_link(link_fd: int) -> None:
    """Take a link off its device at once, whoever else holds it."""
    _bpf(_LINK_DETACH, struct.pack("=I", link_fd), "detaching a BPF link", f"fd {link_fd}")


def _object_info(fd: int, info: ctypes.Array[ctypes.c_char], what: str) -> bytes:
    attr = struct.pack("=IIQ", fd, len(info), _address(info))
    _bpf(_OBJ_GET_INFO, attr, f"reading back a {what}", f"fd {fd}")
    return info.raw


def program_info(fd: int) -> ProgramInfo:
    """struct bpf_prog_info: id at 4, tag at 8, nr_map_ids at 52, map_ids at 56, name at 64."""
    maps = ctypes.create_string_buffer(4 * _MAPS_MAX)
    info = ctypes.create_string_buffer(80)
    struct.pack_into("=IQ", info, 52, _MAPS_MAX, _address(maps))
    raw = _object_info(fd, info, "BPF program")
    (count,) = struct.unpack_from("=I", raw, 52)
    ids = struct.unpack_from(f"={min(count, _MAPS_MAX)}I", maps.raw)
    name = raw[64:80].split(b"\0", 1)[0].decode(errors="replace")
    return ProgramInfo(struct.unpack_from("=I", raw, 4)[0], name, raw[8:16], ids)


def open_program(program_id: int) -> int:
    """KernelError with ENOENT if it is gone."""
    attr = struct.pack("=III", program_id, 0, 0)
    return _bpf(_PROG_BY_ID, attr, "opening a BPF program", f"id {program_id}")


def program_by_id(program_id: int) -> ProgramInfo | None:
    """None if it is gone."""
    try:
        fd = open_program(program_id)
    except KernelError as error:
        if error.errno == errno.ENOENT:
            return None
        raise
    with closing(fd):
        return program_info(fd)


def map_id(fd: int) -> int:
    """struct bpf_map_info: id at 4."""
    raw = _object_info(fd, ctypes.create_string_buffer(80), "BPF map")
    value: int = struct.unpack_from("=I", raw, 4)[0]
    return value


def link_info(fd: int) -> LinkInfo:
    """struct bpf_link_info: type, id, prog_id; tcx.ifindex at 16, tcx.attach_type at 20."""
    raw = _object_info(fd, ctypes.create_string_buffer(64), "BPF link")
    kind, link_id, program_id = struct.unpack_from("=III", raw)
    if kind != _LINK_TYPE_TCX:
        return LinkInfo(link_id, program_id, 0, 0)
    ifindex, attach_type = struct.unpack_from("=II", raw, 16)
    return LinkInfo(link_id, program_id, ifindex, attach_type)


def query_tcx(ifindex: int, attach_type: int, device: str) -> list[tuple[int, int]]:
    """(program id, link id) of a hook, in the order they run; link id 0 without a link.

    The device is looked up in the caller's network namespace.
    """
    programs = ctypes.create_string_buffer(4 * _PROGRAMS_MAX)
    links = ctypes.create_string_buffer(4 * _PROGRAMS_MAX)
    attr = bytearray(
        struct.pack(
            "=IIIIQIIQQQQ",
            ifindex,
            attach_type,
            0,
            0,
            _address(programs),
            _PROGRAMS_MAX,
            0,
            0,
            _address(links),
            0,
            0,
        )
    )
    _bpf(_PROG_QUERY, attr, "reading back tcx programs", device)
    (count,) = struct.unpack_from("=I", attr, 24)
    program_ids = struct.unpack_from(f"={count}I", programs.raw)
    link_ids = struct.unpack_from(f"={count}I", links.raw)
    return list(zip(program_ids, link_ids, strict=True))


def probe_tcx() -> bool:
    """Whether the kernel knows tcx: a query of the loopback device is answered."""
    try:
        query_tcx(1, 46, "lo")
    except KernelError as error:
        # Before 6.6 the attach type is unknown (EINVAL). Without the right to ask: not known.
        return error.errno not in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)
    return True
