"""The record of each drill step, and pure functions that turn the records into results."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from itertools import pairwise
from typing import Literal

from hafw.lab.checkers.overlap import DeadlineChange, Span, taken_over_ns
from hafw.lab.drills.faults import ActiveNode
from hafw.lab.drills.report import ProbeResult, StepResult
from hafw.lab.probes.loop import TICK_NS
from hafw.lab.probes.plan import DrillProbe
from hafw.lab.probes.record import FlowReport, outage_ns

Takeover = Literal["must", "anew", "stays", "never"]
"""What must happen to the group after a fault.

- `must`: another node becomes ACTIVE.
- `anew`: any node, possibly the same one, becomes ACTIVE in a new epoch.
- `stays`: the ACTIVE node stays, but may win a new epoch, as it must when its voters have
  restarted (`cluster.lease.acceptor`). Its lease must not expire meanwhile.
- `never`: the ACTIVE node keeps its lease without a break (`ActiveNode.has_held_since`).
"""
HELD_UP_T, GIVEN_UP_T, TAKEN_T = 2, 3, 4
"""The allowed outage in leases: if nothing moves, if the lease is released, and if it expires.

The measured maxima are 0.3, 0.8 and 1.8 (with a slow witness). Real failures take longer: an
unsynced node waits five leases before it claims, and a restarted voter waits M (2 s).
"""
UPSTREAM_T, COMMAND_T = 20, 10
"""The allowed outage in leases until an upstream check fails, and until a command takes effect."""
SMALL_LOSS_T = 2
"""The allowed outage in leases if the lease expires while the BACKUP lacks a few flows."""
T_MS_MIN = 100
"""The shortest lease used to compute outage bounds. Scheduling noise does not shrink with it."""
SHOWN_MAX = 6
NO_NODE = ActiveNode("no node", 0)
"""The placeholder for the ACTIVE node before a cold start."""


@dataclass(slots=True)
class DrillStep:
    """The record of one fault of a drill, from its injection until the next fault.

    `notes` lists the requirements that were met. `within_ms` is the allowed outage. `commanded`
    means that the ACTIVE node must release its lease. With `over_first_ms`, `within_ms` bounds
    only the takeover, and the outage may exceed that of the drill's first step by this much.
    `retaken` means that the ACTIVE node itself won the new epoch of an `anew` step.
    """

    what: str
    fault_ns: int
    before: ActiveNode
    after: ActiveNode
    takeover: Takeover
    ready_s: float | None = None
    within_ms: float | None = None
    commanded: bool = False
    problems: list[str] = field(default_factory=list)
    notes: list[str] = field(default_factory=list)
    over_first_ms: float | None = None
    retaken: bool = False
    lease_ms: int = 0
    """The lease in force just before the fault."""


def fault_windows(starts_ns: Sequence[int], end_ns: int) -> list[tuple[int, int]]:
    """Return the time intervals from each fault to the next, the last ending at `end_ns`."""
    return list(pairwise([*starts_ns, end_ns]))


def allowed_ms(takeover: Takeover, leases: float | None, lease_ms: int, *, given: bool) -> float:
    """Return the longest outage allowed for a step, in milliseconds.

    `leases` overrides the default number of leases. `given` means that the lease is released.
    """
    if leases is None:
        moves = GIVEN_UP_T if given else TAKEN_T
        leases = HELD_UP_T if takeover in ("stays", "never") else moves
    return leases * max(lease_ms, T_MS_MIN)


def all_restarted(old: Mapping[str, int], fresh: Mapping[str, int]) -> bool:
    """Return True if every daemon in `old` runs in `fresh` with a new process ID."""
    return set(fresh) == set(old) and not set(fresh.values()) & set(old.values())


def released_lease_early(changes: Sequence[DeadlineChange], after_ns: int) -> bool:
    """Return True if a gateway closed its gate after `after_ns`, before its lease expired."""
    return any(
        new.seen_ns > after_ns and old.announce_ns > new.seen_ns >= new.announce_ns
        for old, new in pairwise(changes)
    )


def step_result(
    step: DrillStep,
    window: tuple[int, int],
    *,
    began_ns: int,
    taken_ns: int | None,
    outage_ms: float,
    given: bool = False,
    first_outage_ms: float = 0.0,
) -> StepResult:
    """Convert a step's record to its result, including problems with how the group moved.

    `taken_ns` is when another gate first opened after the fault, even in a later window. `given`
    means that the ACTIVE node released its lease. `first_outage_ms` is the outage of the drill's
    first step.
    """
    within_ms = step.within_ms
    if step.over_first_ms is not None:
        within_ms = first_outage_ms + step.over_first_ms
    took_ms = None
    if taken_ns is not None and taken_ns < window[1]:
        took_ms = (taken_ns - step.fault_ns) / 1e6
    move_problems = _move_problems(step, taken_over=took_ms is not None, given=given)
    must_stay = step.takeover in ("stays", "never") or step.retaken
    if step.retaken and took_ms is not None and took_ms > (step.within_ms or 0):
        move_problems.append(f"the group left {step.before.node}, which had its lease again")
    # The lease of a node that did not release it has expired, if another node has taken over.
    lease_lost = bool(move_problems) and (must_stay or (step.commanded and took_ms is not None))
    return StepResult(
        what=step.what,
        at_s=(step.fault_ns - began_ns) / 1e9,
        holder_before=step.before.node,
        holder_after=step.after.node,
        epoch_before=step.before.epoch,
        epoch_after=step.after.epoch,
        takeover_ms=took_ms,
        outage_ms=outage_ms,
        ready_s=step.ready_s,
        problem="; ".join([*step.problems, *move_problems]),
        note="; ".join(step.notes),
        within_ms=within_ms,
        # A commanded step is timed from before the command, so it has no failover bound. Nor has
        # a step in which no takeover is due.
        taken_within_ms=None if step.commanded or must_stay else step.within_ms,
        only_lease_lost=lease_lost and not step.problems,
        lease_ms=step.lease_ms,
    )


def _move_problems(step: DrillStep, *, taken_over: bool, given: bool) -> list[str]:
    """Return the problems if the group did not move, or did not stay, as the step required."""
    if step.commanded and not given:
        return [f"{step.before.node} did not release its lease"]
    if step.takeover == "anew" and step.after.epoch <= step.before.epoch:
        return ["no node is ACTIVE in a new epoch"]
    if step.takeover not in ("stays", "never"):
        return []
    if taken_over or step.after.node != step.before.node:
        return [f"the group left {step.before.node}, where it should have stayed"]
    interrupted = step.takeover == "never" and not step.after.has_held_since(step.before)
    if interrupted or step.after.has_lost_lease_since(step.before):
        return [f"{step.before.node} lost its lease and took it again"]
    return []


def cold_start_ns(steps: Sequence[StepResult]) -> int:
    """Return the total time for which no node could be ACTIVE because of cold starts."""
    dark = [step.takeover_ms or 0.0 for step in steps if step.holder_before == NO_NODE.node]
    return int(sum(dark) * 1e6)


def probe_result(
    probe: DrillProbe, before: FlowReport | None, last: FlowReport,
    windows: Sequence[tuple[int, int]], *,
    established_ns: int | None, replica: bool | None, lost: str,
) -> ProbeResult:  # fmt: skip
    """Summarize one probe flow's reports as its result.

    `before` is the report just before the first fault, or None if the flow was opened after the
    last fault.
    """
    worst_ns = max((outage_ns(last, *window) for window in windows), default=0)
    since = before or last
    first_ns = windows[0][0] if windows else None
    established_s = None
    if first_ns is not None and established_ns is not None and established_ns < first_ns:
        established_s = (first_ns - established_ns) / 1e9
    return ProbeResult(
        name=probe.name,
        family=probe.spec.family,
        outage_ms=worst_ns / 1e6 if probe.measures_outage and before else None,
        resolution_ms=last.resolution_ns / 1e6,
        before=since.octets if probe.is_stream else since.exchanges,
        after=last.octets - since.octets if probe.is_stream else last.exchanges - since.exchanges,
        unit="bytes" if probe.is_stream else "packets",
        missing=0 if probe.is_tcp else last.sent - last.exchanges,
        wrong=last.wrong,
        established_s=established_s,
        replica=replica,
        lost=lost or _final_error(last),
    )


def packets_lost(
    plan: Sequence[DrillProbe], flows: Mapping[int, FlowReport], steps: Sequence[DrillStep]
) -> list[str]:
    """Describe each UDP or ICMP flow that lost packets: how many, and when they were sent.

    For UDP the text also tells lost requests from lost answers.
    """
    found = []
    for probe in plan:
        flow = flows.get(probe.spec.flow)
        if probe.is_tcp or flow is None or flow.sent == flow.exchanges:
            continue
        words = f"{flow.sent - flow.exchanges} of {flow.sent} packets lost"
        if probe.spec.kind == "udp":
            requests = flow.sent - flow.arrived
            answers = flow.arrived - flow.exchanges
            words += f" ({requests} requests, {answers} answers)"
        distinct = dict.fromkeys(_when(at_ns, steps) for at_ns in flow.missing_ns)
        times = ", ".join([*distinct][:SHOWN_MAX])
        found.append(f"{probe.name} IPv{probe.spec.family}: {words}; sent {times}")
    return found


def expiry_outages(gateways: Sequence[Sequence[DeadlineChange]], lease_ns: int) -> list[Span]:
    """Return the time from the last renewal of each expired lease until a lease after takeover."""
    outages = []
    for changes in gateways:
        for old, new in pairwise(changes):
            if not old.seen_ns < old.announce_ns < new.seen_ns:
                continue  # The gate was closed, or the lease was renewed or released in time.
            openings = [taken_over_ns(other, old.announce_ns) for other in gateways]
            if opened_ns := min(filter(None, openings), default=0):
                outages.append(Span(old.seen_ns, opened_ns + lease_ns))
    return outages


def lost_only_during(flow: FlowReport, outages: Sequence[Span]) -> bool:
    """Return True if the outages account for all unanswered datagrams of a flow."""
    # A report has the times of the first losses only, so their number must fit as well.
    most = sum(outage.end_ns - outage.start_ns for outage in outages) // TICK_NS
    return flow.sent - flow.exchanges <= most and all(
        any(outage.start_ns <= sent_ns < outage.end_ns for outage in outages)
        for sent_ns in flow.missing_ns
    )


def _when(at_ns: int, steps: Sequence[DrillStep]) -> str:
    """Describe a time relative to the latest step before it, as "N ms after STEP"."""
    before = [step for step in steps if step.fault_ns <= at_ns]
    if not before:
        return "before anything was done"
    return f"{(at_ns - before[-1].fault_ns) / 1e6:.1f} ms after {before[-1].what}"


def worst_udp_ms(
    plan: Sequence[DrillProbe], flows: Mapping[int, FlowReport], window: tuple[int, int]
) -> float:
    """Return the longest gap in answers of any 1 kHz UDP probe within a time window."""
    gaps = [outage_ns(flows[p.spec.flow], *window) for p in plan if p.spec.kind == "udp"]
    return max(gaps, default=0) / 1e6


def _final_error(report: FlowReport) -> str:
    """Return why a flow is broken at the end of the drill, or "" if it is intact."""
    if report.wrong:
        return f"{report.wrong} wrong: {report.wrong_why}"
    return report.error or "failed" if report.state == "failed" else ""
