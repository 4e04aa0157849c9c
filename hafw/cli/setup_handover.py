"""Check that a gateway is ready for its providers' lines, before hafwd first starts."""

from __future__ import annotations

import time

import click

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.load import read_cluster
from hafw.config.model import ClusterConfig
from hafw.features.providers.requirements import missing_for_lines
from hafw.features.providers.system_clients import PortUse, provider_port_uses
from hafw.kernel.routes import read_routes

HANDOVER_S = 3600.0
POLL_S = 0.5


def require_programs(cluster: str, node: str) -> None:
    """Raise RefusedError if this machine lacks a program or a module that its lines need."""
    if missing := missing_for_lines(read_cluster(cluster), node):
        problems = [f"{problem}: run `{command}`" for problem, command in missing.items()]
        raise RefusedError(f"{'; '.join(problems)}, and try again; nothing was changed")


def hand_over_ports(cluster: str, node: str, *, wait: bool) -> None:
    """Show how to end the system's use of the providers' ports, and wait until that is done.

    This is the last step before hafwd starts, because apt and ssh may depend on these ports. The
    wait also ends if the operator starts hafwd. Raises RefusedError after `HANDOVER_S`.
    """
    config = read_cluster(cluster)
    uses = provider_port_uses(config, node)
    if uses:
        _say(
            "hafw now needs the provider's port for itself. The steps below end this machine's "
            "Internet access until hafwd runs, and any ssh session through that port."
        )
    shown: list[PortUse] = []
    deadline = time.monotonic() + HANDOVER_S
    while uses:
        new = [use for use in uses if use.problem not in [old.problem for old in shown]]
        for use in new:
            _say("\n    ".join([f"  {use.problem}:", *use.commands, use.advice]).rstrip())
        shown += new
        if not wait or running_pid(NodePaths(node), "hafwd") is not None:
            return
        if new:
            _say("waiting until you have done this in another terminal on this machine")
        if time.monotonic() > deadline:
            raise RefusedError(f"{uses[0].problem}. Change that, and run this command again")
        time.sleep(POLL_S)
        uses = provider_port_uses(config, node)
    if shown:
        _say("the provider's port is free")
    _warn_of_default_routes(config, node)


def _warn_of_default_routes(config: ClusterConfig, node: str) -> None:
    """Warn of each default route of the system, which would compete with those of the lines."""
    if not config.providers_of(node):
        return
    for route in read_routes():
        if route.default and route.family == 4:
            _say(
                f"warning: the system's default route via {', '.join(route.via)} competes with "
                "the provider's. Delete it, also from the system's network configuration"
            )


def _say(text: str) -> None:
    """Print a message to stderr."""
    click.echo(text, err=True)
