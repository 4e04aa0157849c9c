"""Show how the target of a planned move differs from the group's holder."""

from __future__ import annotations

from typing import TYPE_CHECKING

import click

from hafw.node.status.differs import differences_of
from hafw.node.status.verdict import newest_reports

if TYPE_CHECKING:
    from collections.abc import Iterable

    from hafw.node.status.model import Document


def say_differences(document: Document, holder: str, targets: Iterable[str]) -> None:
    """Print a line to stderr for each setting in which a target differs from the holder."""
    reports = newest_reports(document)
    for target in targets:
        for found in differences_of(reports, target, holder):
            click.echo(f"differs: {found.text} ({found.do})", err=True)
