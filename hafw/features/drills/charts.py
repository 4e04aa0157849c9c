"""Timelines and histograms for a report page.

Shapes are SVG that stretches to any width. Labels are HTML next to it, so they keep their size.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import combinations, groupby
from typing import NamedTuple

import msgspec

from hafw.features.drills.page import Html, tag

WIDTH, HEIGHT = 1000, 100
"""The size of each lane's coordinate system. In a long window a column covers several ms."""
LAG_LEGEND = (
    "Lag: replication datagrams that the node knows of but has not applied, polled every 25 ms; "
    "shaded while it is not synced, and without a line while it does not answer."
)
Span = tuple[float, float]


class Lag(NamedTuple):
    """A sample of a node's replication lag, valid until the next sample.

    `datagrams` is None if hafw-syncd did not answer.
    """

    at_ms: float
    datagrams: int | None
    synced: bool
    holder_id: int = 0


class Timeline(msgspec.Struct, frozen=True):
    """The data for a drill's charts, in milliseconds from its start.

    `counts` has one value per millisecond, and `counted` names what is counted. `marks` has the
    times of the faults. `active` and `lag` are keyed by node.
    """

    counted: str
    counts: list[float]
    marks: list[float]
    active: dict[str, list[Span]]
    lag: dict[str, list[Lag]]
    heard: dict[str, list[Span]] = {}
    """The periods in which remote nodes were reported ACTIVE; their gates were not observed."""


def round_step(span: float, most: int) -> float:
    """Return a round axis step (1, 2 or 5 times a power of ten) that gives at most `most`
    steps.
    """
    power = 10.0 ** math.floor(math.log10(span / most))
    return next(digit * power for digit in (1, 2, 5, 10) if span <= digit * power * most * 1.001)


def full_timeline_chart(line: Timeline) -> Html:
    """Render the timeline of a whole drill, skipping the time before traffic started."""
    before = line.counts[: int(min(line.marks, default=0))]
    start = next((index for index, count in enumerate(before) if count), 0)
    window = _Window(start, max(len(line.counts), 1), 0, line.marks)
    return _figure("The whole drill", "", *window.lanes(line))


def fault_timeline_chart(
    line: Timeline, at_ms: float, lasted_ms: float, title: str, words: str
) -> Html:
    """Render the part of a timeline from shortly before a fault until well after its effect."""
    after_ms = max(1.6 * lasted_ms, 160)
    start = max(int(at_ms - after_ms / 4), 0)
    end = max(min(int(at_ms + after_ms), len(line.counts)), start + 1)
    return _figure(title, words, *_Window(start, end, at_ms, line.marks).lanes(line))


def distribution(title: str, values_ms: Sequence[float]) -> Html:
    """Render a histogram of durations with percentiles in the caption; empty without values."""
    if not values_ms:
        return Html()
    ordered = sorted(values_ms)
    step = round_step(max(ordered[-1], 10), 50)
    bins = Counter(int(value // step) for value in ordered)
    window = _Window(0, max((max(bins) + 2) * step, 10), 0, ())
    most = max(bins.values())
    bars = "".join(
        window.boxes([((index + 0.05) * step, (index + 0.95) * step)], max(count / most, 0.03))
        for index, count in sorted(bins.items())
    )
    shares = {"least": 0.0, "median": 0.5, "90 %": 0.9, "99 %": 0.99, "most": 1.0}
    words = ", ".join(
        f"{name} {ordered[max(math.ceil(share * len(ordered)) - 1, 0)]:.0f} ms"
        for name, share in shares.items()
        if "%" not in name or len(ordered) * (1 - share) > 0.99
    )
    lane = window.lane("count", f"0 to {most}", 56, count=bars)
    return _figure(title, f"{len(ordered)} measured: {words}", *lane, *window.axis())


def both_active(line: Timeline) -> list[Span]:
    """Return the intervals in which two nodes were ACTIVE at the same time."""
    return [
        (max(span[0], other[0]), min(span[1], other[1]))
        for ones, others in combinations(line.active.values(), 2)
        for span in ones
        for other in others
        if span[0] < other[1] and other[0] < span[1]
    ]


def _figure(title: str, words: str, *lanes: Html) -> Html:
    """Wrap chart lanes in an HTML figure with a title and a subtitle."""
    return tag("figure", tag("figcaption", title, tag("small", words)), tag("div.lanes", *lanes))


class _Window:
    """A time range of a chart, which renders lanes and an axis for it.

    The range is in milliseconds, and the axis is labelled relative to `zero`.
    """

    def __init__(self, start: float, end: float, zero: float, marks: Iterable[float]) -> None:
        self._start = start
        self._end = end
        self._zero = zero
        self._marks = [mark for mark in marks if start <= mark <= end]
        self._step = step = round_step(end - start, 8)
        self._ticks = range(math.ceil((start - zero) / step), math.floor((end - zero) / step) + 1)

    def lanes(self, line: Timeline) -> list[Html]:
        """Render all lanes of a timeline (traffic, ACTIVE periods, lag) and the time axis."""
        found = self._counts(line)
        for node, spans in line.active.items():
            found += self.lane(f"{node} ACTIVE", "", 16, active=self.boxes(spans))
        for node, spans in line.heard.items():
            found += self.lane(f"{node} ACTIVE", "as reported", 16, heard=self.boxes(spans))
        if both := self.boxes(both_active(line)):
            found += self.lane("TWO ACTIVE", "", 16, both=both)
        for node, lags in line.lag.items():
            found += self._lag(node, lags)
        return found + self.axis()

    def lane(self, name: str, scale: str, pixels: int, **shapes: str) -> list[Html]:
        """Render one labelled SVG lane with the given paths, grid lines and fault marks."""
        grid = self._vertical_lines(self._zero + tick * self._step for tick in self._ticks)
        paths = {"grid": grid, **shapes, "mark": self._vertical_lines(self._marks)}
        picture = tag(
            "svg", *(tag(f"path.{kind}", d=path) for kind, path in paths.items() if path),
            viewBox=f"0 0 {WIDTH} {HEIGHT}", preserveAspectRatio="none", height=pixels,
            role="img", aria_label=name,
        )  # fmt: skip
        return [tag("span", name, tag("small", scale)), picture]

    def axis(self) -> list[Html]:
        """Render the time axis with its labels."""
        size, unit = (1000, "s") if self._step >= 500 else (1, "ms")
        labels = [
            tag(
                "span.minor" if tick % 2 else "span",
                f"{tick * self._step / size:g} {unit}",
                style=f"left:{100 * self._x(self._zero + tick * self._step) / WIDTH:.1f}%",
            )
            for tick in self._ticks
        ]
        return [tag("span"), tag("div.axis", *labels)]

    def boxes(self, spans: Iterable[Span], share: float = 1.0) -> str:
        """Return an SVG path with a rectangle for each visible span, at least one unit wide."""
        return "".join(
            f"M{self._x(start):g} {HEIGHT}V{HEIGHT * (1 - share):.0f}"
            f"H{max(self._x(end), self._x(start) + 1):g}V{HEIGHT}z"
            for start, end in spans
            if start < self._end and end > self._start
        )

    def _counts(self, line: Timeline) -> list[Html]:
        """Render the lane that shows the packets or answers per millisecond."""
        counts = line.counts[int(self._start) : int(self._end)]
        per_column = max(math.ceil(len(counts) / WIDTH), 1)
        columns = [
            counts[start : start + per_column] for start in range(0, len(counts), per_column)
        ]
        means = [sum(column) / len(column) for column in columns]
        top = math.ceil(max(means, default=0)) or 1
        path = f"M0 {HEIGHT}"
        moment = self._start
        for height, run in groupby(math.ceil(HEIGHT * mean / top) for mean in means):
            moment += per_column * len(list(run))
            path += f"V{HEIGHT - height}H{self._x(moment):g}"
        return self.lane(f"{line.counted} a ms", f"0 to {top}", 64, count=f"{path}V{HEIGHT}z")

    def _lag(self, node: str, lags: Sequence[Lag]) -> list[Html]:
        """Render the lane that shows a node's replication lag, shaded where it was not synced."""
        ends = [*(lag.at_ms for lag in lags[1:]), self._end]
        seen = [
            (lag, end)
            for lag, end in zip(lags, ends, strict=False)
            if lag.at_ms < self._end and end > self._start
        ]
        top = max((lag.datagrams or 0 for lag, _ in seen), default=0)
        path = ""
        pen = "M"
        for lag, end in seen:
            if lag.datagrams is not None:
                y = HEIGHT * (0.92 - 0.84 * lag.datagrams / (top or 1))
                path += f"{pen}{self._x(lag.at_ms):g} {y:.0f}H{self._x(end):g}"
            pen = "M" if lag.datagrams is None else "L"
        unsynced = self.boxes((lag.at_ms, end) for lag, end in seen if not lag.synced)
        scale = f"at most {top}" if path else "no answer"
        return self.lane(f"{node} lag", scale, 30, unsynced=unsynced, lag=path)

    def _vertical_lines(self, moments: Iterable[float]) -> str:
        """Return an SVG path with a vertical line at each of the times."""
        return "".join(f"M{self._x(moment):g} 0V{HEIGHT}" for moment in moments)

    def _x(self, moment: float) -> float:
        """Convert a time to an x coordinate, clamped to the lane."""
        return round(WIDTH * min(max((moment - self._start) / (self._end - self._start), 0), 1), 1)
