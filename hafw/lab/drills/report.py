"""The results of drills: their types, their evaluation, and their rendering as text.

The JSON output is these structs, so their field names are a stable interface. A drill passes
exactly if its evaluation finds no reason for failure.
"""

from __future__ import annotations

from collections.abc import Sequence

import msgspec

from hafw.base.human import format_epoch
from hafw.features.drills.charts import Timeline
from hafw.lab.checkers.overlap import FrameVerdict, GateVerdict, percentile
from hafw.status.layout import table

PROBE_HEAD = ("probe", "IP", "outage ms", "before", "after", "missing", "replica", "flow")
STEP_HEAD = (
    "fault", "at s", "ACTIVE", "epoch", "lease ms", "takeover ms", "outage ms", "ready again s",
)  # fmt: skip
SUMMARY_HEAD = (
    "drill", "runs", "verdict", "moves", "outage ms", "packets", "unanswered", "flows lost",
    "dual (a)", "dual (b)", "seconds",
)  # fmt: skip
BRIEF_HEAD = ("fault", "result", "outage ms", "lost connections", "split brain", "lease ms")


class ProbeResult(msgspec.Struct, frozen=True):
    """The result of one probe flow in a drill.

    `before` and `after` count correct answers (for streams, bytes) before and since the first
    fault. `missing` counts unanswered datagrams. `replica` says whether a peer had the flow just
    before the first fault. `lost` is why the flow was lost, or "" if it survived.
    """

    name: str
    family: int
    outage_ms: float | None
    resolution_ms: float
    before: int
    after: int
    unit: str
    missing: int
    wrong: int
    established_s: float | None
    replica: bool | None
    lost: str = ""


class StepResult(msgspec.Struct, frozen=True):
    """The result of one fault or move of a drill.

    `outage_ms` is the longest gap of a 1 kHz UDP probe. `takeover_ms` is the time until another
    gateway's gate opened. `within_ms` and `taken_within_ms` are their limits, or None for no
    limit. `note` lists the other requirements that were met.
    """

    what: str
    at_s: float
    holder_before: str
    holder_after: str
    epoch_before: int
    epoch_after: int
    takeover_ms: float | None
    outage_ms: float
    ready_s: float | None
    problem: str = ""
    note: str = ""
    within_ms: float | None = None
    taken_within_ms: float | None = None
    only_lease_lost: bool = False
    """True if the only problem is that the ACTIVE node did not keep its lease."""
    lease_ms: int = 0
    """The lease in force just before the fault, or 0 in the report of an earlier release."""


class StrictReading(msgspec.Struct, frozen=True):
    """A reading of a gateway's conntrack sysctls tcp_loose and tcp_be_liberal. Both must be 0."""

    when: str
    node: str
    tcp_loose: int
    tcp_be_liberal: int


class DrillResult(msgspec.Struct, frozen=True):
    """The full result of one drill. `reasons` lists why it failed, and is empty if it passed."""

    drill: str
    variant: str
    seconds: float
    probes: list[ProbeResult]
    steps: list[StepResult]
    gate: GateVerdict | None
    frames: FrameVerdict | None
    strict: list[StrictReading]
    agent_late_ms: float
    passed: bool = False
    reasons: list[str] = []
    timeline: Timeline | msgspec.UnsetType = msgspec.UNSET
    """The data for charts, present only if an HTML report was requested."""
    timing_reasons: list[str] = []
    """The `reasons` that are missed time bounds, which a stall of the machine could explain."""
    stolen_ms: int = 0
    """The longest time for which the hypervisor stopped a CPU, or 0 if it was harmless."""
    paused_ms: int = 0
    """The longest pause of a CPU that the pause sampler saw, or 0 if it was harmless."""
    heartbeat_ms: int = 0
    lease_ms: int = 0
    """The lease in force just before the step with the longest outage."""
    shortest_lease_ms: int = 0
    """The shortest lease in force at the start or before a step. A pause can end that lease."""

    @property
    def stalled_ms(self) -> int:
        """The longest stall of a CPU, by steal time or by the pause sampler."""
        return max(self.stolen_ms, self.paused_ms)

    @property
    def split_brain_ms(self) -> float | None:
        """How long two nodes were ACTIVE according to either checker, or None if none ran."""
        return max((found.dual_ms for found in (self.gate, self.frames) if found), default=None)

    @property
    def title(self) -> str:
        """The drill's name with its variant, for headings."""
        return title_of(self.drill, self.variant)


class DrillReport(msgspec.Struct, frozen=True):
    """The results of a whole `hafwctl drill run`.

    `unjudged` counts inconclusive runs, which were repeated and are not in `drills`. With
    `is_tuned`, `lease_ms` is the lease with which a new cluster starts; each drill has its own.
    """

    started: str
    heartbeat_ms: int
    lease_ms: int
    without: list[str]
    kernel: str
    cpus: int
    seconds: float
    drills: list[DrillResult]
    passed: bool
    unjudged: int = 0
    is_tuned: bool = False
    routing: str | msgspec.UnsetType = msgspec.UNSET
    """How the routers learnt their routes, present only for a routed lab."""


def title_of(drill: str, variant: str) -> str:
    """Return a drill's display name: "drill (variant)", or just "drill"."""
    return f"{drill} ({variant})" if variant else drill


def evaluate_drill(
    result: DrillResult,
    problems: Sequence[str] = (),
    expiry_losses: Sequence[str] = (),
    delays: Sequence[str] = (),
) -> DrillResult:
    """Evaluate a drill's measurements, and return the result with `reasons` and `passed` set.

    `problems` has failures that the conductor already found, such as a node that did not return.
    `expiry_losses` describes what an expired lease has cost: packets, or a refused step.
    `delays` has the missed time bounds that the drill measured by itself.
    """
    reasons = [*problems, *expiry_losses]
    reasons += [f"{step.what}: {step.problem}" for step in result.steps if step.problem]
    timing = [*delays, *_delays(result)]
    reasons += timing
    # A stall of any CPU can end a lease: that CPU may hold a lock or a heartbeat of the others.
    timing += expiry_losses
    timing += [f"{step.what}: {step.problem}" for step in result.steps if step.only_lease_lost]
    reasons += [
        f"flow lost: {probe.name} IPv{probe.family}: {probe.lost}"
        for probe in result.probes
        if probe.lost
    ]
    if not result.probes:
        reasons.append("no probe was running")
    if result.gate is None:
        reasons.append("checker (a) gave no verdict")
    elif result.gate.problem:
        paused = f"checker (a) could not decide: {result.gate.problem}"
        reasons.append(paused)
        timing.append(paused)
    if result.gate is not None and result.gate.dual_ms > 0:
        reasons.append(f"dual-ACTIVE for {in_ms(result.gate.dual_ms)} by the gates' deadlines")
    if result.frames is not None and result.frames.problem:
        undecided = f"checker (b) could not decide: {result.frames.problem}"
        reasons.append(undecided)
        if result.frames.too_few:
            timing.append(undecided)
    if result.frames is not None and result.frames.dual_ms > 0:
        reasons.append(f"dual-ACTIVE for {in_ms(result.frames.dual_ms)} by forwarded frames")
    reasons += [
        f"TCP is not strict on {reading.node} ({reading.when}): "
        f"tcp_loose={reading.tcp_loose} tcp_be_liberal={reading.tcp_be_liberal}"
        for reading in result.strict
        if reading.tcp_loose or reading.tcp_be_liberal
    ]
    if not result.strict:
        reasons.append("strict TCP tracking was not checked")
    return msgspec.structs.replace(
        result, passed=not reasons, reasons=reasons, timing_reasons=timing
    )


def _delays(result: DrillResult) -> list[str]:
    """Return a reason for failure for each outage or takeover that took too long."""
    return [
        f"too long: {step.what}: {words}"
        for step in result.steps
        for words in _too_long(step, result.agent_late_ms)
    ]


def _too_long(step: StepResult, late_ms: float) -> list[str]:
    """Describe where a step's outage or failover time exceeded its limit.

    A probe that ran `late_ms` late causes such gaps itself, so the limit is extended by that much,
    up to twice its value.
    """
    found = []
    for words, took_ms, within_ms in (
        ("traffic was interrupted for", step.outage_ms, step.within_ms),
        ("the takeover came after", step.takeover_ms, step.taken_within_ms),
    ):
        if took_ms is None or within_ms is None:
            continue
        if took_ms > within_ms + min(late_ms, within_ms):
            found.append(f"{words} {took_ms:.0f} ms, the limit is {within_ms:.0f} ms")
    return found


def is_inconclusive(result: DrillResult) -> bool:
    """Return True if a drill only missed time bounds or was undecided, and a CPU stalled in it.

    A pause of the checker is no evidence by itself, because hafw's daemons can cause one. No stall
    explains a split brain, an unexpected packet, a wrong byte or a lost flow. A stall of less than
    half a lease explains only an undecided gate checker.
    """
    only_late = bool(result.reasons) and sorted(result.reasons) == sorted(result.timing_reasons)
    if not only_late or not result.stalled_ms:
        return False
    only_undecided = len(result.reasons) == 1 and bool(result.gate and result.gate.problem)
    return only_undecided or result.stalled_ms >= result.shortest_lease_ms / 2


def _is_undecided(result: DrillResult) -> bool:
    """Return True if a checker for split brain could not decide."""
    return any(found and found.problem for found in (result.gate, result.frames))


def describe_pause(result: DrillResult) -> str:
    """Say for how long the machine paused in an inconclusive drill, and what that explains."""
    lost = [step for step in result.steps if step.only_lease_lost]
    if any(step.takeover_ms is not None for step in lost):
        effect = "an unexpected move"
    elif lost:
        effect = "a lost lease"
    elif _is_undecided(result):
        effect = "a gap in the measurement"
    else:
        effect = "a delay"
    return f"This machine paused for {result.stalled_ms} ms, which explains {effect}"


def failed_to_start(drill: str, variant: str, seconds: float, reason: str) -> DrillResult:
    """Return a failed result for a drill that could not start."""
    return DrillResult(
        drill=drill,
        variant=variant,
        seconds=seconds,
        probes=[],
        steps=[],
        gate=None,
        frames=None,
        strict=[],
        agent_late_ms=0.0,
        passed=False,
        reasons=[f"the drill could not begin: {reason}"],
    )


def to_json(report: DrillReport) -> bytes:
    """Encode a drill report as indented JSON with a final newline."""
    return msgspec.json.format(msgspec.json.encode(report), indent=1) + b"\n"


def render_drill(result: DrillResult) -> str:
    """Render one drill's result as plain text: probes, steps, checkers and failure reasons."""
    verdict = "passed" if result.passed else "FAILED"
    lease = f" with a lease of {result.lease_ms} ms" if result.lease_ms else ""
    lines = [f"{result.title}: {verdict} in {result.seconds:.1f} s{lease}"]
    if result.probes:
        lines += _indent(table(PROBE_HEAD, probe_rows(result.probes)))
    if result.steps:
        lines += _indent(table(STEP_HEAD, step_rows(result.steps)))
    lines += [f"  {step.what}: {step.note}" for step in result.steps if step.note]
    lines += _indent(checker_lines(result))
    if result.strict:
        ok = not any(r.tcp_loose or r.tcp_be_liberal for r in result.strict)
        words = "tcp_loose=0, be_liberal=0 on every gateway" if ok else "NOT STRICT"
        lines.append(f"  strict TCP: {words} ({len(result.strict)} readings)")
    lines += [f"  FAILED: {reason}" for reason in result.reasons]
    return "\n".join(lines) + "\n"


def render_report(report: DrillReport) -> str:
    """Render the summary of a run: one table row per drill variant, and the overall verdict."""
    lines = table(SUMMARY_HEAD, [summary(*runs) for runs in by_title(report).items()])
    lines.append(_verdict_line(report))
    if report.unjudged:
        lines.append(
            f"{report.unjudged} more had no verdict, because this machine paused; they were "
            "repeated"
        )
    return "\n".join(lines) + "\n"


def render_brief(report: DrillReport) -> str:
    """Render what a user wants to know of a run: outages, lost connections and split brain."""
    rows = [_brief_row(title, results) for title, results in by_title(report).items()]
    return "\n".join([*table(BRIEF_HEAD, rows), _verdict_line(report)]) + "\n"


def _brief_row(title: str, results: Sequence[DrillResult]) -> tuple[str, ...]:
    """Return the brief table's row for all runs of a drill variant, with their longest outage."""
    probes = [probe for result in results for probe in result.probes]
    outages_ms = [step.outage_ms for result in results for step in result.steps]
    splits_ms = [result.split_brain_ms for result in results if result.split_brain_ms is not None]
    leases_ms = sorted({result.lease_ms for result in results if result.lease_ms})
    split_brain = in_ms(sum(splits_ms)) if any(splits_ms) else "none"
    undecided = any(result.gate is None or _is_undecided(result) for result in results)
    return (
        title,
        _verdict(results),
        f"{max(outages_ms):.0f}" if outages_ms else "-",
        f"{sum(bool(probe.lost) for probe in probes)} of {len(probes)}",
        "unknown" if undecided and not any(splits_ms) else split_brain,
        ", ".join(map(str, leases_ms)) or "-",
    )


def _verdict(results: Sequence[DrillResult]) -> str:
    """Return the verdict on all runs of a drill variant."""
    failed = sum(not result.passed for result in results)
    return "passed" if not failed else "FAILED" if failed == len(results) else f"{failed} FAILED"


def describe_timers(report: DrillReport) -> str:
    """Name the timers of a run."""
    lease = "self-tuning lease" if report.is_tuned else f"lease {report.lease_ms} ms"
    return f"heartbeat {report.heartbeat_ms} ms, {lease}"


def _verdict_line(report: DrillReport) -> str:
    """Return the line with the verdict on a whole run, and the lab's parameters."""
    without = f", without {', '.join(report.without)}" if report.without else ""
    routing = "" if report.routing is msgspec.UNSET else f", {report.routing} routing"
    failed = sum(not result.passed for result in report.drills)
    drills = "1 drill" if len(report.drills) == 1 else f"{len(report.drills)} drills"
    verdict = f"{failed} of {len(report.drills)} FAILED" if failed else "all passed"
    return (
        f"{drills}, {verdict}, in {report.seconds:.0f} s "
        f"({describe_timers(report)}{routing}{without})"
    )


def by_title(report: DrillReport) -> dict[str, list[DrillResult]]:
    """Group a report's results by drill and variant, keyed by title."""
    runs: dict[str, list[DrillResult]] = {}
    for result in report.drills:
        runs.setdefault(result.title, []).append(result)
    return runs


def summary(title: str, results: Sequence[DrillResult]) -> tuple[str, ...]:
    """Return the summary table's row for all runs of one drill variant."""
    probes = [probe for result in results for probe in result.probes]
    steps = [step for result in results for step in result.steps]
    udp = [probe for probe in probes if probe.name.endswith(" udp")]
    gates = [result.gate for result in results if result.gate]
    frames = [result.frames for result in results if result.frames]
    return (
        title,
        str(len(results)),
        _verdict(results),
        str(sum(step.holder_after != step.holder_before for step in steps)),
        _outages(steps),
        str(sum(probe.before + probe.after + probe.missing for probe in udp)),
        str(sum(probe.missing for probe in udp)),
        str(sum(bool(probe.lost) for probe in probes)),
        in_ms(sum(gate.dual_ms for gate in gates)) if gates else "?",
        in_ms(sum(frame.dual_ms for frame in frames)) if frames else "-",
        f"{sum(result.seconds for result in results):.1f}",
    )


def probe_rows(probes: Sequence[ProbeResult]) -> list[tuple[str, ...]]:
    """Return the table cells for each probe result."""
    return [
        (
            probe.name,
            f"v{probe.family}",
            _outage(probe),
            _amount(probe.before, probe.unit),
            _amount(probe.after, probe.unit),
            str(probe.missing),
            {True: "yes", False: "no", None: "?"}[probe.replica],
            f"LOST: {probe.lost}" if probe.lost else "alive",
        )
        for probe in probes
    ]


def step_rows(steps: Sequence[StepResult]) -> list[tuple[str, ...]]:
    """Return the table cells for each step result."""
    return [
        (
            step.what,
            f"{step.at_s:.1f}",
            _arrow(step.holder_before, step.holder_after),
            _arrow(format_epoch(step.epoch_before), format_epoch(step.epoch_after)),
            str(step.lease_ms or "-"),
            "-" if step.takeover_ms is None else f"{step.takeover_ms:.0f}",
            f"{step.outage_ms:.0f}",
            "-" if step.ready_s is None else f"{step.ready_s:.1f}",
        )
        for step in steps
    ]


def checker_lines(result: DrillResult) -> list[str]:
    """Return the text lines with the dual-ACTIVE findings of both checkers and the probes'
    delay.
    """
    lines = []
    gate = result.gate
    if gate is not None:
        line = (
            f"dual-ACTIVE (a) gates' deadlines: {in_ms(gate.dual_ms)} "
            f"(+ {in_ms(gate.possible_ms)} within resolution; {gate.samples} samples, gap p99 "
            f"{gate.sample_gap_p99_ms:.2f} ms, max {gate.sample_gap_max_ms:.2f} ms; "
            f"devices at least every {gate.look_gap_max_ms:.0f} ms)"
        )
        if gate.allowed_ms:
            line += f"; accept overlap in commanded moves {in_ms(gate.allowed_ms)} (allowed)"
        if gate.unguarded_ms:
            line += f"; virtual MAC devices up without the gate for {gate.unguarded_ms:.0f} ms"
        if gate.lease_cpu_stalled:
            line += "; the CPU of the lease loops stalled for more than half a lease"
        lines.append(line)
    frames = result.frames
    if frames is not None:
        counts = ", ".join(f"{name} {count}" for name, count in sorted(frames.forwarded.items()))
        line = (
            f"dual-ACTIVE (b) forwarded frames: {in_ms(frames.dual_ms)} "
            f"({frames.injected} injected into each; forwarded by {counts})"
        )
        if frames.allowed_ms:
            line += f"; in commanded moves {in_ms(frames.allowed_ms)} (allowed)"
        if frames.apart:
            line += f"; {frames.apart} forwarded twice at different moments (allowed)"
        lines.append(line)
    lines.append(f"agents' ticks were at most {result.agent_late_ms:.1f} ms late")
    if result.stolen_ms:
        lines.append(f"the hypervisor stopped a CPU for {result.stolen_ms} ms (steal time)")
    if result.paused_ms:
        lines.append(f"a CPU paused for {result.paused_ms} ms (pause sampler)")
    return lines


def _outages(steps: Sequence[StepResult]) -> str:
    """Format the outages of the steps as median and maximum, or as a single value."""
    ordered = sorted(step.outage_ms for step in steps)
    if not ordered:
        return "-"
    if len(ordered) == 1:
        return f"{ordered[0]:.0f}"
    return f"{percentile(ordered, 50):.0f} median, {ordered[-1]:.0f} max"


def _outage(probe: ProbeResult) -> str:
    """Format a probe's outage in ms: "<N" if below its resolution, "-" if not measured."""
    if probe.outage_ms is None:
        return "-"
    if probe.outage_ms == 0:
        return f"<{probe.resolution_ms:.0f}"
    return f"{probe.outage_ms:.0f}"


def in_ms(milliseconds: float) -> str:
    """Format a duration in milliseconds, never rounding a nonzero value to 0."""
    if milliseconds == 0:
        return "0 ms"
    return f"{milliseconds:.0f} ms" if milliseconds >= 10 else f"{milliseconds:.3g} ms"


def _amount(count: int, unit: str) -> str:
    """Format a count, converting bytes to megabytes."""
    if unit == "bytes":
        return f"{count / 1e6:.1f} MB"
    return str(count)


def _arrow(before: str, after: str) -> str:
    """Format a change as "before -> after", or as one value if both are equal."""
    return before if before == after else f"{before} -> {after}"


def _indent(lines: Sequence[str]) -> list[str]:
    """Indent each line by two spaces."""
    return [f"  {line}" for line in lines]
