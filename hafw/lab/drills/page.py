"""Render a drill report as the HTML page that `hafwctl drill run --report` writes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from hafw.features.drills import charts
from hafw.features.drills.page import Html, figures, page, reasons, table, tag, verdict
from hafw.lab.drills import report as text
from hafw.lab.drills.report import DrillReport, DrillResult, StepResult

REASONS_MAX = 3
"""The most failure reasons per drill at the top of the page. The drill's section lists all."""
SUMMARY_LEGEND = (
    "Outage, packets and unanswered refer to the UDP probes; TCP stalls until its next "
    "retransmission. Dual: two nodes were ACTIVE, by (a) their gates and (b) forwarded frames."
)
PROBE_LEGEND = "Before, after: correct answers (streams: bytes) before and since the first fault."
LEGEND = (
    "In the timelines a dashed line is a fault. Answers: the total of all UDP probes, each of "
    f"which sends once a millisecond. ACTIVE: the node's gate was open. {charts.LAG_LEGEND}"
)


def drill_page(report: DrillReport) -> bytes:
    """Render a drill report as a complete HTML page."""
    return page("hafw drill", "passed" if report.passed else "failed", _parts(report))


def _parts(report: DrillReport) -> Iterator[Html]:
    """Yield the body of the page: summary, distributions, and a section for each drill."""
    steps = [step for result in report.drills for step in result.steps]
    without = f" UNSAFE: without {', '.join(report.without)}." if report.without else ""
    again = f" {report.unjudged} had no verdict and were repeated." if report.unjudged else ""
    yield tag(
        "p",
        f"{report.started.replace('T', ' ').replace('+00:00', ' UTC')}, {report.seconds:.0f} s in "
        f"the lab. Timers: {text.describe_timers(report)}; Linux "
        f"{report.kernel}, {report.cpus} CPUs.{again}",
        tag("b.bad", without),
    )
    yield _figures(report.drills, steps)
    yield reasons([line for result in report.drills for line in _first_reasons(result)])
    runs = text.by_title(report)
    rows = []
    for number, (title, results) in enumerate(runs.items()):
        _, times, word, *rest = text.summary(title, results)
        rows.append([tag("a", title, href=f"#drill-{number}"), times, verdict(word), *rest])
    yield table(text.SUMMARY_HEAD, rows)
    yield tag("p", SUMMARY_LEGEND)
    if steps:
        yield tag("h2", "Distributions")
        yield from _distributions(report.drills, steps)
        yield tag("p", LEGEND)
    for number, results in enumerate(runs.values()):
        worst = max(results, key=lambda run: max((s.outage_ms for s in run.steps), default=0))
        parts: list[Html] = []
        for count, result in enumerate(results, 1):
            if result is worst or not result.passed:
                longest = " (the longest outage)" if result is worst else ""
                which = f", run {count} of {len(results)}{longest}" if len(results) > 1 else ""
                parts += _drill(result, which)
        yield tag("section", *parts, id=f"drill-{number}")


def _first_reasons(result: DrillResult) -> list[str]:
    """Return the first few reasons why a drill failed, each prefixed with its title."""
    more = len(result.reasons) - REASONS_MAX
    lines = [*result.reasons[:REASONS_MAX], *([f"and {more} more, below"] if more > 0 else [])]
    return [f"{result.title}: {line}" for line in lines]


def _figures(results: Sequence[DrillResult], steps: Sequence[StepResult]) -> Html:
    """Render the headline numbers: drills passed, longest outage, flows lost, dual-ACTIVE time."""
    probes = [probe for result in results for probe in result.probes]
    duals = [result.split_brain_ms for result in results if result.split_brain_ms is not None]
    return figures(
        {
            "drills passed": f"{sum(result.passed for result in results)} of {len(results)}",
            "longest outage": f"{max(s.outage_ms for s in steps):.0f} ms" if steps else "-",
            "flows lost": f"{sum(bool(probe.lost) for probe in probes)} of {len(probes)}",
            "two ACTIVE": text.in_ms(sum(duals)) if duals else "-",
        }
    )


def _distributions(results: Sequence[DrillResult], steps: Sequence[StepResult]) -> Iterator[Html]:
    """Yield histograms of outages, failover times and TCP stalls."""
    taken = [step.takeover_ms for step in steps if step.takeover_ms is not None]
    tcp = [
        probe.outage_ms
        for result in results
        for probe in result.probes
        if "tcp" in probe.name and probe.outage_ms is not None and not probe.lost
    ]
    yield charts.distribution("Outage of each fault", [step.outage_ms for step in steps])
    yield charts.distribution("From the fault until another node was ACTIVE", taken)
    yield charts.distribution("Longest stall of each surviving TCP flow", tcp)


def _drill(result: DrillResult, which: str) -> Iterator[Html]:
    """Yield the HTML for one run of a drill: verdict, steps, timelines and probes."""
    yield tag("h2", f"{result.title}{which}: ", verdict("passed" if result.passed else "failed"))
    if result.lease_ms:
        yield tag("p", f"Heartbeat {result.heartbeat_ms} ms, lease {result.lease_ms} ms.")
    yield reasons(result.reasons)
    faults = text.step_rows(result.steps)
    yield table(
        text.STEP_HEAD, [[cell.replace(" -> ", "\xa0→\xa0") for cell in row] for row in faults]
    )
    if result.timeline:
        yield charts.full_timeline_chart(result.timeline)
        for step in result.steps:
            words = "; ".join(filter(None, [f"outage {step.outage_ms:.0f} ms", step.note]))
            lasted_ms = max(step.outage_ms, step.takeover_ms or 0)
            yield charts.fault_timeline_chart(
                result.timeline, step.at_s * 1e3, lasted_ms, step.what, words
            )
    if result.probes:
        lost = sum(bool(probe.lost) for probe in result.probes)
        missing = sum(probe.missing for probe in result.probes)
        yield tag(
            "h3", f"Lost: {lost} of {len(result.probes)} flows, {missing} UDP and ICMP packets"
        )
        rows = [
            [*cells, fate if fate == "alive" else tag("b.bad", fate)]
            for *cells, fate in text.probe_rows(result.probes)
        ]
        yield table(text.PROBE_HEAD, rows)
        yield tag("p", PROBE_LEGEND)
        yield tag("div", *(tag("div", tag("small", line)) for line in text.checker_lines(result)))
