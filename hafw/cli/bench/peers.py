"""hafwctl drill bench-peers: one table of hafw and keepalived with conntrackd."""

from __future__ import annotations

import sys
from pathlib import Path

import click

from hafw.cli.bench.measuring import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)


@click.command("bench-peers")
@click.option(
    "--setups", default="",
    help="Of hafw-default, hafw-best, peer-default, peer-tuned, peer-best. [default: all]",
)  # fmt: skip
@click.option(
    "--rounds", type=click.IntRange(1), default=2, show_default=True,
    help="Cuts under 50 new NAT and FTP sessions, for each setup.",
)  # fmt: skip
@click.option(
    "--cuts-s", type=click.IntRange(1), default=15, show_default=True,
    help="Seconds of timed cuts, for each setup.",
)  # fmt: skip
@click.option(
    "--cost-s", type=click.IntRange(1, 20), default=5, show_default=True,
    help="Seconds at rest, and under 1,000 new connections a second.",
)  # fmt: skip
@click.option(
    "--markdown", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="Write the table as Markdown to FILE.",
)  # fmt: skip
@JSON_OPTION
def bench_peers(
    setups: str, rounds: int, cuts_s: int, cost_s: int, markdown: Path | None,
    json_file: Path | None,
) -> None:  # fmt: skip
    """Measure hafw beside keepalived with conntrackd, each by default and at its best.

    Outage, two masters, flows lost with NAT and FTP, CPU, memory and bytes, in under 5 minutes.
    Nothing else should run meanwhile. Exit 1 only if hafw lost a flow or had two ACTIVE nodes, or
    a part could not be measured. docs/reference/drills.md has the method.
    """
    from msgspec import json

    from hafw.lab.bench.failover import parse_names
    from hafw.lab.machine import require_machine
    from hafw.lab.peers.run import SETUPS, measure, new_report
    from hafw.lab.peers.table import as_markdown, as_text

    names = parse_names(setups or ",".join(SETUPS), tuple(SETUPS), "setup")
    check_writable(json_file)
    check_writable(markdown, "--markdown")
    require_machine()
    report = new_report(names)
    try:
        with ended_by_sigterm(), progress() as say:
            for name in names:
                column = measure(name, say, rounds=rounds, cuts_s=cuts_s, cost_s=cost_s)
                report.columns.append(column)
                write_json(json_file, json.format(json.encode(report), indent=1) + b"\n")
                write_json(markdown, as_markdown(report).encode())
    finally:
        if report.columns:
            click.echo(as_text(report), nl=False)
    if any(column.failed for column in report.columns):
        sys.exit(1)
