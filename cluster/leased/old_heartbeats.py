"""Read the positional heartbeats with which a node of 0.11.0 starts (ADR 0002). Pure.

Such a heartbeat has no `NodeReport`. It carries the report in false entries of `Beat.echoes`,
whose meaning depends on their position::

    (sender, multicast_from as bits, terms)
    (sender, longest_lease_ns, wait_ns)
    (sender, term << 8 | flags, to_term << 8 | to)                  the pledge
    (sender, number << 16 | age_ms, length_ms << 16 | lost_groups)  the stall
    (sender, contested as bits, revision)
    (0, routes | group_routes << 2, files_digest)
    (0, group and total cost, synced and hard cost)                 one for each burden

A field that this form lacks has its default.
"""

from __future__ import annotations

from functools import lru_cache

from msgspec.structs import replace

from cluster.lease.burden import DIGEST_BITS, EXTENT_BITS, WEIGHT_BITS, Burden, Cost
from cluster.lease.wire import (
    NO_REPORT,
    TERM_MAX,
    Beat,
    Codec,
    Envelope,
    NodeReport,
    PledgeReport,
    StallReport,
)

_NO_NUMBERS = (0, 0)
_ABSENT = (_NO_NUMBERS, _NO_NUMBERS, (1 << 8, 0), _NO_NUMBERS, _NO_NUMBERS)
"""What each of the sender's own entries means if it is missing."""
_FLAGS = ("willing", "asks", "sole", "forced", "wants_back", "leaving", "falls_back", "by_wire")
_FAMILIES = (frozenset[int](), frozenset({4}), frozenset({6}), frozenset({4, 6}))
_COST_BITS = WEIGHT_BITS + EXTENT_BITS + DIGEST_BITS


class CompatibleCodec(Codec):
    """A codec that also reads positional heartbeats."""

    def open(self, datagram: bytes) -> tuple[int, Envelope]:
        """Verify and decode a datagram, and give its heartbeat the named form."""
        sender, envelope = super().open(datagram)
        for index, message in enumerate(envelope.messages):
            if isinstance(message, Beat) and message.report is NO_REPORT:
                envelope.messages[index] = from_old_form(message, sender)
        return sender, envelope


def from_old_form(beat: Beat, sender: int) -> Beat:
    """Return an old heartbeat in the named form."""
    echoes = []
    own = []
    last = []
    for node, first, second in beat.echoes:
        if node == sender:
            own.append((first, second))
        elif node == 0:
            last.append((first, second))
        else:
            echoes.append((node, first, second))
    own += _ABSENT[len(own) :]
    (peers, terms), (longest_ns, wait_ns), pledge, stall, (contested, revision) = own[:5]
    routes, files_digest = last[0] if last else _NO_NUMBERS
    report = NodeReport(
        multicast_from=_members(peers),
        terms=terms,
        longest_lease_ns=longest_ns,
        wait_ns=wait_ns,
        pledge=_pledge(*pledge),
        stall=None if stall == _NO_NUMBERS else _stall(*stall),
        contested=_members(contested & 0xFFFF),
        revision=revision,
        routes=_FAMILIES[routes & 3],
        group_routes=_FAMILIES[routes >> 2 & 3],
        files_digest=files_digest,
        burdens=_burdens(last[1:]),
    )
    return replace(beat, echoes=echoes, report=report)


@lru_cache(maxsize=64)
def _pledge(first: int, second: int) -> PledgeReport:
    """Decode the two numbers of a pledge."""
    flags = {name: bool(first >> bit & 1) for bit, name in enumerate(_FLAGS)}
    return PledgeReport(first >> 8 & TERM_MAX, second & 0xFF, second >> 8 & TERM_MAX, **flags)


def _stall(first: int, second: int) -> StallReport:
    """Decode the two numbers of a stall."""
    return StallReport(first >> 16, first & 0xFFFF, second >> 16, second & 0xFFFF)


def _burdens(entries: list[tuple[int, int]]) -> dict[int, tuple[Burden, bool]]:
    """Decode the numbers of the entries for node 0 after the first."""
    burdens = {}
    for first, second in entries:
        if group := first >> _COST_BITS:
            burdens[group] = Burden(_cost(first), _cost(second)), bool(second >> _COST_BITS & 1)
    return burdens


def _cost(number: int) -> Cost:
    """Decode the cost in the low bits of a number."""
    return Cost(*divmod(number % (1 << _COST_BITS), 1 << DIGEST_BITS))


@lru_cache(maxsize=64)
def _members(bits: int) -> tuple[int, ...]:
    """Decode a bit mask of node ids or group indexes, which begin at 1."""
    return tuple(member for member in range(1, 63) if bits >> member & 1)
