"""What syncd asks of its kernel: the closed set of operations on conntrack entries. Pure."""

from __future__ import annotations

import msgspec

from hafw.flow import Expectation, FlowEntry, FlowKey


class Create(msgspec.Struct, frozen=True):
    """Insert as a pristine replica; if the kernel has an entry of the same translation already,
    update it."""

    entry: FlowEntry


class Update(msgspec.Struct, frozen=True):
    """Bring status, TCP state, mark and timeout of a replica up to date."""

    entry: FlowEntry


class Replace(msgspec.Struct, frozen=True):
    """Delete whatever has the key and insert as a pristine replica, in one write; what the
    registry knows it to expect is made again with it."""

    entry: FlowEntry


class Remove(msgspec.Struct, frozen=True):
    """Delete the entry."""

    key: FlowKey


class Adopt(msgspec.Struct, frozen=True):
    """A replica becomes ours: the top 16 bits of its mark, and a normal timeout if given."""

    key: FlowKey
    mark: int
    timeout_s: int | None


class SetTimeout(msgspec.Struct, frozen=True):
    """Give an adopted entry the timeout of the state it is in now."""

    key: FlowKey
    timeout_s: int


class Pristine(msgspec.Struct, frozen=True):
    """Replace an entry of our own by a pristine one: no hold, its own timeout."""

    entry: FlowEntry


class MakeStrict(msgspec.Struct, frozen=True):
    """Clear BE_LIBERAL of a TCP entry: its windows are learnt."""

    key: FlowKey


class Loosen(msgspec.Struct, frozen=True):
    """Make a TCP entry liberal, and forget that its windows were learnt. They stay."""

    key: FlowKey


class CreateExpectation(msgspec.Struct, frozen=True):
    """Make an expectation, or refresh it. Its master must have come before."""

    expectation: Expectation


class RemoveExpectation(msgspec.Struct, frozen=True):
    """Delete the expectation of this tuple."""

    master: FlowKey
    key: FlowKey


KernelOp = (
    Create
    | Update
    | Replace
    | Remove
    | Adopt
    | SetTimeout
    | Pristine
    | MakeStrict
    | Loosen
    | CreateExpectation
    | RemoveExpectation
)


def op_key(op: KernelOp) -> FlowKey:
    """The flow an operation is about."""
    match op:
        case Create(entry) | Update(entry) | Replace(entry) | Pristine(entry):
            return entry.key
        case Remove(key) | Adopt(key=key) | SetTimeout(key=key) | MakeStrict(key) | Loosen(key):
            return key
        case CreateExpectation(expectation):
            return expectation.master
        case RemoveExpectation(master):
            return master
