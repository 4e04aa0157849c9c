"""Read how full the disks, the memory and the neighbour tables are. Shell.

Whatever cannot be read is left out. No function takes longer with more entries.
"""

from __future__ import annotations

import os
import socket
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import attributes, dump, host_number

_NDTMSG_BYTES = 4
_NDTC_ENTRIES = slice(4, 8)
_NDTS_TABLE_FULLS = slice(80, 88)
"""The places of two fields in struct ndt_config and struct ndt_stats (linux/neighbour.h)."""
_VERSIONS: dict[int, int] = {socket.AF_INET: 4, socket.AF_INET6: 6}


class Supply(NamedTuple):
    """How many bytes or inodes are free. `total` is 0 if there is no known limit."""

    free: int = 0
    total: int = 0


class DiskUsage(NamedTuple):
    """What a file system has left for users other than root, such as hafw-raftd."""

    space: Supply
    inodes: Supply
    read_only: bool = False


class TableUsage(NamedTuple):
    """The size of a kernel table, and its counter of dropped packets if that was read."""

    entries: int = 0
    limit: int = 0
    drops: int | None = None


def read_disks(directories: Iterable[Path]) -> dict[str, DiskUsage]:
    """Return the usage of each file system, under the first of the directories that it holds."""
    disks: dict[int, tuple[str, DiskUsage]] = {}
    for directory in directories:
        with suppress(OSError):
            found = os.statvfs(directory)
            usage = DiskUsage(
                Supply(found.f_bavail * found.f_frsize, found.f_blocks * found.f_frsize),
                Supply(found.f_favail, found.f_files),
                bool(found.f_flag & os.ST_RDONLY),
            )
            disks.setdefault(directory.stat().st_dev, (str(directory), usage))
    return dict(disks.values())


def read_memory() -> Supply:
    """Return the machine's available and total memory in bytes."""
    with suppress(OSError, ValueError):
        words = Path("/proc/meminfo").read_bytes().split()
        available_kib = int(words[words.index(b"MemAvailable:") + 1])
        total_kib = int(words[words.index(b"MemTotal:") + 1])
        return Supply(available_kib << 10, total_kib << 10)
    return Supply()


def read_neighbour_tables() -> dict[int, TableUsage]:
    """Return the neighbour tables by IP version. /proc has them only in the first namespace."""
    tables = {}
    request = bytes(_NDTMSG_BYTES)
    with suppress(KernelError):
        for _, body in dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGHTBL, request, "neighbour tables"):
            found = attributes(body[_NDTMSG_BYTES:])
            # The other messages have the parameters of single interfaces.
            if body[0] in _VERSIONS and uapi.NDTA_CONFIG in found:
                tables[_VERSIONS[body[0]]] = TableUsage(
                    host_number(found[uapi.NDTA_CONFIG][_NDTC_ENTRIES]),
                    host_number(found.get(uapi.NDTA_THRESH3)),
                    host_number(found.get(uapi.NDTA_STATS, b"")[_NDTS_TABLE_FULLS]),
                )
    return tables
