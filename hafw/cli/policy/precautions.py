"""The options and warnings that the commands of `hafwctl config` share."""

from __future__ import annotations

import sys
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.base.errors import ConfigError, HafwError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.cli.policy.common import Duration, local_gateway, warn
from hafw.cli.progress import WaitLine
from hafw.cli.scope import Scope
from hafw.cli.show.outcome import confirm, outcome
from hafw.kernel.logins import SSH_PORT
from hafw.policy.store.files import PolicyStore

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

trial_option = click.option(
    "--confirm",
    "confirm_s",
    type=Duration("2s", "1d"),
    help="Roll back unless `hafwctl config confirm` is run within this time, such as 60s.",
)


def warn_of_lockout(
    scope: Scope, file: Path | None = None, cluster: ClusterConfig | None = None
) -> bool:
    """Warn and return True if `file`, or else the policy in force, locks an ssh client out."""
    from hafw.cli.traffic.lockout import locked_out

    paths = local_gateway(scope)
    try:
        with WaitLine("testing whether ssh still gets in"):
            logins = locked_out(scope, paths, file or paths.loaded_pack, cluster)
    except ConfigError:
        return False  # hafwd refuses an invalid file, and gives the reason.
    except HafwError as error:
        warn(f"it is not known whether ssh still gets in; try a new login ({error})")
        return False
    if clients := list(dict.fromkeys(str(login.client) for login in logins)):
        remedy = "a rule to self" if logins[0].port != SSH_PORT else "ssh_from"
        warn(
            f"this configuration lets no new ssh login from {first_few(clients)} reach "
            f"{paths.node} at {logins[0].server}. If that is not intended, keep that address and "
            f"allow the client with {remedy} before you log out"
        )
    return bool(clients)


def warn_of_second_rollback(paths: NodePaths) -> bool:
    """Warn and return True if a rollback without a number follows a rollback or undone trial."""
    head = PolicyStore(paths).ledger().head
    lasting = [revision for revision in head.history if not revision.undone]
    if head.on_trial or not lasting:
        return False
    if head.last.undone and lasting[-1].number:
        warn(
            f"revision {head.last.number} has been rolled back already, so this undoes revision "
            f"{lasting[-1].number}, which came before it"
        )
        return True
    if len(lasting) < 2 or not lasting[-1].is_rollback:
        return False
    warn(
        f"revision {lasting[-1].number} is itself a rollback, so this brings back revision "
        f"{lasting[-2].number}, which was rolled back. To go further back, give a number from: "
        "hafwctl config history"
    )
    return True


def ask_after_warning(*, yes: bool) -> None:
    """Let an operator at a terminal stop the command. A script goes on. Raises Abort."""
    if sys.stdin and sys.stdin.isatty() and sys.stderr.isatty() and not outcome().json:
        confirm("Continue?", yes=yes)
