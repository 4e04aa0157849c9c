"""The bpf(2) system call through ctypes: maps, links, pins, queries and test runs.

`hafw.kernel.bpf_loader` loads programs. An object's only handle is a file descriptor, which the
caller closes, for example with `closing`. Attributes are packed as in ``union bpf_attr``
(linux/bpf.h), and omitted fields are zero. All functions raise `KernelError`.
"""

from __future__ import annotations

import ctypes
import errno
import mmap
import os
import platform
import struct
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Literal

from hafw.base.errors import KernelError

_MAP_CREATE = 0
_MAP_UPDATE = 2
_OBJ_PIN = 6
_OBJ_GET = 7
_MAP_LOOKUP = 1
_MAP_DELETE = 3
_MAP_POP = 21
_MAP_LOOKUP_BATCH = 24
_PROG_ATTACH = 8
_PROG_DETACH = 9
_PROG_TEST_RUN = 10
_OBJ_GET_INFO = 15
_PROG_QUERY = 16
_LINK_CREATE = 28
_PROG_BY_ID = 13
_LINK_UPDATE = 29
_LINK_DETACH = 34

_MAP_TYPE_HASH = 1
_MAP_TYPE_ARRAY = 2
_MAP_TYPE_RINGBUF = 27
ATTACH_NETFILTER = 45
_LINK_TYPE_TCX = 11
_F_MMAPABLE = 1 << 10
_F_REPLACE = 1 << 2
_F_BEFORE = 1 << 3
"""Attach in front of every program that is there (kernel/bpf/mprog.c)."""

_MAP_KINDS = {
    "hash": (_MAP_TYPE_HASH, 1),
    "lru": (9, 0),
    "trie": (11, 1),
    "per_cpu": (5, 0),
    "queue": (22, 0),
    "array": (_MAP_TYPE_ARRAY, _F_MMAPABLE),  # The flag aligns the first value with a page.
}
"""The type and flags of each kind of map. A hash allocates as it fills (BPF_F_NO_PREALLOC)."""
TCX_INGRESS = 46
TCX_EGRESS = 47
ADMIT_NAME = "hafw_admit_"
"""The prefix of the names of the admit programs, which hafw-syncd leaves attached to links."""

NAME_LENGTH_MAX = 15
_TEST_RUN = struct.Struct("=IiIIQQIIIIQQ")
_REPEAT_OFFSET = 32
_TEST_OUTPUT_BYTES = 4096
_PROGRAMS_MAX = 64
_MAPS_MAX = 8

_SYSCALL = {"x86_64": 321, "aarch64": 280, "riscv64": 280, "s390x": 351, "ppc64le": 361}
_libc = ctypes.CDLL(None, use_errno=True)

HINTS = {
    errno.EPERM: "root, or CAP_BPF with CAP_NET_ADMIN, is needed",
    errno.ENOSYS: "the kernel needs CONFIG_BPF_SYSCALL",
}
_NETFILTER_HINTS = {
    errno.EBUSY: "another netfilter hook has the same priority; see: nft list hooks",
    errno.EOPNOTSUPP: "the kernel needs CONFIG_NETFILTER_BPF_LINK",
}


@dataclass(frozen=True, slots=True)
class ProgramInfo:
    """The kernel's description of a loaded program. `tag` is a hash of its instructions."""

    id: int
    name: str
    tag: bytes
    map_ids: tuple[int, ...]


@dataclass(frozen=True, slots=True)
class LinkInfo:
    """The kernel's description of a BPF link.

    `ifindex` and `attach_type` are set only for a tcx link. `ifindex` is 0 once its device is
    gone.
    """

    id: int
    program_id: int
    ifindex: int
    attach_type: int


@dataclass(frozen=True, slots=True)
class RunResult:
    """The outcome of a test run: the verdict, the frame and context afterwards, and the time."""

    verdict: int
    frame: bytes
    context: bytes
    duration_ns: int
    """The mean duration of one run."""


@contextmanager
def closing(fd: int) -> Iterator[int]:
    """Close a file descriptor at the end of a with block."""
    try:
        yield fd
    finally:
        os.close(fd)


def _bpf(
    command: int, attr: bytes | bytearray, request: str, target: str, hint: str | None = None
) -> int:
    """Make one bpf(2) call and return its result, or raise KernelError about `request`.

    If `attr` is a bytearray, it receives what the kernel writes back.
    """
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
        raise KernelError(code, request, target, HINTS.get(code) or hint)
    return result


def _address(buffer: ctypes.Array[ctypes.c_char]) -> int:
    """Return the memory address of a ctypes buffer."""
    return ctypes.addressof(buffer)


def create_array(name: str, value_bytes: int) -> int:
    """Create an array map with one value that can be mapped with mmap(2). Return its
    descriptor.
    """
    attr = struct.pack(
        "=IIIIIII16s", _MAP_TYPE_ARRAY, 4, value_bytes, 1, _F_MMAPABLE, 0, 0, name.encode()
    )
    request = "the creation of a mappable BPF array"
    return _bpf(_MAP_CREATE, attr, request, name, "it needs Linux 5.5 or newer")


def create_hash(name: str, entries: Mapping[bytes, bytes]) -> int:
    """Create a hash map with these entries, and return its descriptor.

    All keys must have the same size, and so must all values.
    """
    key, value = next(iter(entries.items()), (bytes(4), bytes(4)))
    table = Map(name, "hash", len(key), len(value), max(1, len(entries)))
    for key, value in entries.items():
        table.put(key, value)
    return table.fd


class Map:
    """A hash, LRU hash, prefix trie, array or keyless queue. It is new unless `path` has a pin."""

    def __init__(
        self,
        name: str,
        kind: Literal["hash", "lru", "trie", "queue", "array", "per_cpu"],
        key_bytes: int,
        value_bytes: int,
        entries: int,
        path: Path | None = None,
    ) -> None:
        map_type, flags = _MAP_KINDS[kind]
        attr = struct.pack(
            "=7I16s", map_type, key_bytes, value_bytes, entries, flags, 0, 0, name.encode()
        )
        create = partial(_bpf, _MAP_CREATE, attr, "the creation of a BPF map", name)
        self.fd = create() if path is None else open_or_pin(path, create)
        self._name = name
        self._number = _SYSCALL[platform.machine()]
        self._key = ctypes.create_string_buffer(key_bytes)
        if kind == "per_cpu":  # A hash with one value for each CPU that could come online.
            possible = Path("/sys/devices/system/cpu/possible").read_text()
            value_bytes *= int(possible.replace(",", "-").rpartition("-")[2]) + 1
        self._value = ctypes.create_string_buffer(value_bytes)
        self._key_attr = struct.pack("=IIQ", self.fd, 0, _address(self._key) if key_bytes else 0)
        self._entry_attr = self._key_attr + struct.pack("=Q", _address(self._value))

    def get(self, key: bytes) -> bytes | None:
        """Return the value of a key, or None if there is no such entry."""
        return self._value.raw if self._access(_MAP_LOOKUP, key, self._entry_attr) else None

    def put(self, key: bytes, value: bytes) -> None:
        """Create or overwrite an entry."""
        self._value.raw = value
        self._access(_MAP_UPDATE, key, self._entry_attr)

    def delete(self, key: bytes) -> None:
        """Delete an entry if it exists."""
        self._access(_MAP_DELETE, key, self._key_attr)

    def pop(self) -> bytes | None:
        """Remove and return the oldest value of a queue, or None if it is empty."""
        return self._value.raw if self._access(_MAP_POP, b"", self._entry_attr) else None

    def key_batches(self, most: int) -> Iterator[bytes]:
        """Yield the keys of a hash, joined in batches. Entries may come and go meanwhile."""
        keys = ctypes.create_string_buffer(most * len(self._key))
        values = ctypes.create_string_buffer(most * len(self._value))
        bucket = ctypes.create_string_buffer(4)  # Where the next batch begins.
        layout = struct.Struct("=QQQQII")
        is_last = False
        while not is_last:
            buffers = map(_address, (bucket, bucket, keys, values))
            attr = bytearray(layout.pack(*buffers, most, self.fd))
            try:
                _bpf(_MAP_LOOKUP_BATCH, attr, "reading a BPF map", self._name)
            except KernelError as error:
                if not (is_last := error.errno == errno.ENOENT):
                    raise
            yield keys.raw[: layout.unpack(attr)[4] * len(self._key)]

    def _access(self, command: int, key: bytes, attr: bytes) -> bool:
        """Run one map command for a key. Return False if there is no such entry."""
        assert len(key) == len(self._key), key
        self._key.raw = key
        # These commands do not write to `attr`. The copy in `_bpf` costs more than the call.
        if _libc.syscall(self._number, command, attr, len(attr)) >= 0:
            return True
        code = ctypes.get_errno()
        if code != errno.ENOENT:
            raise KernelError(code, "an entry of a BPF map", self._name, HINTS.get(code))
        return False


class Waker:
    """A ring buffer by which a program wakes a process. The records' contents are ignored."""

    def __init__(self, name: str) -> None:
        size = mmap.PAGESIZE
        attr = struct.pack("=7I16s", _MAP_TYPE_RINGBUF, 0, 0, size, 0, 0, 0, name.encode())
        self._fd = _bpf(_MAP_CREATE, attr, "the creation of a BPF ring buffer", name)
        # Each of the first two pages begins with a position (kernel/bpf/ringbuf.c).
        self._consumer = memoryview(mmap.mmap(self._fd, size)).cast("L")
        producer_page = mmap.mmap(self._fd, size, prot=mmap.PROT_READ, offset=size)
        self._producer = memoryview(producer_page).cast("L")

    def fileno(self) -> int:
        """Return the map's descriptor, which is readable from a program's output until `clear`."""
        return self._fd

    def clear(self) -> None:
        """Discard all records."""
        self._consumer[0] = self._producer[0]


def pin(fd: int, path: Path) -> None:
    """Pin a BPF object at a path in a bpffs, which keeps it alive. The path must not exist."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    attr = struct.pack("=QII", _address(name), fd, 0)
    _bpf(_OBJ_PIN, attr, "a BPF pin", str(path))


def open_pin(path: Path) -> int:
    """Return a descriptor of a pinned object. Raises KernelError with ENOENT if there is none."""
    name = ctypes.create_string_buffer(os.fsencode(path))
    attr = struct.pack("=QII", _address(name), 0, 0)
    return _bpf(_OBJ_GET, attr, "opening a BPF pin", str(path))


def open_pin_if_present(path: Path) -> int | None:
    """Open a pinned object, or return None if nothing is pinned at this path."""
    try:
        return open_pin(path)
    except KernelError as error:
        if error.errno == errno.ENOENT:
            return None
        raise


def open_or_pin(path: Path, create: Callable[[], int]) -> int:
    """Open a pinned object, after creating and pinning it if no process has done so."""
    if not path.exists():
        with closing(create()) as fd:
            try:
                pin(fd, path)
            except KernelError as error:
                if error.errno != errno.EEXIST:
                    raise
    return open_pin(path)


def tcx_attach(
    program_fd: int, ifindex: int, attach_type: int, device: str, *, first: bool = True
) -> int:
    """Attach a program to a tcx hook through a link, and return the link's descriptor.

    The program runs before all others on the hook, or after them if `first` is false.
    """
    flags = _F_BEFORE if first else 0
    attr = struct.pack("=IIIIIIQ", program_fd, ifindex, attach_type, flags, 0, 0, 0)
    hint = "tcx needs Linux 6.6 or newer with CONFIG_NET_XGRESS" if not probe_tcx() else None
    return _bpf(_LINK_CREATE, attr, "a tcx attachment", device, hint)


def netfilter_attach(program_fd: int, family: int, hook: int, priority: int) -> int:
    """Attach a program to a netfilter hook of the caller's network namespace. Return the link.

    This needs Linux 6.4. Raises KernelError with EBUSY if any other hook has that priority.
    """
    attr = struct.pack("=IIIIIIiI", program_fd, 0, ATTACH_NETFILTER, 0, family, hook, priority, 0)
    try:
        return _bpf(_LINK_CREATE, attr, "a netfilter attachment", f"family {family}")
    except KernelError as error:
        hint = _NETFILTER_HINTS.get(error.errno) or HINTS.get(error.errno)
        raise KernelError(error.errno, error.request, error.target, hint) from None


def netfilter_attach_free(program_fd: int, family: int, hook: int, priorities: range) -> int:
    """Attach a program to a netfilter hook at the first free priority, and return the link."""
    for priority in priorities[:-1]:
        try:
            return netfilter_attach(program_fd, family, hook, priority)
        except KernelError as error:
            if error.errno != errno.EBUSY:
                raise
    return netfilter_attach(program_fd, family, hook, priorities[-1])


def tcx_add(
    program_fd: int, ifindex: int, attach_type: int, device: str, *, first: bool = False
) -> None:
    """Attach a program to a tcx hook without a link, after the other programs unless `first`.

    It stays attached until it is removed or the device is deleted, even if this process ends.
    """
    flags = _F_BEFORE if first else 0
    attr = struct.pack("=IIIIIIQ", ifindex, program_fd, attach_type, flags, 0, 0, 0)
    _bpf(_PROG_ATTACH, attr, "a tcx attachment", device)


def tcx_replace(old_fd: int, new_fd: int, ifindex: int, attach_type: int, device: str) -> None:
    """Atomically replace a program that `tcx_add` attached with another one."""
    attr = struct.pack("=IIIIIIQ", ifindex, new_fd, attach_type, _F_REPLACE, old_fd, 0, 0)
    _bpf(_PROG_ATTACH, attr, "the replacement of a tcx program", device)


def tcx_remove(program_fd: int, ifindex: int, attach_type: int, device: str) -> None:
    """Detach a program that was attached to a tcx hook without a link."""
    attr = struct.pack("=IIIIIIQ", ifindex, program_fd, attach_type, 0, 0, 0, 0)
    _bpf(_PROG_DETACH, attr, "the removal of a tcx program", device)


def tcx_named(beginning: str, ifindex: int, attach_type: int, device: str) -> list[int]:
    """Return the ids of the linkless programs on a hook whose names start with `beginning`."""
    attached = query_tcx(ifindex, attach_type, device)
    found = (program_by_id(program_id) for program_id, link_id in attached if not link_id)
    return [info.id for info in found if info and info.name.startswith(beginning)]


def tcx_remove_named(
    beginning: str, ifindex: int, device: str, attach_type: int = TCX_INGRESS
) -> None:
    """Detach the linkless programs on a hook whose names start with `beginning`."""
    for program_id in tcx_named(beginning, ifindex, attach_type, device):
        with closing(open_program(program_id)) as fd:
            tcx_remove(fd, ifindex, attach_type, device)


def update_link(link_fd: int, program_fd: int, device: str) -> None:
    """Atomically replace the program of a tcx link. Each frame meets the old or the new one."""
    attr = struct.pack("=IIII", link_fd, program_fd, 0, 0)
    _bpf(_LINK_UPDATE, attr, "the replacement of a tcx program", device)


def detach_link(link_fd: int) -> None:
    """Detach a link from its device at once, even if other processes or pins hold it."""
    _bpf(_LINK_DETACH, struct.pack("=I", link_fd), "detaching a BPF link", f"fd {link_fd}")


def _object_info(fd: int, info: ctypes.Array[ctypes.c_char], what: str) -> bytes:
    """Let the kernel fill `info` with its description of a BPF object, and return the bytes."""
    attr = struct.pack("=IIQ", fd, len(info), _address(info))
    _bpf(_OBJ_GET_INFO, attr, f"reading back a {what}", f"fd {fd}")
    return info.raw


def program_info(fd: int) -> ProgramInfo:
    """Return the id, name, tag and map ids of a loaded program."""
    # struct bpf_prog_info: id at 4, tag at 8, nr_map_ids at 52, map_ids at 56, name at 64.
    maps = ctypes.create_string_buffer(4 * _MAPS_MAX)
    info = ctypes.create_string_buffer(80)
    struct.pack_into("=IQ", info, 52, _MAPS_MAX, _address(maps))
    raw = _object_info(fd, info, "BPF program")
    (count,) = struct.unpack_from("=I", raw, 52)
    ids = struct.unpack_from(f"={min(count, _MAPS_MAX)}I", maps.raw)
    name = raw[64:80].split(b"\0", 1)[0].decode(errors="replace")
    return ProgramInfo(struct.unpack_from("=I", raw, 4)[0], name, raw[8:16], ids)


def open_program(program_id: int) -> int:
    """Return a descriptor of the program with this id. Raises KernelError (ENOENT) if it is
    gone.
    """
    attr = struct.pack("=III", program_id, 0, 0)
    return _bpf(_PROG_BY_ID, attr, "opening a BPF program", f"id {program_id}")


def program_by_id(program_id: int) -> ProgramInfo | None:
    """Return the description of the program with this id, or None if it is gone."""
    try:
        fd = open_program(program_id)
    except KernelError as error:
        if error.errno == errno.ENOENT:
            return None
        raise
    with closing(fd):
        return program_info(fd)


def map_id(fd: int) -> int:
    """Return the kernel's id of a map."""
    raw = _object_info(fd, ctypes.create_string_buffer(80), "BPF map")
    value: int = struct.unpack_from("=I", raw, 4)[0]  # struct bpf_map_info: type, id.
    return value


def link_info(fd: int) -> LinkInfo:
    """Return the description of a link: its id, its program, and for tcx its device and hook."""
    # struct bpf_link_info: type, id, prog_id; tcx.ifindex at 16, tcx.attach_type at 20.
    raw = _object_info(fd, ctypes.create_string_buffer(64), "BPF link")
    kind, link_id, program_id = struct.unpack_from("=III", raw)
    if kind != _LINK_TYPE_TCX:
        return LinkInfo(link_id, program_id, 0, 0)
    ifindex, attach_type = struct.unpack_from("=II", raw, 16)
    return LinkInfo(link_id, program_id, ifindex, attach_type)


def query_tcx(ifindex: int, attach_type: int, device: str) -> list[tuple[int, int]]:
    """Return the program id and link id of each program on a tcx hook, in the order they run.

    The link id is 0 for a program without a link. The device is in the caller's network namespace.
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


def run_program(fd: int, frame: bytes, *, context: bytes = b"", repeat: int = 1) -> RunResult:
    """Run a program on a frame without sending it (BPF_PROG_TEST_RUN). Its maps do change.

    `context` is a ``struct __sk_buff``, or for a netfilter program a ``struct nf_hook_state``.
    """
    frame_in = ctypes.create_string_buffer(frame, len(frame))
    context_in = ctypes.create_string_buffer(context, len(context))
    frame_out = ctypes.create_string_buffer(_TEST_OUTPUT_BYTES)
    context_out = ctypes.create_string_buffer(_TEST_OUTPUT_BYTES)
    contexts = (len(context_out), _address(context_in), _address(context_out))
    attr = bytearray(
        _TEST_RUN.pack(
            *(fd, 0, len(frame), len(frame_out), _address(frame_in), _address(frame_out)),
            *(repeat, 0, len(context), *(contexts if context else (0, 0, 0))),
        )
    )
    _bpf(_PROG_TEST_RUN, attr, "a test run of a BPF program", f"fd {fd}")
    _, verdict, _, frame_bytes, _, _, _, duration_ns, _, context_bytes, *_ = _TEST_RUN.unpack(attr)
    return RunResult(
        verdict, frame_out.raw[:frame_bytes], context_out.raw[:context_bytes], duration_ns
    )


class RepeatedRun:
    """A program that is run often on one frame, which it changes in place. For one thread.

    Unlike `run_program`, it builds its buffers only once. They cost more than the system call.
    """

    def __init__(self, fd: int, frame_bytes: int) -> None:
        self.frame = ctypes.create_string_buffer(frame_bytes)
        address = _address(self.frame)
        attr = _TEST_RUN.pack(fd, 0, frame_bytes, frame_bytes, address, address, 1, 0, 0, 0, 0, 0)
        self._attr = ctypes.create_string_buffer(attr, len(attr))
        self._repeat = ctypes.c_uint32.from_buffer(self._attr, _REPEAT_OFFSET)
        self._number = _SYSCALL[platform.machine()]
        self._target = f"fd {fd}"

    def run(self, repeat: int = 1) -> None:
        """Run the program on `frame`, whose length it must keep. Raises KernelError."""
        self._repeat.value = repeat
        if _libc.syscall(self._number, _PROG_TEST_RUN, self._attr, _TEST_RUN.size) < 0:
            code = ctypes.get_errno()
            raise KernelError(code, "a test run of a BPF program", self._target, HINTS.get(code))


def probe_tcx() -> bool:
    """Return True if the kernel supports tcx hooks."""
    try:
        query_tcx(1, TCX_INGRESS, "lo")
    except KernelError as error:
        # Before Linux 6.6 the attach type is unknown (EINVAL). EPERM proves nothing.
        return error.errno not in (errno.EINVAL, errno.ENOSYS, errno.EOPNOTSUPP)
    return True
