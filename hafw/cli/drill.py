"""`hafwctl drill`: inject faults into the lab and measure them, or schedule drills on real
nodes.
"""

from __future__ import annotations

import shlex
import shutil
import sys
from contextlib import nullcontext
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.cli.lab import ROUTED_OPTION, ROUTING_OPTION, require_routed
from hafw.cli.progress import (
    JSON_OPTION,
    check_writable,
    ended_by_sigterm,
    progress,
    write_json,
)
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.outcome import change_options, changing, give_result
from hafw.cli.show.render import format_option, render

if TYPE_CHECKING:
    from hafw.lab.drills.report import DrillReport, DrillResult
    from hafw.lab.files import RoutingKind

REPORT_OPTION = click.option(
    "--report",
    "page_file",
    type=click.Path(dir_okay=False, path_type=Path),
    metavar="FILE.html",
    help="Write an HTML report with timelines and losses, even if a drill fails.",
)


@click.group()
def drill() -> None:
    """Inject faults into the lab under real traffic, and measure the effect.

    Uses the running lab, or builds one and removes it afterwards. Only `schedule` acts on real
    nodes.
    """


@drill.command("list")
@format_option
def list_drills(fmt: str) -> None:
    """List every drill and variant with its fault and its required outcome.

    "4 T" means that traffic may be interrupted for four times T. T is the length of the cluster's
    lease, but at least 100 ms. "At once" means that the group's lease is released instead of
    expiring.
    """
    from hafw.lab.drills.catalogue import DRILLS_BY_NAME

    found = [
        {"drill": drill.name, "variant": row.variant, "fault": row.fault, "outcome": row.outcome}
        for drill in DRILLS_BY_NAME.values()
        for row in drill.rows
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
@click.option("--lease-ms", type=click.IntRange(1), help="Fix the cluster's lease at this length.")
@click.option("--keep-lab", is_flag=True, help="Leave the lab up afterwards.")
@click.option(
    "--lab-config",
    type=click.Path(exists=True, dir_okay=False, path_type=Path),
    help="A copy of the lab's cluster.yaml with other settings, but the same nodes and networks.",
)
@ROUTED_OPTION
@ROUTING_OPTION
@click.option(
    "-v", "--verbose", is_flag=True,
    help="Show every step, probe and checker, also of the drills that pass.",
)  # fmt: skip
@JSON_OPTION
@REPORT_OPTION
def run(
    names: tuple[str, ...],
    variant: str | None,
    repeat: int,
    without: tuple[str, ...],
    heartbeat_ms: int | None,
    lease_ms: int | None,
    keep_lab: bool,
    json_file: Path | None,
    page_file: Path | None,
    lab_config: Path | None = None,
    routed: bool = False,
    routing: RoutingKind = "static",
    verbose: bool = False,
) -> None:
    """Run the named drills, or `all` (about 8 minutes); see `hafwctl drill list`.

    The exit code is 0 if all drills pass, and 1 otherwise. To pass, a drill must lose no
    connection that was established at least 1 s before the fault. Two gateways must never be
    ACTIVE at once, and the group must move only when it should. The failed node must come back
    synced, and TCP tracking must stay strict. The output ends with one summary line for each
    variant.

    Without --lease-ms the cluster's lease tunes itself, and each result shows the length that was
    in force. If a pause of this machine leaves a drill without a verdict, the drill runs again.
    """
    from hafw.config.load import load_cluster
    from hafw.lab.config_files import routed_config_file
    from hafw.lab.drills.catalogue import NEEDS, needs_met, plan_drills, unmet_needs
    from hafw.lab.drills.report import (
        is_inconclusive,
        render_brief,
        render_drill,
        render_report,
        title_of,
    )
    from hafw.lab.drills.run import lab_for_drills, run_drills, save_logs, send_outcome_to_gateways
    from hafw.lab.files import Routing
    from hafw.lab.lab import Lab

    if routed and lab_config:
        require_routed(lab_config)
    lab = Lab(lab_config or (routed_config_file() if routed else None))
    met = needs_met(load_cluster(lab.source), routing)
    plan = plan_drills(names, variant, repeat, met)
    for left, need in unmet_needs(met).items():
        if "ethernet" not in met and variant is None and {"all", left[0]} & set(names):
            click.echo(f"{title_of(*left)} is left out: it needs {NEEDS[need]}", err=True)
    check_writable(json_file)
    check_writable(page_file, "--report")

    def show(result: DrillResult) -> None:
        if verbose or not (result.passed or is_inconclusive(result)):
            click.echo(render_drill(result))

    def announce(line: str) -> None:
        click.echo(line, err=True)

    # On a terminal the steps replace each other in one line. Elsewhere each would stay.
    shows_steps = verbose or sys.stderr.isatty()
    with (
        ended_by_sigterm(),
        progress() if shows_steps else nullcontext(lambda _step: None) as say,
        lab_for_drills(
            lab, say, heartbeat_ms=heartbeat_ms, lease_ms=lease_ms,
            without=frozenset(without), keep=keep_lab, routing=Routing(routing),
        ),
    ):  # fmt: skip
        report = run_drills(lab, plan, say, show, timeline=bool(page_file), announce=announce)
        if not verbose:
            for result in filter(is_inconclusive, report.drills):
                click.echo(render_drill(result))
        write_reports(report, json_file, page_file)
        send_outcome_to_gateways(lab, report, page_file)
        if not report.passed:
            click.echo(f"the nodes' logs were copied to {save_logs(lab)}", err=True)
    click.echo(render_report(report) if verbose else f"\n{render_brief(report)}", nl=False)
    if not report.passed:
        sys.exit(1)


def write_reports(report: DrillReport, json_file: Path | None, page_file: Path | None) -> None:
    """Write the report as JSON and as an HTML page, to whichever files were requested."""
    from hafw.lab.drills.page import drill_page
    from hafw.lab.drills.report import to_json

    write_json(json_file, to_json(report))
    if page_file:
        write_json(page_file, drill_page(report))
        click.echo(f"the report is {page_file}", err=True)


@drill.group()
def schedule() -> None:
    """Schedule a drill on real nodes: a planned move and a move back, with a report."""


@schedule.command("add")
@click.argument("when", nargs=-1, required=True)
@click.option("--group", help="The group to move. Required if there are several.")
@click.option(
    "--stay", "stay_s", type=click.IntRange(1, 600), default=10, show_default=True,
    metavar="SECONDS", help="How long the group stays on the other gateway.",
)  # fmt: skip
@click.option(
    "--late", "late_min", type=click.IntRange(1, 1440), default=15, show_default=True,
    metavar="MINUTES", help="Skip the drill if it cannot start this soon after WHEN.",
)  # fmt: skip
@click.option(
    "--check", default="", metavar="COMMAND",
    help="A command of yours that exits with 0 if traffic passes. hafw runs it as root, without a "
    "shell, before the drill and after each move. If it fails, the group goes back at once.",
)  # fmt: skip
@REPORT_OPTION
@scope_options
@change_options
def add(
    when: tuple[str, ...], group: str | None, stay_s: int, late_min: int, check: str,
    page_file: Path | None, node: str | None, config_file: Path | None,
) -> None:  # fmt: skip
    """Schedule a drill for WHEN (2031-05-04 03:00, 03:00, +30m or now) and print its id.

    Run this on a gateway. If that gateway is ACTIVE at the time, the group moves to the first
    other gateway in its order and back. Otherwise the group moves to this gateway and back. The
    drill starts only if the cluster is healthy. The schedule survives restarts. See
    docs/operating/scheduled-drills.md.
    """
    require_root()
    from hafw.features.drills.scheduled.moves import require_candidate
    from hafw.status.drill_store import DrillEntry, DrillStore
    from hafw.status.drill_text import format_local_time, parse_when

    try:
        start = parse_when(" ".join(when), datetime.now(UTC))
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="WHEN") from None
    check_writable(page_file, "--report")
    scope = find_scope(node, config_file)
    config = scope.config()
    node = scope.nodes[0]
    if group is None and len(config.groups) > 1:
        raise click.UsageError(f"name one of {', '.join(config.groups)} with --group")
    group = group or next(iter(config.groups))
    require_candidate(config, node, group)
    if not NodePaths(node).lib.is_dir():
        raise RefusedError(f"{node} has never run on this machine: run this command there")
    entry = DrillEntry(
        start, f"group {group} there and back", group=group, stay_s=stay_s, late_s=60 * late_min,
        check=_parse_check_command(check), report=str(page_file.resolve()) if page_file else "",
    )  # fmt: skip
    diary = DrillStore(NodePaths(node))
    with changing():
        diary.plan(entry)
    _notify_hafwd(node)
    click.echo(
        f"{node} moves {entry.what} at {format_local_time(start)}, "
        "if the cluster is healthy then\n"
        f"the report will be {entry.report or diary.file(entry, 'html')}\n"
        f"to cancel it: hafwctl drill schedule cancel {entry.id}",
        err=True,
    )
    give_result(entry.id, id=entry.id)


@schedule.command("list")
@scope_options
@format_option
def list_scheduled(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List this machine's past and scheduled drills, with their results and reports."""
    require_root()
    from hafw.status.drill_store import STAGES, DrillStore
    from hafw.status.drill_text import format_local_time

    rows = [
        {
            "id": entry.id, "node": name,
            "at": format_local_time(entry.at) if fmt == "pretty"
            else entry.at.isoformat(timespec="seconds"),
            "what": entry.what, "state": entry.state, "why": entry.why, "report": entry.report,
        }
        for name in find_scope(node, config_file).local_nodes()
        for stage in STAGES
        for entry in DrillStore(NodePaths(name)).entries(stage)
    ]  # fmt: skip
    if fmt != "pretty":
        click.echo(render(rows, fmt), nl=False)
        return
    for row in rows:  # A table would break up long reasons and paths.
        line = "{id}  {at}  {state:7}  {node}: {what}".format_map(row)
        click.echo("\n        ".join(filter(None, (line, row["why"], row["report"]))))
    if not rows:
        click.echo("no drill yet; to plan one: hafwctl drill schedule add 03:00", err=True)


@schedule.command()
@click.argument("wanted", metavar="ID")
@scope_options
@change_options
def cancel(wanted: str, node: str | None, config_file: Path | None) -> None:
    """Cancel a drill that has not started. Run this on the node that scheduled it."""
    require_root()
    from hafw.status.drill_store import DrillStore

    for name in find_scope(node, config_file).nodes:
        diary = DrillStore(NodePaths(name))
        for entry in diary.entries("planned") + diary.entries("running"):
            if entry.id == wanted:
                with changing(diary.file(entry, "planned").exists):
                    diary.cancel(entry)
                _notify_hafwd(name)
                click.echo(f"drill {wanted} is cancelled", err=True)
                return
    raise RefusedError(f"no drill {wanted} is planned here; see: hafwctl drill schedule list")


@schedule.command()
@click.argument("wanted", metavar="ID")
@scope_options
@change_options
def dismiss(wanted: str, node: str | None, config_file: Path | None) -> None:
    """Stop reporting a failed drill as a problem. Run this on the node that ran it.

    Use the command if the failure says nothing about a takeover, for example because the check
    itself was wrong. Earlier failures of the same group on the same gateway are dismissed too.
    """
    require_root()
    from hafw.status.drill_store import DrillStore

    open_failures = {}
    for name in find_scope(node, config_file).local_nodes():
        diary = DrillStore(NodePaths(name))
        for failed in diary.entries("ended"):
            if (failed.id, failed.state) == (wanted, "failed"):
                open_failures[name] = [
                    entry
                    for entry in diary.failures()
                    if (entry.group, entry.away) == (failed.group, failed.away)
                    if entry.at <= failed.at
                ]
    if not open_failures:
        raise RefusedError(f"no drill {wanted} has failed here; see: hafwctl drill schedule list")
    with changing(lambda: any(open_failures.values())):
        for name, entries in open_failures.items():
            DrillStore(NodePaths(name)).settle(entries)
    for name in open_failures:
        _notify_hafwd(name)
    click.echo(f"drill {wanted} is dismissed", err=True)


def _parse_check_command(text: str) -> tuple[str, ...]:
    """Split the --check command into arguments and make the program's path absolute.

    hafwd runs the command with a different PATH and working directory.
    """
    try:
        words = shlex.split(text)
    except ValueError as error:
        raise click.BadParameter(str(error), param_hint="--check") from None
    if not words:
        return ()
    if {"|", "||", "&&", ";", ">"}.intersection(words):
        raise click.BadParameter("it is not run by a shell; use sh -c '...'", param_hint="--check")
    if (program := shutil.which(words[0])) is None:
        raise click.BadParameter(f"there is no program {words[0]}", param_hint="--check")
    return (str(Path(program).absolute()), *words[1:])


def _notify_hafwd(node: str) -> None:
    """Tell hafwd that the drill schedule changed, and print a warning if that fails."""
    from hafw.runtime.clients import api
    from hafw.runtime.clients.client import Unavailable, ask_hafwd

    reply = ask_hafwd(NodePaths(node), api.DrillsChanged(), 10.0)
    if isinstance(reply, Unavailable) or not reply.ok:
        why = reply.reason if isinstance(reply, Unavailable) else "hafwd has refused the request"
        click.echo(
            f"hafwctl: {why}; no drill will run until you run: systemctl restart hafwd", err=True
        )
