"""Load the programs that were compiled from ``bpf/*.bpf.c``, through the system's libbpf. Shell.

libbpf only relocates a program and passes it to the kernel. The caller creates the maps, and
attaches and pins the program, with `hafw.kernel.bpf`. The library is opened at the first use, so
a daemon that loads no program does not pay for it.

A source file must keep to these rules:

- At most one global variable that is not constant. Python creates an array map for it, and shares
  that memory with the program.
- At most one `const volatile` variable, for the settings that differ from one load to the next,
  such as the group. The verifier knows its value.
- Maps that declare only their type, key and value. Python creates them, and chooses their size.
- A function name that is at least as long as the name that the program gets in the kernel, because
  the loader overwrites the function's name in the object.
"""

from __future__ import annotations

import ctypes
import errno
import os
from collections.abc import Mapping
from ctypes import c_bool, c_char_p, c_int, c_size_t, c_void_p
from functools import cache
from pathlib import Path

from hafw.base.errors import KernelError, StateError
from hafw.kernel import bpf

_OBJECTS = Path(__file__).with_name("bpf_objects")
_LIBRARY = "libbpf.so.1"
INSTALL_LIBBPF = "apt-get install libbpf1"
NO_BTF = "this kernel has no BTF; boot one with CONFIG_DEBUG_INFO_BTF"
_PROG_TYPE_SCHED_CLS = 3
_PROG_TYPE_NETFILTER = 32
_LOG_BYTES = 65536
_PROTOTYPES: dict[str, tuple[type | None, list[type]]] = {
    "libbpf_set_print": (c_void_p, [c_void_p]),
    "bpf_object__open_mem": (c_void_p, [c_char_p, c_size_t, c_void_p]),
    "bpf_object__load": (c_int, [c_void_p]),
    "bpf_object__close": (None, [c_void_p]),
    "bpf_object__find_map_by_name": (c_void_p, [c_void_p, c_char_p]),
    "bpf_object__find_program_by_name": (c_void_p, [c_void_p, c_char_p]),
    "bpf_object__next_program": (c_void_p, [c_void_p, c_void_p]),
    "bpf_map__reuse_fd": (c_int, [c_void_p, c_int]),
    "bpf_map__set_initial_value": (c_int, [c_void_p, c_char_p, c_size_t]),
    "bpf_program__set_autoload": (c_int, [c_void_p, c_bool]),
    "bpf_program__set_type": (c_int, [c_void_p, c_int]),
    "bpf_program__set_expected_attach_type": (c_int, [c_void_p, c_int]),
    "bpf_program__set_log_buf": (c_int, [c_void_p, c_char_p, c_size_t]),
    "bpf_program__fd": (c_int, [c_void_p]),
}
"""The result type and the argument types of each function of bpf/libbpf.h that is used here."""


class MissingBtfError(KernelError):
    """A program that cannot be loaded, because the kernel does not describe its types."""

    def __init__(self, name: str) -> None:
        super().__init__(errno.ESRCH, "a BPF program", name)

    def __str__(self) -> str:
        """Return the cause, because the errno says nothing about it."""
        return NO_BTF


def load_compiled(
    source: str,
    function: str,
    name: str,
    *,
    page: int | None = None,
    maps: Mapping[str, int] | None = None,
    constants: bytes = b"",
    netfilter: bool = False,
) -> int:
    """Load one function of ``bpf/SOURCE.bpf.c`` as a program called `name`. Return its descriptor.

    `page` is the array map that backs the file's global variable, and `maps` has a descriptor for
    each map that the file declares. `constants` is the value of its ``const volatile`` variable.
    The program is for a tc hook unless `netfilter` is set. Raises StateError if libbpf or the
    compiled object is missing, and KernelError if the kernel refuses the program.
    """
    libbpf = _libbpf()
    image = _rename_function(_read_object(source), function, name)
    handle = libbpf.bpf_object__open_mem(image, len(image), None)
    if not handle:
        raise _installation_error(source, "is damaged")
    try:
        program = _select_program(handle, name)
        if not program or not _bind_data(handle, page, maps or {}, constants):
            raise _installation_error(source, "is from another release")
        # libbpf 1.1 does not know the section name of netfilter programs.
        kind = _PROG_TYPE_NETFILTER if netfilter else _PROG_TYPE_SCHED_CLS
        libbpf.bpf_program__set_type(program, kind)
        attach_type = bpf.ATTACH_NETFILTER if netfilter else 0
        libbpf.bpf_program__set_expected_attach_type(program, attach_type)
        log = ctypes.create_string_buffer(_LOG_BYTES)
        libbpf.bpf_program__set_log_buf(program, log, _LOG_BYTES)
        if code := -libbpf.bpf_object__load(handle):
            lines = log.value.decode(errors="replace").strip().splitlines()[-4:]
            hint = f"verifier: {' | '.join(lines)}" if lines else bpf.HINTS.get(code)
            if code == errno.ESRCH and not lines:  # See btf__load_vmlinux_btf in libbpf.
                raise MissingBtfError(name)
            raise KernelError(code, "a BPF program", name, hint)
        return os.dup(libbpf.bpf_program__fd(program))
    finally:
        libbpf.bpf_object__close(handle)


def preload(source: str) -> None:
    """Open libbpf and read a compiled object now, for later calls of `load_compiled`.

    A daemon that outlives a package upgrade then keeps the object that matches its own code.
    Raises StateError."""
    _libbpf()
    _read_object(source)


def require_libbpf() -> None:
    """Raise StateError if libbpf cannot be opened."""
    _libbpf()


@cache
def _libbpf() -> ctypes.CDLL:
    """Open libbpf and declare the prototypes of its functions. Raises StateError."""
    try:
        library = ctypes.CDLL(_LIBRARY)
    except OSError as error:
        raise StateError(
            f"cannot load BPF programs without libbpf ({error}): {INSTALL_LIBBPF}"
        ) from None
    for name, (result, arguments) in _PROTOTYPES.items():
        function = getattr(library, name)
        function.restype = result
        function.argtypes = arguments
    library.libbpf_set_print(None)  # Its messages on stderr would be taken for hafw's own.
    return library


@cache
def _read_object(source: str) -> bytes:
    """Return the ELF object that was compiled from a source file. Raises StateError."""
    try:
        return _object_path(source).read_bytes()
    except OSError as error:
        fault = "is missing" if error.errno == errno.ENOENT else f"is unreadable: {error.strerror}"
        raise _installation_error(source, fault) from None


def _object_path(source: str) -> Path:
    """Return the path of the compiled object of a BPF source file."""
    return _OBJECTS / f"{source}.bpf.o"


def _installation_error(source: str, fault: str) -> StateError:
    """Build the error for a compiled object that cannot be used, with the remedy."""
    return StateError(
        f"the BPF object {_object_path(source)} {fault}; install hafw again, "
        "or in a checkout run: make install"
    )


def _rename_function(image: bytes, function: str, name: str) -> bytes:
    """Return a copy of an ELF object in whose string tables `function` is called `name`.

    hafw recognises attached programs by their names, which include the group. libbpf names a
    program after its function and has no call to change that."""
    assert len(name) <= min(len(function), bpf.NAME_LENGTH_MAX), (function, name)
    old = function.encode() + b"\0"
    return image.replace(old, name.encode().ljust(len(old), b"\0"))


def _select_program(handle: int, name: str) -> int | None:
    """Mark only the named program of an open object for loading. Return it, or None if absent."""
    libbpf = _libbpf()
    wanted: int | None = libbpf.bpf_object__find_program_by_name(handle, name.encode())
    program = None
    while program := libbpf.bpf_object__next_program(handle, program):
        libbpf.bpf_program__set_autoload(program, program == wanted)
    return wanted


def _bind_data(handle: int, page: int | None, maps: Mapping[str, int], constants: bytes) -> bool:
    """Give an open object its maps and constants. Return False if it declares different ones."""
    libbpf = _libbpf()
    descriptors = dict(maps) if page is None else {**maps, ".bss": page}
    for name, fd in descriptors.items():
        if not (declared := libbpf.bpf_object__find_map_by_name(handle, name.encode())):
            return False
        if code := -libbpf.bpf_map__reuse_fd(declared, fd):
            raise KernelError(code, "reading back a BPF map", name, bpf.HINTS.get(code))
    if not (section := libbpf.bpf_object__find_map_by_name(handle, b".rodata")):
        return not constants
    return not libbpf.bpf_map__set_initial_value(section, constants, len(constants))
