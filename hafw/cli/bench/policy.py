"""hafwctl drill bench-policy: what a large policy costs."""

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


@click.command("bench-policy")
@click.option(
    "--rounds", type=click.IntRange(1, 100), default=3, show_default=True, help="The least counts."
)
@JSON_OPTION
def bench_policy(rounds: int, json_file: Path | None) -> None:
    """Measure loads of large policies, beside nft -f and iptables-restore.

    And what a first packet costs with 10 and with 10,000 rules. In namespaces of its own. Nothing
    else should run meanwhile.
    """
    from hafw.lab.rulesets.bench import measure_policy, render_policy

    check_writable(json_file)
    with ended_by_sigterm(), progress() as say:
        report = measure_policy(rounds, say)
    write_json(json_file, msgspec.json.encode(report) + b"\n")
    click.echo(render_policy(report), nl=False)
