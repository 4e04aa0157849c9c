"""Implements `hafwctl sync verify`: compares the kernel, the registry and the holder's digest.

A verification repairs nothing. Each group is dumped at most twice, because the first dump may miss
an entry that was being replaced. Each entry that seems wrong is looked up again at the end, so
that a flow that merely changed meanwhile is not counted::

    dump --(something not shown)--> dump again --> look up --> wait for a digest --> verdict
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Mapping

import msgspec

from hafw.base.errors import KernelError
from hafw.base.flow import FlowEntry, FlowKey, mark_group
from hafw.base.ipc.messages import SyncVerdict, VerifyReply
from sync.conntrack.applier import Applier
from sync.conntrack.dumper import Dumper
from sync.flows.digests import DigestState
from sync.flows.registry import Flag, FlowRegistry
from sync.groups.publisher import is_new_incarnation, publishable
from sync.groups.roles import RoleState

VERIFY_CLIENTS_MAX = 8
SUSPECTS_MAX = 10_000
"""The limit on entries that are looked up again. Further ones are ignored."""
DUMPS_MAX = 2
LOOKUPS_PER_SLICE = 40
DIGEST_WAIT_S = 3.0
"""How long to wait for the holder's digest, which is sent once a second."""


class _Group(msgspec.Struct):
    """The progress of verifying one group."""

    number: int
    active: bool
    epoch: int
    began: float
    dump: Dumper | None
    dumps: int = 1
    entries: int = 0
    suspects: dict[FlowKey, None] = msgspec.field(default_factory=dict)
    counts: Counter[str] = msgspec.field(default_factory=Counter)
    digest_by: float | None = None
    """The deadline for the holder's digest, set once all other steps are done."""


class Verifier:
    """Checks on request, group by group, that the kernel and the registry match the holder."""

    def __init__(
        self,
        node_id: int,
        registry: FlowRegistry,
        roles: Mapping[int, RoleState],
        watches: Mapping[int, DigestState],
        applier: Applier,
        *,
        start_dump: Callable[[int], Dumper],
        answer: Callable[[VerifyReply, str], None],
        has_postponed: Callable[[int], bool] = lambda _: False,
    ) -> None:
        self._node_id = node_id
        self._registry = registry
        self._roles = roles
        self._watches = watches
        self._applier = applier
        self._start_dump = start_dump
        self._answer = answer
        self._has_postponed = has_postponed
        self._waiting: list[str] = []
        self._clients: list[str] = []
        self._todo: list[int] = []
        self._current: _Group | None = None
        self._verdicts: list[SyncVerdict] = []
        self.counters: Counter[str] = Counter()

    def ask(self, address: str) -> None:
        """Queue a verification for the client at `address`. A running one is not joined."""
        if len(self._waiting) < VERIFY_CLIENTS_MAX:
            self._waiting.append(address)
        else:
            self.counters["verifications_refused"] += 1

    @property
    def has_job(self) -> bool:
        """Whether a verification is running or waiting."""
        return bool(self._clients or self._waiting)

    @property
    def busy(self) -> bool:
        """Whether work is ready, so that `work` should be called without delay."""
        group = self._current
        if group is None:
            return bool(self._waiting)
        dump = group.dump
        if dump is not None:
            return dump.ready or dump.done
        return bool(group.suspects)

    def close(self) -> None:
        """Cancel the running verification's dump, if there is one."""
        if self._current is not None and self._current.dump is not None:
            self._current.dump.cancel()

    def work(self, *, now: float) -> None:
        """Do one bounded step: advance the current group, start the next, or send the reply."""
        if self._current is not None:
            self._step(self._current, now)
        elif self._todo:
            self._begin(self._todo.pop(0), now)
        elif self._clients:
            reply = VerifyReply(self._node_id, self._verdicts)
            for address in self._clients:
                self._answer(reply, address)
            self._clients = []
            self._verdicts = []
        elif self._waiting:
            self.counters["verifications"] += 1
            self._clients = self._waiting
            self._waiting = []
            self._todo = sorted(self._roles)

    def _begin(self, number: int, now: float) -> None:
        """Start verifying a group: flag its flows as UNVERIFIED and start a dump."""
        state = self._roles[number]
        self._registry.set_all(number, Flag.UNVERIFIED)
        dump = self._start_dump(number)
        self._current = _Group(number, state.active, state.epoch, now, dump)

    def _step(self, group: _Group, now: float) -> None:
        """Advance a group's verification, or end it if the group's holder has changed."""
        state = self._roles[group.number]
        if (state.active, state.epoch) != (group.active, group.epoch):
            self._end(group, now, "the group's holder changed during the verification")
        elif group.dump is not None:
            self._read(group, group.dump, now)
        elif group.suspects:
            self._look_up(group)
        elif group.digest_by is None:
            group.digest_by = now + (0.0 if group.active else DIGEST_WAIT_S)
        else:
            self._await_digest(group, group.digest_by, now)

    def _read(self, group: _Group, dump: Dumper, now: float) -> None:
        """Compare one dump chunk with the registry. At the end, dump again if flows were not
        seen.
        """
        chunk = dump.take()
        if chunk is not None:
            for entry in chunk:
                if mark_group(entry.mark) == group.number:
                    group.entries += group.dumps == 1
                    self._compare(group, entry)
        elif dump.done:
            group.dump = None
            if dump.error is not None:
                self._end(group, now, str(dump.error))
            elif group.dumps < DUMPS_MAX and self._unverified(group):
                group.dumps += 1
                group.dump = self._start_dump(group.number)

    def _compare(self, group: _Group, entry: FlowEntry) -> None:
        """Mark an entry as seen, and queue it for a second lookup if it differs from the
        registry.
        """
        known = self._registry.clear(entry.key, Flag.UNVERIFIED)
        if self._fault(group, entry) and len(group.suspects) < SUSPECTS_MAX:
            group.suspects[entry.key] = None
        elif not known and (not publishable(entry) or self._has_postponed(group.number)):
            group.entries -= group.dumps == 1  # Not published yet, so it is not counted.

    def _fault(self, group: _Group, entry: FlowEntry) -> str:
        """Return "left_over" or "stale" if the entry differs from the registry, else ""."""
        record = self._registry.get(entry.key)
        if record is None:
            # The holder has flows that it does not publish yet.
            may_wait = not publishable(entry) or self._has_postponed(group.number)
            return "" if group.active and may_wait else "left_over"
        stored = self._registry.hashes.contribution(entry, record.incarnation)
        other_life = stored != record.contribution or is_new_incarnation(entry, record)
        return "stale" if other_life or record.flags & Flag.STALE else ""

    def _look_up(self, group: _Group) -> None:
        """Look up a batch of the suspect entries again, and count those that are still wrong."""
        for _ in range(min(LOOKUPS_PER_SLICE, len(group.suspects))):
            key, _ = group.suspects.popitem()
            try:
                entry = self._applier.get(key)
            except KernelError:
                continue
            if entry is not None and mark_group(entry.mark) == group.number:
                group.counts[self._fault(group, entry)] += 1

    def _unverified(self, group: _Group) -> int:
        """Return the number of the group's flows that no dump has shown."""
        return self._registry.count_flag(group.number, Flag.UNVERIFIED)

    def _await_digest(self, group: _Group, until: float, now: float) -> None:
        """End the group's verification once a new digest has been compared, or at `until`.

        The holder itself does not wait for a digest.
        """
        watch = self._watches[group.number]
        compared = watch.compared_at is not None and watch.compared_at > group.began
        if group.active:
            self._end(group, now)
        elif compared:
            self._end(group, now, differing=watch.open_buckets, seq=watch.compared_seq)
        elif now >= until:
            self._end(group, now, "no digest of the holder could be compared")

    def _end(
        self,
        group: _Group,
        now: float,
        error: str = "",
        *,
        differing: int | None = None,
        seq: int = 0,
    ) -> None:
        """Record the group's verdict and end its verification."""
        if group.dump is not None:
            group.dump.cancel()
        verdict = SyncVerdict(
            group=group.number,
            active=group.active,
            flows=self._registry.count(group.number),
            entries=group.entries,
            missing=self._unverified(group),
            stale=group.counts["stale"],
            left_over=group.counts["left_over"],
            differing=differing,
            seq=seq,
            took_s=now - group.began,
            error=error,
        )
        self._registry.clear_all(group.number, Flag.UNVERIFIED)
        self._verdicts.append(verdict)
        self._current = None
