"""hafwctl config: change cluster.yaml and the policy together, as one revision of the cluster."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import tempfile
from collections.abc import Callable
from contextlib import suppress
from datetime import UTC, datetime
from difflib import unified_diff
from pathlib import Path
from typing import Any, NamedTuple

import click

from hafw.cli.policy.commands import warn_of_leftovers, warn_of_lockout
from hafw.cli.policy.common import Duration, local_gateway, warn
from hafw.cli.policy.local_revision import (
    apply_locally,
    has_local_edit,
    roll_back_locally,
    why_rollback_is_local,
)
from hafw.cli.revision import apply_revision, ask_about_config, change_revision, print_changes
from hafw.cli.scope import Scope, find_scope, require_root, running_gateway, scope_options
from hafw.cli.show.outcome import (
    change_options,
    changing,
    confirm,
    give_result,
    json_option,
    only_reading,
    outcome,
    print_document,
)
from hafw.cli.show.render import format_option, render
from hafw.clients.api import ConfigRequest
from hafw.config.changes import compare_configs
from hafw.config.load import parse_cluster, parse_new_cluster, read_cluster_text
from hafw.config.model import ClusterConfig
from hafw.config.on_role_file import has_commands
from hafw.errors import ConfigError, RefusedError, StateError
from hafw.ipc.untrusted import file_line
from hafw.node.policy.policy_files import PolicyFiles, by_name, write_file
from hafw.node.revision.edits import base_note
from hafw.node.revision.result import RevisionResult
from hafw.paths import NodePaths
from hafw.policy.reader import pack
from hafw.policy.sources import is_pattern, unpack
from hafw.policy.store.cluster_text import stored_head
from hafw.policy.store.files import CLUSTER, PolicyStore
from hafw.policy.store.generations import content_hash
from hafw.policy.store.revisions import read_revision

NOTIFY_S = 5.0
"""How long `show --to` waits for a hafwd that may be hanging."""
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
_without = click.option(
    "--without",
    multiple=True,
    metavar="NODE",
    help="Do not wait for this node; it catches up when it can.",
)


def _revision_options(command: Command) -> Command:
    """Add the options of a command that makes a new revision."""
    command = _without(scope_options(change_options(command)))
    command = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")(command)
    return click.option(
        "--confirm",
        "confirm_s",
        type=Duration("2s", "1d"),
        help="Roll back unless `hafwctl config confirm` is run within this time, such as 60s.",
    )(command)


class RevisionFiles(NamedTuple):
    """The texts of one revision, or of an edit. `policy` has the policy itself under `MAIN`."""

    cluster: str
    config: ClusterConfig
    policy: dict[str, str]

    def by_path(self) -> dict[str, str]:
        """Return the policy's texts by their paths, relative to cluster.yaml."""
        main = Path(self.config.policy)
        return {
            str(main.parent / name if name else main): text
            for name, text in self.policy.items()
            if not is_pattern(name)
        }


@click.group()
def config() -> None:
    """Change cluster.yaml and the policy on all nodes, from any gateway.

    A revision is cluster.yaml, its policy, and the files that the policy names. PATH is a
    cluster.yaml or its directory, and defaults to the gateway's own.
    """


@config.command()
@click.argument("sides", nargs=-1, metavar="[[OLD] NEW]")
@click.option("--exit-code", is_flag=True, help="Exit with 1 if they differ.")
@scope_options
@json_option
def diff(
    sides: tuple[str, ...], exit_code: bool, node: str | None, config_file: Path | None
) -> None:
    """Show what an apply would change, and which changes need a restart.

    OLD and NEW are paths or revision numbers. OLD defaults to the revision in force.
    """
    if len(sides) > 2:
        raise click.UsageError("at most two: OLD and NEW")
    scope = find_scope(node, config_file)
    both = (None, *(sides or [str(scope.config_file)]))[-2:]
    old, new = (_read_side(scope, side) for side in both)
    new_name = sides[-1] if sides else scope.config_file.parent
    text = _differences(old, new, f"({both[0] or 'in force'})", f"({new_name})")
    changes = [change._asdict() for change in compare_configs(old.config, new.config)]
    give_result(*text.splitlines(), *([""] if changes else []))
    print_changes(changes)
    give_result(differs=bool(text), changes=changes, diff=text)
    if not text:
        click.echo("No difference.", err=True)
    elif exit_code:
        print_document(indent=2)
        click.get_current_context().exit(1)


@config.command()
@click.argument("path", required=False, type=click.Path(exists=True, path_type=Path))
@_force
@_local
@_revision_options
def apply(
    path: Path | None, local: bool, node: str | None, config_file: Path | None, **how: Any
) -> None:
    """Apply cluster.yaml and its policy on all nodes, or on none if a node refuses them.

    PATH is a cluster.yaml or its directory, and defaults to this gateway's own. Every node tests
    the revision first. Most changes need no restart. If one does, the command asks for
    confirmation. It then restarts one node at a time and stops at the first failure.

    Each node updates its own copies of the files, unless someone has edited those copies. The
    command refuses files that are based on an older revision and would undo newer changes.
    """
    scope = find_scope(node, config_file)
    if local:
        _refuse_cluster_options(how)
        apply_locally(scope, path)
        return
    _check_logins(scope, apply_revision(scope, path, **how))


@config.command()
@_revision_options
def edit(node: str | None, config_file: Path | None, yes: bool, **how: Any) -> None:
    """Open a copy of the revision in force in an editor, show the changes, and apply them.

    The editor is $VISUAL, $EDITOR or vi, and gets cluster.yaml and the policy. If the edit is not
    applied, the copy is kept until the next boot.
    """
    scope = find_scope(node, config_file)
    paths = _gateway(scope)
    old, number = _read_revision(paths, None)
    directory = Path(tempfile.mkdtemp(prefix="edit-", dir=paths.run))
    copy = directory / scope.config_file.name
    is_kept = False
    try:
        targets = _targets(scope, directory, old)
        _write(scope, directory, targets, old, number)
        try:
            _run_editor(copy, directory / old.config.policy)
        finally:
            is_kept = _any_differs(targets)  # An editor may fail after it has saved.
        is_kept = True
        new = _read_files(copy)
        if text := _differences(old, new, "(in force)", "(edited)"):
            click.echo(text, err=True)
            print_changes(c._asdict() for c in compare_configs(old.config, new.config) if not yes)
            confirm("Apply?", yes=yes)
            result = apply_revision(scope, copy, yes=True, **how)
            _check_logins(scope, result)
            is_kept = not result.decided and result.changed
        else:
            is_kept = False
            click.echo("No difference.", err=True)
    finally:
        if is_kept:
            click.echo(
                f"The edit is kept. To apply it: hafwctl config apply {directory}", err=True
            )
        else:
            shutil.rmtree(directory, ignore_errors=True)


@config.command("confirm")
@_without
@scope_options
@change_options
def confirm_(node: str | None, config_file: Path | None, **how: Any) -> None:
    """Keep the revision that is on trial.

    Run the command in a new ssh session, to prove that you can still log in. An established
    session keeps working even if the policy locks you out.
    """
    scope = find_scope(node, config_file)
    _check_logins(scope, change_revision(scope, "confirm", yes=True, **how))


@config.command()
@_number
@_local
@_revision_options
def rollback(
    revision: int | None, local: bool, node: str | None, config_file: Path | None, **how: Any
) -> None:
    """Undo the revision that is on trial, or return to the previous revision or to REVISION.

    After a local apply, the command returns to the agreed revision. If hafwd is not running or
    has no majority, only this gateway is rolled back.
    """
    scope = find_scope(node, config_file)
    paths = _gateway(scope)
    if local:
        _refuse_cluster_options(how)
    elif not _has_cluster_options(how) and (reason := why_rollback_is_local(scope, paths)):
        warn(f"{reason}, so only {paths.node} is rolled back")
        local = True
    elif revision is None and scope.config().start_from == "revision":
        head = stored_head(paths)
        if not head.on_trial and has_local_edit(paths):
            revision = head.in_force
            local = not (head.step or _has_cluster_options(how))
    if local:
        roll_back_locally(paths, revision)
        return
    _check_logins(scope, change_revision(scope, "rollback", number=revision, **how))


@config.command()
@scope_options
@format_option
def history(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the recent revisions: who applied each, when, what it changed, and its state."""
    head = PolicyStore(local_gateway(find_scope(node, config_file))).ledger().head
    rows = []
    for one in (one for one in head.history if one.pack):
        changed = one.changed_files()
        rows.append(
            {
                "revision": one.number,
                "state": head.state_of(one),
                "when": datetime.fromtimestamp(one.at_s, UTC).isoformat(timespec="seconds"),
                "by": one.by,
                "changes": changed if fmt == "json" else ", ".join(changed),
            }
        )
    if not rows:
        click.echo("No change yet: the nodes run revision 0.", err=True)
    click.echo(render(rows, fmt), nl=False)


@config.command()
@_number
@click.option(
    "--to",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write all the revision's files into this directory, replacing existing ones.",
)
@scope_options
@change_options
def show(
    revision: int | None, directory: Path | None, node: str | None, config_file: Path | None
) -> None:
    """Print the cluster.yaml in force, or that of REVISION."""
    if not directory:
        only_reading()
    scope = find_scope(node, config_file)
    paths = _gateway(scope)
    files, number = _read_revision(paths, revision)
    give_result(revision=number)
    if not directory:
        give_result(*files.cluster.splitlines(), cluster=files.cluster, policy=files.by_path())
        return
    targets = _targets(scope, directory, files)
    give_result(files=list(map(str, targets)))
    with changing(lambda: _any_differs(targets)):
        # Fetching an older revision counts as a deliberate edit of the one in force.
        base = (files, number) if revision is None else _read_revision(paths, None)
        _write(scope, directory, targets, *base)
    give_result(*targets)
    warn_of_leftovers((directory / files.config.policy).parent, files.policy)
    with suppress(RefusedError, StateError):  # A running hafwd notes that its file is current.
        ask_about_config(paths, ConfigRequest("show"), NOTIFY_S)


def _gateway(scope: Scope) -> NodePaths:
    """Return the paths of the local gateway, even if its hafwd is not running."""
    require_root()
    try:
        return running_gateway(scope)
    except StateError:
        return local_gateway(scope)


def _has_cluster_options(how: dict[str, Any]) -> bool:
    """Return True if an option is given that only a change of the whole cluster can have."""
    return any(value for name, value in how.items() if name not in ("yes", "force"))


def _refuse_cluster_options(how: dict[str, Any]) -> None:
    """Raise a usage error if --local comes with an option that needs the whole cluster."""
    if _has_cluster_options(how):
        raise click.UsageError(
            "--confirm, --flush-changed and --without cannot be used with --local"
        )


def _check_logins(scope: Scope, result: RevisionResult) -> None:
    """Warn if a revision that has become permanent refuses the logins of present ssh clients."""
    if result.decided and not result.head.on_trial:
        with suppress(ConfigError):  # The gateway's own file may be half edited.
            warn_of_lockout(scope)


def _read_side(scope: Scope, side: str | None) -> RevisionFiles:
    """Return the files at a path, of a revision's number, or for None those in force."""
    if side is None or side.isdecimal():
        if side and int(side) > 1 << 32:
            raise RefusedError(f"there is no revision {side}: hafwctl config history")
        return _read_revision(_gateway(scope), None if side is None else int(side))[0]
    path = Path(side)
    return _read_files(path / scope.config_file.name if path.is_dir() else path)


def _read_files(file: Path) -> RevisionFiles:
    """Read a cluster.yaml with its policy. Raises ConfigError."""
    text = read_cluster_text(file)
    parsed = parse_new_cluster(file, text)
    return RevisionFiles(text, parsed, by_name(unpack(pack(file.parent / parsed.policy))))


def _read_revision(paths: NodePaths, number: int | None) -> tuple[RevisionFiles, int]:
    """Return the files and the number of a revision, by default of the agreed one."""
    try:
        stored = read_revision(paths, number)
    except StateError:
        with suppress(RefusedError):  # A running hafwd fetches missing files from its peers.
            ask_about_config(paths, ConfigRequest("show", number=number))
        stored = read_revision(paths, number)
    parsed = parse_cluster(Path("cluster.yaml"), stored.text)
    return RevisionFiles(stored.text, parsed, by_name(unpack(stored.policy))), stored.number


def _differences(old: RevisionFiles, new: RevisionFiles, old_name: str, new_name: str) -> str:
    """Return a unified diff of all files, without characters that would control a terminal."""
    before, after = ({"cluster.yaml": one.cluster, **one.by_path()} for one in (old, new))
    return "".join(
        f"{file_line(line)}\n"
        for name in after | before
        for line in unified_diff(
            before.get(name, "").splitlines(), after.get(name, "").splitlines(),
            name, name, old_name, new_name, lineterm="",
        )
    )  # fmt: skip


def _policy_files(scope: Scope, files: RevisionFiles) -> PolicyFiles:
    """Return the object that knows the bases of the local gateway's policy files."""
    configured = scope.config_file.parent / files.config.policy
    return PolicyFiles(_gateway(scope), scope.config_file, configured)


def _targets(scope: Scope, directory: Path, files: RevisionFiles) -> dict[Path, str]:
    """Return the text for each file of a revision in a directory. Raises RefusedError."""
    known = _policy_files(scope, files)
    main = directory / files.config.policy
    cluster_file = directory / scope.config_file.name
    targets = {}
    for name, text in files.by_path().items():
        file = directory / name
        if not file.resolve().is_relative_to(directory.resolve()):
            if file == main:
                raise RefusedError(f"the policy {name} is not below the directory of cluster.yaml")
            warn(f"the policy names {name}, which is outside of {directory} and is not written")
            continue
        why = "is the cluster's configuration" if file == cluster_file else ""
        if why := why or ("" if file == main else known.why_protected(file, files.policy)):
            raise RefusedError(f"{file} {why} (nothing was written): use another directory")
        targets[file] = text
    return targets | {cluster_file: files.cluster}


def _any_differs(targets: dict[Path, str]) -> bool:
    """Return True if any of these files is missing, or has another text."""
    return any(not f.is_file() or f.read_bytes() != text.encode() for f, text in targets.items())


def _write(
    scope: Scope, directory: Path, targets: dict[Path, str], base: RevisionFiles, number: int
) -> None:
    """Write files into a directory, and note that edits of them are based on a revision."""
    paths = _gateway(scope)
    cluster_file = directory / scope.config_file.name
    if cluster_file.resolve() != scope.config_file.resolve():
        targets = targets | {base_note(cluster_file): f"{number}\n{base.cluster}"}
    try:
        if cluster_file.exists() and has_commands(
            parse_new_cluster(cluster_file, targets[cluster_file])
        ):
            cluster_file.chmod(cluster_file.stat().st_mode & 0o660)
        for file, text in targets.items():
            # A new file gets the owner and mode of the stored text, so only root can read it.
            write_file(file, text, PolicyStore(paths).path(CLUSTER))
    except OSError as error:
        raise StateError(f"cannot write {error.filename}: {error.strerror}") from None
    head = stored_head(paths)
    agreed = content_hash(read_revision(paths).policy)
    _policy_files(scope, base).record_fetched(directory / base.config.policy, head, agreed)


def _run_editor(*files: Path) -> None:
    """Let the operator edit files. Raises RefusedError if the editor fails."""
    editor = os.environ.get("VISUAL") or os.environ.get("EDITOR") or "vi"
    output = 2 if outcome().json else None  # With --json, stdout is for the document alone.
    try:
        code = subprocess.run(
            [*shlex.split(editor), *files], stdout=output, check=False
        ).returncode
    except (OSError, ValueError) as error:
        raise RefusedError(f"cannot run the editor {editor}: {error}") from None
    if code:
        raise RefusedError(f"the editor has ended with status {code} (nothing was changed)")
