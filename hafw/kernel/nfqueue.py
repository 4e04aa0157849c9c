"""Tell from the kernel's statistics whether a program serves an NFQUEUE.

The kernel counts no verdicts. It numbers each packet before it sends it to the program's socket
(`__nfqnl_enqueue_packet` in nfnetlink_queue.c). So the packets with a verdict are those with a
number, less those that still wait and those for which the socket had no room.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import NamedTuple

from hafw.kernel import uapi

STALLED_S = 2.0
"""A queue is stalled if packets have waited in it for this long, and none has got a verdict."""
_NET = Path("/proc/thread-self/net")
_WRAP = 1 << 32


class QueueSample(NamedTuple):
    """The state of a queue that a program has bound."""

    port_id: int
    waiting: int
    judged: int
    """A lower bound on the number of verdicts."""
    uncertain: int = 0
    """By how much `judged` may be too low, because the socket overflowed during the reading."""
    dropped: int = 0
    """The packets that the kernel has dropped because the queue or the socket was full."""


def read_queues() -> dict[int, QueueSample]:
    """Return the queues that programs have bound, by number. Raises OSError."""
    before = _socket_overruns()
    try:
        lines = (_NET / "netfilter/nfnetlink_queue").read_text().splitlines()
    except FileNotFoundError:  # The first program to bind a queue loads the module.
        return {}
    after = _socket_overruns()
    found = {}
    for line in lines:
        number, port_id, waiting, _, _, full, unsent, last_id, *_ = map(int, line.split())
        overruns = after.get(port_id, 0)
        uncertain = (overruns - before.get(port_id, 0)) % _WRAP
        judged = last_id - waiting - overruns
        found[number] = QueueSample(port_id, waiting, judged, uncertain, full + unsent)
    return found


def _socket_overruns() -> dict[int, int]:
    """Return how many messages each netfilter socket had no room for, by port id."""
    return {int(row[2]): int(row[8]) for row in _netfilter_sockets()}


def socket_inode(port_id: int) -> int | None:
    """Return the inode of the netfilter socket with this port id, if any. Raises OSError."""
    return next((int(row[9]) for row in _netfilter_sockets() if int(row[2]) == port_id), None)


def _netfilter_sockets() -> list[list[str]]:
    """Return the columns of each netfilter socket in /proc/net/netlink."""
    rows = (line.split() for line in (_NET / "netlink").read_text().splitlines()[1:])
    return [row for row in rows if int(row[1]) == uapi.NETLINK_NETFILTER]


class QueueWatch:
    """The judgement of an engine by successive samples of its queues. Pure."""

    def __init__(self) -> None:
        self._served: dict[int, tuple[QueueSample, float]] = {}
        """The last sample of each queue that showed no reason for doubt, and its time."""

    def failure(
        self, numbers: Iterable[int], samples: Mapping[int, QueueSample], *, now: float
    ) -> str:
        """Take new samples, and return what is wrong with the first failed queue, or ""."""
        reasons = []
        for number in numbers:
            if (sample := samples.get(number)) is None:
                self._served.pop(number, None)
                reasons.append(f"no program reads queue {number}")
            elif number not in self._served or _has_served(self._served[number][0], sample):
                self._served[number] = sample, now
            elif now - self._served[number][1] >= STALLED_S:
                reasons.append(f"packets wait in queue {number} without a verdict")
        return reasons[0] if reasons else ""


def _has_served(old: QueueSample, new: QueueSample) -> bool:
    """Return False if the same packets may have waited from one sample to the other."""
    if not (old.waiting and new.waiting) or old.port_id != new.port_id:
        return True
    return 0 < (new.judged - old.judged - old.uncertain) % _WRAP < _WRAP // 2
