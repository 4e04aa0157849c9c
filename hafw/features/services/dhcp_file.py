"""Find, watch, read and replace dnsmasq's lease file. Shell."""

from __future__ import annotations

import ctypes
import os  # noqa: TID251 - a shell
import re
import stat
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import BinaryIO, NamedTuple

from hafw.base.durable import replace_file
from hafw.base.errors import StateError

FILE_BYTES_MAX = 16 << 20
MAIN_FILE = Path("/etc/dnsmasq.conf")
_DIRECTORY = Path("/etc/dnsmasq.d")
_IGNORED_NAME = re.compile(r"\..*|#.*#|.*(~|\.dpkg-(dist|old|new))")
"""The files of the directory that Debian's dnsmasq does not read."""
_OPTION = re.compile(
    rb"^[ \t]*(dhcp-leasefile|dhcp-lease-max|leasefile-ro)[ \t]*"
    rb'(?:=[ \t]*(?:"([^"\n\0]*)"|([^\n\0]*?)))?(?:[ \t]#.*|[ \t\r]*)$',
    re.MULTILINE,
)
_IN_MODIFY = 0x2
_libc = ctypes.CDLL(None, use_errno=True)


class DhcpSettings(NamedTuple):
    """The options of dnsmasq that concern its lease file, with their defaults."""

    path: Path = Path("/var/lib/misc/dnsmasq.leases")
    leases_max: int = 1000
    is_read_only: bool = False


class FileStamp(NamedTuple):
    """What changes when a file is replaced or written. A missing file has zeros."""

    inode: int = 0
    size: int = 0
    changed_ns: int = 0


def stamp_of(path: Path) -> FileStamp:
    """Return the current stamp of a file. Raises OSError."""
    try:
        status = path.stat()
    except FileNotFoundError:
        return FileStamp()
    return FileStamp(status.st_ino, status.st_size, status.st_ctime_ns)


def option_files(declared: Iterable[str]) -> list[Path]:
    """Return the existing files that may have dnsmasq's options, the service's own ones last."""
    files = [MAIN_FILE]
    for path in (_DIRECTORY, *map(Path, declared)):
        if not path.is_dir():
            files.append(path)
            continue
        with suppress(FileNotFoundError):
            files += sorted(
                file for file in path.iterdir() if not _IGNORED_NAME.fullmatch(file.name)
            )
    return [file for file in files if file.is_file()]


def parse_settings(texts: Iterable[bytes]) -> DhcpSettings:
    """Return the settings in dnsmasq's configuration files."""
    settings = DhcpSettings()
    for text in texts:
        for option, quoted, plain in _OPTION.findall(text):
            value = (quoted or plain).strip()
            if option == b"leasefile-ro":
                settings = settings._replace(is_read_only=True)
            elif option == b"dhcp-leasefile":
                settings = settings._replace(path=Path("/", os.fsdecode(value)))
            elif re.fullmatch(rb"\d{1,10}", value):
                settings = settings._replace(leases_max=int(value))
    return settings


def read_lease_file(path: Path) -> bytes | None:
    """Return the lease file's content, or None if it is missing. Raises OSError or StateError."""
    try:
        if not stat.S_ISREG(path.lstat().st_mode):
            raise StateError(f"{path} is not a regular file")
        with open(path, "rb", opener=_open_no_link) as file:
            content = file.read(FILE_BYTES_MAX + 1)
    except FileNotFoundError:
        return None
    if len(content) > FILE_BYTES_MAX:
        raise StateError(f"{path} is larger than {FILE_BYTES_MAX >> 20} MiB")
    return content


def is_disk_full(path: Path) -> bool:
    """Return True if dnsmasq, which does not run as root, has no room to write this file."""
    disk = os.statvfs(path.parent)
    return disk.f_blocks > 0 and disk.f_bavail == 0


def write_lease_file(path: Path, content: bytes) -> None:
    """Replace the lease file, and keep its owner and mode. Raises OSError."""
    old = path.lstat() if path.exists() else None
    replace_file(path, content, mode=0o600, temporary=path.with_name(f".{path.name}.hafw"))
    with open(path, "rb", opener=_open_no_link) as file:
        if old:
            os.fchown(file.fileno(), old.st_uid, old.st_gid)
        os.fchmod(file.fileno(), old.st_mode & 0o666 if old else 0o644)


def open_replaced_file(path: Path) -> BinaryIO | None:
    """Open the former lease file if a running dnsmasq still writes to it. Raises OSError.

    dnsmasq opens the file only once, at its start.
    """
    replaced = f"{path.resolve()} (deleted)"
    network = os.readlink("/proc/self/ns/net")
    for process in processes_named("dnsmasq"):
        with suppress(FileNotFoundError, ProcessLookupError):
            if os.readlink(process / "ns/net") == network:
                for descriptor in (process / "fd").iterdir():
                    with suppress(FileNotFoundError):
                        if file := _open_if_written(descriptor, replaced):
                            return file
    return None


def _open_if_written(descriptor: Path, name: str) -> BinaryIO | None:
    """Open the file of a process's descriptor, if that writes to `name`. Raises OSError.

    Any user can call a process dnsmasq, read the lease file, and swap the descriptor meanwhile.
    """
    if os.readlink(descriptor) != name or not descriptor.lstat().st_mode & stat.S_IWUSR:
        return None
    pinned = os.open(descriptor, os.O_PATH)
    try:
        own = Path(f"/proc/self/fd/{pinned}")
        return own.open("rb") if os.readlink(own) == name else None
    finally:
        os.close(pinned)


def processes_named(name: str) -> Iterator[Path]:
    """Yield the directories of a program's processes."""
    for process in _processes():
        with suppress(FileNotFoundError, ProcessLookupError):
            if (process / "comm").read_bytes() == f"{name}\n".encode():
                yield process


def _processes() -> Iterator[Path]:
    """Yield the directories of all processes, also of a daemon that forks meanwhile."""
    seen: set[str] = set()
    for _ in range(2):
        new = set(filter(str.isdigit, os.listdir("/proc"))) - seen
        seen |= new
        for pid in new:
            yield Path("/proc", pid)


def watch_directory(directory: Path) -> int:
    """Return a descriptor that is readable after a write in a directory. Raises OSError."""
    fd: int = _libc.inotify_init1(os.O_NONBLOCK | os.O_CLOEXEC)
    if fd >= 0 and _libc.inotify_add_watch(fd, bytes(directory), _IN_MODIFY) >= 0:
        return fd
    code = ctypes.get_errno()
    if fd >= 0:
        os.close(fd)
    raise OSError(code, os.strerror(code), str(directory))


def _open_no_link(path: str, flags: int) -> int:
    """Open a file without following a symbolic link or waiting for a FIFO."""
    return os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK)
