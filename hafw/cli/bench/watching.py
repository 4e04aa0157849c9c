"""hafwctl drill bench-watching: what metrics, accounting and the live commands cost."""

from __future__ import annotations

from pathlib import Path

import click
import msgspec

from hafw.cli.bench.measuring import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)


@click.command("bench-watching")
@click.option(
    "--flows", type=click.IntRange(1, 2_000_000), default=1_000_000, show_default=True,
    help="In the table while the endpoint is asked.",
)  # fmt: skip
@click.option(
    "--rate", type=click.IntRange(100, 200_000), default=50_000, show_default=True,
    help="Flows that begin and end each second.",
)  # fmt: skip
@click.option(
    "--rounds", type=click.IntRange(1, 100), default=6, show_default=True,
    help="Each adds some 20 s.",
)  # fmt: skip
@JSON_OPTION
def bench_watching(flows: int, rate: int, rounds: int, json_file: Path | None) -> None:
    """Measure the metrics endpoint, accounting, and the lease beside all watchers.

    In a lab of its own. Nothing else should run meanwhile. No pass or fail on a figure.
    """
    from hafw.lab.watching.bench import measure_watching, render_watching

    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        figures = measure_watching(flows, rate, rounds, say)
    write_json(json_file, msgspec.json.encode({"version": 1, "figures": figures}) + b"\n")
    click.echo(render_watching(figures), nl=False)
