"""What `hafwctl config` asks for and says about live connections (ADR 0067).

hafwd ends the connections that a change refuses. The modules that judge them are slow to import.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable, Collection, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click
import msgspec

from hafw.base.errors import ConfigError, HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.cli.config.revision import wait_until_reported
from hafw.cli.policy.common import local_gateway, warn
from hafw.cli.progress import WaitLine
from hafw.cli.scope import Scope
from hafw.cli.show.outcome import DryRunEnded, attempting, give_result, outcome
from hafw.cli.show.render import render
from hafw.features.operations.sessions import own_sessions
from hafw.ledger.decisions import Decision, FlowProgress, count_ended
from hafw.ledger.files import PolicyStore
from hafw.revisions.result import RevisionResult
from hafw.runtime.clients.api import EndedFlows
from hafw.runtime.clients.client import Unavailable, ask_hafwd

if TYPE_CHECKING:
    from hafw.ledger.revisions import StoredRevision
    from hafw.policy.trace.changed import PolicyVersion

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
    for name in answers.keys() & nodes:
        if name not in reports:
            warn(f"{name} runs an earlier release, which does not end refused connections")
        elif error := reports[name].error:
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


@contextmanager
def _stored_version(revision: StoredRevision) -> Iterator[PolicyVersion]:
    """Yield a stored revision in the form that the sandbox takes. Raises ConfigError."""
    from hafw.config.load import parse_cluster
    from hafw.policy.trace.changed import PolicyVersion

    cluster = parse_cluster(Path("cluster.yaml"), revision.text)
    with os.fdopen(os.memfd_create("policy"), "wb", buffering=0) as file:
        file.write(revision.policy)
        yield PolicyVersion(Path(f"/proc/self/fd/{file.fileno()}"), cluster)


def preview(scope: Scope, read_new: Callable[[], StoredRevision]) -> Rows | None:
    """Return the live connections that would end if a revision came into force for good.

    Return None if that is not known, for example because hafwd does not run here.
    """
    if os.geteuid():
        return None
    try:
        paths = local_gateway(scope)
        new = read_new()
    except HafwError:
        return None  # The command itself reports what is wrong with its files.
    if running_pid(paths, "hafwd") is None:
        return None
    try:
        with WaitLine("finding the connections that would end"):
            return _judge(scope, paths, new)
    except ConfigError:
        warn(
            "it is not known which connections would end, because the policy is invalid or does "
            "not fit cluster.yaml; hafwctl check says why"
        )
        return None
    except HafwError as error:
        warn(f"it is not known which connections would end: {error}")
        return None


@contextmanager
def previewing(
    scope: Scope, read_new: Callable[[], StoredRevision], *, confirm_s: int | None, keep: bool
) -> Iterator[None]:
    """Print a `preview` after the block, if that is a dry run or begins a trial.

    The flows are judged first, so that this takes none of the trial's time.
    """
    if not (confirm_s or outcome().dry_run):
        yield
        return
    rows = [] if keep else preview(scope, read_new)
    try:
        yield
    except DryRunEnded:
        print_preview(rows)
        raise
    print_preview(rows, on_trial=bool(confirm_s))


def _judge(scope: Scope, paths: NodePaths, new: StoredRevision) -> Rows:
    """Do the work of `preview`. Raises HafwError."""
    from hafw.ledger.revisions import previous_revision, running_revision

    earlier = [running_revision(paths)]
    head = PolicyStore(paths).ledger().head
    if head.on_trial:
        if head.flows.keep and (earlier[0].text, earlier[0].policy) == (new.text, new.policy):
            return []  # The confirmation inherits --keep-connections.
        earlier.append(previous_revision(paths))
    earlier = [old for old in earlier if (old.text, old.policy) != (new.text, new.policy)]
    if not earlier:
        return []

    from hafw.cli.traffic.gateways import ClusterTables
    from hafw.cli.traffic.policy_flush import preview_rows
    from hafw.features.operations.flush import Change, preview_losses

    with ExitStack() as stack:
        *old, wanted = (stack.enter_context(_stored_version(one)) for one in (*earlier, new))
        change = Change(old, wanted, sessions=own_sessions(paths))
        if not change.suspects.count:
            return []
        return preview_rows(preview_losses(ClusterTables(scope), change))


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
