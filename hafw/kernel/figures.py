"""What the kernel counts anyway, in the calling thread's network namespace. None of it takes
longer with more flows, and what it does not say is left out."""

from __future__ import annotations

import os
import socket
import sys
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from hafw.errors import KernelError
from hafw.kernel import sysctl
from hafw.kernel.netlink import attributes, message, messages

_DONE, _REQUEST_DUMP, _GET_STATS_CPU = 3, 0x301, 1 << 8 | 4
_FAILURES = {9: "insert_failed", 10: "drop", 11: "early_drop"}
"""CTA_STATS_*."""


class DeviceCounts(NamedTuple):
    received_bytes: int
    received_packets: int
    sent_bytes: int
    sent_packets: int


def _lines(name: str) -> list[str]:
    with suppress(OSError), open(f"/proc/thread-self/net/{name}", "rb", buffering=0) as file:
        return file.read().decode(errors="replace").split("\n")[:-1]
    return []


def device_counts() -> dict[str, DeviceCounts]:
    rows = (line.partition(":") for line in _lines("dev")[2:])
    return {
        name.strip(): DeviceCounts(*map(int, said[0:2] + said[8:10]))
        for name, _, numbers in rows
        if (said := numbers.split())
    }


def conntrack_size(which: str) -> int | None:
    """``count`` or ``max``."""
    with suppress(KernelError):
        return int(sysctl.read(f"net/netfilter/nf_conntrack_{which}"))
    return None


def conntrack_failures(kept: socket.socket) -> dict[str, int]:
    """Of all CPUs, by the names of `conntrack -S`. Many kernels have them by netlink alone, and
    to close that socket may wait for a load of nftables: the caller keeps it."""
    found = dict.fromkeys(_FAILURES.values(), 0)
    with suppress(OSError):
        for chunk in dump_chunks(kept, _GET_STATS_CPU, bytes(4)):
            for said in map(attributes, chunk):
                for number, name in _FAILURES.items():
                    found[name] += int.from_bytes(said.get(number, b""))
        return found
    return {}


def dump_chunks(kept: socket.socket, kind: int, asked: bytes) -> Iterator[list[bytes]]:
    """The attributes of each message of an nfnetlink dump, as the kernel gives them at a time. To
    be read to its end. Raises OSError."""
    kept.send(message(kind, _REQUEST_DUMP, asked))
    while True:
        said = list(messages(kept.recv(1 << 15)))
        yield [content[4:] for code, content in said if code > _DONE]
        code, content = said[-1]
        if code <= _DONE:
            if error := -int.from_bytes(content[:4], sys.byteorder, signed=True):
                raise OSError(error, os.strerror(error))
            return
