"""What the benchmarks' commands share: their options, and how a report is saved and shown."""

from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import click

from hafw.cli.progress import check_writable, ended_by_sigterm, progress, write_json
from tests.bench.harness import Progress, to_json

Report = TypeVar("Report")
MARKDOWN_OPTION = click.option(
    "--markdown", type=click.Path(dir_okay=False, path_type=Path), metavar="FILE",
    help="Write the table as Markdown to FILE.",
)  # fmt: skip


def run_benchmark(
    measure: Callable[[Progress], Report],
    to_text: Callable[[Report], str],
    json_file: Path | None,
) -> Report:
    """Run a benchmark with a progress line, then save, print and return its report."""
    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        report = measure(say)
    save_report(json_file, report)
    click.echo(to_text(report), nl=False)
    return report


def save_report(json_file: Path | None, report: object) -> None:
    """Write a report as JSON to the file of --json, if one was given."""
    write_json(json_file, to_json(report))


def option(name: str, kind: Any, default: object, text: str) -> Callable[[Any], Any]:
    """Declare a click option whose help text shows its default."""
    return click.option(name, type=kind, default=default, show_default=True, help=text)


def rounds_option(
    default: int, most: int | None, text: str = "Number of rounds; the best one counts."
) -> Callable[[Any], Any]:
    """Declare the option --rounds, with its default and its upper limit."""
    return option("--rounds", click.IntRange(1, most), default, text)
