"""What `hafwctl config` asks for and says about live connections (ADR 0067).

hafwd counts and ends the connections that a change refuses.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection
from typing import Any

import click
import msgspec

from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.cli.config.revision import ask_about_config, new_request, wait_until_reported
from hafw.cli.policy.common import local_gateway, warn
from hafw.cli.progress import WaitLine
from hafw.cli.scope import Scope
from hafw.cli.show.outcome import attempting, give_result, outcome
from hafw.cli.show.render import render
from hafw.features.operations.sessions import own_sessions
from hafw.ledger.decisions import Decision, FlowProgress, count_ended
from hafw.ledger.files import PolicyStore
from hafw.revisions.result import RevisionResult
from hafw.runtime.clients.api import EndedFlows
from hafw.runtime.clients.client import Unavailable, ask_hafwd

ANSWER_S = 10.0
WAIT_S_MAX = 120.0
POLL_S = 0.05
ROWS_MAX = 20
"""People get this many rows of a preview."""
Rows = list[dict[str, Any]]
"""The connections that would end, counted by host and rule."""


keep_option = click.option(
    "--keep-connections",
    "keep",
    is_flag=True,
    help="Do not end the connections that the new policy refuses.",
)


def flow_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add --flush-changed and --keep-connections to a command."""
    command = keep_option(command)
    return click.option(
        "--flush-changed",
        "flush",
        is_flag=True,
        help="Also end the connections that the new policy only translates differently.",
    )(command)


def check_flow_options(*, flush: bool, keep: bool, confirm_s: int | None = None) -> None:
    """Raise UsageError if --flush-changed is combined with an option that contradicts it."""
    if flush and keep:
        raise click.UsageError("--flush-changed cannot be used with --keep-connections")
    if flush and confirm_s:
        raise click.UsageError(
            "--flush-changed cannot be used with --confirm, because it cannot be undone. Leave "
            "it out now, and later run: hafwctl config confirm --flush-changed"
        )


def wait_until_ended(paths: NodePaths, nodes: Collection[str]) -> int:
    """Wait until these gateways have ended the connections that a change refuses.

    Print and return how many they were. The gateways go on if this command ends.
    """
    begun = time.monotonic()
    with WaitLine("the gateways end refused connections") as line:
        while True:
            reply = ask_hafwd(paths, EndedFlows(), ANSWER_S)
            if isinstance(reply, Unavailable) or not reply.ok:
                answers = None
                break
            answers = msgspec.convert(reply.result, dict[str, FlowProgress | None])
            reports = {name: flows for name, flows in answers.items() if flows and name in nodes}
            busy = [name for name, flows in reports.items() if flows.is_busy and not flows.error]
            waited_s = time.monotonic() - begun
            if not busy or waited_s > WAIT_S_MAX:
                break
            line.text = f"waiting for {', '.join(busy)} to end refused connections"
            time.sleep(max(POLL_S, waited_s / 20))
    if answers is None:
        warn(f"{paths.node} does not say whether the refused connections have ended")
        return 0
    for name in reports:
        if error := reports[name].error:
            warn(f"{name} could not end the connections that the policy refuses: {error}")
        elif name in busy:
            warn(f"{name} is still looking for connections that the policy refuses")
    if ended := count_ended(reports.values()):
        noun = "connection" if ended == 1 else "connections"
        click.echo(f"Ended {ended:,} {noun} that the policy refuses or redirects.", err=True)
    return ended


def finish_revision(scope: Scope, result: RevisionResult, *, flush: bool) -> None:
    """Wait until refused connections have ended, carry out --flush-changed, and await reports."""
    nodes = [name for name, node in result.nodes.items() if node.state == "taken"]
    ended = 0
    if nodes and result.decided and not result.head.on_trial:
        ended = wait_until_ended(local_gateway(scope), nodes)
    if flush:
        ended += _flush_replaced(scope, result.head)
    give_result(flows_ended=ended)
    wait_until_reported(scope, result)


def _flush_replaced(scope: Scope, head: Decision) -> int:
    """End the flows that a decision treats unlike the policy before it, and return how many."""
    from hafw.cli.traffic.policy_flush import flush_changed
    from hafw.config.load import load_installed_cluster
    from hafw.features.operations.flush import Change
    from hafw.policy.trace.changed import PolicyVersion

    dry_run = bool(outcome().dry_run)
    loaded = head.revision_of(head.pack) or head.last
    replaced = head.last.pack if head.last.undone else loaded.back
    if not replaced:
        return 0
    paths = local_gateway(scope)
    store = PolicyStore(paths)
    if dry_run and head.cluster != store.ledger().head.cluster:
        warn("the flows to end can be counted only once the new cluster.yaml is in force")
        return 0
    cluster = former = scope.config()
    if head.replaced_cluster:
        former = load_installed_cluster(store.path(head.replaced_cluster))
    change = Change(
        [PolicyVersion(store.path(replaced), former)],
        PolicyVersion(store.path(loaded.pack), cluster),
        sessions=own_sessions(paths),
        any_translation=False,
    )
    with attempting():
        ended = flush_changed(scope, change, dry_run=dry_run)
    outcome().note(ended > 0)
    return ended


def preview(scope: Scope, **wanted: Any) -> Rows | None:
    """Return the live connections that would end if a revision came into force for good.

    `wanted` are the fields of the request that name the revision. Return None if the connections
    are not known, for example because hafwd does not run here.
    """
    if os.geteuid():
        return None
    try:
        paths = local_gateway(scope)
    except HafwError:
        return None
    if running_pid(paths, "hafwd") is None:
        return None
    try:
        with WaitLine("finding the connections that would end"):
            answer = ask_about_config(paths, new_request(paths, "preview", **wanted))
    except HafwError as error:
        warn(f"it is not known which connections would end: {error}")
        return None
    result = msgspec.convert(answer, RevisionResult)
    for warning in result.warnings:
        warn(warning)
    if result.would_end is None and not result.warnings:
        warn(
            "it is not known which connections would end, because the policy is invalid or does "
            "not fit cluster.yaml; hafwctl check says why"
        )
    return result.would_end


def print_preview(rows: Rows | None, *, on_trial: bool = False) -> None:
    """Print the result of `preview` to stderr, and add it to the JSON document."""
    give_result(would_end=rows)
    if rows is None:
        return
    when = " when you confirm" if on_trial else ""
    total = sum(row["connections"] for row in rows)
    if not total:
        click.echo(f"No live connection would end{when}.", err=True)
        return
    noun = "connection" if total == 1 else "connections"
    click.echo(f"{total:,} live {noun} would end{when}:", err=True)
    click.echo(render(rows[:ROWS_MAX], "pretty"), nl=False, err=True)
    if len(rows) > ROWS_MAX:
        click.echo(f"{len(rows) - ROWS_MAX:,} more rows are only in the JSON output.", err=True)
