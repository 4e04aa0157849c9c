"""Sets of first packets, as binary decision diagrams. Pure, except that it reads the CPU time.

Each bit of a packet's fields is a variable. Each condition that cannot be known is one more
variable, so a set can say "these packets, if that limit is reached".
"""

from __future__ import annotations

import os  # noqa: TID251 - the library reads its setting from the environment
import time  # noqa: TID251 - for the budget only
from bisect import bisect_left
from collections.abc import Hashable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from enum import Enum, auto
from operator import itemgetter
from typing import NamedTuple

from oxidd.bcdd import BCDDFunction, BCDDManager
from oxidd.util import BooleanOperator, DDMemoryError

from hafw.base.errors import HafwError
from hafw.policy.testing.ranges import FAMILIES, Ranges, common

NODES_MAX = 1 << 22
"""The budget of memory. So many nodes take about 150 MB."""
CPU_S_MAX = 10.0
"""The budget of time for all questions to one space."""
RANGES_MAX = 20_000
"""The diagram of a longer list would take seconds to build."""
_STACK_BYTES = 8 << 20
"""The stack of the library's thread. A machine with 1 GiB cannot map the default of 1 GiB."""
_CACHE_ENTRIES = 1 << 16

FIELDS = {
    "entry": 12,
    "ipv6": 1,
    "exit": 12,
    "protocol": 8,
    "port": 16,
    "destination4": 32,
    "destination6": 128,
    "source4": 32,
    "source6": 128,
    "source_port": 16,
    "ttl": 8,
    "mac": 48,
    "time": 20,
}
"""The width of each field, in the order of the variables. `port` also holds the ICMP type.
`time` is the second of the week. `hafw.policy.model.network` defines `entry` and `exit`.
"""

Packets = BCDDFunction
Bits = tuple[BCDDFunction, ...]
"""A number that depends on the packet, highest bit first."""


class OverBudgetError(HafwError):
    """A policy whose model would need too much time or memory."""


class Doubt(Enum):
    """The reason why a condition is not known."""

    LIST = auto()
    """It is true for the members of a live list."""
    EVENT = auto()
    """It is false on a quiet gateway: a flood, a classifier's refusal, a record of a flow."""
    OTHER = auto()


class Unknown(NamedTuple):
    """A condition that may be true or false, and the entry or line that has it."""

    holds: Packets
    doubt: Doubt
    origin: str


@contextmanager
def within_budget() -> Iterator[None]:
    """Turn the library's lack of nodes into OverBudgetError."""
    try:
        yield
    except DDMemoryError:
        raise OverBudgetError(f"its model needs more than {NODES_MAX:,} nodes") from None


class Space:
    """The variables of the sets that are compared with each other."""

    def __init__(self) -> None:
        self._deadline = time.process_time() + CPU_S_MAX
        os.environ["OXIDD_STACK_SIZE"] = str(_STACK_BYTES)
        self._manager = BCDDManager(NODES_MAX, _CACHE_ENTRIES, 1)
        self.all = self._manager.true()
        self.none = self._manager.false()
        self._numbers = {name: self._manager.add_vars(width) for name, width in FIELDS.items()}
        self.bits: dict[str, Bits] = {
            name: tuple(map(self._manager.var, numbers)) for name, numbers in self._numbers.items()
        }
        self.family = {4: ~self.bits["ipv6"][0], 6: self.bits["ipv6"][0]}
        self._unknowns: dict[Hashable, Unknown] = {}
        self._variables = dict.fromkeys(Doubt, self.all)
        self._all_false = dict.fromkeys(Doubt, self.all)
        self._sets: dict[tuple[Bits, Ranges], Packets] = {}
        self._cubes: dict[frozenset[str], Packets] = {}

    def check_time(self) -> None:
        """Raise OverBudgetError if the time is used up."""
        if time.process_time() > self._deadline:
            raise OverBudgetError(f"its model needs more than {CPU_S_MAX:.0f} s")

    # -- building sets

    def constant(self, value: int, width: int) -> Bits:
        """Return the bits of a number that is the same for all packets."""
        shifts = reversed(range(width))
        return tuple(self.all if value >> shift & 1 else self.none for shift in shifts)

    def within(self, bits: Bits, ranges: Ranges) -> Packets:
        """Return the packets for which a number is in one of some sorted, disjoint ranges."""
        if len(ranges) > RANGES_MAX:
            raise OverBudgetError(f"it is about more than {RANGES_MAX:,} ranges of addresses")
        if (found := self._sets.get((bits, ranges))) is None:
            self.check_time()
            found = self._sets[bits, ranges] = self._split(bits, 0, ranges)
        return found

    def _split(self, bits: Bits, base: int, ranges: Ranges) -> Packets:
        """Do the work of `within` for the values from `base` on, which all the ranges touch."""
        if not ranges:
            return self.none
        first, last = ranges[0]
        size = 1 << len(bits)
        if first <= base and base + size - 1 <= last:
            return self.all
        if first == last and len(ranges) == 1:
            return self._equal_to(bits, first - base)
        middle = base + size // 2
        lower = ranges[: bisect_left(ranges, middle, key=itemgetter(0))]
        upper = ranges[bisect_left(ranges, middle, key=itemgetter(1)) :]
        bit, rest = bits[0], bits[1:]
        if_set = self._split(rest, middle, upper) if upper and bit != self.none else self.none
        if_clear = self._split(rest, base, lower) if lower and bit != self.all else self.none
        return bit.ite(if_set, if_clear)

    def _equal_to(self, bits: Bits, value: int) -> Packets:
        """Return the packets for which a number has one value."""
        found = self.all
        for bit in reversed(bits):
            found = found & bit if value & 1 else bit.imp_strict(found)
            value >>= 1
        return found

    def equal(self, first: Bits, second: Bits) -> Packets:
        """Return the packets for which two numbers are equal."""
        found = self.all
        for bit, other in zip(reversed(first), reversed(second), strict=True):
            if bit != other:
                found &= bit.equiv(other)
        return found

    def field(self, name: str, first: int, last: int | None = None) -> Packets:
        """Return the packets whose field has a value, or one in a range."""
        return self.within(self.bits[name], ((first, first if last is None else last),))

    def addresses(self, side: str, ranges: Ranges) -> Packets:
        """Return the packets whose `source` or `destination` is in a set of both families."""
        ipv4, ipv6 = (
            self.within(self.bits[f"{side}{family}"], common(ranges, FAMILIES[family]))
            for family in (4, 6)
        )
        return self.family[6].ite(ipv6, ipv4)

    def services(self, ranges: Ranges, port: Bits | None = None) -> Packets:
        """Return the packets of some services. `port` is the port after a translation."""
        bits = self.bits["protocol"] + (port or self.bits["port"])
        return self.within(bits, common(ranges, ((0, 2 ** len(bits) - 1),)))

    def union(self, parts: Iterable[Packets]) -> Packets:
        """Return the packets that are in any part."""
        return union_of(list(parts) or [self.none])

    def variables(self, *fields: str) -> Packets:
        """Return the variables of some fields, for `exists` and `forall`."""
        if (found := self._cubes.get(key := frozenset(fields))) is None:
            found = self._cubes[key] = self.only({name: 2 ** FIELDS[name] - 1 for name in key})
        return found

    # -- unknown conditions

    def unknown(self, key: Hashable, doubt: Doubt, origin: str) -> Packets:
        """Return the variable of an unknown condition. Equal keys give the same variable."""
        if key not in self._unknowns:
            [number] = self._manager.add_vars(1)
            holds = self._manager.var(number)
            self._unknowns[key] = Unknown(holds, doubt, origin)
            self._variables[doubt] &= holds
            self._all_false[doubt] &= ~holds
        return self._unknowns[key].holds

    def possibly(self, packets: Packets) -> Packets:
        """Return the packets that are in a set for some outcome of the unknown conditions."""
        for variables in self._variables.values():
            packets = packets.exists(variables)
        return packets

    def usually(self, packets: Packets) -> Packets:
        """Return the packets that are surely in a set on a quiet gateway, by the live lists."""
        return self.quiet(packets).forall(self._variables[Doubt.OTHER])

    def quiet(self, packets: Packets) -> Packets:
        """Return a set as it is on a quiet gateway."""
        return self._without(packets, Doubt.EVENT)

    def surely(self, packets: Packets) -> Packets:
        """Return the packets that are surely in a set on a quiet gateway with empty live lists."""
        return self.usually(self.unlisted(packets))

    def unlisted(self, packets: Packets) -> Packets:
        """Return a set as it is while the live lists are empty."""
        return self._without(packets, Doubt.LIST)

    def _without(self, packets: Packets, doubt: Doubt) -> Packets:
        """Return a set as it is if all conditions of one kind are false."""
        assumed = self._all_false[doubt]
        return packets.apply_exists(BooleanOperator.AND, assumed, self._variables[doubt])

    def doubts(self, packets: Packets) -> Iterator[Unknown]:
        """Yield the unknown conditions on which a set depends."""
        for unknown in self._unknowns.values():
            if packets.exists(unknown.holds) != packets:
                yield unknown

    # -- examples

    def example(self, packets: Packets, preferences: Iterable[Packets] = ()) -> dict[str, int]:
        """Return the fields of one packet of a set, within the first preferences if it can."""
        for preferred in preferences:
            if (narrowed := packets & preferred).satisfiable():
                packets = narrowed
        cube = packets.pick_cube()
        assert cube is not None, "an empty set has no example"
        return {
            name: sum(bool(cube[number]) << at for at, number in enumerate(reversed(numbers)))
            for name, numbers in self._numbers.items()
        }

    def only(self, fields: dict[str, int]) -> Packets:
        """Return the packets whose fields have these values."""
        found = self.all
        for name in reversed(FIELDS):
            if name in fields:
                found = self.field(name, fields[name]) & found
        return found

    def values(self, packets: Packets, *fields: str) -> Iterator[tuple[int, int]]:
        """Yield the ranges of the values that some adjacent fields have in a set, in order."""
        others = self.variables(*(FIELDS.keys() - fields))
        bits = tuple(bit for name in fields for bit in self.bits[name])
        pending = None
        for first, last in self._blocks(self.possibly(packets).exists(others), bits):
            if pending and pending[1] + 1 == first:
                first = pending[0]
            elif pending:
                yield pending
            pending = first, last
        if pending:
            yield pending

    def _blocks(self, values: Packets, bits: Bits) -> Iterator[tuple[int, int]]:
        """Yield the aligned blocks of a set that depends only on `bits`."""
        numbers = [bit.node_var() for bit in bits]
        waiting = [(values, 0, 0)]
        while waiting:
            values, depth, base = waiting.pop()
            size = 1 << len(bits) - depth
            if values.valid():
                yield base, base + size - 1
            elif values.satisfiable():
                is_tested = values.node_var() == numbers[depth]
                if_set, if_clear = (values.cofactors() if is_tested else None) or (values, values)
                waiting += [(if_set, depth + 1, base + size // 2), (if_clear, depth + 1, base)]


def union_of(parts: Sequence[Packets]) -> Packets:
    """Return the union of one or more sets. Joining pairs keeps the operands small."""
    while len(parts) > 1:
        parts = joined_pairs(parts)
    return parts[0]


def joined_pairs(parts: Sequence[Packets]) -> list[Packets]:
    """Return the union of each two neighbours, and an odd last part as it is."""
    joined = [first | second for first, second in zip(parts[::2], parts[1::2], strict=False)]
    return joined + list(parts[2 * len(joined) :])
