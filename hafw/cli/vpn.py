"""hafwctl vpn: add, list and remove the users of a WireGuard VPN."""

from __future__ import annotations

import sys
import time
from contextlib import redirect_stdout
from datetime import UTC, datetime
from itertools import zip_longest
from os import environ
from pathlib import Path
from typing import Any

import click

from hafw.base.human import format_ago_s
from hafw.cli.scope import Scope, find_scope, scope_options
from hafw.cli.show.outcome import attempting, change_options, confirm, give_result, outcome
from hafw.cli.show.render import format_option, print_rows, terminal_width
from hafw.features.operations import vpn_jobs
from hafw.runtime.clients.api import Asker
from hafw.runtime.clients.vpn import TunnelPlan, VpnResult, VpnRow

_COMMENT = click.option("--comment", "-m", default="", help="The reason, for the history.")
_HALF_BLOCKS = {(False, False): " ", (True, False): "▀", (False, True): "▄", (True, True): "█"}
_BLACK_ON_WHITE = "\x1b[38;5;16;48;5;231m"
"""Scanners need dark modules on a light ground, whatever the terminal's theme."""


@click.group()
def vpn() -> None:
    """Add, list and remove the users of a WireGuard VPN."""


@vpn.command()
@click.argument("name")
@click.option(
    "--public-key",
    metavar="KEY",
    help="The key of a user who has made a key pair.  [default: a new pair]",
)
@click.option(
    "--endpoint",
    default="",
    metavar="HOST[:PORT]",
    help="The name or address that this user and later ones dial.  [default: the public address]",
)
@click.option(
    "--tunnel",
    default="",
    metavar="INTERFACE",
    help="Use a tunnel that you have declared.  [default: the first for users, or a new one]",
)
@click.option(
    "--qr/--no-qr", default=None, help="Print the QR code.  [default: if stdout is a terminal]"
)
@click.option(
    "--yes", is_flag=True, help="Set up the tunnel, and overwrite unapplied edits, without asking."
)
@_COMMENT
@scope_options
@change_options
def add(
    name: str, public_key: str | None, endpoint: str, tunnel: str, qr: bool | None, yes: bool,
    comment: str, node: str | None, config_file: Path | None,
) -> None:  # fmt: skip
    """Give a user's device access, and print its profile and a QR code.

    The profile has the private key, which is stored nowhere: scan the code, or redirect the output
    to a file. The first call shows how it would set up the tunnel, and asks.
    """
    if public_key == "":  # A script's variable is empty, and its user expects no private key.
        raise click.UsageError("--public-key is empty")
    scope = find_scope(node, config_file)
    key = public_key or ""
    plan = vpn_jobs.plan_vpn_tunnel(scope, name, key, tunnel=tunnel, endpoint=endpoint)
    if plan.texts:
        _set_up_tunnel(scope, plan, yes=yes)
        if outcome().dry_run:
            return
    with attempting():
        asker = _asker(comment, yes=yes)
        result = vpn_jobs.add_vpn_user(scope, name, asker, key, tunnel=tunnel, endpoint=endpoint)
    _report(result)
    if outcome().dry_run:
        return
    give_result(*result.profile.splitlines(), profile=result.profile)
    if public_key:
        _say("The user puts their private key into this profile.")
        return
    if sys.stdout.isatty() and not outcome().json if qr is None else qr:
        _print_qr_code(result.profile)
    _say("This is the only copy of the private key.")


@vpn.command("list")
@scope_options
@format_option
def list_(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the VPN users, with their addresses and their last handshake with any gateway."""
    users = vpn_jobs.list_vpn_users(find_scope(node, config_file)).users
    if not users and fmt == "pretty":
        _say("There are no VPN users. To add one: hafwctl vpn add NAME")
        return
    print_rows([_row(user, fmt) for user in users], fmt)


@vpn.command()
@click.argument("name")
@click.option("--yes", is_flag=True, help="Overwrite unapplied edits of the tunnel's file.")
@_COMMENT
@scope_options
@change_options
def remove(name: str, yes: bool, comment: str, node: str | None, config_file: Path | None) -> None:
    """Revoke a user, and end the user's connections on all gateways."""
    scope = find_scope(node, config_file)
    with attempting():
        result = vpn_jobs.remove_vpn_user(scope, name, _asker(comment, yes=yes))
    _report(result)


def _set_up_tunnel(scope: Scope, plan: TunnelPlan, *, yes: bool) -> None:
    """Show the revision with the tunnel, and apply it if the operator agrees. Raises HafwError."""
    from hafw.cli.config.revision import change_revision

    _say(plan.diff)
    _say("\n".join(plan.summary))
    confirm("Apply?", yes=yes)
    with redirect_stdout(sys.stderr):  # stdout has only the profile.
        change_revision(
            scope, "apply", yes=yes, texts=plan.texts, base=plan.base, comment=plan.summary[0]
        )
    outcome().fields = {"summary": plan.summary, "diff": plan.diff}


def _asker(comment: str, *, yes: bool) -> Asker:
    """Return who runs the command, and how."""
    return Asker(environ.get("SUDO_USER", "root"), comment, bool(outcome().dry_run), force=yes)


def _report(result: VpnResult) -> None:
    """Print what a change does, and note it for --json."""
    outcome().note(result.changed)
    give_result(revision=result.revision, summary=result.summary, warnings=result.warnings)
    for warning in result.warnings:
        _say(f"hafwctl: warning: {warning}")
    _say(" ".join(result.summary))
    if not outcome().dry_run:
        _say(f"Revision {result.revision} is in force{'' if result.changed else ' already'}.")


def _row(user: VpnRow, fmt: str) -> dict[str, Any]:
    """Return a user as a row of `vpn list`."""
    at_s = user.handshake_s
    if fmt != "pretty":
        handshake = datetime.fromtimestamp(at_s, UTC).isoformat() if at_s else None
        keys = {"public_key": user.public_key or None, "last_handshake": handshake}
        return {"name": user.name, "addresses": list(user.addresses), **keys}
    handshake = format_ago_s(time.time() - at_s) if at_s else "never"
    shown = handshake if user.public_key else "revoked"
    return {"name": user.name, "addresses": list(user.addresses), "last_handshake": shown}


def _print_qr_code(profile: str) -> None:
    """Print a profile's QR code to stderr, with two rows of modules in each line."""
    rows = vpn_jobs.qr_modules(profile)
    if not rows:
        _say("The profile is too long for a QR code.")
        return
    for upper, lower in zip_longest(rows[::2], rows[1::2], fillvalue=[False] * len(rows)):
        line = "".join(_HALF_BLOCKS[pair] for pair in zip(upper, lower, strict=True))
        # The bytes are UTF-8 also in the C locale, which ssh and sudo often leave.
        click.echo(f"{_BLACK_ON_WHITE}{line}\x1b[0m".encode(), err=True)
    if sys.stderr.isatty() and terminal_width() < len(rows):
        _say(f"To scan the code, make the terminal {len(rows)} columns wide.")


def _say(text: str) -> None:
    """Print a message to stderr."""
    click.echo(text, err=True)
