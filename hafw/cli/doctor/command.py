"""`hafwctl doctor`: check this machine's nodes, and add the problems of their status."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, nullcontext, suppress
from pathlib import Path
from typing import Any

import click

from hafw.base.conditions.model import FAILURE
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.doctor.text import as_text
from hafw.cli.main import EXIT_REFUSED, EXIT_UNKNOWN
from hafw.cli.scope import Scope, find_scope, require_root, scope_options
from hafw.cli.show.outcome import attempting, dry_run_option, only_reading, outcome, print_error
from hafw.cli.show.render import format_option, render_tables, terminal_width
from hafw.cli.status import collect
from hafw.features.network.interfaces import system_interface_conditions
from hafw.kernel import netns
from hafw.kernel.device_list import read_devices
from hafw.runtime.clients.namespace import node_namespace
from hafw.status.causes import find_causes
from hafw.status.condition_rows import problem_row
from hafw.status.model import ProblemRow
from hafw.status.verdict import newest_reports
from hafw.tools.doctor.findings import (
    SUBJECTS,
    CheckedNode,
    Diagnosis,
    Finding,
    FindingRow,
    select_checks,
)
from hafw.tools.doctor.runner import NodeCheckResult, run_checks
from hafw.tools.doctor.status_findings import findings_from_status

_NAMES: dict[str, Any] = {"multiple": True, "type": click.Choice([*SUBJECTS]), "metavar": "NAME"}


@click.command()
@scope_options
@format_option
@click.option(
    "--fix", is_flag=True, help="Apply and persist the fixes that are safe under traffic."
)
@click.option("--only", **_NAMES, help="Run only this subject or check; may be repeated.")
@click.option("--skip", **_NAMES, help="Skip this subject or check; may be repeated.")
@dry_run_option
@click.pass_context
def doctor(
    ctx: click.Context,
    node: str | None,
    config_file: Path | None,
    fmt: str,
    fix: bool,
    only: tuple[str, ...],
    skip: tuple[str, ...],
) -> None:
    """Check this machine's settings, and show the commands that fix them.

    The checks are grouped into the subjects kernel, sysctls, conntrack, scaling, offloads, links,
    clock, keys, rules, aws and cluster. Run the command on each node; hafwd may be down. Without
    --fix no setting is changed. The exit code is 0 if no finding remains, 1 if one does, and 3 if
    some checks could not run.
    """
    if not (checks := select_checks(only, skip)):
        raise click.UsageError("--skip leaves nothing to check")
    now = outcome()
    if not fix:
        only_reading()
    try:
        require_root()
        scope = find_scope(node, config_file)
        with attempting() if fix else nullcontext():
            document = diagnose(scope, checks, fix=fix and not now.dry_run)
    except HafwError as error:
        print_error(str(error), EXIT_UNKNOWN)
        ctx.exit(EXIT_UNKNOWN)
    fixable = now.dry_run and any(row["safe"] for row in document["findings"])
    now.note(bool(fixable) or any(not row["error"] for row in document["fixes"]))
    if fmt == "pretty":
        in_lab = netns.path_of(f"hafw-{scope.nodes[0]}").exists()
        click.echo(as_text(document, terminal_width(), in_lab=in_lab))
    else:
        tables = {name: rows for name, rows in document.items() if isinstance(rows, list)}
        shown = {**document, **now.change_keys} if fmt == "json" else tables
        click.echo(render_tables(shown, fmt), nl=False)
    ctx.exit(0 if document["healthy"] else EXIT_REFUSED if document["findings"] else EXIT_UNKNOWN)


def diagnose(scope: Scope, checks: set[str], *, fix: bool = False) -> Diagnosis:
    """Run the checks on each node of the scope, and add the status problems as findings.

    With `fix`, the safe fixes are applied. Raises HafwError.
    """
    config = scope.config()
    status = collect(scope)
    if unknown := sorted(set(scope.nodes) - set(config.nodes)):
        raise StateError(f"{scope.config_file} has no node named {unknown[0]}")
    peaks = {r["node"]: r["value"] for r in status["counters"] if r["counter"] == "conntrack_peak"}
    unwatched = {row["node"] for row in status["nodes"] if row["assembled_by"] != "hafwd"}
    interfaces: list[ProblemRow] = []

    def one(name: str) -> NodeCheckResult:
        """Run the checks on one node, inside its network namespace."""
        examined = CheckedNode(config, scope.config_file, name, peaks.get(name, 0))
        with ExitStack() as stack:
            with suppress(KernelError):  # A witness may lack the privilege; `run_checks` checks.
                stack.enter_context(node_namespace(name, NodePaths(name)))
            if name in unwatched:  # Do the check that its hafwd would do.
                found = system_interface_conditions(config, name, read_devices())
                interfaces.extend(problem_row(name, condition) for condition in found)
            return run_checks(examined, checks, fix=fix)

    diagnosis: Diagnosis = {
        "cluster": config.name, "healthy": False, "subjects": [], "findings": [], "host": [],
        "fixes": [],
    }  # fmt: skip
    with ThreadPoolExecutor(len(scope.nodes)) as pool:
        for name, result in zip(scope.nodes, pool.map(one, scope.nodes), strict=True):
            _add(diagnosis, name, result)
    if diagnosis["fixes"]:
        status = collect(scope)
    rows = status["problems"] + interfaces
    # Most causes belong to the check `status`. Without it, they must not hide their consequences.
    problems = find_causes(rows) if "status" in checks else rows
    reported = findings_from_status({**status, "problems": [*problems]}, scope.nodes)
    diagnosis["findings"] += [
        _row(name, found) for name, found in reported if found.check in checks
    ]
    diagnosis["findings"].sort(key=lambda row: row["severity"] != FAILURE)
    if checks & {"differs", "status"}:
        heard = sorted(row["of"] for row in newest_reports(status))
        seen = f"looked at {', '.join(heard)}" if heard[1:] else "no other node to compare with"
        diagnosis["subjects"].append(
            {"node": config.name, "subject": "cluster", "seen": [seen], "unknown": ""}
        )
    incomplete = any(row["unknown"] for row in diagnosis["subjects"])
    diagnosis["healthy"] = not (diagnosis["findings"] or incomplete)
    return diagnosis


def _add(diagnosis: Diagnosis, node: str, result: NodeCheckResult) -> None:
    """Add the observations, fixes and findings of one node to the diagnosis."""
    diagnosis["subjects"] += [
        {"node": node, "subject": name, "seen": seen, "unknown": result.unknown.get(name, "")}
        for name, seen in result.seen.items()
    ]
    diagnosis["fixes"] += [
        {**_row(node, fix.finding), "error": fix.error, "lasts": fix.lasts} for fix in result.fixes
    ]
    for finding in result.findings:
        if not (result.guest and finding.machine):
            diagnosis["findings"].append(_row(node, finding))
        elif finding.check == "table-full":  # The limit is the host's, the entries are the node's.
            advice = f"Run it on the host. {finding.advice}"
            diagnosis["findings"].append(_row(node, finding) | {"advice": advice})
        elif (row := _row("host", finding)) not in diagnosis["host"]:
            diagnosis["host"].append(row)


def _row(node: str, finding: Finding) -> FindingRow:
    """Return a finding as a row of the doctor's output."""
    return {
        "node": node, "subject": SUBJECTS[finding.check], "check": finding.check,
        "severity": finding.severity, "problem": finding.problem, "commands": finding.commands,
        "advice": finding.advice, "safe": finding.safe,
    }  # fmt: skip
