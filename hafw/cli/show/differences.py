"""Show how the target of a planned move differs from the group's holder."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from hafw.status.differences import differences_of
from hafw.status.verdict import newest_reports

if TYPE_CHECKING:
    from collections.abc import Iterable

    from hafw.status.model import StatusDocument


def print_differences(document: StatusDocument, holder: str, targets: Iterable[str]) -> None:
    """Print a line to stderr for each setting in which a target differs from the holder."""
    reports = newest_reports(document)
    for target in targets:
        for found in differences_of(reports, target, holder):
            click.echo(f"differs: {found.text} ({found.do})", err=True)
