"""The options, warnings and questions that the commands of `hafwctl config` share."""

from __future__ import annotations

import sys
from collections.abc import Sequence

import click

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.cli.policy.common import Duration, warn
from hafw.cli.show.outcome import confirm, give_result, outcome
from hafw.ledger.files import PolicyStore

trial_option = click.option(
    "--confirm",
    "confirm_s",
    type=Duration("2s", "1d"),
    help="Roll back unless `hafwctl config confirm` is run within this time, such as 60s.",
)


def is_at_terminal() -> bool:
    """Return True if a person can be asked."""
    return bool(sys.stdin) and sys.stdin.isatty() and sys.stderr.isatty() and not outcome().json


def accept_risks(risks: Sequence[str], *, yes: bool, command: str) -> None:
    """Print the risks of a change, and return only if the operator agrees to them.

    A dry run only prints them. `command` is the one that takes --yes. Raises RefusedError or
    Abort.
    """
    give_result(risks=list(risks))
    if not risks:
        return
    if yes or outcome().dry_run or is_at_terminal():
        for risk in risks:
            warn(risk)
        confirm("Continue?", yes=yes)
        return
    advice = f"If that is intended, run hafwctl {command} with --yes (nothing was changed)"
    raise RefusedError("\n".join([*risks, advice]))


def ask_about_second_rollback(paths: NodePaths, *, yes: bool) -> None:
    """Warn if a rollback without a number follows a rollback or an undone trial. Raises Abort."""
    head = PolicyStore(paths).ledger().head
    lasting = [revision for revision in head.history if not revision.undone]
    if head.on_trial or not lasting:
        return
    if head.last.undone and lasting[-1].number:
        warn(
            f"revision {head.last.number} has been rolled back already, so this undoes revision "
            f"{lasting[-1].number}, which came before it"
        )
    elif len(lasting) > 1 and lasting[-1].is_rollback:
        warn(
            f"revision {lasting[-1].number} is itself a rollback, so this brings back revision "
            f"{lasting[-2].number}, which was rolled back. To go further back, give a number "
            "from: hafwctl config history"
        )
    else:
        return
    confirm("Continue?", yes=yes or not is_at_terminal())
