"""Wait for routers and clouds, in the commands that move groups."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import TYPE_CHECKING

import click

from hafw.cli.scope import Scope

if TYPE_CHECKING:
    from hafw.status.model import StatusDocument

POLL_S = 0.5

force_option = click.option(
    "--force",
    is_flag=True,
    help="Move even to a gateway that could not attract the traffic, and do not wait for the "
    "traffic. This can cause an outage.",
)


def lasting_problem(scope: Scope, find: Callable[[StatusDocument], str], wait_s: float) -> str:
    """Poll the status until `find` returns "". Return what it still finds after `wait_s`."""
    from hafw.cli.status import collect

    deadline = time.monotonic() + wait_s
    is_announced = False
    while (problem := find(collect(scope))) and time.monotonic() < deadline:
        if not is_announced:
            click.echo(f"waiting: {problem}", err=True)
            is_announced = True
        time.sleep(POLL_S)
    if is_announced and not problem:
        click.echo("done waiting: this is resolved", err=True)
    return problem
