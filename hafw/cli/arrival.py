"""Wait until the status shows the effect of a move, a drain or a revision."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from typing import TYPE_CHECKING

import click

from hafw.base.errors import HafwError
from hafw.cli.progress import WaitLine
from hafw.cli.scope import Scope

if TYPE_CHECKING:
    from hafw.status.model import StatusDocument

POLL_S = 0.5
REVISION_S = 15.0
"""How long a busy node may take to report a revision that it is known to have taken."""
REPORTS_POLL_S = 0.1

force_option = click.option(
    "--force",
    is_flag=True,
    help="Go on even if the other gateway is known to be worse, and do not wait until it is "
    "reachable. This can cause an outage.",
)


def lasting_problem(scope: Scope, find: Callable[[StatusDocument], str], wait_s: float) -> str:
    """Poll the status until `find` returns "". Return what it still finds after `wait_s`."""
    from hafw.cli.status import collect

    deadline = time.monotonic() + wait_s
    with WaitLine("reading the status") as line:
        while (problem := find(collect(scope))) and time.monotonic() < deadline:
            line.text = f"waiting, because {problem}"
            time.sleep(POLL_S)
    return problem


def wait_for_reports(scope: Scope, *, with_warnings: bool = True) -> None:
    """Wait until the status is healthy, or has no problem that may date from before a revision.

    Call this once all nodes have taken the revision. It never fails, because the change is made.
    Without `with_warnings`, a mere warning causes no wait once all nodes report the same policy.
    """
    from hafw.base.conditions import comparison, status
    from hafw.features.operations.status import collect
    from hafw.status.verdict import REPORTS_S

    outdated = (comparison.POLICIES_DIFFER, comparison.CLUSTER_FILE_DIFFERS, status.POLICY_LOADING)
    begun = time.monotonic()
    with suppress(HafwError), WaitLine("waiting for the reports of all nodes"):
        while problems := collect(scope)["problems"]:
            codes = {row.get("code") for row in problems}
            is_outdated = any(kind.code in codes for kind in outdated)
            has_failure = any(row["severity"] == "failure" for row in problems)
            if not (is_outdated or has_failure or with_warnings):
                return
            if time.monotonic() - begun >= (REVISION_S if is_outdated else REPORTS_S):
                return
            time.sleep(REPORTS_POLL_S)
