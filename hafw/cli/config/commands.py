"""hafwctl config: change cluster.yaml and the policy together, as one revision of the cluster."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from hafw.base.errors import StateError
from hafw.cli.config.connections import (
    check_flow_options,
    finish_revision,
    flow_options,
    keep_option,
    print_preview,
)
from hafw.cli.config.precautions import ask_about_second_rollback, trial_option
from hafw.cli.config.revision import (
    acknowledge_revision,
    apply_revision,
    change_revision,
    file_options,
)
from hafw.cli.policy.common import local_gateway, warn
from hafw.cli.scope import DEFAULT_CONFIG, Scope, find_scope, scope_options
from hafw.cli.show.outcome import (
    change_options,
    json_option,
    only_reading,
    outcome,
)
from hafw.cli.show.render import format_option, render, terminal_width
from hafw.ledger.files import PolicyStore
from hafw.status.layout import paragraph

if TYPE_CHECKING:
    from hafw.revisions.result import RevisionResult

COMMENT_MAX = 200

Command = Callable[..., Any]
_number = click.argument("revision", required=False, type=click.IntRange(0, 1 << 32))
_force = click.option(
    "--force", is_flag=True, help="Apply even if the files are based on an older revision."
)
_local = click.option(
    "--local",
    is_flag=True,
    help="Change only this node, until the next revision. Works without hafwd or a majority.",
)
_yes = click.option(
    "--yes",
    is_flag=True,
    help="Agree to restarts, to a lockout, to emptied lists and to the loss of others' changes.",
)
_base = click.option(
    "--base",
    type=click.IntRange(0, 1 << 32),
    metavar="REVISION",
    help="Refuse the change unless this revision is in force.",
)
_without = click.option(
    "--without",
    multiple=True,
    metavar="NODE",
    help="Do not wait for this node; it catches up when it can.",
)


def _checked_comment(text: str) -> str:
    """Return a revision's comment. Raises ValueError if a table could not show it."""
    if len(text) > COMMENT_MAX or not text.isprintable():
        raise ValueError(f"must be one line of at most {COMMENT_MAX} printable characters")
    return text


_comment = click.option(
    "--comment", type=_checked_comment, metavar="TEXT", help="Say why, for the history."
)


def _revision_options(command: Command) -> Command:
    """Add the options of a command that makes a new revision."""
    command = _without(scope_options(change_options(command)))
    command = _comment(_yes(command))
    return trial_option(command)


@click.group()
def config() -> None:
    """Change cluster.yaml and the policy on all nodes, from any gateway.

    A revision is cluster.yaml, its policy, and the files that the policy and `services` name. PATH
    is a cluster.yaml or its directory, and defaults to the gateway's own. If PATH is a policy
    file, the rest of the revision stays as it is.
    """


@config.command()
@click.argument("sides", nargs=-1, metavar="[[OLD] NEW]")
@click.option("--exit-code", is_flag=True, help="Exit with 1 if they differ.")
@click.option("--private", is_flag=True, help="Also show the lines of services' private files.")
@scope_options
@json_option
def diff(
    sides: tuple[str, ...],
    exit_code: bool,
    private: bool,
    node: str | None,
    config_file: Path | None,
) -> None:
    """Show what an apply would change, and which changes need a restart.

    OLD and NEW are paths or revision numbers. The command also says which connections the policy
    newly accepts and refuses. OLD defaults to the revision in force, and the command then also
    lists the live connections that would end.
    """
    if len(sides) > 2:
        raise click.UsageError("at most two: OLD and NEW")
    try:
        scope = find_scope(node, config_file)
    except StateError:
        if len(sides) < 2 or not all(Path(side).is_dir() for side in sides):
            raise
        scope = Scope([], DEFAULT_CONFIG)  # Two directories are compared on any machine.
    from hafw.cli.config.revision_files import print_diff

    print_diff(scope, sides, exit_code=exit_code, private=private)


@config.command()
@click.argument("path", required=False, type=click.Path(exists=True, path_type=Path))
@_force
@_base
@_local
@flow_options
@_revision_options
def apply(
    path: Path | None, local: bool, node: str | None, config_file: Path | None, **how: Any
) -> None:
    """Apply cluster.yaml and its policy on all nodes, or on none if a node refuses them.

    PATH is a cluster.yaml or its directory, and defaults to this gateway's own. A directory
    from `config show --to` also has the services' files, and must have no file that would be
    ignored. If PATH is a policy file, only the policy changes.

    Every node tests the revision first. Most changes need no restart. If one does, the command
    asks for confirmation. It then restarts one node at a time and stops at the first failure.
    Connections that the new policy refuses end, except for the ssh session of this command.

    Each node updates its own copies of the files, unless someone has edited those copies. The
    command refuses files that are based on an older revision and would undo newer changes. It
    asks before it locks an ssh client out, empties a list or drops a colleague's lines. Without a
    terminal, each of these needs --yes.
    """
    scope = find_scope(node, config_file)
    check_flow_options(flush=how["flush"], keep=how["keep"], confirm_s=how["confirm_s"])
    if local:
        _refuse_cluster_options(how)
    flush = how.pop("flush")

    if not local:
        result = apply_revision(scope, path, accepts_risks=how["yes"], **how)
        _finish(scope, result, flush=flush, confirm_s=how["confirm_s"])
        return
    from hafw.cli.config.local_revision import change_locally, only_node

    paths = only_node(scope)
    options = {"yes": how["yes"], "keep": how["keep"], "force": how["force"]}
    change_locally(scope, paths, "apply", **file_options(scope, path), **options)
    if not outcome().dry_run:
        command = f"hafwctl config apply {path}" if path else "hafwctl config apply"
        click.echo(f"To apply the files on all nodes: {command}", err=True)


@config.command()
@keep_option
@_revision_options
def edit(node: str | None, config_file: Path | None, yes: bool, **how: Any) -> None:
    """Open a copy of the revision in force in an editor, show the changes, and apply them.

    The editor is $VISUAL, $EDITOR or vi, and gets cluster.yaml and the policy. If the edit is not
    applied, the copy is kept until the next boot.
    """
    scope = find_scope(node, config_file)
    from hafw.cli.config.revision_files import edit_and_apply

    edit_and_apply(scope, yes=yes, **how)


@config.command("confirm")
@flow_options
@_yes
@_without
@scope_options
@change_options
def confirm_(
    flush: bool, yes: bool, node: str | None, config_file: Path | None, **how: Any
) -> None:
    """Keep the revision that is on trial.

    The connections that the revision refuses then end. Run the command in a new ssh session, to
    prove that you can still log in.
    """
    check_flow_options(flush=flush, keep=how["keep"])
    scope = find_scope(node, config_file)
    result = change_revision(scope, "confirm", yes=True, accepts_risks=yes, **how)
    _finish(scope, result, flush=flush)


@config.command()
@_number
@_local
@flow_options
@_revision_options
def rollback(
    revision: int | None, local: bool, node: str | None, config_file: Path | None, **how: Any
) -> None:
    """Undo the revision that is on trial, or return to the previous revision or to REVISION.

    After a local apply, the command returns to the agreed revision. If hafwd is not running or
    has no majority, only this gateway is rolled back.
    """
    from hafw.cli.config.local_revision import (
        change_locally,
        has_local_edit,
        why_rollback_is_local,
    )
    from hafw.cli.config.revision_files import own_gateway
    from hafw.ledger.cluster_text import stored_head

    check_flow_options(flush=how["flush"], keep=how["keep"], confirm_s=how["confirm_s"])
    scope = find_scope(node, config_file)
    paths = own_gateway(scope)
    if local:
        _refuse_cluster_options(how)
    elif not _has_cluster_options(how) and (reason := why_rollback_is_local(scope, paths)):
        warn(f"{reason}, so only {paths.node} is rolled back")
        local = True
    elif revision is None:
        head = stored_head(paths)
        if not head.on_trial and has_local_edit(paths):
            revision = head.in_force
            local = not (head.step or _has_cluster_options(how))
    target = revision
    if target is None and local and has_local_edit(paths):
        target = stored_head(paths).in_force
    if target is None:
        ask_about_second_rollback(paths, yes=how["yes"])
    flush = how.pop("flush")
    if not local:
        result = change_revision(
            scope, "rollback", number=revision, accepts_risks=how["yes"], **how
        )
        _finish(scope, result, flush=flush, confirm_s=how["confirm_s"])
        return
    number = change_locally(
        scope, paths, "rollback", number=target, yes=how["yes"], keep=how["keep"]
    )
    if not (outcome().dry_run or number == stored_head(paths).in_force):
        click.echo(f"When the cluster is back, repeat: hafwctl config rollback {number}", err=True)


@config.command()
@click.argument("revision", type=click.IntRange(0, 1 << 32))
@scope_options
@change_options
def acknowledge(revision: int, node: str | None, config_file: Path | None) -> None:
    """End the warning about an overruled revision.

    If separated gateways have each applied a revision, the later one overrules the other. The
    overruled revision stays in the history under a new number, which `hafwctl status` shows.
    """
    acknowledge_revision(find_scope(node, config_file), revision)


@config.command()
@scope_options
@format_option
def history(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the recent revisions: who applied each, when and why, its changes, and its state."""
    from hafw.cli.config.revision_files import revision_summary

    store = PolicyStore(local_gateway(find_scope(node, config_file)))
    ledger = store.ledger()
    entries = [(lost.original.alias, lost.state, lost.original) for lost in ledger.overruled]
    head = ledger.head
    entries += [(kept.number, head.state_of(kept), kept) for kept in head.history if kept.pack]
    rows = []
    for number, state, revision in entries:
        changed = revision.changed_files()
        summary = revision_summary(store, revision)
        rows.append(
            {
                "revision": number,
                "state": state,
                "when": datetime.fromtimestamp(revision.at_s, UTC).isoformat(timespec="seconds"),
                "by": revision.by,
                "changes": ", ".join(changed) if fmt == "tsv" else changed,
                "summary": "; ".join(summary) if fmt == "tsv" else summary,
                "comment": revision.comment,
            }
        )
    if not rows:
        click.echo("No change yet: the nodes run revision 0.", err=True)
    if fmt != "pretty":
        click.echo(render(rows, fmt), nl=False)
    elif rows:
        click.echo("\n\n".join(_describe_revision(row, terminal_width()) for row in rows))
        click.echo("To compare two revisions in full: hafwctl config diff OLD NEW", err=True)


def _describe_revision(row: dict[str, Any], width: int) -> str:
    """Lay out a row of the history: its number and comment, its origin, and its changes."""
    title = f"Revision {row['revision']} ({row['state']})"
    if row["comment"]:
        title += f": {row['comment']}"
    origin = row["when"]
    if row["by"]:
        origin += f" by {row['by']}"
    if row["changes"]:
        origin += f", changed {', '.join(row['changes'])}"
    lines = paragraph(title, width, rest="  ")
    lines += paragraph(origin, width, first="  ", rest="  ")
    for change in row["summary"]:
        lines += paragraph(change, width, first="    ", rest="      ")
    return "\n".join(lines)


@config.command()
@_number
@click.option(
    "--to",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write the whole revision into this directory, replacing existing files. Secrets are "
    "left out. The gateway's own directory discards edits of the services' files instead.",
)
@click.option("--private", is_flag=True, help="With --to, also write the secrets, into secrets/.")
@scope_options
@change_options
def show(
    revision: int | None,
    directory: Path | None,
    private: bool,
    node: str | None,
    config_file: Path | None,
) -> None:
    """Print the cluster.yaml in force, or that of REVISION."""
    if not directory:
        only_reading()
    scope = find_scope(node, config_file)
    from hafw.cli.config.revision_files import show_revision

    show_revision(scope, revision, directory, private=private)


def _finish(
    scope: Scope, result: RevisionResult, *, flush: bool, confirm_s: int | None = None
) -> None:
    """Wait for the end of a change. For a dry run or a trial, print hafwd's preview."""
    finish_revision(scope, result, flush=flush)
    if result.meaning is not None:
        from hafw.cli.config.meaning import print_meaning

        print_meaning(result.meaning)
    if confirm_s or outcome().dry_run:
        print_preview(result.would_end, on_trial=bool(confirm_s))


def _has_cluster_options(how: dict[str, Any]) -> bool:
    """Return True if an option is given that only a change of the whole cluster can have."""
    if how.get("base") is not None:
        return True
    return any(value for name, value in how.items() if name not in ("yes", "force", "keep"))


def _refuse_cluster_options(how: dict[str, Any]) -> None:
    """Raise a usage error if --local comes with an option that needs the whole cluster."""
    if _has_cluster_options(how):
        raise click.UsageError(
            "--base, --comment, --confirm, --flush-changed and --without cannot be used with "
            "--local"
        )
