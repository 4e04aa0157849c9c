"""Keep the unicast heartbeats on many segments from causing a burst of ARP (ADR 0032). Shell.

The kernel asks for a peer's MAC on each segment at the first datagram, again when its entry has
aged, and every second while the peer is silent. With a few segments that does no harm. With more,
a datagram confirms the entry that it uses, so that the kernel never asks again, and missing
entries are resolved a few at a time. Until then, multicast stands in for the unicast.
"""

from __future__ import annotations

import fcntl
import socket  # noqa: TID251 a shell
import struct
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future

from cluster.blocking_calls import BlockingCallExecutor
from cluster.leased.heartbeat_paths import PathPlan
from hafw.kernel.neighbours.budget import ArpBudget, Share

RESOLVING_MAX = 2
"""How many missing entries the kernel asks for at a time, once a second each."""
FEW = 4
"""Up to this many entries are left to the kernel."""
RESOLVING_NS = 3_000_000_000
"""How long the kernel asks by default."""
READ_NS = 250_000_000
IDLE_NS = 2_000_000_000
"""After this long without unicast, the kernel may have dropped its entries."""
_SIOCGARP = 0x8954
_ATF_COM = 0x02
_ARPREQ = struct.Struct("=H2x4s24xi16x16s")

Entry = tuple[str, str]
"""A segment's interface, and a peer's address on it."""


class UnicastCopies:
    """The peers' addresses on segments to which the lease loop may send now."""

    def __init__(self, budget: ArpBudget, executor: BlockingCallExecutor) -> None:
        self._budget = budget
        self._executor = executor
        self._turns: deque[Entry] = deque()
        self._resolved: frozenset[Entry] = frozenset()
        self._resolving: dict[Entry, int] = {}
        """The entries for which the kernel may ask, and since when."""
        self._reading: Future[frozenset[Entry]] | None = None
        self._read_ns = 0
        self._used_ns = 0

    def use(self, plans: Iterable[PathPlan]) -> None:
        """Take the paths of a plan."""
        segments = [plan for plan in plans if not plan.link]
        self._turns = deque(
            (plan.device, address) for plan in segments for address in plan.peers.values()
        )

    def flags(self, entry: Entry, now_ns: int) -> int | None:
        """Return the flags with which to send to a peer on a segment, or None if not now."""
        if len(self._turns) <= FEW:
            return 0
        self._update(now_ns)
        if entry in self._resolved:
            return socket.MSG_CONFIRM
        # The kernel goes on asking for a while after the last datagram.
        return 0 if now_ns < self._resolving.get(entry, 0) + RESOLVING_NS // 2 else None

    def _update(self, now_ns: int) -> None:
        """Take the kernel's entries if they have been read, and begin to resolve missing ones."""
        if now_ns > self._used_ns + IDLE_NS:
            self._resolved = frozenset()
            self._reading = None
        self._used_ns = now_ns
        if self._reading is None and now_ns >= self._read_ns + READ_NS:
            self._read_ns = now_ns
            self._reading = self._executor.submit(read_resolved, tuple(self._turns))
        if self._reading is not None and self._reading.done():
            self._resolved = self._reading.result()
            self._reading = None
            self._take_turns(now_ns)

    def _take_turns(self, now_ns: int) -> None:
        """Replace the entries that are resolved or have failed by the next missing ones."""
        self._resolving = {
            entry: since_ns
            for entry, since_ns in self._resolving.items()
            if entry not in self._resolved and now_ns < since_ns + RESOLVING_NS
        }
        for _ in range(len(self._turns)):
            entry = self._turns[0]
            if entry not in self._resolved and entry not in self._resolving:
                # The peer's reply counts too, because the peer cannot plan for it.
                if len(self._resolving) >= RESOLVING_MAX or not self._budget.take(
                    Share.ROUTINE, 2
                ):
                    return
                self._resolving[entry] = now_ns
            self._turns.rotate(-1)


def read_resolved(entries: Iterable[Entry]) -> frozenset[Entry]:
    """Return the entries for which the kernel has a MAC (arp(7)). This may block."""
    found = set()
    try:
        sock = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    except OSError:
        return frozenset()
    with sock:
        for device, address in entries:
            request = _ARPREQ.pack(socket.AF_INET, socket.inet_aton(address), 0, device.encode())
            try:
                _, _, flags, _ = _ARPREQ.unpack(fcntl.ioctl(sock, _SIOCGARP, request))
            except OSError:  # There is no entry, or no interface.
                continue
            if flags & _ATF_COM:
                found.add((device, address))
    return frozenset(found)
