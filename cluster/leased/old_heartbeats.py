"""Speak the heartbeats of 0.10.0 and earlier releases while such a node is heard (ADR 0087). Pure.

Those releases reject a heartbeat that has a `NodeReport`. They find the report in false entries of
`Beat.echoes`, whose meaning depends on their position::

    (sender, multicast_from as bits, terms)        bit 0 says that the sender reads named fields
    (sender, longest_lease_ns, wait_ns)
    (sender, term << 8 | flags, to_term << 8 | to)                  the pledge
    (sender, number << 16 | age_ms, length_ms << 16 | lost_groups)  the stall
    (sender, contested as bits, revision)
    (0, routes | group_routes << 2, files_digest)
    (0, group and total cost, synced and hard cost)                 one for each burden

This form is frozen. A field that it lacks has its default at the receiver.
"""

from __future__ import annotations

from collections.abc import Iterable
from functools import lru_cache

from msgspec.structs import replace

from cluster.lease.burden import DIGEST_BITS, EXTENT_BITS, WEIGHT_BITS, Burden, Cost
from cluster.lease.wire import (
    ECHOES_MAX,
    NO_REPORT,
    TERM_MAX,
    Beat,
    Codec,
    Echo,
    Envelope,
    NodeReport,
    PledgeReport,
    StallReport,
)

FIRST_DATAGRAMS = 40
"""The first datagrams of a process have the old form, so that older peers can answer first."""
READERS_MAX = 1024
"""At this many sessions all are forgotten. The live ones return with their next heartbeat."""
_READS_NAMES = 1
_FIXED_ENTRIES = 3
"""The entries that older releases keep free beside those of the peers and the burdens."""
_NO_NUMBERS = (0, 0)
_ABSENT = (_NO_NUMBERS, _NO_NUMBERS, (1 << 8, 0), _NO_NUMBERS, _NO_NUMBERS)
"""What each of the sender's own entries means if it is missing."""
_FLAGS = ("willing", "asks", "sole", "forced", "wants_back", "leaving", "falls_back", "by_wire")
_FAMILIES = (frozenset[int](), frozenset({4}), frozenset({6}), frozenset({4, 6}))
_COST_BITS = WEIGHT_BITS + EXTENT_BITS + DIGEST_BITS


class CompatibleCodec(Codec):
    """A codec that reads both forms, and writes the old one unless every recipient reads names.

    A process acts only on a peer whose envelopes have acknowledged its session. The form depends
    on these acknowledgements, so an older process can read every heartbeat that it would act on.
    """

    def __init__(self, key: bytes, *, cluster_id: int, node_id: int) -> None:
        super().__init__(key, cluster_id=cluster_id, node_id=node_id)
        self._readers: set[int] = set()
        """The sessions that are known to read named fields."""

    def open(self, datagram: bytes) -> tuple[int, Envelope]:
        """Verify and decode a datagram, and give its heartbeat the named form."""
        sender, envelope = super().open(datagram)
        for index, message in enumerate(envelope.messages):
            if not isinstance(message, Beat):
                continue
            reads_names = True
            if message.report is NO_REPORT:
                envelope.messages[index], reads_names = from_old_form(message, sender)
            if len(self._readers) >= READERS_MAX:
                self._readers.clear()
            if reads_names:
                self._readers.add(envelope.session)
        return sender, envelope

    def _encode(self, envelope: Envelope) -> bytes:
        """Return the body of a datagram, in the form that its recipients need."""
        if self._all_read_names(envelope):
            return super()._encode(envelope)
        messages = [
            to_old_form(message, self._node_id) if isinstance(message, Beat) else message
            for message in envelope.messages
        ]
        return super()._encode(replace(envelope, messages=messages))

    def _all_read_names(self, envelope: Envelope) -> bool:
        """Return True if the envelope acknowledges sessions, and all of them read named fields."""
        if envelope.seq <= FIRST_DATAGRAMS or not envelope.heard:
            return False
        return all(entry.session in self._readers for entry in envelope.heard)


def to_old_form(beat: Beat, sender: int) -> tuple[object, ...]:
    """Return the array that an older release reads as this heartbeat."""
    report = beat.report
    last = [routes_echo(report.routes, report.files_digest, report.group_routes)]
    peers = {node for node, _, _ in beat.echoes}
    # Older releases compare no burdens in a cluster of this size either.
    if len(peers) + _FIXED_ENTRIES + len(beat.groups) <= ECHOES_MAX:
        for group, (burden, synced) in report.burdens.items():
            total = group << _COST_BITS | _cost_number(burden.total)
            hard = synced << _COST_BITS | _cost_number(burden.hard)
            last.append((0, total, hard))
    room = ECHOES_MAX - len(peers) - len(last)
    own = [(sender, first, second) for first, second in _own_numbers(report)[:room]]
    # The first echoes only repeat a peer's entry after a silence, so they give way first.
    echoes = [*beat.echoes, *own, *last][-ECHOES_MAX:]
    return "b", beat.era, beat.votes, beat.able, beat.groups, echoes, beat.voters, beat.next


def from_old_form(beat: Beat, sender: int) -> tuple[Beat, bool]:
    """Return an old heartbeat in the named form, and whether its sender reads that form."""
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
    return replace(beat, echoes=echoes, report=report), bool(peers & _READS_NAMES)


def routes_echo(
    families: Iterable[int], files_digest: int = 0, group_families: Iterable[int] = ()
) -> Echo:
    """Return the first entry for node 0."""
    bits = _FAMILIES.index(frozenset(families)) | _FAMILIES.index(frozenset(group_families)) << 2
    return 0, bits, files_digest


def _own_numbers(report: NodeReport) -> list[tuple[int, int]]:
    """Return the numbers of the sender's own entries, without needless ones at the end."""
    stall = report.stall or StallReport(0, 0, 0, 0)
    numbers = [
        (_bits(report.multicast_from) | _READS_NAMES, report.terms),
        (report.longest_lease_ns, report.wait_ns),
        _pledge_numbers(report.pledge),
        (stall.number << 16 | stall.age_ms, stall.length_ms << 16 | stall.lost_groups),
        (_bits(report.contested), report.revision),
    ]
    while numbers[-1] == _ABSENT[len(numbers) - 1]:
        numbers.pop()
    return numbers


@lru_cache(maxsize=16)
def _pledge_numbers(report: PledgeReport) -> tuple[int, int]:
    """Encode a pledge as two numbers."""
    flags = sum(getattr(report, name) << bit for bit, name in enumerate(_FLAGS))
    return report.term << 8 | flags, report.to_term << 8 | report.to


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


def _cost_number(cost: Cost) -> int:
    """Encode a cost as one number."""
    return cost.amount << DIGEST_BITS | cost.digest


def _cost(number: int) -> Cost:
    """Decode the cost in the low bits of a number."""
    return Cost(*divmod(number % (1 << _COST_BITS), 1 << DIGEST_BITS))


def _bits(members: Iterable[int]) -> int:
    """Encode node ids or group indexes as a bit mask."""
    return sum(1 << member for member in members)


@lru_cache(maxsize=64)
def _members(bits: int) -> tuple[int, ...]:
    """Decode a bit mask of node ids or group indexes, which begin at 1."""
    return tuple(member for member in range(1, 63) if bits >> member & 1)
