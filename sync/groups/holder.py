"""The holder's side of hafw-syncd: publishes events, runs passes, makes liberal flows strict.

`work` does one bounded slice at a time, such as a chunk of a dump or a few lookups, so that
beacons and reception continue in between. `sync.groups.table_pass` describes what a pass does. A
pass runs for these reasons:

========== ==========================================================================
take       The group was taken over. Adopt and publish all flows, and find those that
           have vanished or lost their mark.
repair     Events were lost (ENOBUFS), or not read while hafw-leased was silent. Or
           flows were postponed, and are now published as fast as the peers apply them.
refresh    Every `sync.refresh_s`, to renew the hold timeouts of the replicas.
recover    This process started on the ACTIVE node. If there are flows to recover, ask
           hafw-leased for a new epoch, because the peers know the flows by other
           incarnations. Then continue as for take.
========== ==========================================================================
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from hafw.base.errors import KernelError
from hafw.base.flow import (
    IPS_EXPECTED,
    IPS_SEEN_REPLY,
    MARK_MASK,
    NEVER_MARK,
    Expectation,
    FlowEntry,
    FlowKey,
    delayed_mark,
    mark_group,
)
from hafw.base.ipc.messages import NewEpochRequest, SyncPassStatus
from hafw.config.model import ClusterConfig
from sync.conntrack.applier import Applier
from sync.conntrack.dumper import CHUNKS_AHEAD_MAX
from sync.conntrack.expectations import ExpectEvent
from sync.conntrack.labels import LabelWatch
from sync.conntrack.operations import KernelOp, Pristine, SetTimeout
from sync.conntrack.replies import CtEvent, EventKind, parse_dump
from sync.flows.digests import digest_deltas
from sync.flows.registry import Flag, FlowRegistry
from sync.groups.close_verifier import CloseVerifier
from sync.groups.flush_guard import FlushGuard
from sync.groups.holder_expectations import HolderExpectations
from sync.groups.holder_state import HeldGroupState, HolderServices, PassProgress
from sync.groups.liberal import AFTER_ADOPTION_S, BY_GET_MAX, LiberalFlows
from sync.groups.postponed import (
    OVERDRAFT_FLOWS,
    YOUNG_S,
    PostponedFlows,
    PostponeLevel,
    can_wait,
    follows_master,
    master_key,
)
from sync.groups.publisher import LookUp, PublishEffect, Publisher, publishable
from sync.groups.replica import ReplicaGroup
from sync.groups.roles import StartHolding
from sync.groups.shifted_resets import ShiftedResets, may_be_shifted
from sync.groups.synced import HoldFacts
from sync.groups.table_pass import PassOutput, TablePass, normal_timeout_s
from sync.groups.window_probes import WindowProbes
from sync.peers.backlog import Backlog
from sync.peers.outbox import Outbox
from sync.wire.delta import Upsert

TAKE_ENTRIES_PER_S = 20_000
PLAIN_PER_ENTRY = 8
"""For pacing, this many natively adopted entries count as one. A follower can about keep up."""
REFRESH_ENTRIES_PER_S = 5_000
CHUNKS_PER_SLICE = 2
"""A chunk has about a hundred entries, which take about 2 ms."""
PACE_DEBT_S = 0.05
ALLOWANCE_POLL_S = 0.01
YOUNG_PER_SLICE = 40
DEATHS_KEPT_CHUNKS = 2 * CHUNKS_AHEAD_MAX
"""More chunks than a dump's queue, thread and socket can have read ahead."""
NEW_EPOCH_RETRY_S = 0.3
NEW_EPOCH_WAIT_S = 2.0
"""If no new epoch arrives within this time, the flows are republished under the old one."""
DUMP_RETRY_S = 0.5
ADOPTED_WATCH_S = 5.0
DIGEST_S = 1.0
PASS_FLAGS = Flag.UNPASSED | Flag.PASSED_BY | Flag.ADOPTED


class Holder:
    """Replicates the groups that this node holds: publishes their events, passes and digests."""

    def __init__(
        self,
        config: ClusterConfig,
        node_id: int,
        *,
        registry: FlowRegistry,
        groups: dict[int, ReplicaGroup],
        publisher: Publisher,
        applier: Applier,
        outbox: Outbox,
        timeouts_s: dict[str, int],
        ports: HolderServices,
    ) -> None:
        self._refresh_s = config.sync.refresh_s
        self._hold_s = config.sync.hold_s
        self._lease_s = config.lease.base_ms / 1000
        self._node_id = node_id
        self._own_addresses: set[bytes] = set()
        for port in config.nodes[config.node_name(node_id)].segments.values():
            self._own_addresses.update(address.ip.packed for address in port.addresses)
        self._registry = registry
        self._groups = groups
        self._publisher = publisher
        self._applier = applier
        self._outbox = outbox
        self._timeouts_s = timeouts_s
        self._ports = ports
        self.held: dict[int, HeldGroupState] = {}
        self._previous: dict[int, HeldGroupState] = {}  # The last state of groups no longer held.
        self.postponed = PostponedFlows(self._on_postponed_close)
        self._drained = True
        self._drains = 0
        self._helper_events = 0
        self._helper_events_since = 0.0
        self._labels = LabelWatch(applier.probe_labels)
        self.expectations = HolderExpectations(
            registry, applier, publisher, self._publish, self.postponed
        )
        self._published_masters: list[FlowKey] = []
        """The masters that were just published, and whose postponed expectations must follow."""
        self._adopted = AdoptedFlows(registry, applier, publisher, timeouts_s, self._publish)
        self.deleted = FlushGuard(registry, applier, publisher, self._publish)
        self._resets = ShiftedResets(registry, applier, ports.reset_client)
        closings = CloseVerifier(
            applier, publisher, timeouts_s, self._publish, ports.ask, self._resets
        )
        self.end_checks = self.deleted, closings
        self._probes = WindowProbes(registry, applier, ports.start_dump, ports.ask_for_window)
        self.counters: Counter[str] = Counter()

    # -- roles

    def start(self, effect: StartHolding, *, now: float) -> None:
        """Begin holding a group under an epoch, and schedule its takeover, repair or recovery."""
        old = self.held.pop(effect.group, None)
        before = self._previous.pop(effect.group, None)
        liberal = LiberalFlows(self._registry, effect.group, self._ports.strict)
        if old is not None:
            old.cancel()
            liberal = old.liberal
        held = HeldGroupState(effect.epoch, liberal, refresh_at=now + self._refresh_s)
        held.postponed = self.postponed.level
        if effect.contiguous and (earlier := old or before):
            held.postponed = max(held.postponed, earlier.postponed)
        self.held[effect.group] = held
        if effect.first:
            held.recovering = True
            held.scan = self._ports.start_dump(effect.group)
            if effect.contiguous:
                # No other node has forwarded since, so the kernel's entries are not stale.
                self._groups[effect.group].suspect = False
        elif effect.contiguous and before and before.ready and before.epoch == effect.epoch:
            self.counters["roles_resumed"] += 1
            held.resume(before)
        else:
            held.recovering = old is not None and old.recovering
            held.want_take = True
            # After a move, the previous holder forwards what still reaches it for one lease.
            liberal.poll_at = now + self._lease_s + AFTER_ADOPTION_S
            if self.facts(effect.group) == HoldFacts():
                # Send the digest first, so that a follower with the same flows is synced now and
                # not only after adoption.
                self._send_digest(effect.group, held, now)

    def _send_digest(self, group: int, held: HeldGroupState, now: float) -> None:
        """Send the group's digest to the peers, and schedule the next one."""
        held.digest_at = now + DIGEST_S
        for digest in digest_deltas(self._registry, group, held.epoch):
            self._outbox.put(digest)

    def stop(self, group: int) -> None:
        """Stop holding a group, and keep its state in case the same epoch resumes."""
        held = self.held.pop(group, None)
        if held is not None:
            held.cancel()
            self._probes.cancel(group)
            self._registry.clear_all(group, PASS_FLAGS | Flag.LIBERAL)
            self._previous[group] = held

    def close(self) -> None:
        """Stop publishing the flows of all groups that this node holds."""
        for group in list(self.held):
            self.stop(group)

    def ready_epoch(self, group: int) -> int | None:
        """Return the group's epoch if this node can serve a snapshot of it, else None."""
        held = self.held.get(group)
        return held.epoch if held is not None and held.ready else None

    @property
    def epochs(self) -> dict[int, int]:
        """The epoch of each held group."""
        return {group: held.epoch for group, held in self.held.items()}

    @property
    def adopted_groups(self) -> list[int]:
        """The held groups whose takeover is complete, so that no entry is going to be replaced."""
        return [group for group, held in self.held.items() if held.ready]

    @property
    def passing(self) -> list[int]:
        """The held groups with a running pass, which must be notified of every destroyed flow."""
        return [group for group, held in self.held.items() if held.own_pass is not None]

    def check_again(self, group: int) -> None:
        """Schedule a pass that compares the registry with the kernel, after a peer's repair
        failed.
        """
        held = self.held.get(group)
        if held is not None and held.own_pass is None:
            self.counters["passes_in_doubt"] += 1
            held.want_repair = True

    def progress(self, group: int, *, now: float) -> SyncPassStatus | None:
        """Return the progress of the group's running or last pass, if there is one."""
        held = self.held.get(group)
        progress = None if held is None else held.progress
        return None if progress is None else progress.facts(now=now)

    def facts(self, group: int) -> HoldFacts:
        """Return the facts that decide whether this node is synced for a group that it holds."""
        held = self.held.get(group)
        if held is None:
            return HoldFacts()
        stale = self._registry.count_flag(group, Flag.STALE)
        replacing = held.want_take or (held.own_pass is not None and held.own_pass.replacing)
        replacing = replacing and (self._groups[group].suspect or stale > 0)
        return HoldFacts(held.overrun, stale, replacing, held.recovering)

    # -- postponed flows

    def postpone(self, level: PostponeLevel) -> None:
        """Postpone other flows from now on. With NOTHING, passes publish the postponed ones."""
        self.postponed.level = level
        for held in self.held.values():
            held.postponed = max(held.postponed, level)
            if held.own_pass is not None:
                held.own_pass.postponed = max(held.own_pass.postponed, level)

    def has_postponed(self, group: int) -> bool:
        """Return True if this node holds the group, and may have postponed flows of it."""
        return group in self.held and bool(self.held[group].postponed)

    def own_backlog(self, *, now: float) -> Backlog:
        """Return how long, and for how many events of helpers, the event socket was not empty.

        Only Python publishes flows with a helper, so this node can fall behind before a peer does.
        """
        lag_s = now - self._helper_events_since if self._helper_events else 0.0
        return Backlog(lag_s, self._helper_events, confirmed=0, pace=0)

    def _is_postponed(self, event: CtEvent, now: float) -> bool:
        """Return True if the event's flow is postponed. A TCP connection is then queued."""
        key = event.entry.key
        if not self.postponed.level or key in self._registry or not publishable(event.entry):
            return False
        if event.entry.status & IPS_EXPECTED and event.kind is not EventKind.DESTROY:
            # Only the first event of an expected flow names its master.
            entry = event.entry if event.entry.master else self._applier.look_up(key)
            if entry is not None and follows_master(entry, self._registry):
                return False
        return self.postponed.holds_back(event, self._registry.hashes.flow(key), now=now)

    def _may_be_postponed(self, key: FlowKey) -> bool:
        """Return True if a flow is not published, and a flood may be the reason."""
        return any(held.postponed for held in self.held.values()) and key not in self._registry

    def _on_expectation(self, event: ExpectEvent, epochs: dict[int, int], now: float) -> None:
        """Publish an expectation's event. If its master is postponed, publish both or neither."""
        expectation = event.expectation
        is_new = not event.destroyed and event.pid != self._applier.port_id
        if not (is_new and self._may_be_postponed(expectation.master)):
            self.expectations.on_event(event, epochs, now=now)
            return
        self._postpone_expectation(expectation, now)
        if self.postponed.allowance <= -OVERDRAFT_FLOWS:
            return
        master = self._applier.look_up(expectation.master)
        if master is None or not master.status & IPS_SEEN_REPLY:
            return
        # The reply may have been a refusal, with which the helper has removed the expectation.
        if self.expectations.exists(expectation.key):
            self._publish_postponed(master)

    def _postpone_expectation(self, expectation: Expectation, now: float) -> None:
        """Make an expectation wait for its unpublished master."""
        master_hash = self._registry.hashes.flow(expectation.master)
        self.postponed.note_expectation(expectation, master_hash, now=now)

    def _publish_postponed(self, entry: FlowEntry) -> None:
        """Publish a postponed flow that was just looked up, and charge it to the allowance."""
        held = self.held.get(mark_group(entry.mark))
        if held is None:
            return
        if entry.key not in self._registry:
            self.postponed.allowance -= 1
        self._publish(self._publisher.publish(entry, held.epoch, looked_up=True))
        if held.own_pass is not None:
            held.own_pass.supersede(entry.key)

    def _publish_waiting_expectations(self, now: float) -> None:
        """Publish the expectations of the postponed masters that were just published."""
        while self._published_masters:
            master = self._published_masters.pop()
            self.expectations.publish_postponed(master, self.epochs, now=now)

    def _on_postponed_close(self, flow_hash: int) -> None:
        """Tell the running passes of a close, because their dumps may show the connection open."""
        for held in self.held.values():
            if held.own_pass is not None and not held.own_pass.note_death(flow_hash):
                self._too_many_deaths(held)

    def _has_grown_connection(self, now: float) -> bool:
        """Return True if a queued connection is old enough, and the peers have room for it."""
        queued_at = self.postponed.oldest_at()
        if queued_at is None or self.postponed.allowance <= 0:
            return False
        return now - queued_at >= YOUNG_S or not self.postponed.level

    def publish_oldest_connection(self, *, now: float) -> None:
        """Take the oldest flow from the queue, and publish it if it is open or expects a flow.

        A pass may have published the flow meanwhile, but from a dump that lacks the changes whose
        events were dropped. So the flow is looked up even then.
        """
        key = self.postponed.take_oldest()
        entry = self._applier.look_up(key)
        if entry is None:
            return
        if self.postponed.has_expectations(key) or not can_wait(entry, self.postponed.level):
            self._publish_postponed(entry)
            self._publish_waiting_expectations(now)

    def _catch_up(self, now: float) -> None:
        """Publish a slice of the grown connections, and request the passes for other flows."""
        postponed = self.postponed
        behind = [held for held in self.held.values() if held.postponed]
        if not behind:
            postponed.forget()
            return
        for expectation in self.expectations.take_early():
            self._on_expectation(ExpectEvent(False, expectation, 0), self.epochs, now)
        for _ in range(YOUNG_PER_SLICE):
            if not self._has_grown_connection(now):
                break
            self.publish_oldest_connection(now=now)
        for held in behind:
            has_overflowed = held.overflows_covered != postponed.overflows
            if held.own_pass is None and (has_overflowed or not postponed.level):
                held.want_repair = True

    # -- events

    def on_events(self, events: list[CtEvent | ExpectEvent], *, now: float) -> list[CtEvent]:
        """Publish the events of held groups, and return the events of other groups."""
        epochs = self.epochs
        others: list[CtEvent] = []
        for event in events:
            if isinstance(event, ExpectEvent):
                self._on_expectation(event, epochs, now)
                continue
            if event.pid == self._applier.port_id:
                self.counters["echoes_heard"] += 1  # The socket filter is not attached.
                continue
            key = event.entry.key
            held = self.held.get(mark_group(event.entry.mark))
            if held is None:
                others.append(event)
                continue
            if self._is_postponed(event, now):
                continue
            if event.entry.helper is not None:
                if not self._helper_events:
                    self._helper_events_since = now
                self._helper_events += 1
            is_shifted = event.kind is EventKind.UPDATE and may_be_shifted(event.entry)
            if is_shifted and (current := self._applier.look_up(key)):
                self._resets.repair(current)
            adopted = held.adopted_until > 0 and key in self._adopted
            if not any(check.holds_back(event, now=now) for check in self.end_checks):
                self._publish(self._publisher.on_event(event, epochs))
                if event.kind is EventKind.DESTROY:
                    held.liberal.on_destroyed(key)
                if adopted:
                    self._adopted.on_event(event, held.epoch)
            if held.own_pass is not None and not held.own_pass.on_event(event):
                self._too_many_deaths(held)
        self._adopted.set_timeouts()
        self._publish_waiting_expectations(now)
        return others

    def on_deaths(self, deaths: list[tuple[int, int]]) -> None:
        """Tell the running passes of flows whose destruction the native codec has published.

        Each item is a group and a flow hash.
        """
        for group, flow in deaths:
            held = self.held[group]
            if held.own_pass is not None and not held.own_pass.note_death(flow):
                self._too_many_deaths(held)

    def _too_many_deaths(self, held: HeldGroupState) -> None:
        """Restart a pass because more flows have ended than it can remember."""
        self.counters["passes_too_many_deaths"] += 1
        held.pass_again()

    def on_drained(self) -> None:
        """Record that the event socket is empty, so that a later dump is newer than all events."""
        self._helper_events = 0
        self._drained = not self.deleted.undecided  # A dump would miss flows to be restored.
        self._drains += self._drained

    def on_overrun(self) -> None:
        """Schedule a repair pass for every held group, because conntrack events were lost.

        The pass must wait until the event queue is empty: the kernel keeps dropping events until
        then, and the queued events are older than the loss.
        """
        self.counters["event_overruns"] += 1
        self._drained = False
        for held in self.held.values():
            held.overrun = held.want_repair = True
            if held.own_pass is not None:
                held.pass_again()  # It may have missed events too.

    # -- time and work

    def next_at(self) -> float | None:
        """Return when `work` is next due, or None if nothing is scheduled."""
        times = [at for held in self.held.values() for at in held.times(NEW_EPOCH_RETRY_S)]
        for part in (self.expectations, self._probes, *self.end_checks):
            times += part.times()
        return min(times, default=None)

    def busy(self, *, now: float) -> bool:
        """Return True if work is ready, so that the main loop should not wait."""
        parts = self.expectations.busy or self.deleted.busy or self._has_grown_connection(now)
        return bool(self.held) and (
            parts or any(held.busy(now=now) for held in self.held.values())
        )

    def work(self, *, now: float) -> None:
        """Do one bounded slice of each held group's passes, digests and checks."""
        if self.held:
            self._publisher.labelled = self._labels.node_sets_any(now=now)
        self._catch_up(now)
        for group, held in list(self.held.items()):
            if held.scan is not None:
                if now >= held.retry_at:
                    self._scan_for_recovery(group, held, now)
            elif held.epoch_wait_until is not None:
                self._await_epoch(group, held, now)
            elif held.own_pass is not None:
                self._advance_pass(group, held, now)
            else:
                if now >= held.refresh_at:
                    held.want_refresh = True
                wanted = held.want_take or held.want_repair or held.want_refresh
                if wanted and self._drained and now >= held.retry_at:
                    self._begin_pass(group, held, now)
            self._poll_liberal(held, now)
            if held.want_probes and held.ready:
                held.want_probes = False
                self._probes.request(group, now=now)
            if 0 < held.adopted_until < now and held.own_pass is None:
                held.adopted_until = 0.0
                self._registry.clear_all(group, Flag.ADOPTED)
            if held.ready and now >= held.digest_at:
                self._send_digest(group, held, now)
        self._publish_waiting_expectations(now)
        self.expectations.work(self.epochs, now=now)
        for check in self.end_checks:
            check.work(self.held, now=now)
        self._probes.work(now=now)

    def _poll_liberal(self, held: HeldGroupState, now: float) -> None:
        """Make adopted flows strict, even during adoption, which can take many seconds.

        Only an adoption that replaces entries is awaited: a poll could see their old windows.
        """
        adoption = None if held.ready else held.own_pass
        if adoption is not None and (adoption.replacing or held.recovering):
            held.liberal.wait_for_adoption(now=now)
        held.liberal.work(self._applier, self._ports.start_gathered, now=now, adopted=held.ready)

    def _scan_for_recovery(self, group: int, held: HeldGroupState, now: float) -> None:
        """After a restart, read the group's dump to find out whether there are flows to
        recover.
        """
        assert held.scan is not None
        chunk = held.scan.take()
        found = chunk is not None and any(publishable(entry) for entry in chunk)
        if not found and not held.scan.done:
            return
        if held.scan.error is not None:
            held.scan = self._ports.start_dump(group)
            held.retry_at = now + DUMP_RETRY_S
            return
        held.scan.cancel()
        held.scan = None
        if found:
            self.counters["recoveries"] += 1
            held.epoch_wait_until = now + NEW_EPOCH_WAIT_S
            self._await_epoch(group, held, now)
        else:
            held.recovering = False
            held.want_take = True

    def _await_epoch(self, group: int, held: HeldGroupState, now: float) -> None:
        """Ask hafw-leased for a new epoch, repeatedly, and give up after `NEW_EPOCH_WAIT_S`.

        When the new epoch arrives, `start` replaces this state.
        """
        assert held.epoch_wait_until is not None
        if now >= held.epoch_wait_until:
            self.counters["recoveries_without_new_epoch"] += 1
            held.epoch_wait_until = None
            held.want_take = True
        elif held.epoch_asked_at is None or now - held.epoch_asked_at >= NEW_EPOCH_RETRY_S:
            held.epoch_asked_at = now
            reason = "syncd restarted on the ACTIVE node and has no registry"
            self._ports.send_to_leased(NewEpochRequest(group, held.epoch, reason))

    def _begin_pass(self, group: int, held: HeldGroupState, now: float) -> None:
        """Start a takeover, repair or refresh pass over the group's conntrack entries."""
        # A takeover publishes everything, even under an epoch in which that was already done: a
        # refresh may have been missed during the pause before it.
        held.says_all = held.want_refresh or held.want_take
        kind = "take" if held.want_take else "repair" if held.want_repair else "refresh"
        held.progress = PassProgress(kind, self._registry.count(group), now)
        held.own_pass = TablePass(
            group,
            held.epoch,
            node_id=self._node_id,
            registry=self._registry,
            group=self._groups[group],
            publisher=self._publisher,
            timeouts_s=self._timeouts_s,
            liberal=held.liberal.add,
            refresh=held.says_all,
            recovering=held.recovering,
        )
        held.own_pass.postponed = self.postponed.level
        held.overflows_covered = self.postponed.overflows
        self.deleted.arm(now=now)
        # With few flows, the Python path records which are liberal, which saves later dumps.
        # Only that path recreates the entries that an earlier process had offloaded, and
        # adopts rescued ones.
        is_large = held.progress.total > BY_GET_MAX or held.postponed
        is_ordinary = not (held.recovering or self._groups[group].rescued)
        if self._ports.adopter is not None and is_large and is_ordinary:
            held.adopter = held.own_pass.natively(self._ports.adopter)
            held.dump = self._ports.start_raw(group)
        else:
            held.dump = self._ports.start_dump(group)
        held.want_take = held.want_repair = held.want_refresh = False
        self.counters["passes_refresh" if kind == "refresh" else "passes_take"] += 1

    def _advance_pass(self, group: int, held: HeldGroupState, now: float) -> None:
        """Process a few chunks of the running pass's dump, within the pass's rate limit."""
        assert held.own_pass is not None
        if held.dump is None:
            self._end_pass(group, held, now)
            return
        is_catching_up = held.postponed and not held.says_all
        is_refresh = held.ready and not (held.overrun or is_catching_up)
        is_rationed = held.postponed and held.ready
        rate = float(REFRESH_ENTRIES_PER_S if is_refresh else TAKE_ENTRIES_PER_S)
        if held.progress is not None:  # Replicas of a large table must not expire meanwhile.
            rate = max(rate, 3 * held.progress.total / self._hold_s)
        for _ in range(CHUNKS_PER_SLICE):
            if now < held.next_chunk_at:
                return
            if is_rationed and self.postponed.allowance < 0:
                held.next_chunk_at = now + ALLOWANCE_POLL_S
                return
            published = self._publisher.counters["first"]
            chunk = held.dump.take_any()
            if chunk is None:
                break
            work = 0.0
            if sliced := isinstance(chunk, bytes):
                plain, chunk = self._adopt_natively(held, chunk)
                work = plain / (1 if is_refresh else PLAIN_PER_ENTRY)
            if held.everywhere:
                chunk = [entry for entry in chunk if self._is_stray(entry, group)]
                held.strays += len(chunk)
            if held.postponed:  # The replica of an expected flow needs its master first.
                chunk = sorted(chunk, key=lambda entry: entry.master is not None)
            adopted = held.own_pass.adopted
            output = held.own_pass.on_entries(chunk)
            self._carry_out(output)
            if output.again:
                current = [e for key in output.again if (e := self._applier.look_up(key))]
                self._carry_out(held.own_pass.on_entries(current, current=True))
            if held.postponed:
                held.own_pass.age_deaths(DEATHS_KEPT_CHUNKS)
            if is_rationed:
                self.postponed.allowance -= self._publisher.counters["first"] - published
            # A turn that ran late may catch up a little.
            held.next_chunk_at = (
                max(held.next_chunk_at, now - PACE_DEBT_S) + (work + len(chunk)) / rate
            )
            if held.progress is not None:
                held.progress.note(len(chunk), held.own_pass.adopted - adopted)
            held.adopted_until = now + ADOPTED_WATCH_S
            if sliced:
                break
        if not held.dump.done:
            return
        if held.dump.error is not None:
            self.counters["passes_failed"] += 1
            held.pass_again()
            held.retry_at = now + DUMP_RETRY_S
            return
        self.expectations.on_pass(group, held.dump.expectations)
        for expectation in held.dump.expectations:
            if self._may_be_postponed(expectation.master):  # Its event may have been lost.
                self._postpone_expectation(expectation, now)
        held.dump = None
        held.drains_wanted = self._drains + 1

    def _adopt_natively(self, held: HeldGroupState, chunk: bytes) -> tuple[int, list[FlowEntry]]:
        """Adopt and publish the ordinary entries of a raw chunk natively.

        Return their number, and the remaining entries for the Python path.
        """
        assert held.adopter is not None
        assert held.progress is not None
        if held.postponed and held.own_pass is not None:
            held.own_pass.delegate_unknown(held.adopter)
        done, adopted, runs, rest = held.adopter.walk(
            chunk, self._outbox.room, self._applier.apply_native
        )
        if firsts := held.adopter.firsts:
            self._publisher.counters["first"] += firsts
            self._publisher.counters["updates"] -= firsts
        for deltas, count in runs:
            self._publisher.counters["updates"] += count
            self._outbox.put_encoded(held.epoch, deltas, count)
        held.progress.note(done + firsts, adopted)
        return done, parse_dump(rest).entries

    def _end_pass(self, group: int, held: HeldGroupState, now: float) -> None:
        """End a pass whose dump is complete, once the event queue has been drained.

        Flows that neither the dump nor an event has shown are dropped from the registry.
        """
        assert held.own_pass is not None
        if self._drains < held.drains_wanted:
            return
        taken = held.progress is not None and held.progress.kind == "take"
        if taken and not held.everywhere and self._registry.count_flag(group, Flag.UNPASSED):
            # These flows are gone, or have lost the mark that the dump filtered on.
            held.dump = self._ports.start_everywhere()
            held.everywhere = True
            return
        if not held.own_pass.postponed:
            held.postponed = PostponeLevel.NOTHING
        held.own_pass.finish()
        held.own_pass = None
        held.everywhere = False
        # Their keys are unknown, so the peers learn of them from the next digest.
        vanished = self._registry.drop_flagged(group, Flag.UNPASSED)
        self.counters["vanished"] += vanished
        if held.progress is not None and held.progress.kind == "refresh":
            held.unheard = vanished
            held.strays = 0
        self._mark_ready(group, held, now)

    def _is_stray(self, entry: FlowEntry, group: int) -> bool:
        """Return True if the registry has this flow in the group but its ct mark does not.

        A flow that the old holder forwarded to this node ends here, and rightly has no mark.
        Neither has a flow that this node's ruleset keeps from replication. After a split network,
        the registry may have a rival's flow with the same tuple.
        """
        if entry.mark & MARK_MASK in (delayed_mark(group), NEVER_MARK):
            return False
        if entry.reply.src in self._own_addresses:
            return False
        known = None if mark_group(entry.mark) == group else self._registry.get(entry.key)
        return known is not None and known.group == group and bool(known.flags & Flag.UNPASSED)

    def _carry_out(self, output: PassOutput) -> None:
        """Apply a pass's kernel operations, then publish its deltas."""
        self._applier.apply(output.ops)
        self._publish(output.publications)

    def _mark_ready(self, group: int, held: HeldGroupState, now: float) -> None:
        """Mark the group as fully published after a pass, and schedule its digest and next
        refresh.
        """
        held.ready = True
        held.recovering = False
        if held.progress is not None:
            held.progress.end(now=now)
            if held.progress.kind == "take":
                held.want_probes = True
        held.overrun = held.want_repair
        if held.says_all:
            began_at = now if held.progress is None else held.progress.began_at
            held.refresh_at = max(began_at + self._refresh_s, now + self._refresh_s / 4)
        held.digest_at = now
        self._groups[group].suspect = False
        self._ports.note_clean(group, held.epoch)

    # -- publications

    def republish(self, entry: FlowEntry) -> None:
        """Publish an entry that hafw-syncd itself has changed, for which no event is received."""
        if (held := self.held.get(mark_group(entry.mark))) is not None:
            self._publish(self._publisher.publish(entry, held.epoch, refresh=True, looked_up=True))

    def recreate(self, entry: FlowEntry) -> None:
        """Replace a held TCP entry with one that learns its windows and then becomes strict."""
        if (held := self.held.get(mark_group(entry.mark))) is not None:
            self._applier.apply([Pristine(entry)])
            self._registry.clear(entry.key, Flag.UNPASSED)  # A running dump may miss the entry.
            held.liberal.add(entry.key)
            held.want_probes = True

    def _publish_relatives(self, entry: FlowEntry) -> None:
        """Publish a flow's postponed master before it, and schedule its postponed expectations."""
        key = master_key(entry)
        if key is not None and self._may_be_postponed(key):
            master = self._applier.look_up(key)
            if master is not None:
                self._publish_postponed(master)
        if entry.helper is not None and self.postponed.has_expectations(entry.key):
            self._published_masters.append(entry.key)

    def _publish(self, effects: list[PublishEffect]) -> None:
        """Queue deltas for the peers, first looking up the entries that an event left
        incomplete.
        """
        for effect in effects:
            if not isinstance(effect, LookUp):
                if isinstance(effect, Upsert):
                    self._publish_relatives(effect.entry)
                self.expectations.on_outgoing(effect)
                self._outbox.put(effect)
                continue
            try:
                entry = self._applier.get(effect.key)
            except KernelError as error:
                self.counters[f"lookup_{errno.errorcode.get(error.errno, error.errno)}"] += 1
                continue
            if entry is not None:
                self._publish(self._publisher.publish(entry, effect.epoch, looked_up=True))


# ---- Corrects the timeouts of flows that were just adopted --------------------------------------
# A pass sets each flow's timeout by key, according to the state that the dump shows. The state may
# have changed since the dump, or a new connection may have reused the ports. The registry's
# ADOPTED flag marks the flows at risk, and each event of such a flow sets its timeout again.


class EntryAccess(Protocol):
    """The part of `sync.conntrack.applier.Applier` that `AdoptedFlows` uses."""

    def look_up(self, key: FlowKey) -> FlowEntry | None:
        """Look up a conntrack entry in the kernel."""

    def apply(self, ops: Sequence[KernelOp]) -> None:
        """Apply operations to the kernel's conntrack table."""


class AdoptedFlows:
    """Resets the timeout of a recently adopted flow whenever an event shows that it has
    changed.
    """

    def __init__(
        self,
        registry: FlowRegistry,
        applier: EntryAccess,
        publisher: Publisher,
        timeouts_s: Mapping[str, int],
        say: Callable[[list[PublishEffect]], None],
    ) -> None:
        self._registry = registry
        self._applier = applier
        self._publisher = publisher
        self._timeouts_s = timeouts_s
        self._publish = say
        self._due: list[SetTimeout] = []

    def __contains__(self, key: FlowKey) -> bool:
        """Return True if the flow has the ADOPTED flag."""
        record = self._registry.get(key)
        return record is not None and bool(record.flags & Flag.ADOPTED)

    def on_event(self, event: CtEvent, epoch: int) -> None:
        """Queue a new timeout for an adopted flow whose event was just published.

        Call `set_timeouts` afterwards.
        """
        if event.kind is EventKind.DESTROY:
            self._correct_successor(event.entry.key, epoch)
            return
        key = event.entry.key
        record = self._registry.get(key)
        tcp_state = -1 if record is None else record.tcp_state
        timeout_s = normal_timeout_s(event.entry, self._timeouts_s, tcp_state=tcp_state)
        self._due.append(SetTimeout(key, timeout_s))
        self._registry.set(key, Flag.ADOPTED)  # The key may belong to a new flow by now.

    def set_timeouts(self) -> None:
        """Write the queued timeouts to the kernel."""
        if self._due:
            self._applier.apply(self._due)
            self._due = []

    def _correct_successor(self, key: FlowKey, epoch: int) -> None:
        """Publish and correct a new flow that has reused the tuple of a destroyed one, if any.

        The pass may have given the new flow the timeout of the old flow's state.
        """
        entry = self._applier.look_up(key)
        if entry is None or not publishable(entry):
            return  # The packets that make it publishable set its timeout.
        self._publish(self._publisher.publish(entry, epoch, looked_up=True))
        self._registry.set(key, Flag.ADOPTED)
        self._due.append(SetTimeout(key, normal_timeout_s(entry, self._timeouts_s)))
