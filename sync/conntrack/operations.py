"""The operations that hafw-syncd performs on the kernel's conntrack entries. Pure."""

from __future__ import annotations

import msgspec

from hafw.base.flow import Expectation, FlowEntry, FlowKey, SeqAdj


class Create(msgspec.Struct, frozen=True):
    """Operation: insert a pristine replica, or update an existing entry that has the same NAT."""

    entry: FlowEntry


class Update(msgspec.Struct, frozen=True):
    """Operation: update the status, TCP state, mark and timeout of a replica."""

    entry: FlowEntry


class Replace(msgspec.Struct, frozen=True):
    """Operation: delete any entry with this key and insert a pristine replica, in one write.

    The flow's known expectations are recreated with it.
    """

    entry: FlowEntry


class Remove(msgspec.Struct, frozen=True):
    """Operation: delete a conntrack entry."""

    key: FlowKey


class Adopt(msgspec.Struct, frozen=True):
    """Operation: adopt a replica, by setting the top 16 bits of its mark and optionally its
    timeout.
    """

    key: FlowKey
    mark: int
    timeout_s: int | None


class SetTimeout(msgspec.Struct, frozen=True):
    """Operation: set the timeout of a conntrack entry."""

    key: FlowKey
    timeout_s: int


class SetOffsets(msgspec.Struct, frozen=True):
    """Operation: set the sequence offsets of a TCP entry, for the original and the reply side."""

    key: FlowKey
    offsets: tuple[SeqAdj, SeqAdj]


class Pristine(msgspec.Struct, frozen=True):
    """Operation: recreate one of this node's own entries without TCP windows.

    The entry keeps its own timeout, not a replica's hold timeout.
    """

    entry: FlowEntry


class MakeStrict(msgspec.Struct, frozen=True):
    """Operation: clear BE_LIBERAL of a TCP entry whose windows the kernel has learned."""

    key: FlowKey


class RecheckWindows(msgspec.Struct, frozen=True):
    """Operation: clear MAXACK_SET of a liberal TCP entry, and set `TCP_FLAG_RECHECK`."""

    key: FlowKey


class Loosen(msgspec.Struct, frozen=True):
    """Operation: make a TCP entry liberal and clear MAXACK_SET. The windows themselves are
    kept.
    """

    key: FlowKey


class CreateExpectation(msgspec.Struct, frozen=True):
    """Operation: create or refresh an expectation. Its master must already exist."""

    expectation: Expectation


class RemoveExpectation(msgspec.Struct, frozen=True):
    """Operation: delete the expectation with this tuple."""

    master: FlowKey
    key: FlowKey


KernelOp = (
    Create
    | Update
    | Replace
    | Remove
    | Adopt
    | SetTimeout
    | SetOffsets
    | Pristine
    | MakeStrict
    | RecheckWindows
    | Loosen
    | CreateExpectation
    | RemoveExpectation
)


def op_key(op: KernelOp) -> FlowKey:
    """Return the key of the flow that an operation concerns; for an expectation, its master."""
    match op:
        case Create(entry) | Update(entry) | Replace(entry) | Pristine(entry):
            return entry.key
        case (
            Remove(key)
            | Adopt(key=key)
            | SetTimeout(key=key)
            | SetOffsets(key=key)
            | MakeStrict(key)
            | RecheckWindows(key)
            | Loosen(key)
        ):
            return key
        case CreateExpectation(expectation):
            return expectation.master
        case RemoveExpectation(master):
            return master
