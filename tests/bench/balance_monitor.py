"""Start the load generator and the capture for a drill, query them, and evaluate their reports.

Every exchange and every captured segment is counted in exactly one `LoadTotals`, so nothing that
happens between two steps or two drills goes unchecked.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import closing, contextmanager
from dataclasses import dataclass, field

import msgspec

from hafw.lab.drills.conductor import ALIVE_BOUND_S
from hafw.lab.lab import Lab
from hafw.lab.namespaces import SWITCH
from hafw.lab.probes.loop import now_ns
from hafw.lab.probes.process import LineProcess
from tests.bench.balance_capture import CaptureReport
from tests.bench.balance_load import LoadReport

SHARE_OFF_MAX = 0.03
MOVING_MAX = 0.005
"""Tolerances as fractions of all flows: a share's error, and flows moving between two samples."""
SETTLE_BOUND_S = 45.0
TURNS_MIN = 3
"""Turns before a silent flow counts as lost. On a busy machine it may not have sent yet."""
ASK_S = 30.0
POLL_S = 0.3
SHOWN_MAX = 3

CheckedRequirement = tuple[str, bool]
"""A requirement as text with the measured values, and whether it is met."""


@dataclass(slots=True)
class LoadTotals:
    """The sums of the load and capture reports during one drill step."""

    exchanges: int = 0
    segments: int = 0
    missed: int = 0
    lost_flows: list[str] = field(default_factory=list)
    lost_ns: list[int] = field(default_factory=list)
    repeated: list[str] = field(default_factory=list)

    def flows_kept(self) -> CheckedRequirement:
        """Return the requirement that every flow still gets correct answers."""
        words = f"no flow lost, no byte wrong in {self.exchanges} exchanges"
        return words + _violations(self.lost_flows), self.exchanges > 0 and not self.lost_flows

    def claims(self, outage_ms_max: float, fault_ns: int) -> list[CheckedRequirement]:
        """Return the requirements on loss and outage, each with whether it is met.

        If `outage_ms_max` is 0, nothing may be lost or retransmitted.
        """
        outage_ms = (max(self.lost_ns, default=fault_ns) - fault_ns) / 1e6
        lost = f"{len(self.lost_ns)} datagrams lost until {outage_ms:.0f} ms after it"
        claims = [self.flows_kept()]
        if outage_ms_max:
            words = f"outage <= {outage_ms_max:g} ms ({lost}, {len(self.repeated)} retransmitted)"
            return [*claims, (words, outage_ms <= outage_ms_max)]
        if self.lost_ns:
            claims.append((f"every datagram is answered ({lost})", False))
        if self.missed:
            claims.append((f"the capture is complete ({self.missed} frames missed)", False))
        words = f"no retransmission in {self.segments} segments{_violations(self.repeated)}"
        return [*claims, (words, self.segments > 0 and not self.repeated)]


def _violations(cases: Sequence[str]) -> str:
    """Format the number of violations and the first few as a suffix; "" if there are none."""
    return f" (but {len(cases)}: {', '.join(cases[:SHOWN_MAX])})" if cases else ""


def check_flow_shares(
    before: Mapping[int, str], after: Mapping[int, str], weights: Mapping[str, int], flows: int
) -> CheckedRequirement:
    """Check that two consecutive samples show the flows stable and distributed by weight.

    A gateway with weight 0 must have no flow at all.
    """
    counts = Counter(after.values())
    moving = flows - sum(bool(name) and before.get(flow) == name for flow, name in after.items())
    total = sum(weights.values())
    holds = moving <= MOVING_MAX * flows and all(
        abs(counts[name] / flows - weight / total) <= (SHARE_OFF_MAX if weight else 0)
        for name, weight in weights.items()
    )
    found = [f"{name} {counts[name]}" for name in weights]
    found += [f"{moving} moving or unseen"] if moving else []
    return f"flows shared {'/'.join(map(str, weights.values()))} ({', '.join(found)})", holds


class LoadMonitor:
    """A monitor that queries the load generator and the capture process and sums their reports.

    Its methods raise StateError if either process has died.
    """

    def __init__(self, load: LineProcess, capture: LineProcess | None, flows: int) -> None:
        self._load = load
        self._capture = capture
        self._flows = flows
        self._totals = LoadTotals()
        self.bulk: set[str] = set()
        """The gateways that forwarded streams when the shares were last checked."""

    def _sample(self, flows: int) -> CaptureReport:
        """Request a capture report covering `flows` flows, and add its counters to the totals."""
        assert self._capture is not None
        answer = self._capture.ask(b"%d" % flows, timeout_s=ASK_S)
        captured = msgspec.json.decode(answer, type=CaptureReport)
        self._totals.segments += captured.segments
        self._totals.repeated += captured.repeated
        self._totals.missed += captured.missed
        return captured

    def await_shares(self, weights: Mapping[str, int]) -> CheckedRequirement:
        """Wait until the flows are distributed by weight or time runs out, and return the
        result.
        """
        end = time.monotonic() + SETTLE_BOUND_S
        after = self._sample(self._flows)
        while True:
            before = after
            after = self._sample(self._flows)
            words, holds = check_flow_shares(before.gateways, after.gateways, weights, self._flows)
            holds = holds and bool(after.bulk) and all(weights[name] for name in after.bulk)
            if holds or time.monotonic() > end:
                self.bulk = after.bulk
                return f"{words}, streams by {' '.join(sorted(after.bulk)) or 'nobody'}", holds

    def take_totals(self) -> LoadTotals:
        """Wait until every flow has a fresh answer or is lost, then return and reset the
        totals.
        """
        since_ns = now_ns()
        totals = self._totals
        turns: list[int] = []
        while True:
            answer = self._load.ask(b"%d" % since_ns, timeout_s=ASK_S)
            report = msgspec.json.decode(answer, type=LoadReport)
            totals.exchanges += report.exchanges
            totals.lost_ns += report.lost_ns
            turns.append(report.turns)
            were_asked = sum(turns[1:]) >= TURNS_MIN * self._flows
            if not report.silent or (were_asked and now_ns() - since_ns > ALIVE_BOUND_S * 1e9):
                break
            time.sleep(POLL_S)
        totals.lost_flows = report.broken + [f"{name}: no answer" for name in report.silent]
        if self._capture is not None:
            self._sample(0)
        self._totals = LoadTotals()
        return totals


def start_in_switch(lab: Lab, module: str, *arguments: str) -> LineProcess:
    """Start a module of this package in the switch's namespace, so that it ends with the lab."""
    return LineProcess(
        lambda host, argv, options: lab.spawn(host, argv, **options),
        SWITCH, f"tests.bench.balance_{module}", *arguments,
    )  # fmt: skip


@contextmanager
def monitored_load(lab: Lab, flows: int) -> Iterator[LoadMonitor]:
    """Start the capture and then a load of `flows` flows, and yield their monitor."""
    with closing(start_in_switch(lab, "capture", *lab.gateways)) as capture:
        capture.ask(b"0", timeout_s=ASK_S)
        with closing(start_in_switch(lab, "load", str(lab.config_file), str(flows))) as load:
            load.ask(b"0", timeout_s=ASK_S)
            yield LoadMonitor(load, capture, flows)
