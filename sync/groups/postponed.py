"""Which flows the holder postpones while a peer cannot keep up (ADR 0010). Pure.

A postponed flow is not in the registry. Digests and snapshots therefore leave it out, and the
peers stay synced without it. A flow that was published once is never postponed.

========== ============================== ===================================================
level      postponed                      published
========== ============================== ===================================================
UNANSWERED flows without a reply          by the event of the first reply
YOUNG      also UDP that is no stream yet by the ASSURED event, which the kernel raises for a
                                          packet after 2 s (`nf_conntrack_udp_packet`)
YOUNG      also open TCP                  from a queue, if it is still open after `YOUNG_S`
YOUNG      also closed TCP, and ICMP      only after the flood
========== ============================== ===================================================

After the flood, a pass publishes whatever is left.

Flows with a helper are postponed like others, and their expectations wait with them. One packet
can create an expectation (SIP, TFTP), so an expectation alone does not show a real session. A
master is published early, with all its expectations, if it gets an expectation after its first
reply, or if one has lasted for `YOUNG_S`. An expected flow is postponed only if its master is.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable
from enum import IntEnum
from typing import Protocol

import msgspec

from hafw.base.flow import (
    IPPROTO_ICMP,
    IPPROTO_ICMPV6,
    IPPROTO_TCP,
    IPPROTO_UDP,
    IPS_ASSURED,
    IPS_SEEN_REPLY,
    TCP_STATES,
    Expectation,
    FlowEntry,
    FlowKey,
)
from sync.conntrack.event_filter import SAMPLE_EVERY
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import FlowRegistry

YOUNG_S = 2.0
YOUNG_MAX = 1 << 17
"""The limit on queued connections, which then take about 60 MB. Passes find the others."""
EXPECTATIONS_MAX = 1 << 16
"""The limit on waiting expectations. The pass after the flood finds the others."""
OVERDRAFT_FLOWS = 400
"""Answered masters may overdraw the allowance by this much, and so go before queued flows."""

_CLOSED = frozenset(map(TCP_STATES.index, ("LAST_ACK", "TIME_WAIT", "CLOSE")))
_DATAGRAMS = frozenset({IPPROTO_UDP, IPPROTO_ICMP, IPPROTO_ICMPV6})


class PostponeLevel(IntEnum):
    """Which flows are postponed. Each level includes the one before."""

    NOTHING = 0
    UNANSWERED = 1
    YOUNG = 2


class KeyedFlow(Protocol):
    """A `FlowEntry`, or a flow of the native codec, which builds its key only on demand."""

    @property
    def key(self) -> FlowKey:
        """The key by which the kernel finds the flow."""


class _Master(msgspec.Struct, frozen=True):
    """A flow that is queued because it has an expectation."""

    key: FlowKey


def master_key(entry: FlowEntry) -> FlowKey | None:
    """Return the key of the flow that has expected this one, if the entry names it."""
    return None if entry.master is None else FlowKey(entry.key.zone, entry.master)


def follows_master(entry: FlowEntry, published: FlowRegistry) -> bool:
    """Return True if the flow was expected by a published flow, and so is never postponed."""
    master = master_key(entry)
    return master is not None and master in published


def can_wait(entry: FlowEntry, level: PostponeLevel) -> bool:
    """Return True if an unpublished flow is postponed for as long as it stays in this state."""
    if not level:
        return False
    if not entry.status & IPS_SEEN_REPLY:
        return True
    if level < PostponeLevel.YOUNG:
        return False
    if entry.tcp is not None:
        return entry.tcp.state in _CLOSED
    return entry.key.orig.proto in _DATAGRAMS and not entry.status & IPS_ASSURED


class PostponedFlows:
    """The current level, and the connections and expectations that wait until they are old."""

    def __init__(self, on_close: Callable[[int], None] = lambda _: None) -> None:
        """`on_close` gets the hash of each connection that closes while it is postponed."""
        self._on_close = on_close
        self.level = PostponeLevel.NOTHING
        self.count = 0
        """The number of flows ever postponed. Except for TCP, it is estimated from a sample."""
        self.allowance = 0
        """How many postponed flows the peers can take now. A pass may overdraw it by a chunk."""
        self.overflowed_since: float | None = None
        """When the queue first had no room for a connection."""
        self.overflows = 0
        """The number of connections for which the queue had no room."""
        self._young: OrderedDict[int, tuple[float, KeyedFlow]] = OrderedDict()
        self._expected: dict[FlowKey, set[FlowKey]] = {}
        """The keys of the waiting expectations, by their master."""
        self._expectations = 0

    def holds_back(self, event: CtEvent, flow_hash: int, *, now: float) -> bool:
        """Return True if the event of a publishable flow that is not in the registry is dropped.

        `postpone_event` in the native codec does the same.
        """
        entry = event.entry
        waits = can_wait(entry, self.level)
        if entry.key.orig.proto != IPPROTO_TCP:
            is_sample = (entry.kernel_id or 0) % SAMPLE_EVERY == 0
            if waits and is_sample and event.kind is EventKind.NEW:
                self.count += SAMPLE_EVERY
            return waits
        # A running pass must learn of the end, because its dump may show the connection open.
        if event.kind is EventKind.DESTROY:
            return False
        if self.level < PostponeLevel.YOUNG:
            return False
        self.note_connection(flow_hash, None if waits else entry, now=now)
        return True

    def note_connection(self, flow_hash: int, flow: KeyedFlow | None, *, now: float) -> None:
        """Queue an open TCP connection, or forget a closed one, for which `flow` is None."""
        if flow is None:
            self._young.pop(flow_hash, None)
            self._on_close(flow_hash)
            return
        if flow_hash in self._young:
            return
        self.count += 1
        if len(self._young) < YOUNG_MAX:
            self._young[flow_hash] = now, flow
            return
        self.overflows += 1
        if self.overflowed_since is None:
            self.overflowed_since = now

    def note_expectation(self, expectation: Expectation, master_hash: int, *, now: float) -> None:
        """Keep an expectation until its master is published, and queue the master."""
        if self._expectations >= EXPECTATIONS_MAX:
            return
        keys = self._expected.setdefault(expectation.master, set())
        if expectation.key not in keys:
            keys.add(expectation.key)
            self._expectations += 1
        self.note_connection(master_hash, _Master(expectation.master), now=now)

    def drop_expectation(self, expectation: Expectation) -> None:
        """Forget an expectation that the kernel has removed, if it was waiting."""
        keys = self._expected.get(expectation.master)
        if keys is None or expectation.key not in keys:
            return
        keys.remove(expectation.key)
        self._expectations -= 1
        if not keys:
            del self._expected[expectation.master]

    def has_expectations(self, master: FlowKey) -> bool:
        """Return True if an expectation waits for this flow."""
        return master in self._expected

    def take_expectations(self, master: FlowKey) -> set[FlowKey]:
        """Remove the expectations that wait for this flow, and return their keys."""
        keys = self._expected.pop(master, set())
        self._expectations -= len(keys)
        return keys

    def oldest_at(self) -> float | None:
        """Return when the oldest waiting connection was queued, or None if none waits."""
        for queued_at, _ in self._young.values():
            return queued_at
        return None

    def take_oldest(self) -> FlowKey:
        """Remove the oldest waiting connection from the queue, and return its key."""
        _, (_, flow) = self._young.popitem(last=False)
        return flow.key

    def at_risk_s(self, *, now: float) -> float:
        """Return the age up to which a connection may have no replica at the level YOUNG."""
        times = (self.oldest_at(), self.overflowed_since, now - YOUNG_S)
        return now - min(since for since in times if since is not None)

    def forget(self) -> None:
        """Empty the queue, because all flows are published."""
        self._young.clear()
        self._expected.clear()
        self._expectations = 0
        self.overflowed_since = None
