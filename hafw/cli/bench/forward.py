"""hafwctl drill bench-forward and bench-dispatch: what a forwarded packet costs."""

from __future__ import annotations

from pathlib import Path

import click

from hafw.cli.bench.measuring import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)

_ROUNDS_OPTION = click.option(
    "--rounds",
    type=click.IntRange(1, 1000),
    default=30,
    show_default=True,
    help="The least counts.",
)


@click.command("bench-forward")
@_ROUNDS_OPTION
@JSON_OPTION
def bench_forward(rounds: int, json_file: Path | None) -> None:
    """Measure what a forwarded packet costs, beside a plain nft ruleset.

    Nanoseconds of CPU time for a packet of an established flow, both families, with 2 and with 50
    segments, in namespaces of its own. Nothing else should run meanwhile. No pass or fail on a
    figure. docs/internals/measurements.md says how to read them.
    """
    from hafw.lab.bench.forward import forward_to_json, measure_forward, render_forward

    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        report = measure_forward(rounds, say)
    write_json(json_file, forward_to_json(report))
    click.echo(render_forward(report), nl=False)


@click.command("bench-dispatch")
@_ROUNDS_OPTION
@JSON_OPTION
def bench_dispatch(rounds: int, json_file: Path | None) -> None:
    """Measure what a packet of a balanced group costs its director and its owner.

    Nanoseconds of CPU time beside the full path, both families, in a lab of its own; from them the
    throughput of 1, 2 and 3 gateways. Nothing else should run meanwhile. No pass or fail on a
    figure. docs/reference/balance-lab.md says how to read them.
    """
    from hafw.lab.balance.bench import measure_dispatch, render_dispatch
    from hafw.lab.bench.forward import forward_to_json

    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        report = measure_dispatch(rounds, say)
    write_json(json_file, forward_to_json(report))
    click.echo(render_dispatch(report), nl=False)
