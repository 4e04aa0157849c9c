"""Keep this gateway's live lists consistent in memory, on the disk and in the kernel. Shell.

A policy load fills its new sets from the disk, in its own transaction. So the disk is written
first, and whatever changes during a load is written to the kernel again after it.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection, Iterator
from contextlib import suppress

import msgspec

from hafw.conditions import Condition, hafwd
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError, RefusedError, StateError
from hafw.kernel.nft.batch import send_batch
from hafw.node.policy.manager import PolicyManager
from hafw.policy.store import kernel_sets
from hafw.policy.store.files import LISTS, PolicyStore, encode_with_checksum
from hafw.policy.store.kernel_sets import StoredLists, now_ms, stored_spans
from hafw.policy.store.list_names import sets_by_list, span_texts
from hafw.policy.store.spans import (
    DELETED,
    SPANS_MAX,
    Lists,
    Span,
    active_spans,
    is_whole,
    merged,
    revived,
    stamped_update,
    unchanged,
)

RESERVED_SPANS = 100_000
"""The part of `SPANS_MAX` that refreshed lists leave free for `hafwctl set`."""
HEAVY_SPANS = 1024
"""Changing longer lists is heavy work (`hafw.node.policy.long_lease`), even by one address,
because the kernel walks the whole set.
"""
CLOCK_STEP_S = 5.0
COUNT_S = 10.0
EXAMPLES_MAX = 3
"""The number of entries of each IP version that a warning names."""


class LiveLists:
    """The address lists that `hafwctl set` changes at run time, on one gateway.

    Long lists take a second, so the work is done in threads, one change at a time.
    """

    def __init__(self, config: ClusterConfig, store: PolicyStore, policy: PolicyManager) -> None:
        self._config = config
        self._store = store
        self._policy = policy
        self._lists = kernel_sets.read_lists(store)
        self._lock = asyncio.Lock()
        self._stale = policy.in_force and bool(self._lists)
        """True if the kernel's sets may differ, for example because the last hafwd died in a
        change.
        """
        self._clock = time.time() - time.monotonic()
        self._count_at = 0.0
        self.hash = _hash(self._lists, encode_with_checksum(StoredLists(self._lists)))
        self.error = ""
        self.entries = self.blocked = 0
        self.revived: Lists = {}
        """The entries that a long absent gateway has brought back, until they are changed."""

    @property
    def spans(self) -> Lists:
        """All lists, with deleted and expired spans. A change replaces the whole value."""
        return self._lists

    @property
    def is_changing(self) -> bool:
        """True while a change is merged or written."""
        return self._lock.locked()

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

    async def merge(self, encoded: bytes) -> None:
        """Merge encoded lists into this gateway's, and write any change to the disk and the
        kernel.
        """
        async with self._lock:
            old = self._lists
            self._lists, self.hash = await asyncio.to_thread(self._merged, encoded)
            if self._lists != old:
                await self._write(None if self._stale else old)

    async def refresh(self) -> None:
        """Rewrite the kernel's sets if they may be stale, and recount the entries now and then."""
        clock = self._clock
        self._clock = time.time() - time.monotonic()
        # The kernel's timeouts are relative, so they are wrong after a step of the clock.
        self._stale |= bool(self._lists) and abs(clock - self._clock) > CLOCK_STEP_S
        due = time.monotonic() >= self._count_at
        if self._stale and not self._policy.loading and (due or not self.error):
            async with self._lock:
                await self._write(None)
        elif due:
            self._count()

    def _count(self) -> None:
        """Recount the current entries of all lists, and those of the block lists."""
        self._count_at = time.monotonic() + COUNT_S
        counts = {name: len(active_spans(spans, now_ms())) for name, spans in self._lists.items()}
        self.entries = sum(
            counts[name] for name in counts.keys() - kernel_sets.BLOCKED_COPIES.keys()
        )
        self.blocked = sum(counts.get(name, 0) for name in kernel_sets.BLOCKED.values())

    def _merged(self, encoded: bytes) -> tuple[Lists, str]:
        """Merge encoded lists with the current ones and save them; return the result and its
        hash.
        """
        others = msgspec.msgpack.decode(encoded, type=Lists)
        now = now_ms()
        lists = {
            name: spans
            for name in sorted(self._lists.keys() | others.keys())
            if (spans := merged(self._lists.get(name, []), others.get(name, []), now))
        }
        lists = kernel_sets.with_block_lists_joined(lists)
        content = encode_with_checksum(StoredLists(lists))
        if lists != self._lists:
            self.revived = self._find_revived(lists, now)
            # The store raises an alarm; the addresses are still blocked.
            with suppress(StateError):
                self._store.write(LISTS, content)
        return lists, _hash(lists, content)

    def _find_revived(self, lists: Lists, now: int) -> Lists:
        """Return the revived entries of the lists that are about to replace the stored ones."""
        try:
            stored_ms = int(self._store.path(LISTS).stat().st_mtime * 1000)
        except OSError:
            return {}  # A new gateway learns all entries, however old.
        found = {}
        for name, spans in lists.items():
            old = self._lists.get(name, [])
            entries = self.revived.get(name, [])
            if spans != old:
                entries = sorted(unchanged(entries, spans) + revived(old, spans, stored_ms, now))
            if entries:
                found[name] = entries
        return found

    def conditions(self, refreshed: Collection[str]) -> list[Condition]:
        """Return a warning for each list with revived entries, unless it is `refreshed`."""
        found = []
        entries = self.revived
        for name, sets in sets_by_list(list(entries)).items():
            examples = []
            count = 0
            for family, set_name in sets.items():
                spans = active_spans(entries.get(set_name, []), now_ms())
                examples += span_texts(spans[:EXAMPLES_MAX], family)
                count += len(spans)
            if count and name not in refreshed:
                what = ", ".join(examples)
                found.append(hafwd.LIST_ENTRIES_REVIVED(list=name, count=count, what=what))
        return found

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
                now = now_ms()
                before, after = (
                    self._in_kernel(lists, name, now) for lists in (old or {}, self._lists)
                )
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


def _hash(lists: Lists, content: bytes) -> str:
    """Return the checksum at the start of the lists' stored content, or "" if there are no
    lists.
    """
    return content[:16].decode() if lists else ""
