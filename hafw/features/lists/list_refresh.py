"""Refresh the lists that have a URL or host names, once for the whole cluster (ADR 0041). Shell.

No gateway is elected for this. A gateway that finds a list due asks all gateways in the same
order, ACTIVE first, until one has fresh content. A gateway that is asked fetches only if its own
record is due too, so the requests of all gateways lead to one fetch. The content then reaches the
others as a change of a live list. If two gateways do fetch, the later content wins completely.
"""

from __future__ import annotations

import asyncio
import time
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import nullcontext, suppress
from dataclasses import dataclass, field
from ipaddress import ip_network
from typing import Any, Literal

import msgspec
import structlog
from msgspec.structs import replace

from hafw.base.conditions import Condition, lists
from hafw.base.errors import RefusedError, StateError
from hafw.base.human import first_few
from hafw.base.ipc.untrusted import sanitized
from hafw.features.lists.live_lists import LiveLists
from hafw.ledger.decisions import PolicyAnswer, RefreshList, Request, ShareLists
from hafw.ledger.files import SOURCES, PolicyStore, encode_with_checksum
from hafw.lists.list_sources import ListSource
from hafw.lists.refreshes import (
    FetchResult,
    FetchTask,
    HostAnswer,
    HostRecord,
    Ranges,
    RefreshAnswer,
    RefreshRecord,
    StoredRefreshes,
    Validators,
    digest_of,
    host_ranges,
    is_older,
    set_names,
    unlisted_ranges,
    unpack_ranges,
    updated_host,
)
from hafw.lists.spans import (
    DELETED,
    FORMER,
    REMEMBER_S,
    Lists,
    Span,
    active_spans,
    merged,
    spans_of,
    stamped_update,
    whole_content,
    within,
)
from hafw.policy.fetch import client
from hafw.policy.schema.addresses import list_of
from hafw.runtime.component import until_tick_s

ASK_AGAIN_S = 5.0
"""How often the gateways are asked while a list is due. They fetch only after their back-off."""
RETRY_S, RETRY_S_MAX = 5.0, 3600.0
"""The first and the longest back-off after a failed fetch. It never exceeds `refresh_s`."""
LOADING_S = 20.0
"""How long a new source waits for a gateway that has not loaded the same policy yet."""
STALE_INTERVALS, STALE_S_MIN = 3, 300
"""A list is stale after this many intervals without a refresh, but not before this time."""
DOWNLOADS_MAX, RESOLVERS_MAX = 2, 4
"""How many workers of each kind run at a time, apart from those that an operator asks for."""
ERROR_CHARS_MAX = 400

Ask = Callable[[Collection[str], Request], Awaitable[dict[str, PolicyAnswer]]]


@dataclass(slots=True)
class _Progress:
    """What one gateway remembers of its attempts at one source. Times are monotonic."""

    source: ListSource
    since: float
    ask_at: float = 0.0
    errors: dict[str, str] = field(default_factory=dict)
    """Why each gateway has failed in the last round, in the order in which they were asked."""
    own_error: str = ""
    retry_at: float = 0.0
    retry_s: float = RETRY_S
    is_compared: bool = False
    """True once the entries were found to be those of the record."""
    wrong_version: int | None = None
    """The version of a record whose entries this gateway does not have."""


def _joined(errors: Mapping[str, str]) -> str:
    """Join the errors of gateways, each once, with the gateways that had it."""
    names: dict[str, list[str]] = defaultdict(list)
    for name, error in errors.items():
        names[error].append(name)
    return "; ".join(f"{', '.join(who)}: {why}" for why, who in names.items())[:ERROR_CHARS_MAX]


def _former(spans: list[Span]) -> list[tuple[bytes, bytes]]:
    """Return the ends of the spans that have aged out of a host name."""
    return [span[:2] for span in spans if span[2][1] == FORMER]


class ListRefresher:
    """One gateway's part in keeping the refreshed lists current.

    `sources` returns those of the policy in force. `gateways` returns the names of all gateways
    in the order in which they should fetch, and `ask` sends them a request. `expected` returns
    the sources that the policy of a running apply adds.
    """

    def __init__(
        self,
        node: str,
        store: PolicyStore,
        live: LiveLists,
        sources: Callable[[], Mapping[str, ListSource]],
        gateways: Callable[[], list[str]],
        ask: Ask,
        log: structlog.stdlib.BoundLogger,
        fetch: Callable[[FetchTask], Awaitable[FetchResult]] = client.fetch,
        expected: Callable[[], Mapping[str, ListSource]] = dict,
    ) -> None:
        self._node = node
        self._store = store
        self._live = live
        self._clock = live.clock
        self._log = log
        self.sources = sources
        self._expected = expected
        self._gateways = gateways
        self._ask = ask
        self._fetch = fetch
        self._records = dict((store.read(SOURCES, StoredRefreshes) or StoredRefreshes()).records)
        store.damaged.discard(SOURCES)  # The next refresh makes a new record.
        self._progress: dict[str, _Progress] = {}
        self._fetching: dict[str, asyncio.Lock] = defaultdict(asyncio.Lock)
        self._saving = asyncio.Lock()
        self._downloads = asyncio.Semaphore(DOWNLOADS_MAX)
        self._resolvers = asyncio.Semaphore(RESOLVERS_MAX)

    # ---- asking ------------------------------------------------------------------------------

    async def run(self, is_ready: Callable[[], bool]) -> None:
        """Refresh each list when it is due, until cancelled. No list waits for another."""
        rounds: dict[str, asyncio.Task[None]] = {}
        async with asyncio.TaskGroup() as group:
            while True:
                for name in self.due() if is_ready() else ():
                    if name not in rounds or rounds[name].done():
                        rounds[name] = group.create_task(self.refresh_if_due(name))
                await asyncio.sleep(until_tick_s())

    def due(self) -> list[str]:
        """Return the lists for which the gateways should be asked now."""
        sources = self.sources()
        self._progress = {
            name: self._progress_of(name, source) for name, source in sources.items()
        }
        return [
            name
            for name, progress in self._progress.items()
            if time.monotonic() >= progress.ask_at
            if not progress.is_compared or self._is_due(name, progress.source)
        ]

    def retry_now(self) -> None:
        """End every back-off, because new rules or a new role may have opened the way."""
        for progress in self._progress.values():
            progress.ask_at = 0.0
            progress.retry_at = 0.0
            progress.retry_s = RETRY_S

    async def refresh_if_due(self, name: str) -> None:
        """Learn the other gateways' records of a list, and have one refresh it if it is due."""
        if (source := self.sources().get(name)) is None:
            return
        progress = self._progress_of(name, source)
        answers = await self._send(self._gateways(), name, source, "no")
        if not progress.is_compared:
            await self._compare(name, progress)
        is_loading = any(answer.other_source for answer in answers.values())
        if is_loading and time.monotonic() < progress.since + LOADING_S:
            return
        if self._is_due(name, source):
            _, progress.errors = await self._ask_in_turn(name, source, "if due")
            if self._is_due(name, source):
                progress.ask_at = time.monotonic() + ASK_AGAIN_S

    async def _compare(self, name: str, progress: _Progress) -> None:
        """Make a list due if its entries are not those of its record. They may have been lost, or
        been changed by hand while the list had no source."""
        record = self._record(name, progress.source)
        digest = await asyncio.to_thread(digest_of, self._live.spans, name, self._clock.now_ms())
        progress.is_compared = record.digest in ("", digest)
        progress.wrong_version = None if progress.is_compared else record.version

    async def refresh_now(self, name: str, *, dry_run: bool) -> dict[str, Any]:
        """Refresh a list for an operator, and return the API's result. Raises RefusedError."""
        if (source := self.sources().get(name)) is None:
            raise RefusedError(f"the policy in force has no list {name} with a URL or host names")
        await self._send(self._gateways(), name, source, "no")
        answer, errors = await self._ask_in_turn(name, source, "dry run" if dry_run else "now")
        if not dry_run:
            self._progress_of(name, source).errors = errors
        return {"changed": answer.changed, "error": _joined(errors), "warnings": answer.warnings}

    async def fetch_expected(self, name: str, dry_run: bool) -> None:
        """Fill a list on all gateways before a policy that uses it is loaded.

        Raises RefusedError if no gateway can fetch all of it.
        """
        if (source := self._expected().get(name)) is None:
            raise RefusedError("another policy is being checked right now; try again")
        _, errors = await self._ask_in_turn(name, source, "dry run" if dry_run else "now")
        if errors:
            raise RefusedError(
                f"list {name} cannot be fetched, so its rules would match nothing: "
                f"{_joined(errors)}. If the download needs a new rule, apply that rule first"
            )

    async def _ask_in_turn(
        self, name: str, source: ListSource, fetch: Literal["if due", "now", "dry run"]
    ) -> tuple[RefreshAnswer, dict[str, str]]:
        """Ask one gateway after another to fetch. Return the last answer, and the errors if all
        have failed."""
        last = RefreshAnswer()
        errors = {}
        for gateway in self._gateways():
            answer = (await self._send([gateway], name, source, fetch)).get(gateway)
            if answer and not answer.other_source:
                last = replace(answer, changed=answer.changed or last.changed)
                if not answer.error:
                    return last, {}
                errors[gateway] = answer.error
        return last, errors

    async def _send(
        self,
        gateways: Collection[str],
        name: str,
        source: ListSource,
        fetch: Literal["no", "if due", "now", "dry run"],
    ) -> dict[str, RefreshAnswer]:
        """Send a request with this gateway's record, and learn the records in the answers."""
        request = RefreshList(name, source.key, self._record(name, source), fetch)
        answers = {}
        for gateway, sent in (await self._ask(gateways, request)).items():
            with suppress(ValueError):  # The gateway has answered with an error.
                answer = msgspec.msgpack.decode(sent.content, type=RefreshAnswer)
                answers[gateway] = sanitized(answer, ERROR_CHARS_MAX)
                await self._learn(name, answer.record)
        return answers

    # ---- answering ---------------------------------------------------------------------------

    async def answer(self, request: RefreshList) -> PolicyAnswer:
        """Handle a request from a gateway, which may be this one."""
        name = request.name
        source = self._source_with(name, request.source)
        if source is None:
            answer = RefreshAnswer(other_source=True)
        else:
            await self._learn(name, request.record)
            answer = RefreshAnswer()
            if request.fetch != "no":
                async with self._fetching[name]:
                    answer = await self._attempt(name, source, request.fetch)
            answer = replace(answer, record=self._record(name, source))
        return PolicyAnswer(content=msgspec.msgpack.encode(answer))

    async def _attempt(self, name: str, source: ListSource, fetch: str) -> RefreshAnswer:
        """Fetch a list unless it is fresh or a back-off runs, and start one after a failure."""
        progress = self._progress_of(name, source)
        if fetch == "if due" and not self._is_due(name, source):
            return RefreshAnswer()
        if fetch == "if due" and time.monotonic() < progress.retry_at:
            return RefreshAnswer(error=progress.own_error)
        try:
            answer = await self._refresh(name, source, fetch)
        except RefusedError as error:
            answer = RefreshAnswer(error=str(error))
            if fetch != "dry run" and self.sources().get(name) == source:
                await self._remove_local(name, source)
        if fetch != "dry run":
            wait_s = min(progress.retry_s, source.refresh_s) if answer.error else 0.0
            progress.own_error = answer.error
            progress.retry_at = time.monotonic() + wait_s
            progress.retry_s = min(2 * wait_s, RETRY_S_MAX) or RETRY_S
        return answer

    async def _remove_local(self, name: str, source: ListSource) -> None:
        """Delete the site's networks from a list's old entries, which may predate a segment."""
        local = list_of(map(ip_network, source.local))
        now = self._clock.now_ms()
        change: Lists = {}
        for family, set_name in set_names(name).items():
            stored = self._live.spans.get(set_name, [])
            for span in spans_of(local.of(family), family, (now, DELETED)):
                if active_spans(within(stored, [span]), now):
                    change.setdefault(set_name, []).extend(stamped_update(stored, [span]))
        if change:
            await self._distribute(msgspec.msgpack.encode(change))

    async def _refresh(self, name: str, source: ListSource, fetch: str) -> RefreshAnswer:
        """Fetch a list, and give its content and then its record to all gateways.

        Raises RefusedError if the list stays as it is.
        """
        is_forced = fetch != "if due"
        error = ""
        unlisted: dict[int, Ranges] = {}
        if source.hosts:
            before = self._records.get(name, RefreshRecord()).hosts
            record, error = await self._resolve(name, source, is_forced=is_forced)
            unlisted = unlisted_ranges(before, record.hosts)
            ranges: Ranges | None = host_ranges(record.hosts)
        else:
            record, ranges = await self._download(name, source, is_forced=is_forced)
        if self._source_with(name, source.key) is None:
            raise RefusedError("the policy has changed meanwhile")
        changed = False
        warnings = list[str]()
        if ranges is not None:
            update = await asyncio.to_thread(self._content, name, ranges, unlisted)
            content, digest, changed = update
            record = replace(record, digest=digest)
            if content and fetch != "dry run":
                warnings = await self._distribute(content)
                entries = sum(map(len, ranges.values()))
                self._log.info("list_refreshed", list=name, source=source.shown, entries=entries)
        if record.left_out:
            warnings.append(f"left out as local: {record.left_out}")
        if fetch != "dry run":
            version = max(self._clock.now_ms(), self._record(name, source).version + 1)
            record = replace(record, source=source.key, version=version, by=self._node)
            await self._learn(name, record)
            await self._send(self._gateways(), name, source, "no")
        return RefreshAnswer(error=error, changed=changed, warnings=tuple(warnings))

    async def _download(
        self, name: str, source: ListSource, *, is_forced: bool
    ) -> tuple[RefreshRecord, Ranges | None]:
        """Return a list's new record and ranges; no ranges if it has not changed. Raises
        RefusedError."""
        old = self._record(name, source)
        # The validators are worthless unless this gateway has the content that they stand for.
        digest = await asyncio.to_thread(digest_of, self._live.spans, name, self._clock.now_ms())
        known = old.validators if digest == old.digest and not is_forced else Validators()
        async with nullcontext() if is_forced else self._downloads:
            result = await self._fetch(FetchTask(source, known))
        if result.error:
            raise RefusedError(result.error)
        if result.unmodified and known != Validators():
            return replace(old, at_ms=self._clock.now_ms()), None
        try:
            ranges = await asyncio.to_thread(unpack_ranges, result)
        except ValueError:
            raise RefusedError(client.INVALID) from None
        new = RefreshRecord(
            at_ms=self._clock.now_ms(), validators=result.validators, left_out=result.left_out
        )
        return new, ranges

    async def _resolve(
        self, name: str, source: ListSource, *, is_forced: bool
    ) -> tuple[RefreshRecord, str]:
        """Resolve the names that are due; return the list's new record, and which names have
        failed. Raises RefusedError if there is no news."""
        old = self._records.get(name, RefreshRecord())  # It may be for other names.
        hosts = {host: old.hosts.get(host, HostRecord()) for host in source.hosts}
        due = tuple(
            host
            for host, known in hosts.items()
            if is_forced or is_older(known.resolved_ms, source.refresh_s / 2, self._clock.now_ms())
        )
        result = FetchResult()
        if due:
            async with nullcontext() if is_forced else self._resolvers:
                result = await self._fetch(FetchTask(replace(source, hosts=due)))
        failed: dict[str, list[str]] = defaultdict(list)
        missing = HostAnswer((), (4, 6), result.error or client.INVALID)
        answers = {host: result.hosts.get(host, missing) for host in due}
        has_news = False
        for host, answer in answers.items():
            known = hosts[host]
            if not (answer.is_gone and source.only_refuses):
                hosts[host] = updated_host(known, answer, source.keep_s, self._clock.now_ms())
            has_news |= bool(answer.addresses) or (answer.is_gone and hosts[host] != known)
            if answer.failed or answer.is_gone:
                failed[answer.error].append(host)
        error = ", ".join(f"{why} ({first_few(names, 3)})" for why, names in failed.items())
        # A name that was removed from the policy loses its addresses even while DNS fails.
        has_other_names = old.source not in ("", source.key)
        if error and not (has_other_names or has_news):
            raise RefusedError(error)
        at_ms = min(known.resolved_ms for known in hosts.values())
        return RefreshRecord(at_ms=at_ms, hosts=hosts), error

    def _content(
        self, name: str, ranges: Ranges, unlisted: Mapping[int, Ranges]
    ) -> tuple[bytes, str, bool]:
        """Return the encoded change that replaces a list's entries, their digest, and whether
        they differ from the present ones. Raises RefusedError if they are too many.

        The change is empty if it is not needed. `unlisted` is the result of `unlisted_ranges`.
        """
        stored = self._live.spans
        now = self._clock.now_ms()
        names = set_names(name)
        stamps = (
            span[2][0] + 1 for set_name in names.values() for span in stored.get(set_name, ())
        )
        stamp = max(now, max(stamps, default=0))
        content = {set_name: whole_content(ranges[f], f, stamp) for f, set_name in names.items()}
        has_other_former = False
        for family, set_name in names.items() if unlisted else ():
            for end, addresses in unlisted.items():
                spans = spans_of(addresses[family], family, (stamp, end))
                content[set_name] = merged(content[set_name], spans)
            has_other_former |= _former(content[set_name]) != _former(stored.get(set_name, []))
        digest = digest_of(content, name, now)
        differs = digest != digest_of(stored, name, now)
        if not (differs or has_other_former):
            return b"", digest, False
        self._live.require_room(content)
        return msgspec.msgpack.encode(content), digest, differs

    async def _distribute(self, content: bytes) -> list[str]:
        """Have all gateways merge a change of the live lists, and return warnings."""
        gateways = self._gateways()
        answers = await self._ask(gateways, ShareLists(content))
        away = [gateway for gateway in gateways if gateway not in answers]
        return [
            f"{gateway} does not answer: it catches up when it is back" for gateway in away
        ] + [f"{gateway}: {answer.error}" for gateway, answer in answers.items() if answer.error]

    # ---- records -----------------------------------------------------------------------------

    def _source_with(self, name: str, key: str) -> ListSource | None:
        """Return the source of a list that has this key, in force or expected."""
        sources = self.sources().get(name), self._expected().get(name)
        return next((source for source in sources if source and source.key == key), None)

    def _progress_of(self, name: str, source: ListSource) -> _Progress:
        """Return the progress at a source, which starts again when the source changes."""
        if name not in self._progress or self._progress[name].source != source:
            self._progress[name] = _Progress(source, time.monotonic())
        return self._progress[name]

    def _record(self, name: str, source: ListSource) -> RefreshRecord:
        """Return the record of a list, or an empty one if it is missing or for another source."""
        record = self._records.get(name)
        return record if record and record.source == source.key else RefreshRecord()

    def _is_due(self, name: str, source: ListSource) -> bool:
        """Return True if the list was not completely refreshed within its interval, or
        has lost its entries."""
        record = self._record(name, source)
        is_wrong = record.version == self._progress_of(name, source).wrong_version
        return is_wrong or is_older(record.at_ms, source.refresh_s, self._clock.now_ms())

    async def _learn(self, name: str, record: RefreshRecord) -> None:
        """Adopt and store a record if it is for the list's source, and newer than the own one."""
        sources = self.sources()
        if (source := self._source_with(name, record.source)) is None:
            return
        own = self._record(name, source)
        if (record.version, record.by) <= (own.version, own.by):
            return
        self._records = {
            other: kept
            for other, kept in self._records.items()
            if other in sources or not is_older(kept.version, REMEMBER_S, self._clock.now_ms())
        } | {name: record}
        if not self._is_due(name, source):
            self._progress_of(name, source).errors = {}
        async with self._saving:
            content = encode_with_checksum(StoredRefreshes(self._records))
            with suppress(StateError):  # The store raises an alarm.
                await asyncio.to_thread(self._store.write, SOURCES, content)

    # ---- for status --------------------------------------------------------------------------

    def _age_s(self, name: str, source: ListSource) -> int | None:
        """Return the age of a list's oldest part, or None if a part has never been fetched."""
        at_ms = self._record(name, source).at_ms
        return max(0, self._clock.now_ms() - at_ms) // 1000 if at_ms else None

    def rows(self) -> dict[str, dict[str, Any]]:
        """Return the source, age and last error of each refreshed list, for `hafwctl set list`."""
        return {
            name: {
                "source": source.shown,
                "age_s": self._age_s(name, source),
                "by": self._record(name, source).by or None,
                "error": _joined(self._progress_of(name, source).errors) or None,
            }
            for name, source in self.sources().items()
        }

    def conditions(self) -> list[Condition]:
        """Return a warning for each list that is due and that no gateway can refresh.

        All gateways know this, and the first one that was asked reports it.
        """
        found = []
        for name, source in self.sources().items():
            progress = self._progress_of(name, source)
            if next(iter(progress.errors), "") != self._node or not self._is_due(name, source):
                continue
            age_s = self._age_s(name, source)
            error = _joined(progress.errors)
            if age_s is None:
                found.append(lists.LIST_NOT_LOADED(list=name, error=error))
            else:
                is_stale = age_s >= max(STALE_INTERVALS * source.refresh_s, STALE_S_MIN)
                kind = lists.LIST_STALE if is_stale else lists.LIST_REFRESH_FAILED
                found.append(kind(list=name, age_s=age_s, error=error))
        return found
