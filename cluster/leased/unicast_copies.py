"""Keep the unicast heartbeats on many segments from causing a burst of ARP (ADR 0032). Shell.

The kernel asks for a peer's MAC on each segment at the first datagram, again when its entry has
aged, and every second while the peer is silent. With a few segments that does no harm. With more,
the entries are kept reachable while they are in use, so that the kernel never asks again, and
missing entries are resolved a few at a time. Until then, multicast stands in for the unicast.

A peer whose hafw-leased does not run yet answers unicast with an ICMP error, for which it sends
ARP on that segment. Of the segments that carry multicast, only a few therefore get unicast.
The quorums in which heartbeats prevent a split brain keep it on all of them.
"""

from __future__ import annotations

import socket  # noqa: TID251 a shell
from collections import deque
from collections.abc import Iterable
from concurrent.futures import Future
from contextlib import suppress
from itertools import islice

from cluster.blocking_calls import BlockingCallExecutor
from cluster.leased.heartbeat_paths import PathPlan
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.neighbours.budget import ArpBudget, Share

RESOLVING_MAX = 2
"""How many missing entries the kernel asks for at a time, once a second each."""
FEW = 4
"""Up to this many entries are left to the kernel."""
RESOLVING_NS = 3_000_000_000
"""How long the kernel asks by default."""
RESOLVE_GAP_NS = 1_000_000_000
"""The time between two first requests. The peer's budget cannot plan for its replies."""
MULTICAST_NS = 30_000_000_000
"""Multicast has stopped on a segment if unicast has gone on for this long without it."""
READ_NS = 500_000_000
IDLE_NS = 2_000_000_000
"""After this long without unicast, the kernel may have dropped its entries."""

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
        self._began_ns = 0
        self._always: frozenset[Entry] = frozenset()
        """The entries that get unicast even where multicast works."""
        self._multicast_ns: dict[str, int] = {}
        """When multicast last arrived on each interface."""
        self._unicast_ns = 0

    def use(self, plans: Iterable[PathPlan]) -> None:
        """Take the paths of a plan."""
        segments = [plan for plan in plans if not plan.link]
        self._turns = deque(
            (plan.device, address) for plan in segments for address in plan.peers.values()
        )
        needs_all = any(plan.prevents_split_brain for plan in segments)
        self._always = frozenset(self._turns if needs_all else islice(self._turns, FEW))

    def on_received(self, device: str, now_ns: int, *, by_multicast: bool) -> None:
        """Note a datagram that has arrived on a segment."""
        if by_multicast:
            self._multicast_ns[device] = now_ns
        else:
            self._unicast_ns = now_ns

    def flags(self, entry: Entry, now_ns: int) -> int | None:
        """Return the flags with which to send to a peer on a segment, or None if not now."""
        if len(self._turns) <= FEW:
            return 0
        if not self._is_wanted(entry):
            return None
        self._update(now_ns)
        if entry in self._resolved:
            return socket.MSG_CONFIRM
        # The kernel goes on asking for a while after the last datagram.
        return 0 if now_ns < self._resolving.get(entry, 0) + RESOLVING_NS // 2 else None

    def _is_wanted(self, entry: Entry) -> bool:
        """Return False if multicast is enough for an entry."""
        multicast_ns = self._multicast_ns.get(entry[0])
        if multicast_ns is None or entry in self._always:
            return True
        return self._unicast_ns > multicast_ns + MULTICAST_NS

    def _update(self, now_ns: int) -> None:
        """Take the kernel's entries if they have been read, and begin to resolve missing ones."""
        if now_ns > self._used_ns + IDLE_NS:
            self._resolved = frozenset()
            self._reading = None
        self._used_ns = now_ns
        if self._reading is None and now_ns >= self._read_ns + READ_NS:
            self._read_ns = now_ns
            wanted = tuple(filter(self._is_wanted, self._turns))
            self._reading = self._executor.submit(confirm_resolved, wanted)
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
        if len(self._resolving) >= RESOLVING_MAX or now_ns < self._began_ns + RESOLVE_GAP_NS:
            return
        for _ in range(len(self._turns)):
            entry = self._turns[0]
            is_missing = entry not in self._resolved and entry not in self._resolving
            if is_missing and self._is_wanted(entry):
                if self._budget.take(Share.ROUTINE):
                    self._resolving[entry] = now_ns
                    self._began_ns = now_ns
                    self._turns.rotate(-1)
                return
            self._turns.rotate(-1)


def confirm_resolved(entries: Iterable[Entry]) -> frozenset[Entry]:
    """Mark the entries with a MAC as reachable, and return them. This may block.

    MSG_CONFIRM is not enough for a stale entry. The kernel would test it 5 s after its first use,
    unless another datagram confirms it meanwhile (neighbour.c: neigh_timer_handler).
    """
    found = set()
    with suppress(OSError), netlink.open_socket(uapi.NETLINK_ROUTE) as sock:
        for device, address in entries:
            with suppress(OSError):  # There is no entry, or no interface.
                if _confirm(sock, index_of(device), socket.inet_aton(address)):
                    found.add((device, address))
    return frozenset(found)


def _confirm(sock: socket.socket, index: int, address: bytes) -> bool:
    """Do the work of `confirm_resolved` for one entry. Raises OSError."""
    entry = netlink.request(sock, uapi.RTM_GETNEIGH, rtnetlink.neighbour_query(index, address))
    mac = rtnetlink.neighbour_mac(entry)
    if mac and not rtnetlink.neighbour_state(entry) & (uapi.NUD_REACHABLE | uapi.NUD_PERMANENT):
        reachable = rtnetlink.neighbour_body(index, address, mac)
        netlink.try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWNEIGH, uapi.NLM_F_REPLACE, reachable)
    return bool(mac)
