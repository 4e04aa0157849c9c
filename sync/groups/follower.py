"""The follower's side of hafw-syncd: applies deltas and snapshots to the kernel.

A group needs a snapshot whenever this kernel's entries are not known to match the holder's: the
holder or its session has changed since the last complete snapshot, datagrams were lost beyond
repair, entries are stale or unknown, or another program deleted replicas. One snapshot is fetched
at a time::

    idle --ask--> asked --head--> receiving --end--> sweeping --dump done--> idle (done)
      ^                                                                        |
      +---- refused, no progress for 3 s, stream broken, role changed ---------+ (retry later,
                                                                            over the next link)

A follower that was in sync with the previous holder needs no snapshot from the next one, provided
that it has missed nothing of that node's stream since. The new holder publishes each flow once,
and its first digest shows what differs. The first snapshot into an empty table needs no sweep.
While a group has no holder, such a table is filled from the other peers (`sync.groups.rescue`).
After a split, the holder first merges this node's flows (`sync.groups.merger`).

After a failure, requests back off exponentially and use the next link. A request that the server
refused is repeated soon. Requests are rarer while the local conntrack table is full, and after the
kernel has refused replicas.
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Callable
from enum import Enum
from functools import partial
from typing import TYPE_CHECKING

import msgspec

from sync.conntrack.applier import Applier
from sync.conntrack.dumper import Dumper
from sync.flows.registry import Flag, FlowRegistry
from sync.groups.delta_processor import DeltaProcessor, StoppedAtNewerEpoch
from sync.groups.repair import ReplicaReconciler
from sync.groups.replica import Compared, Hole, ReplicaGroup, ReplicaTable, Superseded
from sync.groups.rescue import ANSWER_S, RescuePlan
from sync.groups.roles import RoleState
from sync.groups.synced import SILENT_S
from sync.peers.acks import ReceiveDelays
from sync.peers.inbox import Incoming, ReceivedDeltas
from sync.peers.incoming_stream import SessionAccepted, StreamBroken, StreamReceiver
from sync.snapshots.client import SnapshotClient
from sync.snapshots.messages import (
    SnapshotChunk,
    SnapshotEnd,
    SnapshotHead,
    SnapshotRefused,
    SnapshotReply,
)
from sync.wire.delta import Delta, DeltaError

if TYPE_CHECKING:
    from sync.native._codec import Receiver


class SnapshotSource(msgspec.Struct, frozen=True):
    """The holder and session that a complete snapshot came from, and its starting stream
    position.
    """

    holder_id: int
    session: int
    seq: int


class SnapshotPhase(Enum):
    """The stage that a snapshot transfer has reached."""

    IDLE = "idle"
    ASKED = "asked"
    RECEIVING = "receiving"
    SWEEPING = "sweeping"


RESUMES_MAX = 8
"""The limit on resumptions without a chunk. One per `NO_PROGRESS_S` keeps the server's job
alive.
"""


class SnapshotFetch(msgspec.Struct):
    """The follower's state of the snapshot that is being transferred."""

    group: int
    holder_id: int
    session: int
    phase: SnapshotPhase
    progress_at: float
    head: SnapshotHead | None = None
    began_at: float = 0.0
    chunks: int = 0
    entries: int = 0
    resumed: int = 0
    """The number of attempts to resume since the last chunk arrived."""
    sweep: Dumper | None = None
    buckets: frozenset[int] | None = None
    """The buckets being repaired, or None for a full snapshot."""
    end_seq: int = 0
    """The holder's stream position when it had sent the last chunk."""
    incomplete: bool = False
    """True if a replica went missing during the transfer, so that another snapshot is needed."""
    is_rescue: bool = False
    """True if the group has no holder, and `holder_id` is a peer that may have its replicas."""

    def has_stalled(self, *, now: float) -> bool:
        """Return True if the transfer has made no progress for too long."""
        is_urgent = self.is_rescue and self.phase is SnapshotPhase.ASKED
        return now - self.progress_at > (ANSWER_S if is_urgent else NO_PROGRESS_S)

    def left_s(self, *, now: float) -> float:
        """Estimate the seconds until a full snapshot is complete. Return 0 if that is unknown."""
        if self.head is None or self.buckets is not None or not self.entries:
            return 0.0
        return max(self.head.flows / self.entries - 1, 0.0) * (now - self.began_at)

    def may_resume(self) -> bool:
        """Count an attempt to resume the transfer, and return True if it is allowed.

        A transfer can be resumed only after a chunk has arrived.
        """
        self.resumed += 1
        return (
            self.phase is SnapshotPhase.RECEIVING
            and self.chunks > 0
            and self.resumed <= RESUMES_MAX
        )


RETRY_S = 0.1
RETRY_S_MAX = 2.0
TABLE_FULL_RETRY_S = 5.0
TABLE_FULL_ERRNOS = frozenset({errno.ENOMEM, errno.ENFILE, errno.ENOSPC, errno.ENOBUFS})
"""ctnetlink returns ENOMEM when nf_conntrack_alloc finds the table full."""
DROPPED_RETRY_S = 5.0
"""The pause between snapshots that are needed because the kernel refused replicas."""


class SnapshotRetries:
    """The back-off state that decides when, and over which link, a snapshot is requested again."""

    def __init__(self) -> None:
        self.table_full_until: dict[int, float] = {}
        self.unanswered: Counter[int] = Counter()
        """For each holder, the number of consecutive requests that got no reply."""
        self.links: Counter[int] = Counter()
        """For each holder, the index of the link to use. It advances when a link fails."""
        self._attempts: Counter[int] = Counter()
        self._retry_at: dict[int, float] = {}
        self._dropped: set[int] = set()
        """The groups of which the kernel has refused replicas since the last request."""
        self._dropped_retry_at: dict[int, float] = {}

    def may_ask(self, group: int, *, now: float) -> bool:
        """Return True if no back-off forbids requesting a snapshot of the group now."""
        until = max(self._retry_at.get(group, 0.0), self.table_full_until.get(group, 0.0))
        if group in self._dropped:
            until = max(until, self._dropped_retry_at.get(group, 0.0))
        return now >= until

    def asked(self, group: int, *, now: float) -> None:
        """Record that a snapshot of the group was requested."""
        if group in self._dropped:
            self._dropped.discard(group)
            self._dropped_retry_at[group] = now + DROPPED_RETRY_S
        self.table_full_until.pop(group, None)

    def answered(self, holder_id: int) -> None:
        """Record that the holder has replied, which resets its count of unanswered requests."""
        self.unanswered[holder_id] = 0

    def done(self, group: int) -> None:
        """Reset the group's back-off after a complete snapshot."""
        self._attempts[group] = 0

    def refused_by_server(self, group: int, *, now: float) -> None:
        """Schedule an early retry after the server refused a request."""
        self._retry_at[group] = now + RETRY_S

    def failed(self, group: int, *, now: float) -> None:
        """Schedule a retry after a failed transfer, with exponential back-off."""
        self._attempts[group] += 1
        wait = RETRY_S * (1 << min(self._attempts[group], 5))
        self._retry_at[group] = now + min(wait, RETRY_S_MAX)

    def no_progress(self, holder_id: int, *, unanswered: bool) -> None:
        """Switch to the next link after a transfer stalled, and count the request if
        unanswered.
        """
        self.links[holder_id] += 1
        self.unanswered[holder_id] += unanswered

    def table_full(self, group: int, *, now: float) -> None:
        """Suspend the group's requests for a while, because the conntrack table is full."""
        self.table_full_until[group] = now + TABLE_FULL_RETRY_S

    def replicas_refused(self, group: int) -> None:
        """Record that the kernel refused replicas of the group, which slows its requests."""
        self._dropped.add(group)

    def other_holder(self, group: int) -> None:
        """Clear the group's back-off, because the group has a new holder."""
        self._retry_at.pop(group, None)
        self._dropped.discard(group)

    def held(self, group: int) -> None:
        """Clear the group's table-full pause, because this node now holds the group."""
        self.table_full_until.pop(group, None)


NO_PROGRESS_S = 3.0


class Follower:
    """Keeps replicas of the groups that other nodes hold, from their deltas and snapshots."""

    def __init__(
        self,
        *,
        registry: FlowRegistry,
        groups: dict[int, ReplicaGroup],
        roles: dict[int, RoleState],
        applier: Applier,
        stream: StreamReceiver,
        client: SnapshotClient,
        start_sweep: Callable[[int], Dumper],
        clock_ns: Callable[[], int],
        receiver: Receiver | None = None,
        end_offer: Callable[[int], None] = lambda _: None,
    ) -> None:
        """`start_sweep` starts a dump whose chunks suit `DeltaProcessor.sweep`."""
        self._registry = registry
        self._groups = groups
        self._roles = roles
        self._applier = applier
        self._stream = stream
        self._client = client
        self._start_sweep = start_sweep
        self._clock_ns = clock_ns
        self._end_offer = end_offer
        self.table = ReplicaTable(registry, groups)
        self.processor = DeltaProcessor(self.table, applier, receiver)
        self.reconciler = ReplicaReconciler(
            registry, roles, applier, start_dump=start_sweep,
            delete_unknown_raw=partial(self.processor.sweep_raw, passing=True),
            is_whole=lambda group: group in self.sources,
        )  # fmt: skip
        self.sources: dict[int, SnapshotSource] = {}
        """For each group, the source of its last complete snapshot, while that is still valid."""
        self._unbroken: dict[int, set[int]] = {}
        """For each group, the senders of which nothing was missed since the group's last
        digest.
        """
        self.delays = ReceiveDelays()
        self.refusals: dict[int, str] = {}
        """For each group, the errno name with which the kernel has refused replicas since the last
        full snapshot. A full table is not listed here.
        """
        self._fetch: SnapshotFetch | None = None
        self._rescues: dict[int, RescuePlan] = {}
        """The groups that were empty at the start, until they are held or have a snapshot."""
        self.retries = SnapshotRetries()
        self.counters: Counter[str] = Counter()

    # -- the stream

    def on_incoming(self, item: Incoming, *, now: float) -> StoppedAtNewerEpoch | None:
        """Process one item of a peer's stream, collecting kernel operations for `flush`.

        Return where processing stopped if a delta has an epoch newer than `ReplicaGroup.epoch`.
        """
        match item:
            case ReceivedDeltas():
                stopped = self.processor.live(item, lambda delta: self._on_delta(delta, item, now))
                self.count_deltas()
                if stopped is not None:
                    return stopped
                self.delays.arrived(item.sender_id, item.delay_from_ns)
            case SessionAccepted(sender_id):
                self._forget_snapshots_from(sender_id, now)
            case StreamBroken(sender_id):
                self.counters["stream_broken"] += 1
                self._forget_snapshots_from(sender_id, now)
        return None

    def count_deltas(self) -> None:
        """Add the stream deltas handled since the last call, in Python or natively, to the
        counter.
        """
        self.counters["deltas_received"] += self.processor.take_count()

    def flush(self, *, now: float) -> None:
        """Write the collected operations to the kernel, and handle the replicas it refuses.

        Afterwards, everything that the stream has delivered is applied.
        """
        if self.processor.flush():
            for key, code in self._applier.take_refused().items():
                self.reconciler.blank.clear()
                record = self._registry.get(key)
                if record is not None and not self._groups[record.group].active:
                    self.counters["replicas_refused"] += 1
                    if code == errno.EEXIST and record.group in self.sources:
                        # Another flow has one of its tuples for now. The next digest retries.
                        self.reconciler.watches[record.group].note_missing()
                    elif code in TABLE_FULL_ERRNOS:
                        self.retries.table_full(record.group, now=now)
                        self.sources.pop(record.group, None)
                    else:
                        self.refusals[record.group] = errno.errorcode.get(code, str(code))
                        self._replica_refused(record.group)
                    self.table.forget(key)
        self.delays.applied(self._clock_ns(), now=now)

    def _on_delta(self, delta: Delta, item: ReceivedDeltas, now: float) -> Superseded | None:
        """Handle one stream delta in Python. Return `Superseded` if it has a newer epoch."""
        for effect in self.table.on_delta(delta, item.sender_id):
            match effect:
                case Superseded():
                    return effect
                case Hole(group):
                    source = self.sources.get(group)
                    self._unbroken.pop(group, None)
                    if source is not None and item.seq > source.seq:
                        del self.sources[group]
                case Compared(group):
                    self._switch_holder(group, item, now)
                    self._on_compared(effect, item.seq, now)
                case _:
                    self.processor.ask(effect)
        return None

    def _switch_holder(self, group: int, digest: ReceivedDeltas, now: float) -> None:
        """On a new holder's digest, accept it as the group's source without a snapshot, if
        safe.
        """
        source = self.sources.get(group)
        holder_id = digest.sender_id
        sessions = {sender_id: session for sender_id, session, *_ in self._stream.standings()}
        if source is not None and source.holder_id != holder_id:
            fetch = self._fetch if self._fetch and self._fetch.group == group else None
            missed = holder_id not in self._unbroken.pop(group, ())
            if (
                missed
                or self._is_stale(group)
                or (fetch and fetch.phase is not SnapshotPhase.ASKED)
            ):
                return
            if fetch is not None:
                self._client.credit(0, done=True)
                self._abort("not_needed", now, next_link=False)
            self.sources[group] = SnapshotSource(holder_id, sessions[holder_id], digest.seq)
            self.reconciler.watches[group].begin_anew(seq=digest.seq - 1)
            self.counters["snapshots_spared"] += 1
        self._unbroken[group] = set(sessions)

    def _is_stale(self, group: int) -> bool:
        """Return True if this kernel has, or may have, stale entries of the group."""
        return self._groups[group].suspect or self._registry.count_flag(group, Flag.STALE) > 0

    def _on_compared(self, result: Compared, seq: int, now: float) -> None:
        """Record a digest comparison, and require a full snapshot if repairs keep failing."""
        if result.group not in self.sources:
            return
        watch = self.reconciler.watches[result.group]
        hopeless = watch.hopeless
        watch.compared(result.first, result.count, set(result.wrong), seq=seq, now=now)
        if watch.hopeless and not hopeless:
            del self.sources[result.group]  # The DigestWatch has counted this.

    def _forget_snapshots_from(self, sender_id: int, now: float) -> None:
        """Invalidate the snapshots from a sender whose stream has restarted or broken."""
        for senders in self._unbroken.values():
            senders.discard(sender_id)
        for group in [g for g, source in self.sources.items() if source.holder_id == sender_id]:
            del self.sources[group]
        if self._fetch is not None and self._fetch.holder_id == sender_id:
            self._abort("stream_changed", now)

    def _replica_refused(self, group: int) -> None:
        """Require another snapshot, with back-off, because the kernel refused a replica."""
        self.sources.pop(group, None)
        self.retries.replicas_refused(group)
        if self._fetch is not None and self._fetch.group == group:
            self._fetch.incomplete = True  # The snapshot may have passed that flow already.

    # -- roles

    def on_found_empty(self, group: int) -> None:
        """Record that the kernel has no entries of a group at the start, as after a boot."""
        self.reconciler.blank.add(group)
        self._rescues[group] = RescuePlan()

    def last_in_step(self, group: int) -> tuple[int, float] | None:
        """Return the group's last holder and when it was heard, if all its flows are here."""
        source = self.sources.get(group)
        watch = self.reconciler.watches[group]
        if source is None or watch.missing or watch.open_buckets:
            return None
        view = self._stream.view(source.holder_id)
        if view is None or view.applied_seq < view.high_water:
            return None
        return source.holder_id, view.heard_at

    def on_held(self, group: int, *, now: float) -> None:
        """Stop following a group, because this node now holds it."""
        if self._fetch is not None and self._fetch.group == group:
            self._abort("held_here", now)
        self.reconciler.stop(group)
        self.sources.pop(group, None)
        self.reconciler.blank.discard(group)
        self._rescues.pop(group, None)
        self.retries.held(group)
        self.refusals.pop(group, None)

    def on_stale(self, group: int, *, now: float) -> int:
        """Mark all flows of a group as stale, and return their number."""
        if self._fetch is not None and self._fetch.group == group:
            self._abort("became_stale", now)
        self.reconciler.stop(group)
        self.sources.pop(group, None)
        count = self.table.mark_stale(group)
        self.counters["entries_gone_stale"] += count
        return count

    def on_follow(self, group: int, holder_id: int, *, now: float) -> None:
        """Follow a group's new holder: abort a snapshot from another node, and reset the
        back-off.
        """
        fetch = self._fetch
        if fetch and fetch.group == group and (fetch.holder_id != holder_id or fetch.is_rescue):
            self._abort("other_holder", now)
        self.retries.other_holder(group)
        if group in self._rescues:
            self._rescues[group] = RescuePlan()

    def force_snapshot(self, group: int, *, now: float) -> None:
        """Force a full snapshot of a group that another node holds, at the operator's request."""
        if self._fetch is not None and self._fetch.group == group:
            self._abort("by_hand", now, next_link=False)
        self.sources.pop(group, None)

    # -- snapshots

    @property
    def busy(self) -> bool:
        """Whether a sweep has results waiting, so that `work` should be called without delay."""
        sweep = None if self._fetch is None else self._fetch.sweep
        return self.reconciler.busy or (sweep is not None and (sweep.ready or sweep.done))

    @property
    def is_fetching(self) -> bool:
        """Whether a snapshot is under way, so that the client is in use."""
        return self._fetch is not None

    def left_s(self, group: int, *, now: float) -> float:
        """Estimate the seconds until the group's snapshot is complete, or return 0."""
        fetch = self._fetch
        receiving = fetch is not None and (fetch.group, fetch.phase) == (
            group,
            SnapshotPhase.RECEIVING,
        )
        return fetch.left_s(now=now) if fetch and receiving else 0.0

    def wants_snapshot(self, group: int) -> bool:
        """Return True if the group needs a full snapshot and has a holder that can be asked."""
        state = self._roles[group]
        holder_id = state.holder_id
        session = self._stream.accepted_session(holder_id) if holder_id else None
        if state.active or session is None:
            return False
        source = self.sources.get(group)
        return (
            source is None
            or (source.holder_id, source.session) != (holder_id, session)
            or self._is_stale(group)
        )

    def work(self, *, now: float) -> None:
        """Do one bounded step: handle a snapshot reply, sweep a chunk, or send the next
        request.
        """
        self.reconciler.work(now=now)
        fetch = self._fetch
        if fetch is None:
            # An unread reply to an abandoned request would keep the main loop from sleeping.
            if self._client.receive() is not None:
                self.counters["snapshot_replies_late"] += 1
            self._request_next(now)
            if self._fetch is None:
                self._request_rescue(now)
            return
        if fetch.is_rescue and (holder_id := self._roles[fetch.group].holder_id):
            self.on_follow(fetch.group, holder_id, now=now)
        elif fetch.phase is SnapshotPhase.SWEEPING:
            self._sweep(fetch, now)
        else:
            message = self._client.receive()
            if message is not None:
                self._on_reply(fetch, message, now)
        if self._fetch is fetch and fetch.has_stalled(now=now):
            self._on_stall(fetch, now)

    def _on_stall(self, fetch: SnapshotFetch, now: float) -> None:
        """Handle a stalled transfer: resume it over the next link, or abort it and retry later."""
        holder_id = fetch.holder_id
        group = fetch.group
        if not fetch.is_rescue and fetch.may_resume():  # Other groups must not wait for a rescue.
            self.retries.links[holder_id] += 1
            link = self.retries.links[holder_id]
            fetch.progress_at = now
            if self._client.go_on(holder_id, group, attempt=link, have=fetch.chunks):
                return
        self._abort("no_progress", now)

    def close(self) -> None:
        """Cancel the follower's running dumps of the conntrack table."""
        self.reconciler.close()
        if self._fetch is not None and self._fetch.sweep is not None:
            self._fetch.sweep.cancel()
        self._client.close()

    def _request_next(self, now: float) -> None:
        """Request a full snapshot or a bucket repair for the first group that needs one."""
        for group in sorted(self._groups):
            whole = self.wants_snapshot(group)
            watch = self.reconciler.watches[group]
            buckets = None if whole else self._to_repair(group)
            if not (whole or buckets) or not self.retries.may_ask(group, now=now):
                continue
            state = self._roles[group]
            if state.offers and state.is_gate_open:
                continue  # The split is not over, and this node may yet keep the group.
            holder_id = state.holder_id
            session = self._stream.accepted_session(holder_id)
            assert session is not None
            self.retries.asked(group, now=now)
            if buckets is None:
                if self.reconciler.owes_a_sweep(group):  # The snapshot's own sweep replaces it.
                    self._unbroken.pop(group, None)
                self.reconciler.stop(group)
            else:
                watch.repair_begins()
            self.table.await_snapshot(group, buckets)
            self._fetch = SnapshotFetch(
                group, holder_id, session, SnapshotPhase.ASKED, now, buckets=buckets
            )
            if not self._client.ask(
                holder_id, group, attempt=self.retries.links[holder_id], buckets=buckets,
                failures=watch.failures, offer=state.own_epoch if state.offers else 0,
            ):  # fmt: skip
                self._abort("no_socket", now)
            return

    def _request_rescue(self, now: float) -> None:
        """Ask a peer for its replicas of a group that has no holder and was empty here."""
        for group in sorted(self._rescues):
            state = self._roles[group]
            if not state.known or state.holder_id or not self.retries.may_ask(group, now=now):
                continue
            sessions = {
                peer_id: session
                for peer_id, session, *_ in self._stream.standings()
                if (view := self._stream.view(peer_id)) and now - view.heard_at <= SILENT_S
            }
            request = self._rescues[group].next_request(sessions, now=now)
            if request is None:
                continue
            peer_id, kind = request
            self.table.await_snapshot(group)
            self._fetch = SnapshotFetch(
                group, peer_id, sessions[peer_id], SnapshotPhase.ASKED, now, is_rescue=True
            )
            if not self._client.ask_for_rescue(
                peer_id, group, kind, attempt=self.retries.links[peer_id]
            ):
                self._abort("no_socket", now)
            return

    def _end_rescue(self, fetch: SnapshotFetch, *, was_served: bool) -> None:
        """Keep what a peer has sent. Nothing is swept, because that peer may lack flows too."""
        self._client.credit(fetch.chunks, done=True)
        self._client.close()
        self.table.abort_snapshot(fetch.group)
        self._rescues[fetch.group].on_answer(fetch.holder_id, was_served=was_served)
        self.retries.done(fetch.group)
        self._fetch = None

    def _to_repair(self, group: int) -> frozenset[int]:
        """Return the buckets of a group that differ from its holder's and should be fetched."""
        source = self.sources.get(group)
        state = self._roles[group]
        if source is None or state.active or source.holder_id != state.holder_id:
            return frozenset()
        return self.reconciler.watches[group].to_repair

    def _on_reply(self, fetch: SnapshotFetch, message: SnapshotReply, now: float) -> None:
        """Advance the snapshot transfer by one message from the server."""
        fetch.progress_at = now
        self.retries.answered(fetch.holder_id)
        match message:
            case SnapshotRefused(wants_offer=True):
                self._abort("offered", now, next_link=False)
            case _ if self._roles[fetch.group].offers:
                # A snapshot needs the deltas since its request, and these were rejected.
                self._end_offer(fetch.group)
                self._client.credit(0, done=True)
                self._abort("offered", now, next_link=False)
            case SnapshotRefused() | SnapshotEnd() if fetch.is_rescue:
                self._end_rescue(fetch, was_served=isinstance(message, SnapshotEnd))
            case SnapshotRefused():
                self._abort("refused", now, next_link=False)
            case SnapshotHead():
                known = self._groups[fetch.group].epoch
                if (message.node_id, message.session) != (fetch.holder_id, fetch.session):
                    self._abort("other_session", now)
                elif message.epoch < known and not fetch.is_rescue:
                    self._abort("older_epoch", now)
                else:
                    self.table.begin_snapshot(fetch.group, message.flows)
                    fetch.head = message
                    fetch.phase = SnapshotPhase.RECEIVING
                    fetch.began_at = now
            case SnapshotChunk():
                self._on_chunk(fetch, message, now)
            case SnapshotEnd():
                if fetch.head is None or message.chunks != fetch.chunks:
                    self._abort("chunks_missing", now)
                    return
                self.flush(now=now)
                self._applier.apply(self.table.end_snapshot(fetch.group))
                fetch.end_seq = message.seq
                self._client.credit(fetch.chunks, done=True)
                self._client.close()
                unseen = self._registry.count_flag(fetch.group, Flag.UNSEEN)
                if fetch.group in self.reconciler.blank and not unseen:
                    self.counters["sweeps_spared"] += 1
                    self._complete(fetch, fetch.head)
                else:
                    fetch.sweep = self._start_sweep(fetch.group)
                    fetch.phase = SnapshotPhase.SWEEPING

    def _on_chunk(self, fetch: SnapshotFetch, chunk: SnapshotChunk, now: float) -> None:
        """Apply one chunk of a snapshot, and grant the server credit for more."""
        if fetch.head is None or chunk.index != fetch.chunks:
            self._abort("chunk_out_of_turn", now)
            return
        try:
            deltas = self.processor.read(chunk.deltas, fetch.head.epoch)
        except DeltaError as error:
            self.counters[f"quarantined_{error.reason}"] += 1
            self._abort("chunk_undecodable", now)
            return
        self.processor.snapshot(deltas, fetch.head.epoch, fetch.group)
        entries = self.processor.take_count()
        self.counters["rescued_entries" if fetch.is_rescue else "snapshot_entries"] += entries
        self._groups[fetch.group].rescued |= fetch.is_rescue and entries > 0
        fetch.entries += entries
        self.flush(now=now)
        fetch.chunks += 1
        fetch.resumed = 0
        self._client.credit(fetch.chunks)

    def _sweep(self, fetch: SnapshotFetch, now: float) -> None:
        """Delete the group's kernel entries that the holder does not have, one dump chunk per
        call.
        """
        assert fetch.sweep is not None
        assert fetch.head is not None
        chunk = fetch.sweep.take_any()
        if chunk is not None:
            fetch.progress_at = now
            self.flush(now=now)
            self.counters["orphans_deleted"] += self.processor.sweep(chunk, fetch.group)
        elif fetch.sweep.done:
            if fetch.sweep.error is not None:
                self._abort("sweep_failed", now)
                return
            found = fetch.sweep.expectations
            self.flush(now=now)
            self._applier.apply(self.table.expected_orphans(found, fetch.group))
            self._complete(fetch, fetch.head)

    def _complete(self, fetch: SnapshotFetch, head: SnapshotHead) -> None:
        """Finish a snapshot or repair, and record its source if it is complete."""
        if self._groups[fetch.group].dead_unknown:
            self.counters["snapshot_too_many_deaths"] += 1
            fetch.incomplete = True
        self.table.snapshot_swept(fetch.group)
        self.reconciler.blank.discard(fetch.group)
        self._rescues.pop(fetch.group, None)
        watch = self.reconciler.watches[fetch.group]
        group = fetch.group
        if fetch.buckets is not None:
            watch.repair_ends(fetch.buckets, self._groups[group].repaired, seq=fetch.end_seq)
            self.counters["repairs_done"] += 1
        else:
            watch.begin_anew(seq=fetch.end_seq)
            if group not in self.retries.table_full_until and not fetch.incomplete:
                self.sources[group] = SnapshotSource(fetch.holder_id, fetch.session, head.seq)
                self.refusals.pop(group, None)
            self.counters["snapshots_done"] += 1
        self.retries.done(group)
        self._fetch = None

    def _abort(self, reason: str, now: float, *, next_link: bool = True) -> None:
        """Abandon the current snapshot transfer and schedule a retry."""
        fetch = self._fetch
        assert fetch is not None
        if fetch.sweep is not None:
            fetch.sweep.cancel()
        if next_link:
            self._client.close()
        self.table.abort_snapshot(fetch.group)
        self.reconciler.watches[fetch.group].repair_failed()
        self._fetch = None
        self.counters[f"snapshot_aborted_{reason}"] += 1
        if next_link:
            self.retries.failed(fetch.group, now=now)
        else:
            self.retries.refused_by_server(fetch.group, now=now)
        if reason == "no_progress":
            asked = fetch.phase is SnapshotPhase.ASKED
            self.retries.no_progress(fetch.holder_id, unanswered=asked)
