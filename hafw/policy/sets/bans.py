"""Who has added an entry to a live list, and why (ADR 0088). Pure.

Each author and reason has a stored list of its own, which has no kernel set. The list is named
after them, and repeats the entries. The record therefore reaches all gateways, expires, is backed
up and is forgotten exactly as the entries are. The time is that of the entry's own stamp.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import NamedTuple

from hafw.base.ipc.untrusted import one_line
from hafw.lists.spans import DELETED, Lists, Span, active_spans, merged, within

RECORDED_MAX = 1024
"""A larger change is a feed. Its entries get no record, which would double their size."""
AUTHOR_MAX, REASON_MAX = 100, 200
_RECORD_LIST = re.compile(r"live_ban\.((?:[0-9a-f]{2})+)_[46]")


class BanRecord(NamedTuple):
    """The author and the reason of some entries of a stored list."""

    target: str
    by: str
    why: str

    @property
    def list_name(self) -> str:
        """The name of the stored list that holds these entries."""
        words = self.target, one_line(self.by, AUTHOR_MAX), one_line(self.why, REASON_MAX)
        encoded = "\n".join(words).encode(errors="replace").hex()
        return f"live_ban.{encoded}_{self.target[-1]}"


def ban_records(lists: Lists) -> Iterator[tuple[BanRecord, str]]:
    """Yield each record with the name of its stored list."""
    for name in lists:
        if named := _RECORD_LIST.fullmatch(name):
            words = bytes.fromhex(named[1]).decode(errors="replace").split("\n")
            if len(words) == len(BanRecord._fields):
                yield BanRecord(*map(one_line, words)), name


def record_changes(stored: Lists, wanted: Lists, by: str, why: str, now: int) -> Lists:
    """Return the changes that record a change's new entries, and drop the records of removed ones.

    An entry that is listed already keeps its record, unless the change gives a reason.
    """
    changes: Lists = {}
    added = {}
    for target, spans in wanted.items():
        spans = active_spans(spans, now)
        if not by or len(spans) > RECORDED_MAX or target.startswith("live_host."):
            continue
        listed = active_spans(within(stored.get(target, []), spans), now)
        added[target] = [span for span in spans if why or not _lasts_as_long(listed, span)]
    for record, name in ban_records(stored):
        removed = [span for span in wanted.get(record.target, []) if span[2][1] == DELETED]
        replaced = merged(removed, added.get(record.target, []))
        if outdated := within(active_spans(stored[name], now), replaced):
            changes[name] = [(start, end, (now, DELETED)) for start, end, _ in outdated]
    for target, spans in added.items():
        if spans:
            name = BanRecord(target, by, why).list_name
            changes[name] = merged(changes.get(name, []), spans)
    return changes


def _lasts_as_long(listed: list[Span], span: Span) -> bool:
    """Return True if all addresses of a span are listed at least until its end."""
    parts = within(listed, [span])
    return len(parts) == 1 and parts[0][:2] == span[:2] and parts[0][2][1] >= span[2][1]


class BanBook:
    """The current records of all lists, for looking up many entries."""

    def __init__(self, lists: Lists, now: int) -> None:
        self._records: dict[str, list[tuple[BanRecord, list[Span]]]] = {}
        for record, name in ban_records(lists):
            if spans := active_spans(lists[name], now):
                self._records.setdefault(record.target, []).append((record, spans))

    def has_records(self, target: str) -> bool:
        """Return True if any entry of a stored list has a record."""
        return target in self._records

    def find(self, target: str, entry: Span) -> tuple[BanRecord, int]:
        """Return the newest record of an entry, or an empty one, and its time in milliseconds."""
        found = [
            (span[2][0], record)
            for record, spans in self._records.get(target, ())
            for span in within(spans, [entry])
        ]
        at_ms, record = max(found, default=(entry[2][0], BanRecord(target, "", "")))
        return record, at_ms
