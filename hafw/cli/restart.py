"""hafwctl cluster restart: have a gateway's hafwd restart the nodes one at a time."""

from __future__ import annotations

import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.scope import find_scope, require_root, running_gateway, scope_options
from hafw.cli.show.outcome import (
    UnknownOutcomeError,
    change_options,
    changing,
    confirm,
    give_result,
)

if TYPE_CHECKING:
    from hafw.node.restart.roll import Roll
    from hafw.runtime.clients.api import Request

POLL_S = 0.3
ANSWER_S = 30.0
REPORT_AFTER_S = 10.0
"""What a step waits for is printed only once the step has lasted this long."""
_STEPS = {
    "prepare": "checking the upgrade on {}",
    "drain": "draining {}",
    "install": "installing on {}",
    "restart": "restarting {}",
    "reboot": "rebooting {}",
    "ready": "waiting until {} is ready",
}


@click.command()
@click.argument("names", metavar="[NODE]...", nargs=-1)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--wait",
    "step_s",
    type=click.FloatRange(1, 3600),
    default=180.0,
    show_default=True,
    metavar="SECONDS",
    help="Stop if one step, such as a drain or the start of a node, takes longer.",
)
@scope_options
@change_options
def restart(
    names: tuple[str, ...], yes: bool, step_s: float, node: str | None, config_file: Path | None
) -> None:
    """Restart all daemons of each NODE, by default of all nodes, without losing a connection.

    Each node in turn is drained, restarted, and put online again when it is ready. The restart
    stops at the first failure. Run the command on a gateway. Its hafwd does the work, so the
    restart goes on if the command is interrupted. Run the command again to watch the progress.
    """
    require_root()
    from hafw.runtime.clients import api

    paths = running_gateway(find_scope(node, config_file))
    roll = read_roll(paths)
    is_running = roll is not None and roll.state == "running" and roll.upgrade is None
    if roll and is_running and set(names) <= {*roll.pending, *roll.done}:
        click.echo(f"a rolling restart is under way: {roll.why}", err=True)
        with changing(lambda: False):
            follow_roll(paths)
        return
    order = ask_own_hafwd(paths, api.RestartNodes(names, step_s, dry_run=True))["nodes"]
    give_result(nodes=order)
    click.echo(f"to be restarted, in this order: {', '.join(order)}", err=True)
    confirm("Restart?", yes=yes)
    with changing():
        ask_own_hafwd(paths, api.RestartNodes(names, step_s))
    follow_roll(paths)


def ask_own_hafwd(paths: NodePaths, request: Request) -> dict[str, Any]:
    """Send a request to a local hafwd and return the result. Raises RefusedError or StateError."""
    from hafw.base.errors import PeerError
    from hafw.runtime.clients.client import Unavailable, ask_hafwd

    try:
        reply = ask_hafwd(paths, request, ANSWER_S)
    except PeerError as error:
        raise StateError(f"{paths.node}: {error}") from None
    if isinstance(reply, Unavailable):
        raise StateError(f"{paths.node}: {reply.reason}")
    if not reply.ok:
        raise RefusedError(reply.error)
    return reply.result


def read_roll(paths: NodePaths) -> Roll | None:
    """Return the newest rolling restart or upgrade that a local gateway has led, or None."""
    from hafw.node.restart.roll_file import read_roll_file

    return read_roll_file(paths)


def follow_roll(paths: NodePaths) -> None:
    """Print the progress of a local gateway's rolling restart or upgrade, until that has ended.

    Raises RefusedError if it fails or leaves a node out, and StateError if hafwd does not go on.
    """
    from hafw.base.process.instance import running_pid
    from hafw.node.restart.roll import after_absence
    from hafw.node.restart.roll_file import boot_identity, boot_seconds

    printed: set[str] = set()
    begun_s = boot_seconds()
    hafwd_seen_s = begun_s
    roll = None
    try:
        while roll := read_roll(paths):
            lines = _achieved(roll)
            if roll.state == "running":
                roll = after_absence(roll, boot_identity(), now=begun_s)
                late_s = boot_seconds() - roll.deadline
                if late_s > ANSWER_S:
                    raise StateError(_give_up(paths, roll))
                lines.append(_activity(roll))
                if roll.upgrade and roll.step != "prepare" and roll.pending[0] == paths.node:
                    lines.append("if this session ends, follow with: hafwctl cluster upgrade")
                if running_pid(paths, "hafwd") is not None:
                    hafwd_seen_s = boot_seconds()
                if boot_seconds() - hafwd_seen_s > REPORT_AFTER_S:
                    lines.append(f"waiting: hafwd on {paths.node} is down: journalctl -u hafwd")
                elif roll.waiting and late_s + roll.step_s > REPORT_AFTER_S:
                    lines.append(f"waiting: {roll.waiting}")
            for line in (line for line in lines if line and line not in printed):
                click.echo(line, err=True)
            printed.update(lines)
            give_result(restarted=list(roll.done))
            if roll.upgrade:
                give_result(rebooted=list(roll.upgrade.rebooted), remaining=roll.upgrade.remaining)
                give_result(kept_back=roll.upgrade.kept_back, outdated=roll.upgrade.outdated)
            if roll.error:
                raise UnknownOutcomeError(roll.error)
            if roll.state == "done":
                _require_complete(roll)
                return
            time.sleep(POLL_S)
    except KeyboardInterrupt:
        command = "upgrade" if roll and roll.upgrade else "restart"
        click.echo(f"the {command} goes on; to follow it: hafwctl cluster {command}", err=True)
        if command == "upgrade":
            click.echo("to stop it: hafwctl cluster upgrade --stop", err=True)
        raise
    raise StateError(f"{paths.node} has no record of a rolling restart: see hafwctl status")


def _activity(roll: Roll) -> str:
    """Return what a running roll is doing, or ""."""
    from hafw.node.restart.roll import current_node

    name = current_node(roll)
    if roll.trial and roll.trial.failure:
        return f"moving the traffic back to {name}"
    if roll.upgrade and roll.trial and roll.trial.begun_at is not None:
        gateways = ", ".join(roll.trial.gateways)
        return f"trying {gateways} for {roll.upgrade.work.trial_s:g} s, while {name} stands by"
    return _STEPS.get(roll.step, "").format(name)


def _require_complete(roll: Roll) -> None:
    """Raise UnknownOutcomeError if a node that was asked for lacks a part of an upgrade."""
    if roll.upgrade is None:
        return
    lines = []
    if roll.upgrade.remaining:
        only = " ".join(f"--only {name}" for name in roll.finished)
        lines.append(
            f"not upgraded: {', '.join(roll.upgrade.remaining)}. Follow the steps above. If that "
            f"is somebody else's job, next time give {only}"
        )
    for name, packages in roll.upgrade.kept_back.items():
        lines.append(
            f"apt has kept back {', '.join(packages)} on {name}; for the reason, there: "
            f"apt-get --simulate install {' '.join(packages)}"
        )
    if lines:
        raise UnknownOutcomeError("\n".join(lines))


def _give_up(paths: NodePaths, roll: Roll) -> str:
    """Stop an upgrade whose leader has missed its deadline, and return the error about a roll."""
    from hafw.node.restart.roll_file import request_stop
    from hafw.node.restart.upgrade import way_back_by_hand

    lines = [
        f"hafwd on {roll.leader} does not continue the {roll.title} at {roll.pending[0]}: "
        "see hafwctl status, and journalctl -u hafwd"
    ]
    if roll.upgrade:
        request_stop(paths, roll)
        lines.append("The upgrade takes no further step")
        if roll.leader in (roll.pending[0], *roll.done):
            lines.append(way_back_by_hand(roll.upgrade.work, roll.leader))
    return "\n".join(lines).rstrip()


def _achieved(roll: Roll) -> list[str]:
    """Return a line for each result of a roll so far."""
    upgrade = roll.upgrade
    if upgrade is None:
        return [f"{name} has restarted and is ready" for name in roll.done]
    lines = []
    for name, summary in upgrade.prepared.items():
        lines.append(f"{name} has passed the check; to install: {summary}")
    lines += [f"{name} has nothing new, and is not restarted" for name in upgrade.current]
    for name in roll.done:
        action = "rebooted" if name in upgrade.rebooted else "restarted"
        lines.append(f"{name} has {action} and is ready")
    if upgrade.is_proven:
        lines.append("the trial has passed")
    if roll.state == "done" and not upgrade.kept_back:
        lines.append(f"the upgrade of {', '.join(roll.finished)} is complete")
    if roll.state != "running":
        for name, programs in upgrade.outdated.items():
            lines.append(
                f"still using old libraries on {name}: {', '.join(programs)}. Restart them, or "
                f"run: hafwctl cluster upgrade --reboot --only {name}"
            )
        lines += upgrade.remaining.values()
    return lines
