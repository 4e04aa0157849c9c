"""Ask for a revision of one node, with or without its hafwd (ADR 0003).

The request takes the pipeline of every revision. If no hafwd answers, hafwctl runs that itself.
"""

from __future__ import annotations

from contextlib import ExitStack, suppress
from functools import partial
from typing import Any

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance, running_pid
from hafw.base.version import RELEASE
from hafw.cli.config.connections import print_preview, wait_until_ended
from hafw.cli.config.revision import (
    decide_with_consent,
    new_request,
    send_request,
    wait_until_settled,
)
from hafw.cli.raft import ask_raft
from hafw.cli.scope import Scope, require_root
from hafw.cli.show.outcome import attempting, give_result, outcome
from hafw.ledger.cluster_text import read_record, waiting_revision
from hafw.ledger.files import PolicyStore
from hafw.ledger.revisions import previous_revision, read_revision, running_policy
from hafw.revisions.changes import GATHER_S
from hafw.revisions.result import RevisionResult
from hafw.runtime.clients.api import ConfigRequest, Ping
from hafw.runtime.clients.client import LocalClient, Unavailable, ask_hafwd

PING_S = 10.0


def why_rollback_is_local(scope: Scope, paths: NodePaths) -> str:
    """Return why this gateway cannot roll the whole cluster back now, or "" if it can."""
    if running_pid(paths, "hafwd") is None:
        return "hafwd is not running"
    if PolicyStore(paths).ledger().head.on_trial or scope.config().quorum == "two-node":
        return ""
    leased = LocalClient(paths).ask_leased()
    if not isinstance(leased, Unavailable) and (
        leased.sole_voter == paths.node or leased.has_fallen_back
    ):
        return ""
    with suppress(StateError):
        _, raft = ask_raft(Scope([paths.node], scope.config_file), within_s=GATHER_S)
        if not raft.read_only:
            return ""
    return "Raft has no leader"


def has_local_edit(paths: NodePaths) -> bool:
    """Return True if a gateway has chosen files that are neither the agreed nor the previous ones.

    A rollback then returns to the agreed revision, instead of skipping it.
    """
    record = read_record(paths)
    if waiting := waiting_revision(paths):
        own = waiting.text, waiting.policy
    elif record and (record.is_local or PolicyStore(paths).ledger().local):
        own = record.text, running_policy(paths)
    else:
        return False
    known = [read_revision(paths)]
    with suppress(RefusedError):
        known.append(previous_revision(paths))
    return all(own != (revision.text, revision.policy) for revision in known)


def only_node(scope: Scope) -> NodePaths:
    """Return the paths of the node that a local apply changes. Raises HafwError."""
    require_root()
    if len(scope.nodes) > 1:
        raise RefusedError("--local changes one node: name it with --node")
    return NodePaths(scope.local_nodes()[0])


def change_locally(scope: Scope, paths: NodePaths, verb: str, *, yes: bool, **how: Any) -> int:
    """Apply or roll back on one node, and return the number of the revision. Raises HafwError."""
    request = new_request(paths, verb, local=True, **how)
    ends_trial = _ends_trial(paths, request)
    number = request.number
    if verb == "rollback" and number is None and not PolicyStore(paths).ledger().head.on_trial:
        number = previous_revision(paths).number
    send = partial(send_request, paths)
    if not _answers(paths):
        send = partial(_run_here, scope, paths)
    result = decide_with_consent(send, request, yes=True, accepts_risks=yes)
    if number is None:
        number = result.head.in_force
    restart = [paths.node] if ends_trial else result.restart
    give_result(revision=number, local=True, restart=restart)
    if outcome().dry_run:
        print_preview(result.would_end)
    elif ends_trial:
        click.echo("The trial is undone when hafwd starts: systemctl restart hafwd", err=True)
    elif restart:
        give_result(nodes={paths.node: "restart"})
        click.echo(f"Stored on {paths.node} only. To use it: systemctl restart hafwd", err=True)
    else:
        _wait_until_in_force(paths, result)
    return number


def _ends_trial(paths: NodePaths, request: ConfigRequest) -> bool:
    """Return True if a request undoes a trial in the ledger of a stopped hafwd."""
    is_undo = request.verb == "rollback" and request.number is None
    is_down = running_pid(paths, "hafwd") is None
    return is_undo and is_down and PolicyStore(paths).ledger().head.on_trial


def _answers(paths: NodePaths) -> bool:
    """Return True if a hafwd answers that has this command's release, and so its pipeline."""
    reply = ask_hafwd(paths, Ping(), PING_S)
    return not isinstance(reply, Unavailable) and reply.result.get("release") == RELEASE


def _run_here(scope: Scope, paths: NodePaths, request: ConfigRequest) -> RevisionResult:
    """Run the pipeline in this process. Raises HafwError."""
    from hafw.revisions.without_hafwd import change_without_hafwd  # It is most of hafwd.

    with ExitStack() as held, attempting():
        if _ends_trial(paths, request):  # No hafwd may read the ledger meanwhile.
            held.enter_context(claim_instance(paths, "hafwd"))
        elif running_pid(paths, "hafwd") and PolicyStore(paths).ledger().head.on_trial:
            raise RefusedError(
                "a revision is on trial, and hafwd does not answer (nothing was changed); first: "
                "systemctl restart hafwd"
            )
        return change_without_hafwd(paths, scope.config_file, request)


def _wait_until_in_force(paths: NodePaths, result: RevisionResult) -> None:
    """Wait until hafwd has taken a local revision, and has ended refused connections."""
    asking = ConfigRequest("progress", local=True)
    progress = wait_until_settled(paths, result.head, asking).nodes[paths.node]
    if progress.state != "taken":
        raise StateError(
            f"the configuration is stored, but not in force: {progress.detail}. To undo it: "
            "hafwctl config rollback --local"
        )
    give_result(nodes={paths.node: "taken"})
    click.echo(f"The configuration is in force on {paths.node} only.", err=True)
    if running_policy(paths):
        give_result(flows_ended=wait_until_ended(paths, [paths.node]))
