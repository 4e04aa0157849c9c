"""hafwctl sync: show, verify and repeat the replication of flows."""

from __future__ import annotations

import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.main import EXIT_REFUSED
from hafw.cli.scope import Scope, find_scope, names_one_node, require_root, scope_options
from hafw.cli.show.outcome import change_options, changing, confirm, give_result, outcome
from hafw.cli.show.render import format_option, render

if TYPE_CHECKING:
    from hafw.runtime.clients.api import SyncResync, SyncVerify
    from hafw.status.model import StatusDocument
    from hafw.status.sync_rows import VerifyRow


RESYNC_WAIT_S = 300.0
POLL_S = 0.3


@click.group()
def sync() -> None:
    """Inspect the replication of connections between the gateways."""


@sync.command()
@scope_options
@format_option
@click.pass_context
def status(ctx: click.Context, node: str | None, config_file: Path | None, fmt: str) -> None:
    """Show the connections, sync state, lag and repairs of each group on each gateway.

    The exit code is 0 if every gateway is synced, and 1 otherwise. Gateways on other machines show
    only their role and sync state, and --node leaves them out. For other obstacles to a takeover,
    such as maintenance, see hafwctl status.
    """
    require_root()
    from hafw.cli.status import collect
    from hafw.status.sync_rows import peer_sync_rows, sync_rows

    scope = find_scope(node, config_file)
    document = collect(Scope(_gateways(scope), scope.config_file))
    rows = sync_rows(document)
    if not rows and not document["streams"]:
        # The configuration was unreadable, and no node reported itself as a gateway.
        raise _no_gateway(scope)
    if not names_one_node():
        try:
            rows += peer_sync_rows(scope.config(), document)
        except HafwError as error:
            click.echo(f"warning: gateways on other machines are not shown: {error}", err=True)
    click.echo(render(rows, fmt), nl=False)
    if fmt == "pretty":
        _note_postponed_flows(document)
    ctx.exit(0 if all(row["in_sync"] for row in rows) else EXIT_REFUSED)


@sync.command()
@scope_options
@format_option
@click.pass_context
def verify(ctx: click.Context, node: str | None, config_file: Path | None, fmt: str) -> None:
    """Check that this gateway has the same connections as the ACTIVE gateway.

    The command compares the kernel's connection table with the records of syncd, the replication
    daemon. It also compares checksums (digests) of those records with the ACTIVE gateway's.

    \b
    missing     syncd knows a connection that the kernel does not have
    stale       the kernel has another connection with this tuple, or possibly outdated windows
    left_over   the kernel has a connection that syncd does not know
    differing   how many of the 256 digest buckets differ from the ACTIVE gateway's at position seq

    The command changes nothing. Differences in the digests are repaired automatically within
    seconds. The exit code is 0 if everything is equal, and 1 if anything differs or could not be
    compared.
    """
    require_root()
    from hafw.cli.status import collect

    scope = find_scope(node, config_file)
    gateways = _gateways(scope)
    document = None
    if fmt == "pretty":
        with suppress(HafwError):  # The rows show why a gateway does not answer.
            document = collect(Scope(gateways, scope.config_file))
    with ThreadPoolExecutor(len(gateways)) as pool:
        parts = list(pool.map(lambda gateway: _verify(scope, gateway), gateways))
    rows = [row for part in parts for row in part]
    click.echo(render(rows, fmt), nl=False)
    if document is not None:
        _note_postponed_flows(document)
    held = {row["group"] or "" for row in rows if row["role"] == "ACTIVE"}
    if held and len(gateways) == 1 and not names_one_node():
        names = ", ".join(sorted(held))
        click.echo(f"no BACKUP was compared for {names}: run this command there too", err=True)
    ctx.exit(0 if all(row["verdict"] == "equal" for row in rows) else EXIT_REFUSED)


@sync.command()
@click.argument("target", metavar="NODE")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--config",
    "config_file",
    envvar="HAFW_CONFIG",
    type=click.Path(dir_okay=False, path_type=Path),
    help="The cluster.yaml to use instead of the one that hafwd was started with.",
)
@change_options
def resync(target: str, yes: bool, config_file: Path | None) -> None:
    """Make NODE fetch all connections of the groups that are ACTIVE elsewhere, and wait for it.

    Replication repairs itself, so use this only if you doubt the result. NODE is unsynced until it
    has finished, so no group moves to NODE in that time if another synced gateway is up. Run the
    command on NODE.
    """
    require_root()
    if not NodePaths(target).run.is_dir():
        raise StateError(f"{target} is not a node of this machine: run this command there")
    scope = find_scope(target, config_file)
    if target not in _gateways(scope):
        raise _no_gateway(Scope([target], scope.config_file))
    before = _snapshot_count(scope, target)
    click.echo(
        f"{target} fetches all flows of the groups that others hold, and is unsynced until then",
        err=True,
    )
    confirm("Fetch them?", yes=yes)
    with changing(lambda: _follows_a_group(scope, target)):
        result = _resync(scope, target)
        give_result(groups=result["groups"], refused=result["refused"])
        for group, why in sorted(result["refused"].items()):
            click.echo(f"group {group} is not fetched: {why}", err=True)
        if not result["groups"]:
            raise _nothing_to_fetch(target)
    _wait_for_snapshots(scope, target, result["groups"], before)


def _note_postponed_flows(document: StatusDocument) -> None:
    """Say below a table which groups have postponed flows."""
    from hafw.status.flood import postponement_notes

    for note in postponement_notes(document):
        click.echo(note, err=True)


def _follows_a_group(scope: Scope, node: str) -> bool:
    """Return True. In a dry run, raise RefusedError if no other node holds a replicated group."""
    from hafw.cli.status import collect

    if outcome().dry_run:
        document = collect(Scope([node], scope.config_file))
        held = {r["group"] for r in document["groups"] if r["holder"] not in (None, "-", node)}
        if held.isdisjoint(row["group"] for row in document["sync"]):
            raise _nothing_to_fetch(node)
    return True


def _nothing_to_fetch(node: str) -> RefusedError:
    """Build the error for a node that has no group to fetch."""
    return RefusedError(f"{node} follows no group now; nothing was changed")


def _gateways(scope: Scope) -> list[str]:
    """Return the gateways in the scope, or all its nodes if cluster.yaml cannot be read."""
    try:
        nodes = scope.config().nodes
    except HafwError:
        return scope.nodes
    unknown = [name for name in scope.nodes if name not in nodes]
    if unknown:
        raise StateError(f"{scope.config_file} has no node {unknown[0]}")
    found = [name for name in scope.nodes if nodes[name].role == "gateway"]
    if not found:
        raise _no_gateway(scope)
    return found


def _no_gateway(scope: Scope) -> RefusedError:
    """Build the error for a scope that contains no gateway."""
    return RefusedError(f"{', '.join(scope.nodes)} is not a gateway: it holds no flows")


def _verify(scope: Scope, node: str) -> list[VerifyRow]:
    """Have one node verify its flows, and return a row for each group or one row with the
    error.
    """
    from hafw.runtime.clients import api
    from hafw.runtime.clients.client import VERIFY_S
    from hafw.status.sync_rows import unverified_row, verify_rows

    try:
        result = _ask_syncd(scope, node, api.SyncVerify(), VERIFY_S)
    except HafwError as error:
        return [unverified_row(node, str(error))]
    return verify_rows(node, result["groups"])


def _resync(scope: Scope, node: str) -> dict[str, Any]:
    """Ask one node to fetch snapshots, and return the groups that it accepted and refused."""
    from hafw.runtime.clients import api
    from hafw.runtime.clients.client import HAFWD_S

    return _ask_syncd(scope, node, api.SyncResync(), HAFWD_S)


def _ask_syncd(
    scope: Scope, node: str, request: SyncVerify | SyncResync, timeout_s: float
) -> dict[str, Any]:
    """Send a request to syncd through hafwd, or directly if hafwd is down. Raises HafwError."""
    from hafw.base.ipc.messages import VerifyReply
    from hafw.runtime.clients import api
    from hafw.runtime.clients.client import LocalClient, Unavailable, ask_hafwd
    from hafw.status.sync_rows import encode_resync_reply, encode_verify_reply

    paths = NodePaths(node)
    reply = ask_hafwd(paths, request, timeout_s + 1.0)
    if not isinstance(reply, Unavailable):
        if not reply.ok:
            raise RefusedError(f"{node}: {reply.error}")
        return reply.result
    if reply.state == "silent":
        raise StateError(f"{node}: {reply.reason}")
    client = LocalClient(paths)
    answer = client.verify() if isinstance(request, api.SyncVerify) else client.resync()
    if isinstance(answer, Unavailable):
        raise StateError(f"{node}: hafwd is down and {answer.reason}")
    if isinstance(answer, VerifyReply):
        return encode_verify_reply(scope.config(), answer)
    return encode_resync_reply(scope.config(), answer)


def _snapshot_state(scope: Scope, node: str) -> tuple[int, dict[str, str]]:
    """Return a node's count of completed snapshots, and by group the reason for being unsynced."""
    from hafw.cli.status import collect

    document = collect(Scope([node], scope.config_file))
    count = next(
        (row["value"] for row in document["counters"] if row["counter"] == "snapshots_done"), 0
    )
    return count, {row["group"]: row["reason"] for row in document["sync"]}


def _snapshot_count(scope: Scope, node: str) -> int:
    """Return how many full snapshots the node has fetched since syncd started."""
    return _snapshot_state(scope, node)[0]


def _wait_for_snapshots(scope: Scope, node: str, groups: list[str], before: int) -> None:
    """Wait until the node has fetched a new snapshot of each group and is synced.

    `before` is the snapshot count before the request. Raises StateError after a timeout.
    """
    began = time.monotonic()
    while True:
        count, reasons = _snapshot_state(scope, node)
        waiting = {group: reasons.get(group, "syncd does not answer") for group in groups}
        waiting = {group: reason for group, reason in waiting.items() if reason}
        if not waiting and count >= before + len(groups):
            took_s = time.monotonic() - began
            click.echo(f"{node} has all of {', '.join(groups)} again ({took_s:.1f} s)", err=True)
            return
        if time.monotonic() - began > RESYNC_WAIT_S:
            why = "; ".join(f"group {group}: {reason}" for group, reason in waiting.items())
            raise StateError(f"{node} is not in sync after {RESYNC_WAIT_S:g} s: {why}")
        time.sleep(POLL_S)
