"""The registry: what this node knows about each replicated flow beyond its kernel entry. Pure.

Each flow, owned or replica, has one record: its incarnation (which use of the tuple it is), its
ownership version, the contribution that its DESTROY must match, and its last replicated state.
Tuples are not stored. A record is found by the flow's 64-bit hash, so the flows of a group cannot
be listed; their tuples come from a kernel dump. A pass or snapshot tracks its progress with
*flags*: it sets a flag on all records of a group, clears it one by one, and finally drops the
records that still have it.

`FlowRegistry` is the interface, which `sync.flows.native_registry` implements. Rare attributes
(`Rich`) and expectations are Python objects.
"""

from __future__ import annotations

from collections.abc import Collection
from enum import IntEnum
from typing import Protocol

import msgspec

from hafw.base.flow import (
    IPS_ASSURED,
    IPS_SEEN_REPLY,
    IPS_SEQ_ADJUST,
    Expectation,
    FlowEntry,
    FlowKey,
    SctpState,
    SeqAdj,
    SynProxy,
    Tuple,
)
from sync.wire.delta import Version
from sync.wire.flow_hash import FlowHash

EXPECTATIONS_MAX = 65_536
"""The limit on stored expectations, far above the kernel's nf_conntrack_expect_max of 4096."""


class ExpectTable:
    """The known conntrack expectations, indexed by their own key and by their master flow."""

    def __init__(self) -> None:
        self._known: dict[FlowKey, Expectation] = {}
        self._masters: dict[FlowKey, dict[FlowKey, None]] = {}

    def __len__(self) -> int:
        return len(self._known)

    def __contains__(self, key: FlowKey) -> bool:
        return key in self._known

    def get(self, key: FlowKey) -> Expectation | None:
        """Return the known conntrack expectation with this key, or None."""
        return self._known.get(key)

    def of(self, master: FlowKey) -> tuple[Expectation, ...]:
        """Return the expectations of a master flow, oldest first."""
        return tuple(self._known[key] for key in self._masters.get(master, ()))

    def masters(self) -> tuple[FlowKey, ...]:
        """Return the flows that have expectations."""
        return tuple(self._masters)

    def all(self) -> tuple[Expectation, ...]:
        """Return all known conntrack expectations."""
        return tuple(self._known.values())

    def put(self, expectation: Expectation) -> bool:
        """Add or replace an expectation. Return False if the table is full."""
        key = expectation.key
        old = self._known.get(key)
        if old is None and len(self._known) >= EXPECTATIONS_MAX:
            return False
        if old is not None and old.master != expectation.master:
            self.remove(key)
        self._known[key] = expectation
        self._masters.setdefault(expectation.master, {})[key] = None
        return True

    def remove(self, key: FlowKey) -> Expectation | None:
        """Forget the conntrack expectation with this key."""
        old = self._known.pop(key, None)
        if old is not None:
            keys = self._masters[old.master]
            del keys[key]
            if not keys:
                del self._masters[old.master]
        return old

    def remove_master(self, master: FlowKey) -> None:
        """Remove all expectations of a master flow."""
        for key in self._masters.pop(master, ()):
            del self._known[key]


PUBLISHED_STATUS = IPS_SEEN_REPLY | IPS_ASSURED | IPS_SEQ_ADJUST
"""The status bits that the registry stores, and whose change causes a delta."""

Digest = tuple[tuple[int, int], ...]
"""For each bucket of a group, the sum of its contributions mod 2^64 and its number of flows."""


class Flag(IntEnum):
    """The bits of `Record.flags`. They are plain integers because IntFlag is slow; combine with
    ``|``.
    """

    STALE = 1 << 0
    """The flow's TCP windows in this kernel may be out of date."""
    UNSEEN = 1 << 1
    """Known before the running snapshot, and not yet seen in it or in the stream."""
    TOUCHED = 1 << 2
    """Changed by a live delta since the running snapshot was requested."""
    UNPASSED = 1 << 3
    """Known before the running pass, and not yet seen in its dump or in an event."""
    PASSED_BY = 1 << 4
    """Has had an event since the running pass began, so the dump may be out of date."""
    ADOPTED = 1 << 5
    """Got its timeout from the state in a dump, so a later event must set the timeout again."""
    LIBERAL = 1 << 6
    """Held by this node, and its TCP windows have yet to be learned."""
    UNVERIFIED = 1 << 7
    """Known when a verification began, and not yet seen in its dumps."""
    HANDED = 1 << 8
    """Handed off by this node, or forwarded by it for a director (`sync.handoff`)."""
    UNPROVED = 1 << 9
    """Liberal since a hand-off. `sync.handoff.windows` makes it strict."""


HANDOFF_FLAGS = Flag.HANDED | Flag.UNPROVED
"""The flags of flows that only the hand-off may make strict."""


class Rich(msgspec.Struct, frozen=True):
    """The rare attributes of a flow: helper, master, sequence adjustment, labels, SCTP,
    SYNPROXY.
    """

    helper: str | None = None
    master: Tuple | None = None
    seqadj: tuple[SeqAdj, SeqAdj] | None = None
    labels: bytes | None = None
    """Also None if all label bits are zero."""
    sctp: SctpState | None = None
    synproxy: SynProxy | None = None


PLAIN = Rich()
"""The one shared object for all flows without rare attributes."""


class Record(msgspec.Struct):
    """The registry's data about one flow at the time of a lookup. Callers must not modify it."""

    group: int
    incarnation: int
    version: Version
    contribution: int
    status: int
    """The flow's `PUBLISHED_STATUS` bits."""
    tcp_state: int
    """The last known TCP state, or -1."""
    user_mark: int
    """The low 16 bits of the ct mark."""
    flags: int
    rich: Rich

    @property
    def is_rich(self) -> bool:
        """Whether the flow has any rare attribute, such as a helper or labels."""
        return self.rich is not PLAIN

    @property
    def helper(self) -> str | None:
        """The name of the flow's conntrack helper, if it has one."""
        return self.rich.helper

    @property
    def master(self) -> Tuple | None:
        """The connection that this flow is related to, such as an FTP control connection, if
        any.
        """
        return self.rich.master

    @property
    def seqadj(self) -> tuple[SeqAdj, SeqAdj] | None:
        """The flow's TCP sequence adjustments, if it has any."""
        return self.rich.seqadj


def rich_of(entry: FlowEntry) -> Rich:
    """Return an entry's rare attributes, or the shared `PLAIN` object if it has none."""
    labels = entry.labels if entry.labels is not None and any(entry.labels) else None
    if (
        entry.helper is None
        and entry.master is None
        and entry.seqadj is None
        and labels is None
        and entry.sctp is None
        and entry.synproxy is None
    ):
        return PLAIN
    return Rich(entry.helper, entry.master, entry.seqadj, labels, entry.sctp, entry.synproxy)


class FlowRegistry(Protocol):
    """The interface of the store that has a record and flags for each replicated flow.

    The arguments `flag` and `flags` are one or several bits of `Flag`.
    """

    hashes: FlowHash
    expectations: ExpectTable
    """The expectations. They are removed when their master is removed or gets a new
    incarnation.
    """

    def __len__(self) -> int: ...

    def __contains__(self, key: FlowKey) -> bool: ...

    def get(self, key: FlowKey) -> Record | None:
        """Return the flow's record, or None if the flow is not known."""

    def count(self, group: int) -> int:
        """Return the number of flows in a group."""

    def plan_for(self, flows: int) -> None:
        """Prepare for quick growth to this number of flows. 0 ends the preparation."""

    def put(
        self,
        entry: FlowEntry,
        incarnation: int,
        version: Version,
        stored: int | None = None,
        *,
        add: int = 0,
        clear: int = 0,
    ) -> None:
        """Store a flow's new incarnation, or its state as of `version`.

        `stored` is the flow's contribution, if the caller already has it. A flow that was known in
        this group keeps its flags, except those in `clear`. The flags in `add` are always set. An
        entry without a TCP state keeps the known state of the same incarnation.
        """

    def remove(self, key: FlowKey) -> Record | None:
        """Remove a flow and its expectations, and return its record if it was known."""

    def set(self, key: FlowKey, flags: int) -> bool:
        """Set flags on a flow. Return False if the flow is not known."""

    def clear(self, key: FlowKey, flags: int) -> bool:
        """Clear flags on a flow. Return False if the flow is not known."""

    def set_all(
        self,
        group: int,
        flags: int,
        *,
        unless: int = 0,
        buckets: Collection[int] | None = None,
    ) -> int:
        """Set flags on the group's flows that have no flag of `unless`, and return their number.

        With `buckets`, only the flows in these buckets are considered.
        """

    def clear_all(self, group: int, flags: int) -> None:
        """Clear flags on all flows of a group."""

    def count_flag(self, group: int, flag: int) -> int:
        """Return the number of the group's flows that have this single flag."""

    def drop_flagged(self, group: int, flag: int) -> int:
        """Remove the group's flows that have this single flag, and return their number."""

    def digest(self, group: int) -> Digest:
        """Return the sum of contributions and the number of flows in each bucket of a group."""
