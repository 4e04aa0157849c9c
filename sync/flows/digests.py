"""Digests, by which a follower checks that it has the same flows as the holder. Pure.

Once a second the holder puts the digest of its registry into its stream, so the digest has an
exact position between the deltas. A follower with a complete snapshot compares its own registry at
that position. The sums of a bucket are equal exactly if both nodes know the same incarnations of
the same flows in it. Buckets that differ are fetched again, as a partial snapshot::

    clean --differs--> differing --fetched--> unproven --equal at the next digest--> clean
                           ^                    |
                           +---- still differs --+   (the second time: alarm, a full snapshot)

A snapshot runs ahead of the stream, so digests sent before its end are ignored.
"""

from __future__ import annotations

import msgspec

from sync.flows.registry import FlowRegistry
from sync.wire.delta import GroupDigest, Version
from sync.wire.flow_hash import BUCKETS

BUCKETS_PER_MESSAGE = 32
"""The buckets per delta. The delta has about 270 bytes, and so fits the smallest datagram."""
FAILURES_MAX = 2
"""The number of consecutive unsuccessful repairs after which a full snapshot is fetched."""


def digest_deltas(registry: FlowRegistry, group: int, epoch: int) -> list[GroupDigest]:
    """Return the deltas that carry the group's current digest."""
    sums = tuple(total for total, _ in registry.digest(group))
    return [
        GroupDigest(group, first, sums[first : first + BUCKETS_PER_MESSAGE], Version(epoch, 0))
        for first in range(0, BUCKETS, BUCKETS_PER_MESSAGE)
    ]


class DigestState(msgspec.Struct):
    """A follower's record of one group's digest comparisons and of the repairs they cause."""

    differing: set[int] = msgspec.field(default_factory=set)
    """The buckets that differed in the last digest."""
    missing: int = 0
    """The number of replicas lost since the group was last clean. The next digest locates them."""
    clean_at: float | None = None
    """When all buckets were last equal."""
    repairs: int = 0
    repaired: int = 0
    """The number of flows that repairs have created, replaced or deleted."""
    failures: int = 0
    """The number of consecutive repairs that did not help."""
    in_vain: int = 0
    """How often repairs were given up for a full snapshot."""
    alarm: bool = False
    """True if `FAILURES_MAX` was reached and the group has not been clean since."""
    compared_at: float | None = None
    """When a whole digest was last compared. Its stream position is `compared_seq`."""
    compared_seq: int = 0
    _valid_after: int = 0
    _under_way: bool = False
    _within: bool = False
    _unproven: set[int] = msgspec.field(default_factory=set)
    _still_wrong: bool = False
    _equal: set[int] = msgspec.field(default_factory=set)

    def compared(self, first: int, count: int, wrong: set[int], *, seq: int, now: float) -> None:
        """Record that, of `count` buckets from `first`, those in `wrong` differ at position
        `seq`.
        """
        if self._under_way or seq <= self._valid_after:
            return
        covered = set(range(first, first + count))
        self._within = first + count < BUCKETS
        self.differing = self.differing - covered | wrong
        self._prove(covered, wrong)
        if first + count == BUCKETS:
            self.compared_at = now
            self.compared_seq = seq
        # A digest arrives in parts, in order.
        self._equal = covered - wrong if first == 0 else self._equal | covered - wrong
        if len(self._equal) == BUCKETS:
            self._equal.clear()
            self.clean_at = now
            self.missing = 0
            self.alarm = False

    def _prove(self, covered: set[int], wrong: set[int]) -> None:
        """Decide whether the last repair helped, once all its buckets have been compared again."""
        if not self._unproven:
            return
        self._still_wrong = self._still_wrong or bool(self._unproven & wrong)
        self._unproven -= covered
        if not self._unproven:
            self.failures = self.failures + 1 if self._still_wrong else 0
            if self.hopeless:
                self.in_vain += 1
                self.alarm = True

    def note_missing(self, count: int = 1) -> None:
        """Record that replicas have disappeared from the kernel and the registry."""
        self.missing += count
        self._equal.clear()

    @property
    def hopeless(self) -> bool:
        """Whether so many repairs have failed that a full snapshot is needed."""
        return self.failures >= FAILURES_MAX

    def repair_begins(self) -> None:
        """Record the start of a repair. Digests are ignored until it ends."""
        self._under_way = True

    def repair_failed(self) -> None:
        """Record that the repair was aborted. Its buckets still count as differing."""
        self._under_way = False

    def repair_ends(self, buckets: frozenset[int], flows: int, *, seq: int) -> None:
        """Record that `buckets` were fetched. `seq` is the holder's stream position afterwards."""
        self._under_way = self._still_wrong = False
        self._valid_after = seq
        self._unproven = set(buckets)
        self._equal.clear()
        self.differing -= buckets
        self.repairs += 1
        self.repaired += flows

    def begin_anew(self, *, seq: int) -> None:
        """Reset the comparison after a full snapshot or a new holder. Digests after `seq`
        count.
        """
        self._under_way = self._within = self._still_wrong = False
        self._valid_after = seq
        self._unproven.clear()
        self._equal.clear()
        self.differing.clear()
        self.missing = self.failures = 0

    @property
    def to_repair(self) -> frozenset[int]:
        """The buckets to fetch. Empty until the whole digest has arrived, so one repair covers
        all.
        """
        return frozenset() if self._within else frozenset(self.differing)

    @property
    def open_buckets(self) -> int:
        """The number of buckets that differ, or that were repaired but not yet compared again."""
        return len(self.differing | self._unproven)

    def reason(self, holder: str) -> str:
        """Return why the group is not known to match its holder, or an empty string if it is."""
        if count := self.open_buckets:
            return f"{count} of {BUCKETS} digest buckets differ from {holder}, being repaired"
        if self.missing:
            return f"{self.missing} replicas disappeared from this kernel; comparing with {holder}"
        return ""
