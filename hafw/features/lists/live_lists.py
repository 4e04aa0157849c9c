"""Keep this gateway's live lists consistent in memory, on the disk and in the kernel. Shell.

A policy load fills its new sets from the disk, in its own transaction. So the disk is written
first, and whatever changes during a load is written to the kernel again after it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import suppress

import msgspec

from hafw.base.errors import KernelError, RefusedError, StateError
from hafw.config.model import ClusterConfig
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel.nft.batch import send_batch
from hafw.ledger.decisions import content_hash
from hafw.ledger.files import LISTS, PolicyStore, encode_with_checksum
from hafw.lists.cluster_time import ClockReading, Shift, meet
from hafw.lists.spans import (
    DELETED,
    FOREVER,
    REMEMBER_S,
    SPANS_MAX,
    Lists,
    Span,
    active_spans,
    is_whole,
    merged,
    remembered,
    stamped_update,
    updated_since,
)
from hafw.policy.sets import kernel_sets
from hafw.policy.sets.blocked_hosts import BLOCKED, MAC_SET, hook_messages
from hafw.policy.sets.clock import ClusterClock
from hafw.policy.sets.kernel_sets import StoredLists, stored_spans

RESERVED_SPANS = 100_000
"""The part of `SPANS_MAX` that refreshed lists leave free for `hafwctl set`."""
HEAVY_SPANS = 1024
"""Changing longer lists is heavy work (`hafw.features.ruleset.long_lease`), even by one address,
because the kernel walks the whole set.
"""
COUNT_S = 10.0
FORGET_MS = 86_400_000
"""Old removals are collected for this long, so that forgetting seldom rewrites the lists."""


class LiveLists:
    """The address lists that `hafwctl set` changes at run time, on one gateway.

    Long lists take a second, so the work is done in threads, one change at a time.
    """

    def __init__(self, config: ClusterConfig, store: PolicyStore, policy: PolicyManager) -> None:
        self._config = config
        self._store = store
        self._policy = policy
        self.clock = ClusterClock(store)
        stored = store.read(LISTS, StoredLists) or StoredLists()
        self._lists = kernel_sets.with_block_lists_joined(stored.lists)
        self.horizon_ms = stored.horizon_ms
        self._lock = asyncio.Lock()
        self._stale = policy.in_force and bool(self._lists)
        """True if the kernel's sets may differ, for example because the last hafwd died in a
        change.
        """
        self._count_at = 0.0
        self.hash = _hash(self._lists)
        self._first_end_ms, self._last_end_ms = _ends(self._lists)
        self.error = ""
        self.entries = self.blocked = 0

    @property
    def spans(self) -> Lists:
        """All lists, with deleted and expired spans. A change replaces the whole value."""
        return self._lists

    @property
    def is_changing(self) -> bool:
        """True while a change is merged or written."""
        return self._lock.locked()

    @property
    def has_timeouts(self) -> bool:
        """True if an entry has yet to expire."""
        return self._last_end_ms > self.clock.now_ms()

    def require_room(self, contents: Lists) -> None:
        """Raise RefusedError if the lists would be too large with these sets replaced."""
        most = SPANS_MAX - RESERVED_SPANS
        after = self._lists | contents
        if sum(map(len, after.values())) > max(most, sum(map(len, self._lists.values()))):
            raise RefusedError(
                f"the live lists would have more than {most:,} entries; those of refreshed lists "
                "count twice. To empty a list that is no longer in use: hafwctl set del NAME "
                "0.0.0.0/0 ::/0"
            )

    def encoded(self) -> bytes:
        """Return all lists as msgpack, for another gateway to merge."""
        return msgspec.msgpack.encode(self._lists)

    async def stamped(self, wanted: Lists) -> bytes:
        """Version an operator's change, and encode it for every gateway to `merge`.

        Raises RefusedError if the lists would grow too large.
        """
        adds = any(span[2][1] != DELETED for spans in wanted.values() for span in spans)
        if adds and sum(map(len, (*self._lists.values(), *wanted.values()))) > SPANS_MAX:
            raise RefusedError(
                f"the live lists would have more than {SPANS_MAX:,} entries, with those that "
                "are gone and still remembered. To empty one: hafwctl set del NAME 0.0.0.0/0 ::/0"
            )
        return msgspec.msgpack.encode(
            {
                name: await asyncio.to_thread(stamped_update, self._lists.get(name, []), spans)
                for name, spans in wanted.items()
            }
        )

    async def merge(
        self, encoded: bytes, clock: ClockReading | None = None, horizon_ms: int | None = None
    ) -> None:
        """Merge encoded lists into this gateway's, and write any change to disk and kernel.

        `clock` is the one by which they are timed. They come with a horizon if they are all of
        the sender's lists.
        """
        async with self._lock:
            shift = meet(clock, self.clock.read()).shift if clock else None
            lists = await asyncio.to_thread(self._merged, encoded, shift, horizon_ms)
            await self._replace(lists, max(self.horizon_ms, horizon_ms or 0))

    async def forget(self, *, is_urgent: bool) -> None:
        """Forget old removals. Call this only while every gateway is known to have these lists.

        It is urgent if a gateway's lists keep differing.
        """
        horizon_ms = self.clock.now_ms() - REMEMBER_S * 1000
        if self._first_end_ms >= horizon_ms - (0 if is_urgent else FORGET_MS) or self.is_changing:
            return
        async with self._lock:
            lists = {
                name: kept
                for name, spans in self._lists.items()
                if (kept := await asyncio.to_thread(remembered, spans, horizon_ms))
            }
            await self._replace(lists, max(self.horizon_ms, horizon_ms))

    async def set_clock(self, reading: ClockReading, boot_ms: int, shift: Shift | None) -> None:
        """Set the clock as `ClusterClock.set` does, and shift the entries that it has timed."""
        async with self._lock:
            if shift:
                lists = await asyncio.to_thread(shift.moved, self._lists)
                await self._keep(lists, self.horizon_ms)
            self.clock.set(reading, boot_ms)
            # The kernel's timeouts are relative. `refresh` corrects them.
            self._stale |= bool(self._lists)

    async def refresh(self) -> None:
        """Rewrite the kernel's sets if they may be stale, and recount the entries now and then."""
        due = time.monotonic() >= self._count_at
        if self._stale and not self._policy.loading and (due or not self.error):
            async with self._lock:
                await self._write(None)
        elif due:
            self._count()

    def _count(self) -> None:
        """Recount the current entries of all lists, and those of the block lists."""
        self._count_at = time.monotonic() + COUNT_S
        now = self.clock.now_ms()
        counts = {name: len(active_spans(spans, now)) for name, spans in self._lists.items()}
        self.entries = sum(
            counts[name] for name in counts.keys() - kernel_sets.BLOCKED_COPIES.keys()
        )
        self.entries -= sum(counts[n] for n in counts if n.startswith(("live_host.", "live_ban.")))
        self.blocked = sum(counts.get(name, 0) for name in BLOCKED.values())

    def _merged(self, encoded: bytes, shift: Shift | None, horizon_ms: int | None) -> Lists:
        """Return the current lists merged with encoded ones."""
        own = self._lists
        others = msgspec.msgpack.decode(encoded, type=Lists)
        if shift:
            others = shift.moved(others)
        # Up to the later horizon, what only the other side has is deleted and forgotten.
        if horizon_ms is not None and horizon_ms > self.horizon_ms:
            own = updated_since(own, horizon_ms)
        elif horizon_ms is not None and horizon_ms < self.horizon_ms:
            others = updated_since(others, self.horizon_ms)
        lists = {
            name: spans
            for name in sorted(own.keys() | others.keys())
            if (spans := merged(own.get(name, []), others.get(name, [])))
        }
        return kernel_sets.with_block_lists_joined(lists)

    async def _replace(self, lists: Lists, horizon_ms: int) -> None:
        """Write new lists to the disk, and then their changes to the kernel."""
        old = self._lists
        await self._keep(lists, horizon_ms)
        if self._lists is not old:
            await self._write(None if self._stale else old)

    async def _keep(self, lists: Lists, horizon_ms: int) -> None:
        """Replace the lists on the disk and in memory, if they differ."""
        if (lists, horizon_ms) != (self._lists, self.horizon_ms):
            self.hash, ends = await asyncio.to_thread(self._save, lists, horizon_ms)
            self._first_end_ms, self._last_end_ms = ends
            self._lists = lists
            self.horizon_ms = horizon_ms

    def _save(self, lists: Lists, horizon_ms: int) -> tuple[str, tuple[int, int]]:
        """Store lists, and return their `_hash` and their `_ends`."""
        self.clock.save()  # After a boot, the time must resume later than these updates.
        # The store raises an alarm; the addresses are still blocked.
        with suppress(StateError):
            stored = StoredLists(lists, horizon_ms=horizon_ms)
            self._store.write(LISTS, encode_with_checksum(stored))
        return _hash(lists), _ends(lists)

    async def _write(self, old: Lists | None, *, refill_all: bool = False) -> None:
        """Write the lists to the kernel's sets, and retry more thoroughly if that is refused.

        Only the difference from `old` is written; if that is None, the difference from the
        kernel's elements. With `refill_all`, every set is flushed and filled.
        """
        policy = self._policy
        loading = policy.loading
        loads = policy.loads
        both = (*self._lists.items(), *(old or {}).items())
        heavy = sum(len(spans) for name, spans in both if self._differs(old, name)) > HEAVY_SPANS
        try:
            batches = await asyncio.to_thread(list, self._batches(old, refill_all=refill_all))
            async with policy.own_change(heavy=heavy):
                for batch in batches:
                    await asyncio.to_thread(send_batch, batch)
            self._stale = loading or loads != policy.loads
            self.error = ""
        except KernelError as error:
            if old is None and not refill_all and (policy.loading or loads != policy.loads):
                self._stale = True  # A load has disturbed the comparison; `refresh` repeats it.
                return
            self._stale = True
            self.error = f"the kernel refuses the live lists: {error}"
            if not refill_all:  # An entry has just expired, or somebody has changed the set.
                await self._write(None, refill_all=old is None)
        self._count()

    def _batches(self, old: Lists | None, *, refill_all: bool) -> Iterator[bytes]:
        """Yield the nftables transactions that bring the kernel's sets up to date; see
        `_write`.
        """
        together = b""
        room = kernel_sets.ATOMIC_SPANS_MAX
        for name in kernel_sets.live_sets():
            if self._differs(old, name):
                now = self.clock.now_ms()
                before, after = (
                    self._in_kernel(lists, name, now) for lists in (old or {}, self._lists)
                )
                if name == MAC_SET:
                    yield hook_messages(is_needed=bool(after))
                if refill_all:
                    yield kernel_sets.refill(name, after, now)
                    continue
                if old is None:
                    before = kernel_sets.read_set(name, after, now)
                is_refresh = is_whole(self._lists.get(name, []))
                if is_refresh and (count := len({*before} ^ {*after})) <= room:
                    room -= count  # Both IP versions of the list change at the same moment.
                    together += b"" if before else kernel_sets.refill(name, [], now)
                    together += kernel_sets.difference(name, before, after, now)
                else:
                    yield from kernel_sets.transactions(name, before, after, now)
        if together:
            yield together

    def _differs(self, old: Lists | None, name: str) -> bool:
        """Return True if a set has changed since `old`, or if that is not known."""
        return old is None or stored_spans(old, name) != stored_spans(self._lists, name)

    def _in_kernel(self, lists: Lists, name: str, now: int) -> list[Span]:
        """Return the spans that a set should hold, without the time of their update. An entry
        that is only listed again then needs no change."""
        spans = kernel_sets.effective_spans(self._config, name, stored_spans(lists, name), now)
        return [(start, end, (0, until)) for start, end, (_, until) in spans]


def _hash(lists: Lists) -> str:
    """Return the hash by which gateways of all releases compare lists; "" if there are none."""
    content = msgspec.msgpack.encode({"lists": lists, "version": 1}, order="deterministic")
    return content_hash(content)[:16] if lists else ""


def _ends(lists: Lists) -> tuple[int, int]:
    """Return the earliest and the latest time at which an entry was deleted or expires."""
    ends = [max(stamp) for spans in lists.values() for _, _, stamp in spans if stamp[1] != FOREVER]
    return min(ends, default=FOREVER), max(ends, default=0)
