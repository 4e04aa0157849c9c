"""Turns conntrack events and dumps into the deltas that the holder publishes. Pure.

An event is published if its entry belongs to a group that this node holds, and hafw-syncd did not
cause it. The owner bits of the mark are ignored: after a takeover they name the previous node
until adoption rewrites them. TCP and SCTP are published only once ASSURED, because a replica in
SYN_SENT would drop the client's packets forever, and so that a SYN flood is not replicated. Other
protocols are published at once. A DESTROY is sent only for a flow that was published.

A flow gets a random incarnation when it is first published. Its version is (epoch, 0), with the
group's epoch at the time the event was read. A flow that was published under an older epoch moves
to the new one with its next delta; this is how the peers see adoption.

If an event lacks something that the peers need, the entry is looked up first. That can be the TCP
or SCTP state, the master of an expected flow, the sequence adjustment, or the labels on a node
that sets any. Expectations are published with their master's incarnation and version.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping
from dataclasses import replace
from typing import Protocol

import msgspec

from hafw.base.flow import (
    IPPROTO_SCTP,
    IPPROTO_TCP,
    IPS_ASSURED,
    IPS_EXPECTED,
    IPS_SEQ_ADJUST,
    TCP_OVER,
    TCP_STATES,
    USER_MARK_MASK,
    Expectation,
    FlowEntry,
    FlowKey,
    mark_group,
)
from sync.conntrack.replies import CtEvent, EventKind
from sync.flows.registry import PUBLISHED_STATUS, FlowRegistry, Record, Rich, rich_of
from sync.wire.delta import Delta, Destroy, ExpectDestroy, ExpectUpsert, Upsert, Version


class RandomBits(Protocol):
    """A source of random incarnations, such as `random.SystemRandom`."""

    def getrandbits(self, bits: int, /) -> int:
        """Return a random integer of the given number of bits, as `random.Random` does."""


class LookUp(msgspec.Struct, frozen=True):
    """Effect: an event lacks data that its delta needs, so look the entry up and `publish` it."""

    key: FlowKey
    epoch: int


PublishEffect = Delta | LookUp
_FROM_ASSURED_ON = frozenset({IPPROTO_TCP, IPPROTO_SCTP})
_OPEN = TCP_STATES.index("ESTABLISHED")


def publishable(entry: FlowEntry) -> bool:
    """Return True if the flow should be replicated yet. TCP and SCTP must first be ASSURED."""
    return bool(entry.status & IPS_ASSURED) or entry.key.orig.proto not in _FROM_ASSURED_ON


def _lacks_state(entry: FlowEntry) -> bool:
    """Return True if a TCP or SCTP entry lacks its protocol state."""
    proto = entry.key.orig.proto
    return (proto == IPPROTO_TCP and entry.tcp is None) or (
        proto == IPPROTO_SCTP and entry.sctp is None
    )


def with_known(entry: FlowEntry, known: Rich) -> FlowEntry:
    """Return the entry with its missing attributes (helper, labels, ...) filled in from `known`.

    An event carries these attributes only when they change, and never the master or the sequence
    adjustment.
    """
    return replace(
        entry,
        helper=entry.helper if entry.helper is not None else known.helper,
        seqadj=entry.seqadj if entry.seqadj is not None else known.seqadj,
        master=entry.master if entry.master is not None else known.master,
        labels=entry.labels if entry.labels is not None else known.labels,
        sctp=entry.sctp if entry.sctp is not None else known.sctp,
        synproxy=entry.synproxy if entry.synproxy is not None else known.synproxy,
    )


def _lacks_seqadj(entry: FlowEntry) -> bool:
    """Return True if the flow has a sequence adjustment that this entry does not include."""
    return bool(entry.status & IPS_SEQ_ADJUST) and entry.seqadj is None


def _is_unchanged(entry: FlowEntry, record: Record) -> bool:
    """Return True if no replicated attribute has changed since the flow was last published."""
    return (
        entry.status & PUBLISHED_STATUS == record.status
        and (entry.tcp is None or entry.tcp.state == record.tcp_state)
        and entry.mark & USER_MARK_MASK == record.user_mark
        and rich_of(entry) == record.rich
    )


def is_new_incarnation(entry: FlowEntry, record: Record) -> bool:
    """Return True if the entry is a new connection with the same tuples and NAT as the record.

    This is a TCP flow that had closed and is open again. Either a SYN created a new entry, whose
    NEW event is filtered out (`sync.conntrack.event_filter`), and the old one's DESTROY was lost;
    or the SYN reopened the old entry. It is also an SCTP association with other verification tags.
    See `hafw.policy.compiler.event_masks` for both.
    """
    if entry.tcp is not None:
        return entry.tcp.state <= _OPEN and record.tcp_state in TCP_OVER
    old = record.rich.sctp
    new = entry.sctp
    return (
        old is not None
        and new is not None
        and (old.vtag_orig, old.vtag_reply) != (new.vtag_orig, new.vtag_reply)
    )


class Publisher:
    """Decides which deltas to send for the holder's events and entries, and updates the
    registry.
    """

    def __init__(self, registry: FlowRegistry, rng: RandomBits) -> None:
        self._registry = registry
        self._rng = rng
        self.labelled = False
        """True if this node sets conntrack labels. Only the event of a change carries them, so
        each flow is then looked up before it is first published.
        """
        self.counters: Counter[str] = Counter()

    def on_event(self, event: CtEvent, held: Mapping[int, int]) -> list[PublishEffect]:
        """Return the deltas or lookups for one conntrack event.

        `held` has the epoch of each group that this node holds when it reads the event. The caller
        must already have removed the events that hafw-syncd caused, by their port id.
        """
        entry = event.entry
        epoch = held.get(mark_group(entry.mark))
        if epoch is None:
            return []
        match event.kind:
            case EventKind.DESTROY:
                return self.destroyed(entry.key, epoch)
            case EventKind.NEW:
                # The kernel has created a new entry, so any earlier flow with this tuple is gone,
                # even if its DESTROY was lost.
                return [*self.destroyed(entry.key, epoch), *self.publish(entry, epoch)]
            case EventKind.UPDATE:
                return self.publish(entry, epoch)

    def publish(
        self,
        entry: FlowEntry,
        epoch: int,
        *,
        refresh: bool = False,
        looked_up: bool = False,
    ) -> list[PublishEffect]:
        """Return the delta, if any, that brings the peers' view of `entry` up to date.

        With `refresh`, a delta is returned even if nothing has changed. `looked_up` means that the
        entry is complete, as a GET or a dump returns it.
        """
        if entry.labels is not None and not any(entry.labels):
            entry = replace(entry, labels=None)  # Only events report all-zero labels.
        record = self._registry.get(entry.key)
        if record is None:
            return self._publish_new(entry, epoch, looked_up=looked_up)
        if entry.key.orig.proto == IPPROTO_SCTP and entry.sctp is None and not looked_up:
            self.counters["lookups"] += 1
            return [
                LookUp(entry.key, epoch)
            ]  # The tags are needed (`hafw.policy.compiler.event_masks`).
        reported = entry
        if record.is_rich:
            entry = with_known(entry, record.rich)
        stored = self._registry.hashes.contribution(entry, record.incarnation)
        if stored != record.contribution or is_new_incarnation(entry, record):
            # The tuple was reused while events were lost, so this is a new incarnation.
            self.counters["reused_unheard"] += 1
            entry = replace(reported, helper=entry.helper)
            gone = self.destroyed(entry.key, epoch)
            return [*gone, *self._publish_new(entry, epoch, looked_up=looked_up)]
        current = record.version.epoch == epoch
        lacking = _lacks_seqadj(entry)
        if current and not refresh and not lacking and _is_unchanged(entry, record):
            return []
        if not looked_up and (lacking or _lacks_state(entry)):
            self.counters["lookups"] += 1
            return [LookUp(entry.key, epoch)]
        version = record.version if current else Version(epoch, 0)
        self._registry.put(entry, record.incarnation, version, record.contribution)
        self.counters["updates"] += 1
        return [Upsert(entry, record.incarnation, version, refresh and current)]

    def destroyed(self, key: FlowKey, epoch: int) -> list[PublishEffect]:
        """Remove a destroyed flow from the registry, and return its Destroy delta if it was
        published.
        """
        record = self._registry.remove(key)
        if record is None:
            return []
        self.counters["destroys"] += 1
        return [
            Destroy(
                key, record.incarnation, self._version_under(record, epoch), record.contribution
            )
        ]

    def expected(
        self, expectation: Expectation, epoch: int, *, refresh: bool = False
    ) -> list[PublishEffect]:
        """Return the delta, if any, for a new or changed expectation whose master is published."""
        record = self._registry.get(expectation.master)
        if record is None or expectation.master.orig.family != expectation.expected.family:
            self.counters["expectations_unsayable"] += 1
            return []
        known = self._registry.expectations.get(expectation.key)
        news = known is None or replace(known, timeout_s=expectation.timeout_s) != expectation
        if not (news or refresh) or not self._registry.expectations.put(expectation):
            return []
        self.counters["expectations"] += 1
        version = self._version_under(record, epoch)
        return [ExpectUpsert(expectation, record.incarnation, version, refresh and not news)]

    def unexpected(self, key: FlowKey, epoch: int) -> list[PublishEffect]:
        """Return the delta, if any, for an expectation that was removed while its master
        remains.
        """
        gone = self._registry.expectations.remove(key)
        record = None if gone is None else self._registry.get(gone.master)
        if gone is None or record is None:
            return []
        self.counters["expectations_gone"] += 1
        version = self._version_under(record, epoch)
        return [ExpectDestroy(gone.master, gone.expected, record.incarnation, version)]

    def _publish_new(
        self, entry: FlowEntry, epoch: int, *, looked_up: bool
    ) -> list[PublishEffect]:
        """Register a new flow and return its first delta, or a lookup if the entry is
        incomplete.
        """
        if not publishable(entry):
            return []
        stateless = _lacks_state(entry)
        orphan = bool(entry.status & IPS_EXPECTED) and entry.master is None
        if not looked_up and (stateless or orphan or self.labelled or _lacks_seqadj(entry)):
            self.counters["lookups"] += 1
            return [LookUp(entry.key, epoch)]
        if stateless:
            return []
        incarnation = self._rng.getrandbits(32)
        version = Version(epoch, 0)
        self._registry.put(entry, incarnation, version)
        self.counters["first"] += 1
        return [Upsert(entry, incarnation, version, False)]

    @staticmethod
    def _version_under(record: Record, epoch: int) -> Version:
        """Return the version for a flow's next delta under `epoch`."""
        return record.version if record.version.epoch == epoch else Version(epoch, 0)
