"""Show how the target of a planned move differs from the group's holder."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from hafw.base.conditions import checks, fitness, hafwd, inspection, leased, units
from hafw.status.condition_rows import condition_of
from hafw.status.differences import differences_of
from hafw.status.verdict import newest_reports

if TYPE_CHECKING:
    from collections.abc import Iterable

    from hafw.status.model import StatusDocument

_CHECKS = (
    checks.CHECK_FAILS.code,
    units.SERVICE_FAILED.code,
    hafwd.SCRIPT_MISSING.code,
    leased.UPSTREAM_CHECK_FAILS.code,
    leased.OPTIONAL_SEGMENT_FAULT.code,
    inspection.INSPECTION_BYPASSED.code,
    fitness.INSPECTION_FAILS.code,
)


def print_differences(document: StatusDocument, holder: str, targets: Iterable[str]) -> None:
    """Print a line to stderr for each setting in which a target differs from the holder.

    Also warn of a target's failing checks and optional segments, and of a blocked relay to it.
    """
    reports = newest_reports(document)
    for target in targets:
        for found in differences_of(reports, target, holder):
            click.echo(f"differs: {found.text} ({found.do})", err=True)
        for row in document.get("problems", ()):
            if row["scope"] == target and row.get("code") in _CHECKS:
                click.echo(f"warning: {target}: {condition_of(row).text}", err=True)
            is_blocked = row.get("code") == hafwd.RELAY_BLOCKED.code
            if is_blocked and condition_of(row).fields.get("peer") == target:
                click.echo(
                    f"warning: {row['scope']}: {condition_of(row).text}, so traffic that routers "
                    f"send to {row['scope']} will be lost ({row['do']})",
                    err=True,
                )
