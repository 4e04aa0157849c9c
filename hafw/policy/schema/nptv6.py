"""The checksum-neutral address mapping of NPTv6 (RFC 6296, section 3). Pure.

The mapping replaces the prefix, and adds the difference of the prefixes' one's complement sums to
one 16-bit word. Up to /48, that word is the subnet. For longer prefixes, it is the first word of
the interface identifier that is not 0xFFFF. An address is untranslatable if it has no such word,
because 0xFFFF and 0 are the same number in one's complement.

The *tail* of an address begins with the first word that may be adjusted. The tails fall into a few
ranges, and in each range the mapping is an ordinary addition.
"""

from __future__ import annotations

from collections.abc import Iterator
from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple

PREFIX_LENGTH_MAX = 64
WORD_BITS = 16
_ONES = 0xFFFF


class TailRange(NamedTuple):
    """A range of tails in which `addend` is added to the word that has `shift` bits below it."""

    first: int
    last: int
    shift: int
    addend: int


class NeutralMapping:
    """One direction of the mapping between two IPv6 prefixes of equal length.

    Addresses are integers. `ranges` ascend without gaps, and higher tails are untranslatable.
    """

    def __init__(self, old: IPv4Network | IPv6Network, new: IPv4Network | IPv6Network) -> None:
        shifts = (64,) if old.prefixlen <= 48 else (48, 32, 16, 0)
        self.tail_mask = (1 << (shifts[0] + WORD_BITS)) - 1
        self.prefix_flips = int(old[0]) ^ int(new[0])
        # The one's complement sum of a number's words is that number modulo 0xFFFF.
        adjustment = (int(old[0]) - int(new[0])) % _ONES
        self.ranges: list[TailRange] = []
        first = 0
        for shift in shifts:
            wraps_at = first + ((_ONES - adjustment) << shift)
            end = first + (_ONES << shift)
            self.ranges.append(TailRange(first, wraps_at - 1, shift, adjustment))
            if adjustment:
                self.ranges.append(TailRange(wraps_at, end - 1, shift, adjustment - _ONES))
            first = end

    def translate(self, address: int) -> int | None:
        """Return what an address of the old prefix becomes, or None if it is untranslatable."""
        return next((first for first, _ in self._translate_tails(address, address)), None)

    def translate_range(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Yield the ranges that a range in the old prefix becomes, in no particular order.

        Where the range covers all tails, the result includes the untranslatable ones. This keeps
        the number of ranges small.
        """
        whole_first = (first + self.tail_mask) & ~self.tail_mask
        whole_end = (last + 1) & ~self.tail_mask
        if whole_first > whole_end:
            yield from self._translate_tails(first, last)
            return
        yield from self._translate_tails(first, whole_first - 1)
        if whole_first < whole_end:
            yield whole_first ^ self.prefix_flips, (whole_end - 1) ^ self.prefix_flips
        yield from self._translate_tails(whole_end, last)

    def _translate_tails(self, first: int, last: int) -> Iterator[tuple[int, int]]:
        """Translate a range, which may be empty, of addresses that differ only in their tails."""
        head = first & ~self.tail_mask
        for tails in self.ranges:
            low = max(first - head, tails.first)
            high = min(last - head, tails.last)
            if low <= high:
                offset = (head ^ self.prefix_flips) + (tails.addend << tails.shift)
                yield low + offset, high + offset
