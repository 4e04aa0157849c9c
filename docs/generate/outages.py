"""Generate the table of `docs/internals/outages.md` from the drill catalogue and measurements.

`python -m docs.generate.outages REPORT...` prints it from the files written by `hafwctl
drill run --json`.
"""

from __future__ import annotations

import argparse
import sys
from collections.abc import Iterable
from pathlib import Path

import msgspec

from hafw.lab.checkers.overlap import percentile
from hafw.lab.drills.catalogue import rows
from hafw.lab.drills.report import DrillReport, DrillResult, title_of
from hafw.lab.drills.steps import NO_NODE

HEAD = ("drill", "fault", "outage ms")


def table_lines(results: Iterable[DrillResult]) -> list[str]:
    """Return the Markdown table of all drills with their measured outages, grouped by outcome."""
    found: dict[tuple[str, str], list[DrillResult]] = {}
    for result in results:
        found.setdefault((result.drill, result.variant), []).append(result)
    lines = [_line(HEAD), _line(["---"] * len(HEAD))]
    for outcome in dict.fromkeys(row.outcome for _, row in rows()):
        lines.append(_line([f"**{outcome}**", "", ""]))
        for drill, row in rows():
            if row.outcome == outcome:
                title = f"`{title_of(drill.name, row.variant)}`"
                figures = _figures(found.get((drill.name, row.variant), []))
                lines.append(_line([title, row.fault, figures]))
    return lines


def _figures(runs: list[DrillResult]) -> str:
    """Format the table cell for a variant's runs: the outage, any lost flows or split brain."""
    if not runs:
        return "-"
    words = [_outage(runs)]
    if len(runs) > 1:
        words.append(f"{len(runs)} runs")
    if lost := sum(bool(probe.lost) for run in runs for probe in run.probes):
        words.append(f"flows lost: {lost}")
    by_gates = sum(run.gate.dual_ms for run in runs if run.gate)
    by_frames = sum(run.frames.dual_ms for run in runs if run.frames)
    if by_gates or by_frames:
        words.append(f"two ACTIVE nodes for {by_gates:g} ms by the gates, {by_frames:g} by frames")
    return "; ".join(words)


def _outage(runs: list[DrillResult]) -> str:
    """Format the median and maximum outage of the runs, or the startup time for a cold start."""
    steps = [step for run in runs for step in run.steps]
    cold = [step.takeover_ms or 0.0 for step in steps if step.holder_before == NO_NODE.node]
    worst = cold or [max((step.outage_ms for step in run.steps), default=0.0) for run in runs]
    worst.sort()
    words = f"{percentile(worst, 50):.0f}"
    if len(worst) > 1:
        words += f", at most {worst[-1]:.0f}"
    return f"first ACTIVE after {words}" if cold else words


def _line(cells: Iterable[str]) -> str:
    """Format cells as one row of a Markdown table."""
    return "|" + "".join(f" {cell} |" if cell else " |" for cell in cells)


def main() -> None:
    """Print the manual's table of failures from the drill reports named on the command line."""
    parser = argparse.ArgumentParser(prog="python -m docs.generate.outages")
    parser.add_argument("reports", nargs="+", type=Path)
    arguments = parser.parse_args()
    reports = [msgspec.json.decode(p.read_bytes(), type=DrillReport) for p in arguments.reports]
    if any(report.is_tuned for report in reports):
        parser.error("the table needs one lease for all drills: run them with --lease-ms")
    results = [result for report in reports for result in report.drills]
    lines = table_lines(results)
    sys.stdout.write("\n".join(lines) + "\n")


if __name__ == "__main__":
    main()
