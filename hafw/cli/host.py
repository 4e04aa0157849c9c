"""hafwctl host: list, name, reserve and block the devices on the segments."""

from __future__ import annotations

import time
from collections.abc import Callable
from os import environ
from pathlib import Path
from typing import Any

import click
import msgspec

from hafw.base.human import format_ago_s
from hafw.cli.policy.common import Duration, checked_reason, warn
from hafw.cli.progress import WaitLine
from hafw.cli.scope import find_scope, scope_options
from hafw.cli.show.outcome import attempting, change_options, give_result, outcome
from hafw.cli.show.render import format_option, render
from hafw.features.operations.host_jobs import change_host, list_hosts
from hafw.runtime.clients.api import Asker, ChangeHost
from hafw.runtime.clients.hosts import HostRow

_COLUMNS = ("name", "address", "mac", "calls_itself", "lease", "down", "up", "blocked")
_Command = Callable[..., Any]


@click.group()
def host() -> None:
    """List, name, reserve and block the devices on the segments.

    HOST is a name from hosts.yaml, a MAC, or an address. An address means the device that answers
    for it now, or that has a DHCP lease for it. A name that a device gives itself does not count.
    """


@host.command("list")
@click.argument("text", required=False)
@click.option("--blocked", is_flag=True, help="Only the hosts that are blocked.")
@scope_options
@format_option
def list_(
    text: str | None, blocked: bool, node: str | None, config_file: Path | None, fmt: str
) -> None:
    """Show the hosts that are declared, seen or blocked, with their leases and rates.

    With TEXT, only the hosts whose names, addresses or MACs contain it are shown.
    """
    found = list_hosts(find_scope(node, config_file))
    for warning in found.warnings:
        warn(warning)
    rows = [row for row in found.hosts if row.blocked or not blocked]
    if text:
        rows = [row for row in rows if any(text.lower() in word.lower() for word in _words(row))]
    if fmt == "pretty":
        now = time.time()
        click.echo(render([_shown(row, now) for row in rows], fmt, columns=_COLUMNS), nl=False)
    else:
        columns = HostRow.__struct_fields__
        click.echo(render(msgspec.to_builtins(rows), fmt, columns=columns), nl=False)


def _words(row: HostRow) -> tuple[str, ...]:
    """Return the texts by which a host can be found."""
    return row.name, row.dhcp_name, *row.macs, *row.addresses, *row.reserved


def _shown(row: HostRow, now: float) -> dict[str, Any]:
    """Return the cells of a host for people."""
    lease = None
    if row.lease_ends_s is not None:
        lease = f"{_format_time(row.lease_ends_s - now)} left" if row.lease_ends_s else "endless"
    if row.reserved:
        is_used = set(row.reserved) <= set(row.addresses)
        lease = "reserved" if is_used else f"reserved {','.join(row.reserved)}"
    blocked = None
    if ban := row.ban:
        words = [f"by {ban.by}" if ban.by else "yes"]
        words += [format_ago_s(now - ban.at_s)] if ban.at_s else []
        words += [f"{_format_time(ban.left_s)} left"] if ban.left_s else []
        blocked = ", ".join(words) + (f": {ban.why}" if ban.why else "")
    rates = map(_format_rate, (row.rx_bps, row.tx_bps))
    cells = row.name, row.addresses or None, row.macs, row.dhcp_name, lease, *rates, blocked
    return dict(zip(_COLUMNS, cells, strict=True))


def _format_time(seconds: float) -> str:
    """Format a duration as ``5 min`` or ``3 h``."""
    return format_ago_s(seconds).removesuffix(" ago")


def _format_rate(bits: int | None) -> str | None:
    """Format bits per second as ``12 kbit/s``."""
    for size, unit in ((10**9, "Gbit/s"), (10**6, "Mbit/s"), (10**3, "kbit/s")):
        if bits and bits >= size:
            return f"{bits / size:.1f} {unit}"
    return None if bits is None else f"{bits} bit/s" if bits else "0"


def _job(yes_help: str) -> Callable[[_Command], _Command]:
    """Return a decorator that adds the options of a command that changes a host."""

    def decorate(command: _Command) -> _Command:
        """Add the options."""
        command = scope_options(change_options(command))
        return click.option("--yes", is_flag=True, help=yes_help)(command)

    return decorate


_host = click.argument("which", metavar="HOST")
_comment = click.option(
    "--comment", type=checked_reason, metavar="TEXT", help="Say why, for the history."
)


@host.command()
@_host
@click.argument("name")
@_comment
@_job("Add the MAC to the host that has this name already.")
def name(**how: Any) -> None:
    """Give a device a name, or rename a host. Rules and commands can then use the name."""
    _change("name", **how)


@host.command()
@_host
@click.argument("address", required=False)
@_comment
@_job("Proceed even if the address is on none of the segments.")
def reserve(address: str | None, **how: Any) -> None:
    """Reserve an address for a named host, which dnsmasq then gives it.

    ADDRESS defaults to that of the host's DHCP lease. A host can have one of each IP version. The
    word `none` ends its reservations.
    """
    _change("reserve", address=address or "", **how)


@host.command()
@_host
@_comment
@_job("Proceed even if that locks an ssh client out.")
def forget(**how: Any) -> None:
    """Remove a host's name and reservations. This does not block or unblock the device."""
    _change("forget", **how)


@host.command()
@_host
@click.option("--why", "comment", type=checked_reason, metavar="TEXT", help="Record the reason.")
@click.option(
    "--timeout",
    type=Duration("1s", "365d"),
    help="End the block after this time, such as 90s, 1h or 7d.",
)
@_job("Proceed even if the device is a router or an ssh client.")
def block(timeout: int | None, **how: Any) -> None:
    """Block a device in IPv4 and IPv6, whichever address it takes, and end its connections.

    The device may be off. The block adds its MACs to the live list `blocked`, and so works without
    a majority.
    """
    _change("block", timeout_s=timeout or 0, **how)


@host.command()
@_host
@scope_options
@change_options
def unblock(**how: Any) -> None:
    """End the block of a device."""
    _change("unblock", **how)


def _change(
    verb: Any, which: str, node: str | None, config_file: Path | None, *,
    yes: bool = False, comment: str | None = None, **what: Any,
) -> None:  # fmt: skip
    """Have a job done, and say what it has changed."""
    scope = find_scope(node, config_file)
    user = environ.get("SUDO_USER", "root")
    asker = Asker(user, comment or "", dry_run=bool(outcome().dry_run), force=yes)
    with attempting(), WaitLine("the gateways make the change"):
        result = change_host(scope, ChangeHost(verb, which, asker=asker, **what))
    outcome().note(result.changed)
    for warning in result.warnings:
        warn(warning)
    give_result(
        *result.summary, summary=result.summary, warnings=result.warnings, revision=result.revision
    )
