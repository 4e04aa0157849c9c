"""The kernel's own counters of interfaces and conntrack, in the calling thread's namespace.

No function takes longer with more flows. A counter that cannot be read is left out.
"""

from __future__ import annotations

import socket
from collections.abc import Iterator
from contextlib import suppress
from typing import NamedTuple

from hafw.base.errors import KernelError
from hafw.kernel import sysctl, uapi
from hafw.kernel.netlink import CTNETLINK, NFGENMSG_BYTES, attributes, dump_datagrams, nfgenmsg

_FAILURES = {
    uapi.CTA_STATS_INSERT_FAILED: "insert_failed",
    uapi.CTA_STATS_DROP: "drop",
    uapi.CTA_STATS_EARLY_DROP: "early_drop",
}


class DeviceCounts(NamedTuple):
    """The bytes and packets that one interface has received and sent."""

    received_bytes: int
    received_packets: int
    sent_bytes: int
    sent_packets: int


class ReceivedFrames(NamedTuple):
    """The frames that one interface has received. A macvlan counts broadcasts as multicast."""

    total: int
    unicast: int


def _proc_net_lines(name: str) -> list[str]:
    """Return the lines of a file in /proc/net, or none if the file cannot be read."""
    with suppress(OSError), open(f"/proc/thread-self/net/{name}", "rb", buffering=0) as file:
        return file.read().decode(errors="replace").split("\n")[:-1]
    return []


def _device_columns() -> dict[str, list[str]]:
    """Return the columns of /proc/net/dev, by the name of the interface."""
    rows = (line.partition(":") for line in _proc_net_lines("dev")[2:])
    return {name.strip(): columns for name, _, numbers in rows if (columns := numbers.split())}


def device_counts() -> dict[str, DeviceCounts]:
    """Return the traffic counters of every interface, by name."""
    return {
        name: DeviceCounts(*map(int, columns[0:2] + columns[8:10]))
        for name, columns in _device_columns().items()
    }


def received_frames() -> dict[str, ReceivedFrames]:
    """Return the frames that every interface has received, by name."""
    return {
        name: ReceivedFrames(int(columns[1]), int(columns[1]) - int(columns[7]))
        for name, columns in _device_columns().items()
    }


def conntrack_size(which: str) -> int | None:
    """Return the ``count`` or the ``max`` of conntrack entries, or None if it cannot be read."""
    with suppress(KernelError):
        return int(sysctl.read(f"net/netfilter/nf_conntrack_{which}"))
    return None


def conntrack_failures(kept: socket.socket) -> dict[str, int]:
    """Return conntrack's failure counters, summed over all CPUs and named as by `conntrack -S`.

    Many kernels offer them by netlink only. The caller provides a long-lived netfilter socket,
    because closing one may wait for an nftables transaction."""
    totals = dict.fromkeys(_FAILURES.values(), 0)
    with suppress(OSError):
        for chunk in dump_chunks(kept, CTNETLINK | uapi.IPCTNL_MSG_CT_GET_STATS_CPU, nfgenmsg()):
            for of_cpu in map(attributes, chunk):
                for kind, name in _FAILURES.items():
                    totals[name] += int.from_bytes(of_cpu.get(kind, b""))
        return totals
    return {}


def dump_chunks(kept: socket.socket, kind: int, asked: bytes) -> Iterator[list[bytes]]:
    """Request a netfilter dump and yield the attributes of its messages, one list per datagram.

    Read to the end before the socket is used again. Raises OSError."""
    for received in dump_datagrams(kept, kind, asked):
        yield [body[NFGENMSG_BYTES:] for _, body in received]
