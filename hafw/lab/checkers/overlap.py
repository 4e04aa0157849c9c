"""Compute from the checkers' records when each gateway was ACTIVE, and whether two overlapped.

The gate checker, (a) in reports, samples the deadlines in the gates' kernel maps, and checks that
every virtual MAC interface that is up has the gate on both hooks. It trusts neither hafw's daemons
nor their logs.

A deadline may have been stored at any time between two samples. Each change therefore gives a
*proved* open period, which holds whenever the store happened, and a *possible* one::

      sample            sample                 old deadline D0, new deadline D1
    ----|-----------------|------> time        proved   until min(D0, D1)
      before             seen                  possible until max(D0, D1)

An open gate whose deadline was lowered may have been renewed first, and is possibly open until it
was seen. A deadline that simply expires is exact: the kernel compares it for every frame.

An overlap of proved periods is dual-ACTIVE. An overlap of possible periods is shown as within
resolution. The gaps between samples, the gaps between interface checks, and merely possible
overlaps each have a limit, beyond which there is no verdict.

A stand-in (ADR 0089) opens only its accept deadline, once and for a bounded time. While it lasts,
two gateways may accept, and may forward an established flow's frames. Nothing else is excused.

The frame checker, (b) in reports, counts frames that two gateways forwarded. If they did so at
different times, there is one harmless cause: the frame waited in a softirq backlog of the second
gateway until that had taken over. This affects only a few frames, so each fault excuses
`APART_PER_FAULT_MAX` of them. If there are more, all count as dual-ACTIVE.
"""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Sequence
from itertools import pairwise
from typing import Literal

import msgspec

SPANS_SHOWN_MAX = 20
FRAME_TOGETHER_NS = 2_000_000
"""Two forwardings of one frame this close together are simultaneous, and are never excused."""
APART_PER_FAULT_MAX = 3
"""The most frames per fault that two gateways may forward at different times."""
COLD_START_GAP_NS_MAX = 1_000_000_000
"""The longest sample gap allowed in a cold start.

Two nodes that load their rules at once occupy both CPUs, and no node can be ACTIVE within M (2 s)
of the start of a majority.
"""
DEVICE_CHECK_GAP_NS_MAX = 500_000_000
"""The longest gap allowed between two interface checks, which normally run every 100 ms."""
FORWARDED_SHARE_MIN = 0.5
"""The least share of injected frames that must be forwarded for the frame checker to decide."""
STAND_IN_EXTRA_NS_MAX = 500_000_000
"""By how much a stand-in may outlast the longest lease."""
VIP_SEQ_OFFSET = 1 << 62
"""The offset added to the sequence numbers of datagrams that the gateways originate."""
NO_SAMPLE = "no sample of the gates was taken"
_MS = 1e6

Field = Literal["announce", "accept"]


class DeadlineChange(msgspec.Struct, frozen=True, array_like=True):
    """New gate deadlines, stored at some time between the samples at `before_ns` and `seen_ns`."""

    before_ns: int
    seen_ns: int
    announce_ns: int
    accept_ns: int


class Span(msgspec.Struct, frozen=True, array_like=True, order=True):
    """A half-open time interval [start, end) in CLOCK_BOOTTIME nanoseconds."""

    start_ns: int
    end_ns: int


class MoveWindow(msgspec.Struct, frozen=True):
    """The period of a planned move, in which two gateways may both accept for at most one
    lease.
    """

    start_ns: int
    end_ns: int
    lease_ns: int


class GateVerdict(msgspec.Struct, frozen=True):
    """The gate checker's findings about split brain.

    `dual_ms` is the proved overlap. `possible_ms` is further overlap within the sampling
    resolution, and `possible_max_ms` its longest piece outside planned moves. `allowed_ms` is
    accept overlap in planned moves and stand-ins. `unguarded_ms` is the time that virtual MAC
    interfaces were up without the gate. `problem` is why there is no verdict, which fails the
    drill.
    """

    dual_ms: float
    possible_ms: float
    allowed_ms: float
    unguarded_ms: float
    samples: int
    sample_gap_p99_ms: float
    sample_gap_max_ms: float
    possible_max_ms: float
    look_gap_max_ms: float
    spans: list[Span]
    problem: str = ""
    stalled: bool = False
    """True if the first thing wrong is that no sample was taken for too long."""
    lease_cpu_stalled: bool = False
    """True if the lease loops' CPU stalled for half a lease, even if another CPU kept sampling."""

    @property
    def clean(self) -> bool:
        """True if the checker reached a verdict and found no split brain."""
        return self.dual_ms == 0 and not self.problem


def sample_gap_ns_max(lease_ns: int) -> int:
    """Return the longest allowed gap between samples: half a lease.

    In a longer gap a lease could be acquired, used and released unseen.
    """
    return lease_ns // 2


def unproved_overlap_ns_max(lease_ns: int) -> int:
    """Return the longest possible but unproved overlap allowed outside moves: a quarter lease.

    A normal sample gap explains 1 to 5 ms. A quarter of a lease leaves room for a busy machine,
    and is shorter than the overlap that a lease bug would cause.
    """
    return lease_ns // 4


def shortest_renewal_ns(gateways: Sequence[Sequence[DeadlineChange]]) -> int | None:
    """Return the shortest time for which a gate was opened or renewed, or None if none was."""
    lengths_ns = [
        new.announce_ns - new.before_ns
        for changes in gateways
        for old, new in pairwise(changes)
        if new.announce_ns > max(old.announce_ns, new.seen_ns)
    ]
    return min(lengths_ns, default=None)


def stand_in_spans(gateways: Sequence[Sequence[DeadlineChange]], longest_ns: int) -> list[Span]:
    """Return the spans of stand-ins, and those in which a holder hands over to a stand-in.

    `longest_ns` is the longest lease. An accept deadline that is later, or renewed, is neither.
    """
    stand_ins = []
    hand_overs = []
    for changes in gateways:
        last_ns = 0
        for number, (old, new) in enumerate(pairwise(changes), 2):
            left_ns = new.accept_ns - new.seen_ns
            if new.announce_ns or left_ns <= 0:
                last_ns = 0
                continue
            changed_ns = changes[number].seen_ns if number < len(changes) else new.accept_ns
            span = Span(new.before_ns, min(new.accept_ns, changed_ns))
            is_bounded = left_ns <= longest_ns * 1.01 + STAND_IN_EXTRA_NS_MAX
            if old.announce_ns > new.before_ns:
                hand_overs += [span] * is_bounded
            else:
                stand_ins += [span] * (is_bounded and last_ns <= new.seen_ns)
                last_ns = new.accept_ns
    following = [span for span in hand_overs if overlaps([[span], stand_ins])]
    return _merge([*stand_ins, *following])


class DualFrame(msgspec.Struct, frozen=True, array_like=True):
    """A sequence number that two gateways both forwarded, and the time between the two."""

    seq: int
    sent_ns: int
    apart_ns: int


class FrameVerdict(msgspec.Struct, frozen=True):
    """The frame checker's findings about split brain.

    `apart` counts the excused frames that two gateways forwarded at different times. `problem` is
    why there is no verdict, which fails the drill.
    """

    dual_ms: float
    allowed_ms: float
    apart: int
    injected: int
    forwarded: dict[str, int]
    problem: str = ""
    too_few: bool = False
    """True if the only problem is that too few of the injected frames were forwarded."""

    @property
    def clean(self) -> bool:
        """True if the checker reached a verdict and found no split brain."""
        return self.dual_ms == 0 and not self.problem


def open_spans(
    changes: Sequence[DeadlineChange], end_ns: int, field: Field
) -> tuple[list[Span], list[Span]]:
    """Return the spans in which a gate was certainly open, and those in which it possibly was."""
    proved: list[Span] = []
    possible: list[Span] = []
    for number, change in enumerate(changes):
        deadline = _deadline(change, field)
        following = changes[number + 1] if number + 1 < len(changes) else None
        known_until = following.before_ns if following else end_ns
        known = Span(change.seen_ns, min(known_until, deadline))
        proved.append(known)
        possible.append(known)
        if following:
            both = (deadline, _deadline(following, field))
            proved.append(Span(following.before_ns, min(following.seen_ns, *both)))
            was_closed = both[1] < deadline and following.before_ns < deadline
            until_ns = following.seen_ns if was_closed else min(following.seen_ns, max(both))
            possible.append(Span(following.before_ns, until_ns))
    return _merge(proved), _merge(possible)


def overlaps(spans_by_gateway: Sequence[Sequence[Span]]) -> list[Span]:
    """Return the spans in which at least two gateways were open at once."""
    edges = sorted(
        (moment, step)
        for spans in spans_by_gateway
        for span in _merge(spans)
        for moment, step in ((span.start_ns, 1), (span.end_ns, -1))
    )
    found: list[Span] = []
    open_count = 0
    since_ns = 0
    for moment, step in edges:
        if open_count >= 2:
            found.append(Span(since_ns, moment))
        open_count += step
        since_ns = moment
    return _merge(found)


def evaluate_gates(
    gateways: Sequence[Sequence[DeadlineChange]],
    unguarded: Sequence[Sequence[Span]],
    *,
    end_ns: int,
    moves: Sequence[MoveWindow],
    sample_gaps_ns: Sequence[int],
    look_gap_ns: int,
    lease_ns: int,
    dark: bool = False,
    problem: str = "",
    lease_cpu_gap_ns: int = 0,
    stand_ins: Sequence[Span] = (),
) -> GateVerdict:
    """Evaluate the gateways' deadline changes and unguarded spans for split brain.

    `look_gap_ns` is the longest gap between two interface checks. `dark` means that the drill had
    a cold start. `lease_ns` is the shortest lease that a node can acquire, and limits the gaps
    between samples.
    """
    dual: list[Span] = []
    possible_ns = possible_ns_max = 0
    allowed_ns = 0
    fields: tuple[Field, ...] = ("announce", "accept")
    for field in fields:
        pairs = [open_spans(changes, end_ns, field) for changes in gateways]
        proved = overlaps(
            [[*pair[0], *open_] for pair, open_ in zip(pairs, unguarded, strict=True)]
        )
        possible = overlaps(
            [[*pair[1], *open_] for pair, open_ in zip(pairs, unguarded, strict=True)]
        )
        doubt = _outside(possible, proved)
        outside = _outside(doubt, moves)
        if field == "accept":
            doubt = outside = _outside(outside, stand_ins)
            allowed_ns += _length(proved) - _length(_outside(proved, stand_ins))
            proved = _outside(proved, stand_ins)
            proved, subtracted_ns = _subtract_move_allowance(proved, moves)
            allowed_ns += subtracted_ns
        dual += proved
        possible_ns = max(possible_ns, _length(doubt))
        possible_ns_max = max(possible_ns_max, *(_length([span]) for span in outside), 0)
    merged = _merge(dual)
    gaps = sorted(sample_gaps_ns)
    gap_ns_max = COLD_START_GAP_NS_MAX if dark else sample_gap_ns_max(lease_ns)
    return GateVerdict(
        dual_ms=_length(merged) / _MS,
        possible_ms=possible_ns / _MS,
        allowed_ms=allowed_ns / _MS,
        unguarded_ms=sum(_length(_merge(spans)) for spans in unguarded) / _MS,
        samples=len(gaps) + 1 if gaps else 0,
        sample_gap_p99_ms=percentile(gaps, 99) / _MS,
        sample_gap_max_ms=(gaps[-1] if gaps else 0) / _MS,
        possible_max_ms=possible_ns_max / _MS,
        look_gap_max_ms=look_gap_ns / _MS,
        spans=merged[:SPANS_SHOWN_MAX],
        problem=problem
        or _coverage_problem(gaps, look_gap_ns, possible_ns_max, lease_ns, gap_ns_max),
        stalled=not problem and (not gaps or gaps[-1] > gap_ns_max),
        lease_cpu_stalled=lease_cpu_gap_ns > gap_ns_max,
    )


def _coverage_problem(
    gaps: Sequence[int], look_gap_ns: int, possible_ns: int, lease_ns: int, gap_ns_max: int
) -> str:
    """Return why the gate checker observed too little for a verdict, or "". `gaps` is sorted."""
    if not gaps:
        return NO_SAMPLE
    bounds = (
        (NO_SAMPLE, gaps[-1], gap_ns_max),
        ("the interfaces were not checked", look_gap_ns, DEVICE_CHECK_GAP_NS_MAX),
        ("an overlap is possible and not proved", possible_ns, unproved_overlap_ns_max(lease_ns)),
    )
    return "; ".join(
        f"{words} for {found_ns / _MS:.1f} ms, which is more than {most_ns / _MS:g} ms"
        for words, found_ns, most_ns in bounds
        if found_ns > most_ns
    )


def taken_over_ns(changes: Sequence[DeadlineChange], after_ns: int) -> int | None:
    """Return when a gate was first seen open for announcing after `after_ns`, or None."""
    for change in changes:
        if change.seen_ns > after_ns and change.announce_ns > change.seen_ns:
            return change.seen_ns
    return None


def evaluate_frames(
    frames: Sequence[DualFrame],
    *,
    interval_ns: int,
    injected: int,
    forwarded: dict[str, int],
    moves: Sequence[MoveWindow],
    faults_ns: Sequence[int],
    unnoted: int = 0,
    share_min: float = FORWARDED_SHARE_MIN,
    dark_ns: int = 0,
    problem: str = "",
    stand_ins: Sequence[Span] = (),
) -> FrameVerdict:
    """Evaluate the frames that two gateways both forwarded for split brain.

    Each such frame counts as one interval of overlap, unless a fault in the sorted `faults_ns`
    excuses it. `unnoted` counts duplicates missing from `frames`. There is no verdict if less than
    `share_min` of the frames were forwarded, not counting `dark_ns`, when no node could forward.
    """
    carried = {frame.seq for frame in frames if _is_carried(frame, stand_ins)}
    frames = [frame for frame in frames if frame.seq not in carried]
    excused = _excused(frames, moves, faults_ns)
    # Convert to spans, so that the allowance for moves is applied exactly as for gates.
    spans = [
        Span(frame.sent_ns, frame.sent_ns + interval_ns)
        for frame in frames
        if frame.seq not in excused
    ]
    dual, allowed_ns = _subtract_move_allowance(_merge(spans), moves)
    wanted = injected - dark_ns // interval_ns
    share = sum(forwarded.values()) / wanted if wanted > 0 else 0.0
    too_few = share < share_min and not problem and not unnoted
    if not problem and share < share_min:
        problem = f"only {share:.0%} of the injected frames were forwarded by anybody"
    if not problem and unnoted:
        problem = f"{unnoted} more numbers were forwarded by two gateways than could be noted"
    return FrameVerdict(
        dual_ms=_length(dual) / _MS,
        allowed_ms=(allowed_ns + len(carried) * interval_ns) / _MS,
        apart=len(excused),
        injected=injected,
        forwarded=forwarded,
        problem=problem,
        too_few=too_few,
    )


def _is_carried(frame: DualFrame, stand_ins: Sequence[Span]) -> bool:
    """Return True if a stand-in explains why a frame was forwarded twice."""
    forwarded_ns = frame.sent_ns + max(frame.apart_ns, FRAME_TOGETHER_NS)
    is_during = any(
        span.start_ns <= forwarded_ns and frame.sent_ns < span.end_ns for span in stand_ins
    )
    return is_during and frame.seq < VIP_SEQ_OFFSET


def _excused(
    frames: Sequence[DualFrame], moves: Sequence[MoveWindow], faults_ns: Sequence[int]
) -> set[int]:
    """Return the duplicated sequence numbers that queueing during a failover explains.

    They must have been forwarded at different times, outside planned moves, and be few per fault.
    """
    by_fault: dict[int, int] = {}
    for frame in frames:
        in_move = any(move.start_ns <= frame.sent_ns < move.end_ns for move in moves)
        # It is unknown in whose queue the frame waited, but it left after the failover.
        fault = bisect_right(faults_ns, frame.sent_ns + frame.apart_ns)
        if frame.apart_ns > FRAME_TOGETHER_NS and not in_move and fault:
            by_fault[frame.seq] = fault
    counts = Counter(by_fault.values())
    return {seq for seq, fault in by_fault.items() if counts[fault] <= APART_PER_FAULT_MAX}


def percentile(ordered: Sequence[float], percent: float) -> float:
    """Return the nearest-rank percentile of a sorted sequence, or 0 if it is empty."""
    if not ordered:
        return 0.0
    rank = max(1, -(-len(ordered) * percent // 100))
    return ordered[int(rank) - 1]


def _deadline(change: DeadlineChange, field: Field) -> int:
    """Return the announce or the accept deadline of a change."""
    return change.announce_ns if field == "announce" else change.accept_ns


def _subtract_move_allowance(
    spans: list[Span], moves: Sequence[MoveWindow]
) -> tuple[list[Span], int]:
    """Subtract up to one lease of overlap per planned move. Return the rest and the amount."""
    subtracted_ns = 0
    left = spans
    for move in moves:
        budget_ns = move.lease_ns
        rest: list[Span] = []
        for span in left:
            start = max(span.start_ns, move.start_ns)
            end = min(span.end_ns, move.end_ns)
            taken = min(max(end - start, 0), budget_ns)
            if taken == 0:
                rest.append(span)
                continue
            budget_ns -= taken
            subtracted_ns += taken
            rest += [
                piece
                for piece in (Span(span.start_ns, start), Span(start + taken, span.end_ns))
                if piece.end_ns > piece.start_ns
            ]
        left = rest
    return left, subtracted_ns


def _outside(spans: list[Span], moves: Sequence[MoveWindow | Span]) -> list[Span]:
    """Return the parts of `spans` that lie outside all of `moves`."""
    left = spans
    for move in moves:
        left = [
            piece
            for span in left
            for piece in (
                Span(span.start_ns, min(span.end_ns, move.start_ns)),
                Span(max(span.start_ns, move.end_ns), span.end_ns),
            )
            if piece.end_ns > piece.start_ns
        ]
    return left


def _merge(spans: Sequence[Span]) -> list[Span]:
    """Sort spans, join those that overlap or touch, and drop empty ones."""
    merged: list[Span] = []
    for span in sorted(spans):
        if span.end_ns <= span.start_ns:
            continue
        if merged and span.start_ns <= merged[-1].end_ns:
            merged[-1] = Span(merged[-1].start_ns, max(merged[-1].end_ns, span.end_ns))
        else:
            merged.append(span)
    return merged


def _length(spans: Sequence[Span]) -> int:
    """Return the total duration of the spans, in nanoseconds."""
    return sum(span.end_ns - span.start_ns for span in spans)
