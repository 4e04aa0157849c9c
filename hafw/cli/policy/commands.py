"""hafwctl policy: check, apply, confirm and roll back the policy on all gateways."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime
from difflib import unified_diff
from functools import partial
from glob import glob
from itertools import starmap
from os import environ
from pathlib import Path
from typing import Any

import click
import msgspec

from hafw.cli.arrival import wait_for_reports
from hafw.cli.policy.common import ask_gateway, gateways_of, local_gateway, warn
from hafw.cli.policy.connections import (
    check_flow_options,
    finish_flows,
    flow_options,
    previewing,
    wait_until_ended,
)
from hafw.cli.policy.precautions import (
    trial_option,
    warn_of_lockout,
    warn_of_second_rollback,
)
from hafw.cli.scope import Scope, find_scope, names_one_node, require_root, scope_options
from hafw.cli.show.outcome import (
    attempting,
    changing,
    dry_run_option,
    give_result,
    json_option,
    only_reading,
    outcome,
    print_document,
)
from hafw.cli.show.render import format_option, print_rows, render
from hafw.clients import api
from hafw.errors import HafwError, RefusedError, StateError
from hafw.ipc.untrusted import file_line
from hafw.operations.sessions import passing_options
from hafw.paths import NodePaths
from hafw.policy.sources import unpack
from hafw.policy.store.files import PolicyStore
from hafw.policy.store.generations import Decision, content_hash
from hafw.policy.store.revisions import (
    StoredRevision,
    previous_revision,
    read_revision,
    running_revision,
)

APPLY_S_MAX = 130.0
"""hafwd gives the policy worker 120 s."""

_file = click.argument(
    "file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
_number = click.argument(
    "generation", metavar="[REVISION]", required=False, type=click.IntRange(0, 1 << 32)
)


def _cluster_options(command: Callable[..., Any]) -> Callable[..., Any]:
    """Add ``--without`` and the scope and format options to a cluster-wide policy command."""
    return click.option(
        "--without",
        multiple=True,
        metavar="NODE",
        help="Do not wait for this gateway; it catches up when it can.",
    )(scope_options(format_option(command)))


@click.group()
def policy() -> None:
    """Import rules, or change the policy without cluster.yaml.

    Normally use `hafwctl config`. These commands make the same revisions, but keep the
    cluster.yaml in force. FILE defaults to the policy that cluster.yaml names.
    """


@policy.command()
@_file
@_cluster_options
def check(
    file: Path | None, node: str | None, config_file: Path | None, fmt: str, **how: Any
) -> None:
    """Test FILE in the kernel of every gateway, without changing anything."""
    scope = find_scope(node, config_file)
    file = _policy_path(scope, file)
    result = _change(scope, verb="check", file=str(file), **how)
    for name in result["away"]:
        warn(f"{name} has not tried it")
    for warning in result.get("warnings", ()):
        warn(warning)
    rows = [{"node": name, **facts} for name, facts in result["done"].items()]
    _show([{key: row[key] for key in row if key != "generation"} for row in rows], fmt)
    click.echo(f"Fine on {', '.join(result['done'])}. Nothing was changed.", err=True)
    warn_of_lockout(scope, file)


@policy.command()
@_file
@trial_option
@flow_options
@click.option(
    "--local",
    is_flag=True,
    help="Load the policy on this gateway only, until the next revision.",
)
@click.option("--force", is_flag=True, help="Apply even if FILE is based on an older revision.")
@_cluster_options
@dry_run_option
def apply(
    file: Path | None,
    flush: bool,
    keep: bool,
    local: bool,
    force: bool,
    node: str | None,
    config_file: Path | None,
    fmt: str,
    **how: Any,
) -> None:
    """Load the policy FILE on all gateways, or on none if a gateway refuses it.

    Each gateway first tests the policy in its kernel. It then stores the policy and all files that
    the policy names, so that they survive a reboot. A gateway that is down loads the policy before
    it forwards again. --node implies --local, but HAFW_NODE does not.

    Each gateway updates its policy.yaml and the files that it names, unless someone has edited
    them there. The command refuses a FILE that is based on an older revision and would undo
    newer changes.
    """
    scope = find_scope(node, config_file)
    file = _policy_path(scope, file)
    local |= names_one_node()
    if local and (flush or any(how.values())):
        raise click.UsageError(
            "--confirm, --flush-changed and --without cannot be used with --local or --node"
        )
    check_flow_options(flush=flush, keep=keep, confirm_s=how["confirm_s"])
    if not how["confirm_s"]:
        warn_of_lockout(scope, file)
    read_new = partial(_with_running_cluster, scope, file)
    with previewing(scope, read_new, confirm_s=how["confirm_s"], keep=keep):
        result = {}
        if not local:
            result = _change(scope, verb="apply", file=str(file), force=force, keep=keep, **how)
        if "done" in result:
            _report_change(scope, result, fmt, flush=flush, has_warned=True)
            return
        if flush:
            raise RefusedError(f"--flush-changed requires all gateways: {result['alone']}")
        rows = _apply_locally(scope, file, keep=keep)
        if fmt == "pretty":  # A local load is not a generation; the key counts this node's loads.
            rows = [{key: row[key] for key in row if key != "generation"} for row in rows]
        _show(rows, fmt)
        if not local:
            warn(f"the gateways cannot share it yet ({result['alone']}): apply it on each")


@policy.command()
@flow_options
@_cluster_options
@dry_run_option
def confirm(
    flush: bool, keep: bool, node: str | None, config_file: Path | None, fmt: str, **how: Any
) -> None:
    """Keep the revision that is on trial.

    The connections that the revision refuses then end. Run the command in a new ssh session, to
    prove that you can still log in.
    """
    check_flow_options(flush=flush, keep=keep)
    scope = find_scope(node, config_file)
    with previewing(scope, lambda: read_revision(local_gateway(scope)), confirm_s=None, keep=keep):
        _report_change(scope, _change(scope, verb="confirm", keep=keep, **how), fmt, flush=flush)


@policy.command()
@_number
@trial_option
@flow_options
@_cluster_options
@dry_run_option
def rollback(
    generation: int | None,
    flush: bool,
    keep: bool,
    node: str | None,
    config_file: Path | None,
    fmt: str,
    **how: Any,
) -> None:
    """Return to the previous policy, or to that of REVISION."""
    check_flow_options(flush=flush, keep=keep, confirm_s=how["confirm_s"])
    scope = find_scope(node, config_file)
    if generation is None:
        warn_of_second_rollback(local_gateway(scope))
    read_new = partial(_with_running_cluster, scope, generation)
    with previewing(scope, read_new, confirm_s=how["confirm_s"], keep=keep):
        result = _change(scope, verb="rollback", number=generation, keep=keep, **how)
        _report_change(scope, result, fmt, flush=flush)


@policy.command()
@scope_options
@format_option
def history(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the recent revisions: who applied each, when, and its state."""
    head = PolicyStore(local_gateway(find_scope(node, config_file))).ledger().head
    rows = [
        {
            "generation": generation.number,
            "state": head.state_of(generation),
            "when": datetime.fromtimestamp(generation.at_s, UTC).isoformat(timespec="seconds"),
            "by": generation.by,
            "hash": generation.hash[:12] if fmt == "pretty" else generation.hash,
            "rules": generation.rules,
            "file": generation.file,
        }
        for generation in head.history
        if generation.pack
    ]
    if not rows:
        click.echo("No revision yet. To create one: hafwctl config apply", err=True)
    click.echo(render(_for_people(rows, fmt), fmt), nl=False)


@policy.command()
@click.argument("sides", nargs=-1, metavar="[[OLD] NEW]")
@click.option("--exit-code", is_flag=True, help="Exit with 1 if they differ.")
@scope_options
@json_option
def diff(
    sides: tuple[str, ...], exit_code: bool, node: str | None, config_file: Path | None
) -> None:
    """Show what an apply would change in the policy and the files that it names.

    OLD and NEW are files or revision numbers. OLD defaults to the policy in force.
    """
    if len(sides) > 2:
        raise click.UsageError("at most two: OLD and NEW")
    scope = find_scope(node, config_file)
    paths = local_gateway(scope)
    both = (None, *(sides or [str(_policy_path(scope, None))]))[-2:]
    old, new = (_policy_texts(paths, side) for side in both)
    old = dict(zip([next(iter(new)), *list(old)[1:]], old.values(), strict=True))
    lines = [
        line
        for name in new | old
        for line in unified_diff(
            old.get(name, "").splitlines(), new.get(name, "").splitlines(),
            name, name, f"({both[0] or 'in force'})", f"({both[1]})", lineterm="",
        )
    ]  # fmt: skip
    if outcome().json:
        print_document(indent=2, differs=bool(lines), diff="".join(f"{line}\n" for line in lines))
    else:
        click.echo("\n".join(map(file_line, lines)) or "No difference.", err=not lines)
    if lines and exit_code:
        click.get_current_context().exit(1)


@policy.command()
@_number
@click.option("--text", is_flag=True, help="Print the revision's policy.yaml.")
@click.option(
    "--to",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write all the revision's files into this directory, replacing existing ones.",
)
@scope_options
@format_option
@dry_run_option
def show(
    generation: int | None,
    text: bool,
    directory: Path | None,
    node: str | None,
    config_file: Path | None,
    fmt: str,
) -> None:
    """Show whether the policy is in force on this gateway, or print the text of REVISION."""
    if not directory:
        only_reading()
    require_root()
    scope = find_scope(node, config_file)
    if text or directory or generation is not None:
        texts = _policy_texts(
            local_gateway(scope), None if generation is None else str(generation)
        )
        if directory:
            _write(scope, directory, texts, in_force=generation is None)
        elif fmt == "json":
            give_result(texts=texts)
        else:
            click.echo(next(iter(texts.values())), nl=False)
        return
    from hafw.cli.status import collect, with_cluster_generation

    rows = collect(scope)["policy"]
    if not rows:
        raise RefusedError("there is no gateway among the nodes asked: a witness has no policy")
    shown = [with_cluster_generation(row) for row in rows] if fmt == "pretty" else rows
    print_rows(_for_people(shown, fmt), fmt)
    if any(row["state"] not in ("in force", "recorded") for row in rows):
        raise RefusedError("a policy is not in force as it should be")


def _policy_path(scope: Scope, file: Path | None) -> Path:
    """Return the absolute path of `file`, or by default of the policy that cluster.yaml names."""
    return (file or scope.config_file.parent / scope.config().policy).resolve()


def _with_running_cluster(scope: Scope, policy: Path | int | None) -> StoredRevision:
    """Return the running cluster.yaml with a policy file, or with the policy of a revision.

    None stands for the previous revision. Raises HafwError.
    """
    from hafw.policy.reader import pack

    paths = local_gateway(scope)
    if isinstance(policy, Path):
        content = pack(policy)
    elif policy is None:
        content = previous_revision(paths).policy
    else:
        content = read_revision(paths, policy).policy
    return running_revision(paths)._replace(policy=content)


def _change(scope: Scope, *, keep: bool = False, **what: Any) -> dict[str, Any]:
    """Send a cluster-wide policy change to a local gateway's hafwd, and return the result."""
    given = {key: value for key, value in what.items() if value is not None}
    now = outcome()
    paths = local_gateway(scope)
    request = api.PolicyChange(
        user=environ.get("SUDO_USER", "root"), dry_run=bool(now.dry_run), **given
    )
    before = PolicyStore(paths).ledger() if now.json and not now.dry_run else None
    try:
        with passing_options(paths, "revision", keep=keep), attempting():
            result = ask_gateway(paths, request, "hafwctl config history")
    except RefusedError:
        if before and PolicyStore(paths).ledger() != before:  # It failed after it was offered.
            now.changed = None
        raise
    # An older hafwd, which still runs after an upgrade of the package, does not tell.
    now.note(bool(result.setdefault("changed", list(result.get("done", ())))))
    return result


def _apply_locally(scope: Scope, file: Path, *, keep: bool) -> list[dict[str, Any]]:
    """Load a policy on the local gateways only, one at a time, and stop at the first error."""
    from hafw.clients.client import Unavailable, ask_hafwd

    now = outcome()
    rows: list[dict[str, Any]] = []
    for name in gateways_of(scope):
        paths = NodePaths(name)
        differs = not (now.json or now.dry_run) or not _has_local_policy(paths, file)
        if now.dry_run:
            row = _try_locally(scope, paths, file)
        else:
            done = "; ".join(f"in force on {row['node']}" for row in rows) or "nothing was changed"
            with passing_options(paths, "load", keep=keep), attempting():
                reply = ask_hafwd(paths, api.PolicyApply(file=str(file)), APPLY_S_MAX)
                if isinstance(reply, Unavailable):
                    raise StateError(f"{name}: {reply.reason} ({done})")
                if not reply.ok:
                    raise RefusedError(f"{name}: {reply.error} ({done})")
            row = reply.result
            wait_until_ended(paths, [name])
        now.note(differs)
        rows.append(row | {"changed": differs} if now.json else row)
    return rows


def _has_local_policy(paths: NodePaths, file: Path) -> bool:
    """Return whether a gateway has exactly these files in force, and not as a revision."""
    from hafw.policy.reader import pack

    with suppress(HafwError, OSError):
        if pack(file) == paths.loaded_pack.read_bytes():
            row = ask_gateway(paths, api.PolicyShow(), "hafwctl policy show")
            return row["state"] == "in force" and row.get("cluster_generation") is None
    return False


def _try_locally(scope: Scope, paths: NodePaths, file: Path) -> dict[str, Any]:
    """Test a policy on one gateway, and return the row that loading it there would give."""
    nodes = scope.config().nodes
    others = [name for name in nodes if nodes[name].role == "gateway" and name != paths.node]
    request = api.PolicyChange("check", file=str(file), without=tuple(others))
    facts = ask_gateway(paths, request, "hafwctl policy show")["done"][paths.node]
    return {"node": paths.node, **facts, "file": str(file)}


def _for_people(rows: Sequence[Mapping[str, Any]], fmt: str) -> list[dict[str, Any]]:
    """Give the released columns clearer headings, unless the output is for scripts."""
    headings = {"generation": "revision", "rules": "kernel_rules"} if fmt == "pretty" else {}
    return [{headings.get(key, key): value for key, value in row.items()} for row in rows]


def _show(rows: list[dict[str, Any]], fmt: str) -> None:
    """Print the rows' warnings, each once, and then the rows as a table."""
    _warn_of_rows(rows)
    print_rows(_for_people(rows, fmt), fmt)


def _warn_of_rows(rows: list[dict[str, Any]]) -> None:
    """Take the warnings out of the rows, and print each once."""
    for warning in dict.fromkeys(text for row in rows for text in row.pop("warnings", ())):
        warn(warning)


def _report_change(
    scope: Scope, result: dict[str, Any], fmt: str, *, flush: bool, has_warned: bool = False
) -> None:
    """Print the result of a cluster-wide policy change, and with `flush` end the affected
    flows.
    """
    head = msgspec.convert(result["head"], Decision)
    loaded = head.generation_of(head.pack) or head.last
    if head.last.undone and head.last.cluster_back and not outcome().dry_run:
        from hafw.cli.revision import wait_until_taken

        warn("the trial has changed cluster.yaml too, which is rolled back with it")
        wait_until_taken(local_gateway(scope), head, result["done"])
    rows = [
        {"node": name, **{key: facts[key] for key in ("hash", "generation", "rules")}}
        | {"file": loaded.file, **facts, "cluster_generation": loaded.number}
        for name, facts in result["done"].items()
    ]
    if fmt == "pretty":  # A node's own count of loads means nothing to an operator.
        for row in rows:
            row["generation"] = row.pop("cluster_generation")
    _warn_of_rows(rows)
    if fmt != "json":
        print_rows(_for_people(rows, fmt), fmt)
    for warning in result.get("warnings", ()):
        warn(warning)
    for name in result["away"]:
        warn(f"{name} takes the revision when it is back")
    dry_run = bool(outcome().dry_run)
    store = PolicyStore(local_gateway(scope))
    words = f"Revision {loaded.number} {'would be' if dry_run else 'is'} in force."
    if (left_s := None if dry_run else result["confirm_left_s"]) is not None:
        words += f" It is undone in {left_s:.0f} s, unless: hafwctl policy confirm"
    click.echo(words, err=True)
    if left_s is None and not has_warned:  # A trial cannot lock anybody out for long.
        warn_of_lockout(scope, store.path(loaded.pack) if dry_run else None)
    ended = finish_flows(scope, head, result["changed"], flush=flush)
    if fmt == "json":  # It comes last, because flows that were ended are a change too.
        changed = result["done"] if ended and flush else result["changed"]
        print_rows([row | {"changed": row["node"] in changed} for row in rows], fmt)
    if result["changed"] and not (dry_run or head.on_trial or result["away"]):
        wait_for_reports(scope)


def _policy_texts(paths: NodePaths, which: str | None) -> dict[str, str]:
    """Return the texts of a policy's files by name.

    `which` is a revision number, the path of a policy file, or None for the policy in force.
    """
    if which is None:
        if not paths.loaded_pack.exists():
            raise StateError(f"no policy was loaded on {paths.node}: hafwctl policy show")
        return unpack(paths.loaded_pack.read_bytes())
    if not which.isdecimal():
        from hafw.policy.reader import pack

        return unpack(pack(Path(which)))
    store = PolicyStore(paths)
    number = int(which)
    content = store.pack(store.ledger().decision_with(number).numbered(number).pack)
    if content is None:
        raise StateError(f"{paths.node} lacks the files of revision {which}: ask another gateway")
    return unpack(content)


def _has_text(file: Path, text: str) -> bool:
    """Return whether a file exists with exactly this content."""
    return file.is_file() and file.read_bytes() == text.encode()


def _write(scope: Scope, directory: Path, unpacked: dict[str, str], *, in_force: bool) -> None:
    """Write a revision's files, or none of them if one would replace something else."""
    from hafw.node.policy.policy_files import MAIN, PolicyFiles, by_name, write_file
    from hafw.policy.sources import is_pattern

    paths = local_gateway(scope)
    texts = by_name(unpacked)
    configured = scope.config_file.parent / scope.config().policy
    files = PolicyFiles(paths, scope.config_file, configured)
    head = PolicyStore(paths).ledger().head
    main = directory / configured.name
    targets: dict[Path, str] = {}
    for name in (name for name in texts if not is_pattern(name)):
        file = main if name == MAIN else directory / name
        if not file.resolve().is_relative_to(directory.resolve()):
            file = directory / "elsewhere" / file.resolve().relative_to("/")
            warn(f"the policy names {name or main}, outside of {directory}: copy {file} there")
        why = "is also the policy file" if name != MAIN and file == main else ""
        if why := why or files.why_protected(file, texts):
            raise RefusedError(f"{file} {why} (nothing was written): use another directory")
        targets[file] = texts[name]
    give_result(files=list(map(str, targets)))
    with changing(lambda: not all(starmap(_has_text, targets.items()))):
        for file, text in targets.items():
            try:
                write_file(file, text, main)
            except OSError as error:
                raise StateError(f"cannot write {file}: {error.strerror}") from None
            give_result(file)
    warn_of_leftovers(directory, texts)
    # Fetching an older generation by its number counts as a deliberate edit of the current one.
    pack = content_hash(paths.loaded_pack.read_bytes()) if in_force else head.pack
    if main in targets:
        files.record_fetched(main, head, pack)


def warn_of_leftovers(directory: Path, texts: dict[str, str]) -> None:
    """Warn of other files beside a written revision that its next apply would include."""

    from hafw.policy.sources import is_pattern

    for pattern in filter(is_pattern, texts):
        for name in sorted(set(glob(pattern, root_dir=directory)) - set(texts)):
            warn(f"{directory / name} is not part of the revision, but {pattern} includes it")
