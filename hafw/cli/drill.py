"""hafwctl drill: faults on purpose in the lab, measured; exit 0 only if nothing was lost."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.cli.bench.conntrack import bench_conntrack
from hafw.cli.bench.failover import bench_failover
from hafw.cli.bench.forward import bench_dispatch, bench_forward
from hafw.cli.bench.idle import bench_rest
from hafw.cli.bench.measuring import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)
from hafw.cli.bench.policy import bench_policy
from hafw.cli.bench.sync import bench_sync, churn
from hafw.cli.show.render import format_option, render

if TYPE_CHECKING:
    from hafw.lab.drills.report import DrillResult


@click.group()
def drill() -> None:
    """Faults on purpose in the lab, with real traffic, measured.

    Takes the lab that is up, or builds one and removes it afterwards.
    """


@drill.command("list")
@format_option
def list_drills(fmt: str) -> None:
    """Every drill with its variants: the fault, and the outcome that it demands.

    "4 T" means that packets may be held up for four leases, each counted as 100 ms at least. At
    once: the lease is given up and not waited for. `hafwctl drill balance` has drills of its own.
    """
    from hafw.lab.drills.catalogue import MOVES, rows

    found = [
        {"drill": drill.name, "variant": row.variant, "fault": row.fault, "outcome": row.outcome}
        for drill, row in [*rows(), *((drill, row) for drill in MOVES for row in drill.rows)]
    ]
    click.echo(render(found, fmt), nl=False)


@drill.command()
@click.argument("names", metavar="NAME...", nargs=-1, required=True)
@click.option("--variant", help="Only this variant of each drill named. [default: all]")
@click.option("--repeat", type=click.IntRange(1), default=1, help="Run everything N times.")
@click.option(
    "--without",
    multiple=True,
    type=click.Choice(["sync", "segments", "gate"]),
    help="UNSAFE: leave a protection out, to see the drill fail. Repeatable.",
)
@click.option("--heartbeat-ms", type=click.IntRange(1), help="Override lease.heartbeat_ms.")
@click.option("--lease-ms", type=click.IntRange(1), help="Override lease.lease_ms.")
@click.option("--keep-lab", is_flag=True, help="Leave the lab up afterwards.")
@JSON_OPTION
def run(
    names: tuple[str, ...],
    variant: str | None,
    repeat: int,
    without: tuple[str, ...],
    heartbeat_ms: int | None,
    lease_ms: int | None,
    keep_lab: bool,
    json_file: Path | None,
) -> None:
    """Run drills by name, or `all` of them (about 8 minutes); `hafwctl drill list` has the names.

    Exit 0 only if no flow established at least 1 s before the fault was lost, dual-ACTIVE is 0 by
    both judges, what moved is what should, the node came back synced and TCP was strict
    throughout; else 1. The last lines sum up each row, however often it was run.
    """
    from hafw.lab.drills.catalogue import plan_drills
    from hafw.lab.drills.report import render_drill, render_report, to_json
    from hafw.lab.drills.run import lab_for_drills, run_drills, save_logs
    from hafw.lab.lab import Lab

    plan = plan_drills(names, variant, repeat)
    check_writable(json_file)

    def show(result: DrillResult) -> None:
        click.echo(render_drill(result))

    with (
        ended_by_sigterm(),
        progress() as say,
        lab_for_drills(
            Lab(), say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms,
            without=frozenset(without), keep=keep_lab,
        ) as lab,
    ):  # fmt: skip
        report = run_drills(lab, plan, say, show)
        write_json(json_file, to_json(report))
        if not report.passed:
            click.echo(f"the nodes' logs were copied to {save_logs(lab)}", err=True)
    click.echo(render_report(report), nl=False)
    if not report.passed:
        sys.exit(1)


@drill.command()
@click.argument("names", metavar="[NAME]...", nargs=-1)
@click.option("--gateways", type=click.IntRange(2, 3), help="Only with so many. [default: both]")
@click.option(
    "--flows",
    type=click.IntRange(1000, 50_000),
    default=10_000,
    show_default=True,
    help="Of the load.",
)
@click.option("--repeat", type=click.IntRange(1), default=1, help="Run everything N times.")
@click.option("--heartbeat-ms", type=click.IntRange(1), help="Override lease.heartbeat_ms.")
@click.option("--lease-ms", type=click.IntRange(1), help="Override lease.lease_ms.")
@JSON_OPTION
def balance(
    names: tuple[str, ...],
    gateways: int | None,
    flows: int,
    repeat: int,
    heartbeat_ms: int | None,
    lease_ms: int | None,
    json_file: Path | None,
) -> None:
    """Drill a balanced group under a load of checked flows, with two gateways and with three.

    NAME is shares, weights, owner-cut, director-cut, link-cut, drain or rolling-restart; without
    one, all are run. Exit 0 only if all holds that `drill run` demands, the shares follow the
    weights, and no hand-off costs a packet. See docs/reference/balance-lab.md.
    """
    from hafw.errors import RefusedError
    from hafw.lab.balance.drills import SCRIPTS, drills_under
    from hafw.lab.balance.watch import watched_load
    from hafw.lab.drills.report import render_drill, render_report, to_json
    from hafw.lab.drills.run import joined, lab_for_drills, run_drills, save_logs
    from hafw.lab.lab import Lab
    from hafw.lab.recipe import balanced_config_file

    if unknown := [name for name in names if name not in SCRIPTS]:
        raise RefusedError(f"there is no drill {unknown[0]}; there are {', '.join(SCRIPTS)}")
    if Lab().exists():
        # Flows of earlier runs would count for the shares, and the weights would stay changed.
        raise RefusedError("these drills build labs of their own; `hafwctl lab down` first")
    check_writable(json_file)

    def show(result: DrillResult) -> None:
        click.echo(render_drill(result))

    reports = []
    for count in [gateways] if gateways else [2, 3]:
        plan = [(name, f"{count} gateways") for name in names or SCRIPTS] * repeat
        lab = Lab(balanced_config_file(count))
        with (
            ended_by_sigterm(),
            progress() as say,
            lab_for_drills(lab, say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms),
            watched_load(lab, flows) as watch,
        ):
            reports.append(run_drills(lab, plan, say, show, drills_under(watch)))
            write_json(json_file, to_json(joined(reports)))
            if not reports[-1].passed:
                click.echo(f"the nodes' logs were copied to {save_logs(lab)}", err=True)
    click.echo(render_report(joined(reports)), nl=False)
    if not joined(reports).passed:
        sys.exit(1)


drill.add_command(bench_failover)
drill.add_command(churn)
drill.add_command(bench_sync)
drill.add_command(bench_rest)
drill.add_command(bench_forward)
drill.add_command(bench_policy)
drill.add_command(bench_dispatch)
drill.add_command(bench_conntrack)
