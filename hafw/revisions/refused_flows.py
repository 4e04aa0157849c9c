"""End the flows that a lasting change of the policy, a live list or the hour refuses. Shell.

Each gateway records what has changed, whoever has changed it. It then judges the flows that only
it has, and those of the groups that it holds. hafw-syncd removes the replicas and the fast path's
decisions, as after ``conntrack -D``. For the other groups the gateway keeps its record until their
holder has finished, because it may have to take over before that. See ADR 0067 and 0087.
"""

from __future__ import annotations

import asyncio
from collections import Counter
from collections.abc import Callable
from contextlib import suppress
from typing import Any

import msgspec
import structlog
from msgspec.structs import replace

from hafw.base.errors import StateError
from hafw.features.ended.files import shut_out_file
from hafw.features.lists.live_lists import LiveLists
from hafw.features.ruleset.calendar_renewal import CalendarRenewal
from hafw.features.ruleset.manager import PolicyManager
from hafw.kernel import clock
from hafw.ledger.decisions import FlowOptions, FlowProgress, PolicyAnswer
from hafw.ledger.files import PolicyStore
from hafw.ledger.pending_flows import (
    UNGROUPED,
    AddressSpan,
    PendingFlows,
    Rules,
    copy_rules,
    read_pending,
    take_sessions,
    write_pending,
)
from hafw.lists.refreshes import set_names
from hafw.lists.spans import BEYOND, FOREVER, REVOKED, Lists, Span, active_spans
from hafw.policy.loader.load_record import read_loaded
from hafw.policy.sets.blocked_hosts import as_kernel_sets
from hafw.policy.timetable import Timetable
from hafw.revisions.follower import RevisionFollower
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, ReconcileLoop, Reconciler
from hafw.runtime.peers import GatewayPeers
from hafw.runtime.worker import WorkerResult

TRIES = 6
RETRY_S = 5.0
POLL_S = 0.1
SETTLE_S = 15.0
"""How long a new policy waits for a gateway that may still undo it, or for a new feed."""
EXPIRY_LAG_MS = 1000
"""An entry counts as expired this much later, when the kernel has certainly removed it."""
EARLIER_MAX = 8
"""How many replaced policies are kept: the oldest, and the newest ones."""
SPANS_MAX = 100_000
"""More changed spans of one set are recorded as a change of all its addresses."""
_WORKER = "hafw.features.operations.flush_worker"


def changed_spans(old: Lists, old_ms: int, new: Lists, new_ms: int) -> dict[str, set[AddressSpan]]:
    """Return the spans of each set that are listed at only one of two times, or revoked."""
    old = as_kernel_sets(old)
    new = as_kernel_sets(new)
    found = {}
    for name in old.keys() | new.keys():
        before = {span[:2] for span in active_spans(old.get(name, []), old_ms)}
        after = {span[:2] for span in active_spans(new.get(name, []), new_ms)}
        revoked = _revoked(new.get(name, [])) - _revoked(old.get(name, []))
        if changed := (before ^ after) | revoked:
            found[name] = changed
    return found


def _revoked(spans: list[Span]) -> set[AddressSpan]:
    """Return the former addresses of host names that are gone."""
    return {span[:2] for span in spans if span[2][1] == REVOKED}


def _next_expiry_ms(lists: Lists, after_ms: int) -> int:
    """Return when the next entry of any list expires."""
    ends = (span[2][1] for spans in lists.values() for span in active_spans(spans, after_ms))
    return min(ends, default=FOREVER)


def _all_addresses(example: bytes) -> list[AddressSpan]:
    """Return the span of all addresses of the same kind as `example`."""
    return [(bytes(len(example)), BEYOND)]


def _with_earlier(known: tuple[Rules, ...], added: Rules, current: Rules) -> tuple[Rules, ...]:
    """Return the replaced rules with one more, each once and within the limit."""
    earlier = [rules for rules in dict.fromkeys((*known, added)) if rules != current]
    del earlier[1 : 1 - EARLIER_MAX]
    return tuple(earlier)


class RefusedFlows(Reconciler):
    """The loops that record changes, and run the flush worker for them.

    `is_ready` returns whether the gateway has started and follows its cluster.yaml.
    """

    def __init__(
        self,
        peers: GatewayPeers,
        gateway: RevisionFollower,
        policy: PolicyManager,
        lists: LiveLists,
        is_ready: Callable[[], bool],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._peers = peers
        self._paths = peers.paths
        self._gateway = gateway
        self._policy = policy
        self._lists = lists
        self._is_ready = is_ready
        self._log = log
        self._pending = read_pending(self._paths)
        self._changes = 0
        """The number of recorded changes, which tells whether a worker's result is current."""
        self._judged_lists: dict[int, int] = {}
        """The value of `_changes` up to which each group was judged for lists and hours alone."""
        self._settle_by: float | None = None
        self._failures = 0
        self._work: asyncio.Task[WorkerResult] | None = None
        self._seen_lists = lists.spans
        self._list_sessions: tuple[str, ...] = ()
        self._expiry_ms = 0
        self._watching = ReconcileLoop(self._record_lists)
        self._timetable: Timetable | None = None
        self._renewal = CalendarRenewal(policy, lambda: self._timetable, is_ready, log)
        self.error = ""
        """Why the last attempt to end flows has failed, or ""."""
        policy.on_load = self._record_load
        policy.on_repair = self._record_repair
        policy.on_list_change = self._on_list_change
        if self._pending.current is None:  # After a boot, no flow is older than the ledger.
            known = frozenset(revision.original.alias for revision in gateway.ledger.overruled)
            self._pending = replace(self._pending, overruled=known)
        if policy.in_force and policy.record:
            self._record_load(is_new=False)
        if self._pending.lists_ms and self._pending.lists != lists.hash:
            # The last hafwd has ended in the middle of a change.
            sets = {
                name: spans[0][0] for name, spans in as_kernel_sets(lists.spans).items() if spans
            }
            self._record(addresses={name: _all_addresses(first) for name, first in sets.items()})

    # ---- recording changes -------------------------------------------------------------------

    def _save(self, **fields: object) -> None:
        """Change these fields of the record. If /run is full, only a restart forgets them."""
        self._pending = replace(self._pending, **fields)
        with suppress(OSError, StateError):
            write_pending(self._paths, self._pending)

    def _record(self, **fields: object) -> None:
        """Record a change, after which the flows of all groups are to be judged."""
        groups = {UNGROUPED, *(group.index for group in self._peers.config.groups.values())}
        self._changes += 1
        self._failures = 0
        self.error = ""
        self._save(groups=frozenset(groups), **fields)
        self.wake()

    def _record_load(self, *, is_new: bool = True) -> None:
        """Record the loaded policy. Without `is_new`, an earlier hafwd has loaded it."""
        loaded = read_loaded(self._paths)
        self._record_hours()
        self._timetable = loaded.timetable if loaded else None
        pending = self._pending
        ruleset = loaded.ruleset if loaded else ""
        try:
            rules = copy_rules(self._paths, self._policy.running_file)
        except (OSError, StateError) as error:
            self._fail(str(error))
            return
        before = pending.current
        is_same = before is not None and (before.pack, pending.ruleset) == (rules.pack, ruleset)
        if is_same and not is_new:
            return  # The policy is still the one for the previous cluster.yaml.
        if self._work and not is_same:
            self._work.cancel()  # It would end flows that this policy accepts.
        if before is None or is_same or self._refuses_nothing(before, rules):
            self._save(current=rules, ruleset=ruleset, ended_by_group={})
        else:
            earlier = _with_earlier(pending.earlier, before, rules)
            self._settle_by = None
            self._record(current=rules, ruleset=ruleset, earlier=earlier, ended_by_group={})
        if self._timetable and before is not None and before.pack != rules.pack:
            self._save_hours(clock.system_ms() // 1000)  # The change decides about older flows.
        if not is_same and shut_out_file(self._paths).exists():
            self._record(may_admit=True)
        local = self._gateway.ledger.local
        if local and local.pack == rules.pack and not is_same:
            self._take(local.flows)

    async def _record_overruled(self) -> NextPass:
        """Record each newly overruled revision as earlier rules.

        This gateway may never have loaded it, but gets the flows of the one that has. A revision
        that may be merged is left until then, and so is one whose files have not arrived.
        """
        store = PolicyStore(self._paths)
        for revision in self._gateway.ledger.overruled:
            original = revision.original
            pending = self._pending
            if original.alias in pending.overruled or revision.awaits_merge or not pending.current:
                continue
            cluster = (
                store.path(original.cluster) if original.cluster else self._policy.running_file
            )
            with suppress(OSError, StateError):
                rules = copy_rules(self._paths, cluster, store.path(original.pack))
                earlier = _with_earlier(pending.earlier, rules, pending.current)
                self._record(earlier=earlier, overruled=pending.overruled | {original.alias})
        return ON_TICK

    async def _watch_hours(self) -> NextPass:
        """Look at the clock on each tick, because it may be stepped."""
        self._record_hours()
        return ON_TICK

    def _record_hours(self) -> None:
        """Record that some hours have begun or ended, or that a group was taken over.

        The group's last holder may have died before it ended the flows, or have had another time.
        """
        if self._timetable is None:
            return
        pending = self._pending
        now_s = clock.system_ms() // 1000
        has_taken_over = not self._held().items() <= pending.hours_epochs.items()
        if has_taken_over or self._timetable.changes_between(pending.hours_s, now_s):
            may_admit = pending.may_admit or shut_out_file(self._paths).exists()
            self._record(hours_changed=True, may_admit=may_admit)
            self._save_hours(now_s)

    def _save_hours(self, now_s: int) -> None:
        """Note that the hours are recorded up to this time, for the groups that are held."""
        self._save(hours_s=now_s, hours_epochs=self._pending.hours_epochs | self._held())

    def _refuses_nothing(self, before: Rules, loaded: Rules) -> bool:
        """Return True if no flow awaits a judgement, and the load has only allowed more."""
        record = self._policy.record
        if record is None or self._pending.groups or before.cluster != loaded.cluster:
            return False
        return record.widens == before.pack

    def _record_repair(self) -> None:
        """Record that flows may have got in past the policy (ADR 0067)."""
        self._record(was_unfiltered=True)
        if loaded := read_loaded(self._paths):  # hafwd may have started without the tables.
            self._timetable = loaded.timetable

    def _take(self, options: FlowOptions) -> None:
        """Apply an operator's options to the recorded changes of the policy."""
        if options.keep:
            self._save(earlier=())
        elif self._pending.earlier:
            self._save(sessions=(*self._pending.sessions, *options.sessions))

    def _on_list_change(self) -> None:
        """Note the session that has changed a list, and have the lists compared."""
        self._list_sessions += take_sessions(self._paths)
        self._watching.wake()

    async def _record_lists(self) -> NextPass:
        """Record the addresses that have entered or left a list since the last comparison."""
        lists = self._lists.spans
        at_ms = self._lists.clock.now_ms() - EXPIRY_LAG_MS
        if lists is self._seen_lists and at_ms < self._expiry_ms:
            return ON_TICK
        if self._lists.is_changing:
            return NextPass(poll_s=POLL_S)
        compared = {"lists": self._lists.hash, "lists_ms": at_ms}
        sessions = self._list_sessions
        self._list_sessions = ()
        since_ms = self._pending.lists_ms or at_ms
        changed = await asyncio.to_thread(changed_spans, self._seen_lists, since_ms, lists, at_ms)
        self._expiry_ms = await asyncio.to_thread(_next_expiry_ms, lists, at_ms)
        self._seen_lists = lists
        if not changed:
            self._save(**compared)
            return ON_TICK
        addresses = dict(self._pending.addresses)
        for name, spans in changed.items():
            joined = list(spans.union(addresses.get(name, ())))
            addresses[name] = joined if len(joined) <= SPANS_MAX else _all_addresses(joined[0][0])
        sessions = tuple({*self._pending.sessions, *sessions})
        self._record(addresses=addresses, sessions=sessions, **compared)
        return ON_TICK

    # ---- ending flows ------------------------------------------------------------------------

    async def run(self) -> None:
        """Run all loops until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._watching.run())
            group.create_task(ReconcileLoop(self._record_overruled).run())
            group.create_task(ReconcileLoop(self._watch_hours).run())
            group.create_task(ReconcileLoop(self._renewal.reconcile).run())
            await super().run()

    def _held(self) -> dict[int, int]:
        """Return the epoch of each group whose flows this gateway judges, by the group's index."""
        leased = self._peers.leased
        groups = leased.groups if leased else ()
        return {UNGROUPED: 0} | {group.group: group.epoch for group in groups if group.active}

    @property
    def _is_provisional(self) -> bool:
        """True if the policy in force is on trial or outdated, so that it ends no flows itself."""
        gateway = self._gateway
        return gateway.behind or gateway.head.on_trial

    def _due_groups(self) -> set[int]:
        """Return the groups whose flows this gateway has to judge now."""
        due = self._held().keys() & self._pending.groups
        if not self._is_provisional:
            return due
        if not (self._pending.addresses or self._pending.hours_changed):
            return set()
        return {index for index in due if self._judged_lists.get(index) != self._changes}

    def progress(self) -> FlowProgress:
        """Return how far this gateway is, for hafwctl and the other gateways."""
        pending = self._pending
        is_current = self._lists.spans is self._seen_lists
        judged = self._held().keys() - pending.groups if is_current and not self.error else ()
        is_counted = pending.rank == self._gateway.head.rank or not self._gateway.shares_policy
        ended = pending.ended_by_group if is_counted else {}
        return FlowProgress(
            bool(self._due_groups()),
            tuple(judged),
            sum(ended.values()),
            self.error,
            pending.sessions,
            {index: count for index, count in ended.items() if index != UNGROUPED},
        )

    async def _ask_gateways(self) -> dict[str, PolicyAnswer]:
        """Ask this gateway and those that are heard. One that is off would cost a timeout."""
        present = {self._paths.node, *self._peers.heard()}
        return await self._gateway.exchange(present.intersection(self._peers.names))

    async def all_progress(self) -> dict[str, Any]:
        """Ask all gateways how far they are, and return the result of `api.EndedFlows`."""
        answers = await self._ask_gateways()
        return {name: msgspec.to_builtins(answer.flows) for name, answer in answers.items()}

    async def reconcile(self) -> NextPass:
        """Judge the groups that are due, and forget those that their holders have judged."""
        if not self._pending.groups:
            return WHEN_WOKEN
        if not (self._is_ready() and self._policy.in_force):
            return ON_TICK
        head = self._gateway.head
        is_agreed = self._gateway.shares_policy and not self._is_provisional
        if is_agreed and head.rank != self._pending.rank:
            self._take(head.flows)
            self._save(rank=head.rank, ended_by_group={})
        if self._is_provisional and not self._due_groups():
            return ON_TICK
        before = self._version()
        answers = await self._ask_gateways()
        if self._version() != before or not self._is_settled(answers):
            return NextPass(poll_s=POLL_S)
        reports = {name: answer.flows for name, answer in answers.items() if answer.flows}
        if due := self._due_groups():
            sessions = {session for report in reports.values() for session in report.sessions}
            return await self._judge(due, tuple(sessions))
        for name, report in reports.items():
            if name != self._paths.node and self._has_same_rules(answers[name]):
                self._finish(set(report.judged) - {UNGROUPED})
        return ON_TICK

    def _version(self) -> tuple[int, str, bool]:
        """Return a value that differs after anything that changes which flows are to end."""
        return self._changes, self._gateway.head.rank, self._is_provisional

    def _is_settled(self, answers: dict[str, PolicyAnswer]) -> bool:
        """Return True if the policy in force is complete, and no failed load will undo it."""
        gateway = self._gateway
        policy = self._policy
        if policy.loading:
            return False
        if self._is_provisional or not self._pending.earlier:
            return True
        if self._settle_by is None:
            self._settle_by = gateway.machine.now() + SETTLE_S
        if gateway.machine.now() >= self._settle_by:
            return True
        for name in policy.list_sources:
            if self._lists.spans.keys().isdisjoint(set_names(name).values()):
                return False
        if not self._gateway.shares_policy:
            return True
        awaited = {*answers, *set(self._peers.heard()).intersection(self._peers.others)}
        return all(
            name in answers and answers[name].followed and not answers[name].error
            for name in awaited
        )

    def _has_same_rules(self, answer: PolicyAnswer) -> bool:
        """Return True if another gateway has this one's revision, policy and live lists."""
        record = self._policy.record
        own = self._gateway.head.rank, record.hash if record else "", self._lists.hash
        return answer.followed and (answer.head.rank, answer.facts.hash, answer.lists) == own

    def _finish(self, groups: set[int]) -> None:
        """Record that these groups are judged, and forget the changes once all are."""
        known = {group.index for group in self._peers.config.groups.values()}
        left = self._pending.groups.intersection({UNGROUPED, *known}) - groups
        if UNGROUPED in groups:
            self._save(was_unfiltered=False)
        if not left:
            self._save(
                groups=left,
                earlier=(),
                addresses={},
                sessions=(),
                may_admit=False,
                hours_changed=False,
            )
        elif left != self._pending.groups:
            self._save(groups=left)

    async def _judge(self, due: set[int], sessions: tuple[str, ...]) -> NextPass:
        """Run the worker for some groups, and record the result unless it is outdated by then."""
        changes = self._changes
        held = self._held()
        is_provisional = self._is_provisional
        task = replace(
            self._pending,
            groups=frozenset(due),
            earlier=() if is_provisional else self._pending.earlier,
            sessions=(*self._pending.sessions, *sessions),
            was_unfiltered=self._pending.was_unfiltered and not is_provisional,
            is_lasting=not is_provisional,
        )
        if not task.concerns_groups:
            task = replace(task, groups=task.groups & {UNGROUPED})
        try:
            ended = await self._end_flows(task)
        except StateError as error:
            self._fail(str(error))
            if self._failures < TRIES:
                return NextPass(rest_s=RETRY_S, poll_s=0.0)
        else:
            self.error = ""
            if count := sum(ended.values()):
                message = f"ended {count} flows that the policy refuses"
                self._log.info("refused_flows_ended", message=message, flows=count)
                total = Counter(self._pending.ended_by_group) + Counter(ended)
                self._save(ended_by_group=dict(total))
        if changes == self._changes:
            done = {index for index in due if self._held().get(index) == held[index]}
            if is_provisional:
                self._judged_lists |= dict.fromkeys(done, changes)
            else:
                self._finish(done)
        return NextPass(poll_s=POLL_S)

    async def _end_flows(self, task: PendingFlows) -> dict[int, int]:
        """End the flows that a task refuses, and count them by group. Raises StateError.

        Lists change often, and rarely concern a flow. So a search without a long lease is first.
        """
        if not (task.concerns_groups or task.was_unfiltered):
            return {}
        if not task.earlier:
            found = await self._ask_worker(task, "--search", heavy=False)
            if not (found and int(found)):
                return {}
        printed = await self._ask_worker(task, "--by-group", heavy=True)
        return msgspec.json.decode(printed, type=dict[int, int]) if printed else {}

    async def _ask_worker(self, task: PendingFlows, *options: str, heavy: bool) -> bytes:
        """Return what the worker prints, or nothing if a load stops it. Raises StateError."""
        if task.current != self._pending.current:
            return b""
        encoded = msgspec.msgpack.encode(task)
        work = asyncio.create_task(
            self._policy.run_module(_WORKER, *options, task=encoded, heavy=heavy)
        )
        self._work = work
        try:
            await asyncio.wait([work])
        finally:
            work.cancel()
            self._work = None
        if work.cancelled():
            return b""
        if work.result().error:
            raise StateError(work.result().error)
        return work.result().stdout

    def _fail(self, error: str) -> None:
        """Record and log that flows could not be ended."""
        self._failures += 1
        self.error = error
        self._log.warning("refused_flows_not_ended", error=error)
