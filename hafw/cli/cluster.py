"""hafwctl cluster: the members and the other state that the nodes agree on through Raft."""

from __future__ import annotations

from pathlib import Path

import click

from hafw.base.paths import NodePaths
from hafw.cli.raft import ask_raft, print_alarms
from hafw.cli.restart import restart
from hafw.cli.scope import find_scope, require_root, scope_options
from hafw.cli.show.render import format_option, render
from hafw.cli.upgrade import allow_upgrades, upgrade


@click.group()
def cluster() -> None:
    """Show the members, groups and past moves, and restart or upgrade all nodes."""


cluster.add_command(allow_upgrades)
cluster.add_command(restart)
cluster.add_command(upgrade)


@cluster.command()
@scope_options
@format_option
def members(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the nodes, their states and their votes.

    The column `voting` shows a change of the voters that is under way, and what it waits for. No
    node votes until the cluster has been founded.
    """
    require_root()
    from hafw.runtime.clients.client import LocalClient, Unavailable
    from hafw.status.raft_rows import member_rows

    asked, status = ask_raft(find_scope(node, config_file))
    leased = LocalClient(NodePaths(asked)).ask_leased()
    rows = member_rows(status, None if isinstance(leased, Unavailable) else leased)
    click.echo(render(rows, fmt), nl=False)
    print_alarms(status)


@cluster.command()
@scope_options
@format_option
def groups(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List each group's candidates in the current order, and its failback setting."""
    require_root()
    from cluster.raft.state import decode_state
    from hafw.status.raft_rows import group_rows

    _, status = ask_raft(find_scope(node, config_file))
    click.echo(render(group_rows(decode_state(status.state)), fmt), nl=False)
    print_alarms(status)


@cluster.command()
@click.option("--group", help="Show only this group.")
@click.option("--last", type=click.IntRange(1), help="Show only this many of the newest entries.")
@scope_options
@format_option
def history(
    group: str | None, last: int | None, node: str | None, config_file: Path | None, fmt: str
) -> None:
    """Show which node took over which group, when and why.

    The newest 200 entries are kept, and the oldest is listed first. Except for a planned move, the
    reason is what the new ACTIVE gateway observed at the time. The column `when` shows when the
    move was recorded, by that gateway's clock. A move is normally recorded after one second. It is
    recorded later if Raft has no leader, as when all nodes start.
    """
    require_root()
    from hafw.status.corrections_file import corrected_state
    from hafw.status.raft_rows import history_rows

    scope = find_scope(node, config_file)
    name, status = ask_raft(scope)
    rows = history_rows(scope.config(), corrected_state(NodePaths(name), status))
    rows = [row for row in rows if group in (None, row["group"])]
    click.echo(render(rows if last is None else rows[-last:], fmt), nl=False)
    print_alarms(status)
