"""The deltas: messages that each describe one change of one flow. Pure."""

from __future__ import annotations

import msgspec

from hafw.base.errors import PeerError
from hafw.base.flow import Expectation, FlowEntry, FlowKey, Tuple


class DeltaError(PeerError):
    """An error for a malformed delta. `reason` names the counter to increment."""

    def __init__(self, reason: str, detail: str) -> None:
        self.reason = reason
        super().__init__(f"delta refused ({reason}): {detail}")


class Version(msgspec.Struct, frozen=True, order=True):
    """A flow's ownership version: the epoch under which it was published, then a count within
    it.
    """

    epoch: int
    count: int


class Upsert(msgspec.Struct, frozen=True):
    """A delta that creates or updates a flow. With `refresh`, the flow is repeated unchanged."""

    entry: FlowEntry
    incarnation: int
    version: Version
    refresh: bool = False


class Destroy(msgspec.Struct, frozen=True):
    """A delta that deletes a flow, if key, incarnation and contribution all match.

    The contribution is what the flow adds to its digest (`sync.wire.flow_hash`).
    """

    key: FlowKey
    incarnation: int
    version: Version
    contribution: int


class ExpectUpsert(msgspec.Struct, frozen=True):
    """A delta that creates or updates an expectation, with its master's incarnation and version.

    With `refresh`, the expectation is repeated unchanged.
    """

    expectation: Expectation
    incarnation: int
    version: Version
    refresh: bool = False


class ExpectDestroy(msgspec.Struct, frozen=True):
    """A delta that deletes the expectation `expected` of the flow `master`."""

    master: FlowKey
    expected: Tuple
    incarnation: int
    version: Version

    @property
    def key(self) -> FlowKey:
        """The key of the expectation that this delta deletes."""
        return FlowKey(self.master.zone, self.expected)


class GroupDigest(msgspec.Struct, frozen=True):
    """A delta with part of the holder's digest of a group, at this position of its stream.

    `sums` has the sum of the flows' contributions in each bucket, starting at bucket `first`.
    """

    group: int
    first: int
    sums: tuple[int, ...]
    version: Version


Delta = Upsert | Destroy | ExpectUpsert | ExpectDestroy | GroupDigest
