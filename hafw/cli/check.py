"""hafwctl check: validate a cluster.yaml or a policy.yaml, and summarize it."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

if TYPE_CHECKING:
    from hafw.cli.check_file import CheckReport


@click.command()
@click.argument("file", type=click.Path(dir_okay=False, path_type=Path))
@click.option(
    "--cluster",
    type=click.Path(dir_okay=False, path_type=Path),
    help="Of a policy file: the cluster.yaml it is for.  [default: the one beside it]",
)
def check(file: Path, cluster: Path | None) -> None:
    """Validate FILE: a cluster.yaml with the policy that it names, or a policy.yaml.

    The check loads nothing, contacts no daemon and does not need root. Each problem is reported
    with its line and a hint. `nft:` conditions are tested in a separate network namespace, if the
    user may create one. When root runs the check on a gateway, a cluster.yaml must also be
    compatible with the policy generation in force, because that generation is loaded at boot.
    """
    from hafw.cli.check_file import check_file

    report = check_file(file, cluster)
    if report.kind == "cluster" and not report.problems and file.is_file():
        from hafw.cli.check_generation import check_generation

        check_generation(file, report)
    for line in report.lines:
        click.echo(f"hafwctl: error: {line}", err=True)
    for warning in (*report.warnings, *(report.also.warnings if report.also else ())):
        click.echo(f"hafwctl: warning: {warning}", err=True)
    _show(report)
    if not report.ok:
        sys.exit(1)


def _show(report: CheckReport) -> None:
    """Print the facts and notes of a report, and those of the policy that a cluster.yaml names."""
    if not report.problems:
        click.echo(f"{report.file}: fine")
        for what, value in report.facts:
            click.echo(f"  {what}: {value}")
    for note in report.notes:
        click.echo(f"  note: {note}")
    if report.also is not None:
        _show(report.also)
