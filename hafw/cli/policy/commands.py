"""hafwctl policy: check, apply, confirm and roll back the policy on all gateways."""

from __future__ import annotations

from collections.abc import Callable
from datetime import UTC, datetime
from difflib import unified_diff
from glob import glob
from os import environ
from pathlib import Path
from typing import Any

import click
import msgspec
from click.core import ParameterSource

from hafw.cli.policy.common import Duration, ask_gateway, gateways_of, local_gateway, warn
from hafw.cli.scope import Scope, find_scope, require_root, scope_options
from hafw.cli.show.render import format_option, render
from hafw.errors import HafwError, RefusedError, StateError
from hafw.human import first_few
from hafw.kernel.logins import SSH_PORT
from hafw.node.local import api
from hafw.paths import NodePaths
from hafw.policy.sources import unpack
from hafw.policy.store.files import PolicyStore
from hafw.policy.store.generations import Decision, Generation, content_hash

APPLY_S_MAX = 130.0
"""hafwd gives the policy worker 120 s."""

_file = click.argument(
    "file", required=False, type=click.Path(exists=True, dir_okay=False, path_type=Path)
)
_number = click.argument("generation", required=False, type=click.IntRange(0, 1 << 32))
_trial = click.option(
    "--confirm",
    "confirm_s",
    type=Duration("2s", "1d"),
    help="Roll back unless `hafwctl policy confirm` is run within this time, such as 60s.",
)
_flush = click.option(
    "--flush-changed",
    "flush",
    is_flag=True,
    help="End the flows that the new policy would refuse or translate differently.",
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
    """Manage the cluster's policy from any gateway.

    FILE defaults to the policy that cluster.yaml names.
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
    _warn_of_lockout(scope, file)


@policy.command()
@_file
@_trial
@_flush
@click.option(
    "--local",
    is_flag=True,
    help="Load the policy on this gateway only, until the next generation.",
)
@click.option("--force", is_flag=True, help="Apply even if FILE is based on an older generation.")
@_cluster_options
def apply(
    file: Path | None,
    flush: bool,
    local: bool,
    force: bool,
    node: str | None,
    config_file: Path | None,
    fmt: str,
    **how: Any,
) -> None:
    """Load FILE on all gateways, or on none.

    Each gateway first tests the policy in its kernel, and then stores it, with all files that it
    names, so that it survives a reboot. A gateway that is down loads the policy before it forwards
    again. --node implies --local, but HAFW_NODE does not.

    Each gateway updates its policy.yaml and the files that it names, unless they were edited. An
    edit that would revert the changes of a newer generation is refused.
    """
    scope = find_scope(node, config_file)
    file = _policy_path(scope, file)
    local |= (
        click.get_current_context().get_parameter_source("node") is ParameterSource.COMMANDLINE
    )
    if local and (flush or any(how.values())):
        raise click.UsageError(
            "--confirm, --flush-changed and --without cannot be used with --local or --node"
        )
    _refuse_flush_on_trial(flush, how["confirm_s"])
    result = {} if local else _change(scope, verb="apply", file=str(file), force=force, **how)
    if "done" in result:
        _report_change(scope, result, fmt, flush=flush)
    elif flush:
        raise RefusedError(f"--flush-changed requires all gateways: {result['alone']}")
    else:
        rows = _apply_locally(scope, file)
        if fmt == "pretty":  # A local load is not a generation; the key counts this node's loads.
            rows = [{key: row[key] for key in row if key != "generation"} for row in rows]
        _show(rows, fmt)
        if not local:
            warn(f"the gateways cannot share it yet ({result['alone']}): apply it on each")
        _warn_of_lockout(scope)


@policy.command()
@_flush
@_cluster_options
def confirm(flush: bool, node: str | None, config_file: Path | None, fmt: str, **how: Any) -> None:
    """Keep the policy generation that is on trial.

    Run the command in a new ssh session, because an established session survives any policy.
    """
    scope = find_scope(node, config_file)
    _report_change(scope, _change(scope, verb="confirm", **how), fmt, flush=flush)


@policy.command()
@_number
@_trial
@_flush
@_cluster_options
def rollback(
    generation: int | None,
    flush: bool,
    node: str | None,
    config_file: Path | None,
    fmt: str,
    **how: Any,
) -> None:
    """Return to the previous policy, or to that of GENERATION."""
    _refuse_flush_on_trial(flush, how["confirm_s"])
    scope = find_scope(node, config_file)
    _report_change(
        scope, _change(scope, verb="rollback", number=generation, **how), fmt, flush=flush
    )


@policy.command()
@scope_options
@format_option
def history(node: str | None, config_file: Path | None, fmt: str) -> None:
    """List the recent policy generations: who applied each, when, and its state."""
    head = PolicyStore(local_gateway(find_scope(node, config_file))).ledger().head
    rows = [
        {
            "generation": one.number,
            "state": _state(head, one),
            "when": datetime.fromtimestamp(one.at_s, UTC).isoformat(timespec="seconds"),
            "by": one.by,
            "hash": one.hash[:12] if fmt == "pretty" else one.hash,
            "rules": one.rules,
            "file": one.file,
        }
        for one in head.history
        if one.pack
    ]
    if not rows:
        click.echo("No generation yet. To create one: hafwctl policy apply", err=True)
    click.echo(render(rows, fmt), nl=False)


@policy.command()
@click.argument("sides", nargs=-1, metavar="[[OLD] NEW]")
@click.option("--exit-code", is_flag=True, help="Exit with 1 if they differ.")
@scope_options
def diff(
    sides: tuple[str, ...], exit_code: bool, node: str | None, config_file: Path | None
) -> None:
    """Show what an apply would change in the policy and the files that it names.

    OLD and NEW are files or generation numbers. OLD defaults to the policy in force.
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
    click.echo("\n".join(lines) or "No difference.", err=not lines)
    if lines and exit_code:
        click.get_current_context().exit(1)


@policy.command()
@_number
@click.option("--text", is_flag=True, help="Print the generation's policy.yaml.")
@click.option(
    "--to",
    "directory",
    type=click.Path(file_okay=False, path_type=Path),
    help="Write all the generation's files into this directory, replacing existing ones.",
)
@scope_options
@format_option
def show(
    generation: int | None,
    text: bool,
    directory: Path | None,
    node: str | None,
    config_file: Path | None,
    fmt: str,
) -> None:
    """Show whether the policy is in force on each gateway, or print the text of GENERATION."""
    require_root()
    scope = find_scope(node, config_file)
    if text or directory or generation is not None:
        texts = _policy_texts(
            local_gateway(scope), None if generation is None else str(generation)
        )
        if directory:
            _write(scope, directory, texts, in_force=generation is None)
        else:
            click.echo(next(iter(texts.values())), nl=False)
        return
    from hafw.cli.status import collect, with_cluster_generation

    rows = collect(scope)["policy"]
    if not rows:
        raise RefusedError("there is no gateway among the nodes asked: a witness has no policy")
    shown = [with_cluster_generation(row) for row in rows] if fmt == "pretty" else rows
    click.echo(render(shown, fmt), nl=False)
    if any(row["state"] not in ("in force", "recorded") for row in rows):
        raise RefusedError("a policy is not in force as it should be")


def _refuse_flush_on_trial(flush: bool, confirm_s: int | None) -> None:
    """Raise UsageError if --flush-changed is combined with --confirm."""
    if flush and confirm_s:
        raise click.UsageError(
            "--flush-changed cannot be used with --confirm, because it cannot be undone. Leave "
            "it out now, and later run: hafwctl policy confirm --flush-changed"
        )


def _policy_path(scope: Scope, file: Path | None) -> Path:
    """Return the absolute path of `file`, or by default of the policy that cluster.yaml names."""
    return (file or scope.config_file.parent / scope.config().policy).resolve()


def _change(scope: Scope, **what: Any) -> dict[str, Any]:
    """Send a cluster-wide policy change to a local gateway's hafwd, and return the result."""
    given = {key: value for key, value in what.items() if value is not None}
    request = api.PolicyChange(user=environ.get("SUDO_USER", "root"), **given)
    return ask_gateway(local_gateway(scope), request, "hafwctl policy history")


def _apply_locally(scope: Scope, file: Path) -> list[dict[str, Any]]:
    """Load a policy on the local gateways only, one at a time, and stop at the first error."""
    from hafw.node.local.client import Unavailable, ask_hafwd

    rows: list[dict[str, Any]] = []
    for name in gateways_of(scope):
        reply = ask_hafwd(NodePaths(name), api.PolicyApply(file=str(file)), APPLY_S_MAX)
        done = "; ".join(f"in force on {row['node']}" for row in rows) or "nothing was changed"
        if isinstance(reply, Unavailable):
            raise StateError(f"{name}: {reply.reason} ({done})")
        if not reply.ok:
            raise RefusedError(f"{name}: {reply.error} ({done})")
        rows.append(reply.result)
    return rows


def _show(rows: list[dict[str, Any]], fmt: str) -> None:
    """Print the rows' warnings, each once, and then the rows as a table."""
    for warning in dict.fromkeys(text for row in rows for text in row.pop("warnings", ())):
        warn(warning)
    click.echo(render(rows, fmt), nl=False)


def _report_change(scope: Scope, result: dict[str, Any], fmt: str, *, flush: bool) -> None:
    """Print the result of a cluster-wide policy change, and with `flush` end the affected
    flows.
    """
    head = msgspec.convert(result["head"], Decision)
    loaded = head.generation_of(head.pack) or head.last
    rows = [
        {"node": name, **{key: facts[key] for key in ("hash", "generation", "rules")}}
        | {"file": loaded.file, **facts, "cluster_generation": loaded.number}
        for name, facts in result["done"].items()
    ]
    if fmt == "pretty":  # A node's own count of loads means nothing to an operator.
        for row in rows:
            row["generation"] = row.pop("cluster_generation")
    _show(rows, fmt)
    for warning in result.get("warnings", ()):
        warn(warning)
    for name in result["away"]:
        warn(f"{name} is not known to have it: it loads it when it is back")
    words = f"Generation {loaded.number} is in force."
    if (left_s := result["confirm_left_s"]) is not None:
        words += f" It is undone in {left_s:.0f} s, unless: hafwctl policy confirm"
    click.echo(words, err=True)
    if left_s is None:  # A trial is undone automatically, so it cannot lock anybody out.
        _warn_of_lockout(scope)
    replaced = head.last.pack if head.last.undone else loaded.back
    if flush and replaced:
        from hafw.cli.traffic.policy_flush import flush_changed

        store = PolicyStore(local_gateway(scope))
        flush_changed(scope, store.path(replaced), store.path(loaded.pack))


def _warn_of_lockout(scope: Scope, file: Path | None = None) -> None:
    """Warn if `file`, or else the policy in force, would refuse a new login of an ssh client."""
    from hafw.cli.traffic.lockout import locked_out

    paths = local_gateway(scope)
    try:
        logins = locked_out(scope, paths, file or paths.loaded_pack)
    except HafwError as error:
        warn(f"it is not known whether ssh still gets in; try a new login ({error})")
        return
    if clients := list(dict.fromkeys(str(login.client) for login in logins)):
        remedy = "add a rule to self" if logins[0].port != SSH_PORT else "add to ssh_from"
        then = "" if file else ", and apply again before you log out"
        warn(
            f"this policy lets no new ssh login from {first_few(clients)} reach {paths.node}; "
            f"open sessions go on. If that is not intended, {remedy}{then}"
        )


def _state(head: Decision, one: Generation) -> str:
    """Return a generation's state for the history: undone, on trial, in force or replaced."""
    if one.undone:
        return f"undone: {one.undone}"
    if one.confirm_s:
        return "on trial"
    return "in force" if one == head.generation_of(head.pack) else "replaced"


def _policy_texts(paths: NodePaths, which: str | None) -> dict[str, str]:
    """Return the texts of a policy's files by name.

    `which` is a generation number, the path of a policy file, or None for the policy in force.
    """
    if which is None:
        if not paths.loaded_pack.exists():
            raise StateError(f"no policy was loaded on {paths.node}: hafwctl policy show")
        return unpack(paths.loaded_pack.read_bytes())
    if not which.isdecimal():
        from hafw.policy.reader import pack

        return unpack(pack(Path(which)))
    store = PolicyStore(paths)
    content = store.pack(store.ledger().head.numbered(int(which)).pack)
    if content is None:
        raise StateError(
            f"{paths.node} lacks the files of generation {which}: ask another gateway"
        )
    return unpack(content)


def _write(scope: Scope, directory: Path, unpacked: dict[str, str], *, in_force: bool) -> None:
    """Write a generation's files, or none of them if one would replace something else."""
    from hafw.node.policy.policy_files import MAIN, PolicyFiles, by_name, write_file
    from hafw.policy.sources import is_pattern

    paths, texts = local_gateway(scope), by_name(unpacked)
    configured = scope.config_file.parent / scope.config().policy
    files, head = (
        PolicyFiles(paths, scope.config_file, configured),
        PolicyStore(paths).ledger().head,
    )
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
    for file, text in targets.items():
        try:
            write_file(file, text, main)
        except OSError as error:
            raise StateError(f"cannot write {file}: {error.strerror}") from None
        click.echo(file)
    for pattern in filter(is_pattern, texts):
        for name in sorted(set(glob(pattern, root_dir=directory)) - set(texts)):
            warn(f"{directory / name} is not part of the generation, but {pattern} includes it")
    # Fetching an older generation by its number counts as a deliberate edit of the current one.
    pack = content_hash(paths.loaded_pack.read_bytes()) if in_force else head.pack
    if head.step and main in targets and (base := head.generation_of(pack)):
        files.record_written(main, base)
