"""Fetches the flows of a gateway that has lost a group when a split healed (ADR 0024). Shell.

::

    loser                                             winner
      SnapshotRequest(offer) ----------------------->
      <----------------- SnapshotRefused(wants_offer)     repeated until the merge is over
      <------------------------ SnapshotRequest(merge)
      its flows, expectations and deletions -------->     `sync.groups.merge_rules`
      SnapshotRequest(offer) ----------------------->
      <------------------------------ any other reply     ends the offer

The loser changes none of its entries while its offer stands. The winner adopts its whole table
again, because its own TCP windows are stale wherever the loser has carried the packets. It does so
after the assured flows, which come first, and once more after the others.

A server runs one transfer for each node, so a merge takes turns with the follower's snapshots and
uses the same client. The assured flows of all offers go first: a merge that has reached its other
flows ends its transfer, and asks again after the waiting offers.
"""

from __future__ import annotations

from collections import Counter, deque
from collections.abc import Callable, Mapping

import msgspec

from hafw.base.flow import IPS_ASSURED
from sync.conntrack.applier import Applier
from sync.flows.registry import FlowRegistry
from sync.groups.follower import NO_PROGRESS_S
from sync.groups.merge_rules import DeletionLog, FlowMerge
from sync.groups.roles import RoleState
from sync.snapshots.client import SnapshotClient
from sync.snapshots.messages import SnapshotChunk, SnapshotEnd, SnapshotHead, SnapshotReply
from sync.wire.delta import Delta, DeltaError, Upsert
from sync.wire.delta_codec import decode_deltas

ATTEMPTS_MAX = 8
"""After this many transfers have stalled, the loser's flows are given up so that it can sync."""
DELTAS_PER_SLICE = 50


class MergeResult(msgspec.Struct, frozen=True):
    """The end of one merge, with the counts of `FlowMerge.outcomes`."""

    group: int
    rival_id: int
    is_complete: bool
    outcomes: Counter[str]


class ConnectionsMerged(msgspec.Struct, frozen=True):
    """The end of a merge's assured flows. The merge pauses while the group is adopted again."""

    group: int


class _Transfer(msgspec.Struct):
    """One attempt to fetch a rival's table."""

    progress_at: float
    repeats_connections: bool
    """True while the rival sends the assured flows that an earlier transfer has merged."""
    head: SnapshotHead | None = None
    chunks: int = 0
    deltas: deque[Delta] = msgspec.field(default_factory=deque)
    """What remains to be merged of the latest chunk."""


class _Offer(msgspec.Struct):
    """An offer that this node has accepted. `epoch` is the rival's last one."""

    group: int
    rival_id: int
    epoch: int
    merge: FlowMerge
    attempts: int = 0
    has_connections: bool = False
    """True once all assured flows are merged."""


class Merger:
    """Accepts the offers for the groups that this node holds, and merges one at a time."""

    def __init__(
        self,
        *,
        registry: FlowRegistry,
        roles: Mapping[int, RoleState],
        applier: Applier,
        deletions: DeletionLog,
        client: SnapshotClient,
        peer_ids: frozenset[int],
        is_adopted: Callable[[int], bool] = lambda _: True,
    ) -> None:
        self._is_adopted = is_adopted
        self._registry = registry
        self._roles = roles
        self._applier = applier
        self._deletions = deletions
        self._client = client
        self._peer_ids = peer_ids
        self._offers: dict[tuple[int, int], _Offer] = {}
        """The accepted offers by group and rival. The first one is being merged."""
        self._merged: dict[tuple[int, int], int] = {}
        """The epoch of the last offer that was dealt with, by group and rival."""
        self._in_step_at: dict[tuple[int, int], float] = {}
        self._transfer: _Transfer | None = None
        self.counters: Counter[str] = Counter()

    @property
    def has_job(self) -> bool:
        """Whether an accepted offer remains to be merged."""
        return bool(self._offers)

    @property
    def busy(self) -> bool:
        """Whether received flows are waiting, so that `work` should be called without delay."""
        if self._transfer is None or not self._transfer.deltas:
            return False
        # A pass could undo the merge's changes, because it recreates entries from an older dump.
        offer = next(iter(self._offers.values()))
        return not offer.has_connections or self._is_adopted(offer.group)

    def note_in_step(self, group: int, holder_id: int, in_step_at: float) -> None:
        """Record when this node last had all flows of a group's previous holder."""
        self._in_step_at[group, holder_id] = in_step_at

    def on_offer(self, group: int, rival_id: int, epoch: int) -> bool:
        """Accept a rival's offer, and return True while the rival must keep its flows."""
        key = group, rival_id
        is_valid = group in self._roles and rival_id in self._peer_ids
        if not is_valid or self._merged.get(key) == epoch:
            return False
        if self._roles[group].active and key not in self._offers:
            merge = FlowMerge(
                group,
                rival_id,
                registry=self._registry,
                deletions=self._deletions,
                look_up=self._applier.look_up,
                in_step_at=self._in_step_at.get(key),
            )
            self._offers[key] = _Offer(group, rival_id, epoch, merge)
        return True

    def work(self, *, now: float) -> MergeResult | ConnectionsMerged | None:
        """Do one bounded step of the first merge, and return its result when a part is over."""
        offer = next(iter(self._offers.values()))
        transfer = self._transfer
        if not self._roles[offer.group].active:
            self._drop(offer)  # The rival repeats its offer to the next holder.
        elif self._delays_connections(offer):
            self._requeue(offer)
        elif transfer is None:
            self._ask(offer, now)
        elif transfer.deltas:
            return self._merge_slice(offer, transfer, now) if self.busy else None
        elif (reply := self._client.receive()) is not None:
            return self._on_reply(offer, transfer, reply, now)
        elif now - transfer.progress_at > NO_PROGRESS_S:
            if offer.attempts >= ATTEMPTS_MAX:
                return self._finish(offer, is_complete=False)
            self._client.close()
            self._ask(offer, now)
        return None

    def _delays_connections(self, offer: _Offer) -> bool:
        """Return True if another offer's assured flows wait behind this offer's short flows."""
        if not offer.has_connections:
            return False
        return any(not other.has_connections for other in self._offers.values())

    def _requeue(self, offer: _Offer) -> None:
        """Move an offer to the end of the queue."""
        if self._transfer is not None:
            offer.attempts -= 1  # The transfer has not stalled, so the next one uses its link.
        self._drop(offer)
        self._offers[offer.group, offer.rival_id] = offer

    def _ask(self, offer: _Offer, now: float) -> None:
        """Request the rival's table over the next link."""
        self._transfer = _Transfer(now, repeats_connections=offer.has_connections)
        self._client.ask_for_merge(offer.rival_id, offer.group, attempt=offer.attempts)
        offer.attempts += 1

    def _on_reply(
        self, offer: _Offer, transfer: _Transfer, reply: SnapshotReply, now: float
    ) -> MergeResult | None:
        """Take one message of the rival. After a refusal or a bad chunk, the transfer stalls."""
        match reply:
            case SnapshotHead():
                transfer.head = reply
                transfer.progress_at = now
                offer.merge.established_s = reply.established_s
            case SnapshotChunk() if transfer.head is not None and reply.index == transfer.chunks:
                try:
                    deltas = decode_deltas(reply.deltas, header_epoch=transfer.head.epoch)
                except DeltaError as error:
                    self.counters[f"quarantined_{error.reason}"] += 1
                    return None
                transfer.deltas.extend(deltas)
                transfer.chunks += 1
                transfer.progress_at = now
                self._client.credit(transfer.chunks)
            case SnapshotEnd() if reply.chunks == transfer.chunks:
                return self._finish(offer, is_complete=True)
        return None

    def _merge_slice(
        self, offer: _Offer, transfer: _Transfer, now: float
    ) -> ConnectionsMerged | None:
        """Write a few of the received flows. Each is written right after its lookups."""
        result = None
        for _ in range(min(DELTAS_PER_SLICE, len(transfer.deltas))):
            delta = transfer.deltas[0]
            is_unassured = isinstance(delta, Upsert) and not delta.entry.status & IPS_ASSURED
            if is_unassured and not offer.has_connections:
                offer.has_connections = True
                result = ConnectionsMerged(offer.group)
                break
            transfer.deltas.popleft()
            # Expected flows come last even if they are assured, so they are not merged yet.
            if is_unassured or not isinstance(delta, Upsert) or delta.entry.master is not None:
                transfer.repeats_connections = False
            if not transfer.repeats_connections:
                self._applier.apply(offer.merge.on_delta(delta, now=now))
        if refused := self._applier.take_refused():
            offer.merge.outcomes["refused"] += len(refused)
        transfer.progress_at = now
        return result

    def _finish(self, offer: _Offer, *, is_complete: bool) -> MergeResult:
        """End a merge, which lets the rival fetch its snapshot."""
        self._drop(offer)
        self._merged[offer.group, offer.rival_id] = offer.epoch
        self.counters["merges_done" if is_complete else "merges_failed"] += 1
        for outcome, count in offer.merge.outcomes.items():
            self.counters[f"merge_{outcome}"] += count
        return MergeResult(offer.group, offer.rival_id, is_complete, offer.merge.outcomes)

    def _drop(self, offer: _Offer) -> None:
        """Forget an offer, and end its transfer."""
        del self._offers[offer.group, offer.rival_id]
        if self._transfer is not None:
            self._client.credit(self._transfer.chunks, done=True)
            self._client.close()
            self._transfer = None
