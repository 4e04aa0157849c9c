"""Print what a change of the policy means: which connections it newly accepts and refuses."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from hafw.base.errors import ConfigError, HafwError
from hafw.cli.policy.common import warn
from hafw.cli.show.outcome import give_result
from hafw.config.model import ClusterConfig
from hafw.policy.reader import read_policy
from hafw.policy.schema.model import Policy
from hafw.policy.sources import Sources
from hafw.revisions.policy_files import MAIN

LINES_MAX = 20

Texts = tuple[dict[str, str], ClusterConfig]
"""The texts of a policy, with its own under `MAIN`, and the cluster.yaml that it is for."""


def compare_meaning(old: Texts, new: Texts) -> list[dict[str, Any]] | None:
    """Return the rows of `hafw.policy.model.meaning`, or None if they are not known."""
    from hafw.policy.model.meaning import meaning_rows  # It is slow to import.

    try:
        return meaning_rows(_read(*old), _read(*new))
    except ConfigError:
        return None  # `check` and `apply` say what is wrong with the files.
    except HafwError as error:
        warn(f"it is not known what the change accepts and refuses: {error}")
        return None


def _read(texts: dict[str, str], cluster: ClusterConfig) -> tuple[Policy, ClusterConfig]:
    """Return the policy that some texts describe, and its cluster.yaml. Raises ConfigError."""
    file = Path(Path(cluster.policy).name)
    named = {name: text for name, text in texts.items() if name != MAIN}
    sources = Sources(file, {file.name: texts[MAIN], **named})
    return read_policy(file, cluster, sources)[1], cluster


def print_meaning(rows: list[dict[str, Any]] | None) -> None:
    """Print the rows to stderr, and add them to the JSON document."""
    give_result(meaning=rows)
    if rows == []:
        click.echo("The policy accepts and refuses the same connections as before.", err=True)
    for row in (rows or [])[:LINES_MAX]:
        click.echo(row["text"], err=True)
    if rows and rows[LINES_MAX:]:
        click.echo(f"{len(rows) - LINES_MAX:,} more lines are only in the JSON output.", err=True)
