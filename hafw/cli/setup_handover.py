"""Make a gateway ready for its providers' lines, before hafwd first starts."""

from __future__ import annotations

import time
from ipaddress import ip_interface

import click

from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.base.process.systemd import PATH
from hafw.config.load import read_cluster
from hafw.config.model import ClusterConfig
from hafw.features.providers.requirements import missing_for_lines
from hafw.features.providers.system_clients import PortUse, provider_port_uses
from hafw.kernel.device_list import read_devices
from hafw.kernel.logins import SSH_PORT, read_logins
from hafw.kernel.routes import read_routes
from hafw.kernel.sshd import ssh_connection, sshd_ports

HANDOVER_S = 3600.0
POLL_S = 0.5
COMMAND_S = 60.0
SETTLE_S = 10.0
"""How long a network manager may take to carry out a command."""


def require_programs(cluster: str, node: str) -> None:
    """Raise RefusedError if this machine lacks a program or a module that its lines need."""
    if missing := missing_for_lines(read_cluster(cluster), node):
        problems = [f"{problem}: run `{command}`" for problem, command in missing.items()]
        raise RefusedError(f"{'; '.join(problems)}, and try again; nothing was changed")


def hand_over_ports(cluster: str, node: str, *, starts: bool) -> None:
    """End the system's use of the providers' ports. Unless hafwd `starts` next, only show how.

    This is the last step before hafwd starts, because apt and ssh may depend on these ports.
    Raises RefusedError if a step that is left to the operator is not done within `HANDOVER_S`.
    """
    config = read_cluster(cluster)
    uses = provider_port_uses(config, node)
    if uses:
        _say(
            "hafw now needs the provider's port for itself. That ends this machine's Internet "
            "access until hafwd runs, and any ssh session through that port."
        )
        if starts and not _has_login_on_ports(config, node):
            uses = _end_uses(config, node)
        if not _await_operator(config, node, uses, waits=starts):
            return
        _say("the provider's port is free")
    _warn_of_default_routes(config, node)


def _has_login_on_ports(config: ClusterConfig, node: str) -> bool:
    """Return True if setup may run in an ssh session that would end with a provider's port."""
    segments = config.nodes[node].segments
    ports = {segments[line.segment].device for line in config.providers_of(node).values()}
    addresses = set()
    for device in read_devices():
        if device.name in ports:
            addresses |= {ip_interface(address.text).ip for address in device.addresses}
    logins = read_logins(SSH_PORT, *sshd_ports(ssh_connection()))
    return any(login.server in addresses for login in logins)


def _end_uses(config: ClusterConfig, node: str) -> list[PortUse]:
    """Run the commands of one use after the other, and return the uses that are left."""
    tried: set[str] = set()
    while uses := provider_port_uses(config, node):
        use = uses[0]
        if use.needs_person or use.problem in tried:
            break
        tried.add(use.problem)
        _show(use)
        for command in use.commands:
            spec = ProcessSpec(["sh", "-c", command], COMMAND_S, b"", {"PATH": PATH})
            if error := run_process(spec).error:
                _say(f"`{command}` has failed: {error}")
                return provider_port_uses(config, node)
        deadline = time.monotonic() + SETTLE_S
        while use in provider_port_uses(config, node) and time.monotonic() < deadline:
            time.sleep(POLL_S)
    return uses


def _await_operator(config: ClusterConfig, node: str, uses: list[PortUse], *, waits: bool) -> bool:
    """Show the uses, and return True once they have ended. A start of hafwd ends the wait too."""
    shown: set[str] = set()
    deadline = time.monotonic() + HANDOVER_S
    while uses:
        new = [use for use in uses if use.problem not in shown]
        for use in new:
            _show(use)
            shown.add(use.problem)
        if not waits or running_pid(NodePaths(node), "hafwd") is not None:
            return False
        if new:
            _say("waiting until you have done this in another terminal on this machine")
        if time.monotonic() > deadline:
            raise RefusedError(f"{uses[0].problem}. Change that, and run this command again")
        time.sleep(POLL_S)
        uses = provider_port_uses(config, node)
    return True


def _show(use: PortUse) -> None:
    """Print a use, and the steps that end it."""
    _say("\n    ".join([f"  {use.problem}:", *use.commands, use.advice]).rstrip())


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
