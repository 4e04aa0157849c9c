"""Ask a gateway's hafwd for a revision, print its plan, and wait until all nodes have taken it.

hafwd replaces itself while it takes a revision, so hafwctl polls, and tolerates missing answers.
The revision goes on if hafwctl ends.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Mapping
from functools import partial
from os import environ
from pathlib import Path
from typing import Any

import click
import msgspec

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.arrival import wait_for_reports
from hafw.cli.config.precautions import accept_risks, is_at_terminal
from hafw.cli.progress import WaitLine
from hafw.cli.restart import follow_roll, read_roll
from hafw.cli.scope import Scope, require_root, running_gateway
from hafw.cli.show.outcome import UnknownOutcomeError, attempting, confirm, give_result, outcome
from hafw.features.operations.sessions import own_sessions
from hafw.ledger.decisions import Decision, ReplacedFile
from hafw.revisions.result import RevisionResult
from hafw.runtime.clients.api import ConfigRequest
from hafw.runtime.clients.client import Unavailable, ask_hafwd

ANSWER_S_MAX = 480.0
"""Longer than hafwd allows for all steps up to a decision."""
PROGRESS_S = 20.0
SILENT_S_MAX = 60.0
"""How long the local hafwd may stay away."""
TAKEN_S_MAX = 300.0
"""Longer than hafwd waits for the nodes to take a revision, and then to undo it."""
POLL_S = 0.1
"""The pause between two requests for the progress. hafwd delays its answer while nodes load."""
REPORT_AFTER_S = 10.0


def is_policy_file(scope: Scope, path: Path) -> bool:
    """Return True if a path is a file without the key `nodes`, and not named like cluster.yaml."""
    if path.name == scope.config_file.name or not path.is_file():
        return False
    from hafw.config.document import parse_document  # Most applies need no parser.
    from hafw.config.text_file import read_text

    text = read_text(path)
    return "nodes" not in text or "nodes" not in parse_document(str(path), text).value


def apply_revision(
    scope: Scope, file: Path | None = None, *, yes: bool, **how: Any
) -> RevisionResult:
    """Apply a policy, or a cluster.yaml with its policy. Raises HafwError.

    The default is the gateway's own cluster.yaml.
    """
    return change_revision(scope, "apply", yes=yes, **file_options(scope, file), **how)


def file_options(scope: Scope, file: Path | None) -> dict[str, Any]:
    """Return the fields of a request that name a policy, a cluster.yaml or its directory."""
    file = file or scope.config_file
    if is_policy_file(scope, file):
        return {"file": str(file.resolve()), "is_policy": True}
    # The policy is relative to the name that hafwd uses, so a symbolic link is not resolved.
    if file.resolve() == scope.config_file.parent.resolve():
        file /= scope.config_file.name
    return {"file": str(file.absolute())}


def new_request(paths: NodePaths, verb: Any, **how: Any) -> ConfigRequest:
    """Return this operator's request. Fields that are None keep their defaults."""
    given = {key: value for key, value in how.items() if value is not None}
    user = environ.get("SUDO_USER", "root")
    dry_run = bool(outcome().dry_run)
    return ConfigRequest(verb, user, dry_run=dry_run, sessions=own_sessions(paths), **given)


def decide_with_consent(
    send: Callable[[ConfigRequest], RevisionResult], request: ConfigRequest, *,
    yes: bool, accepts_risks: bool,
) -> RevisionResult:  # fmt: skip
    """Send a request and print its plan. If that needs consent, ask and send the request again.

    `yes` agrees to a restart, and `accepts_risks` to what `hafw.revisions.risks` finds. Raises
    HafwError.
    """
    now = outcome()
    result = send(msgspec.structs.replace(request, may_restart=yes))
    print_changes(result.changes)
    for warning in result.warnings:
        click.echo(f"hafwctl: warning: {warning}", err=True)
    _print_replaced(result.replaced)
    if result.readmitted:
        give_result(readmitted=list(result.readmitted))
    if result.restart and not request.local:
        nodes = ", ".join(result.restart)
        click.echo(f"To be restarted one at a time: {nodes}", err=True)
    accept_risks(result.risks, yes=accepts_risks, command=f"config {request.verb}")
    if result.changed and not (result.decided or now.dry_run):
        # A script may overwrite edits, because each gateway keeps a copy.
        must_ask = result.restart or result.readmitted or (result.replaced and is_at_terminal())
        confirm("Apply?", yes=yes or not must_ask)
        request = msgspec.structs.replace(request, may_restart=True, accepted=result.risks)
        result = send(request)
        if not result.decided and (unknown := sorted(set(result.risks) - set(request.accepted))):
            raise RefusedError("\n".join(unknown) + " (nothing was changed; try again)")
    now.note(result.changed)
    give_result(
        revision=result.head.in_force, confirm_left_s=None, changes=result.changes,
        restart=result.restart, nodes={}, warnings=result.warnings,
    )  # fmt: skip
    if result.replaced:
        give_result(replaced=[{"node": file.node, "path": file.path} for file in result.replaced])
    return result


def change_revision(
    scope: Scope, verb: Any, *, yes: bool, accepts_risks: bool = False, **how: Any
) -> RevisionResult:
    """Apply, confirm or roll back a revision on all nodes, and report on it. Raises HafwError."""
    require_root()
    paths = running_gateway(scope)
    request = new_request(paths, verb, **how)
    send = partial(send_request, paths)
    result = decide_with_consent(send, request, yes=yes, accepts_risks=accepts_risks)
    if not result.decided:
        if not result.changed:
            click.echo(f"Revision {result.head.in_force} is in force already.", err=True)
        return result
    taken = wait_until_taken(paths, result.head, result.nodes)
    members = result.members or taken.members
    nodes: dict[str, str] = dict.fromkeys(members, "away")
    nodes |= {name: node.state for name, node in taken.nodes.items()}
    give_result(confirm_left_s=taken.confirm_left_s, nodes=nodes)
    for name in (name for name in nodes if nodes[name] == "away"):
        click.echo(f"hafwctl: warning: {name} takes the revision when it is back", err=True)
    present = ", ".join(name for name in nodes if nodes[name] == "taken")
    words = f"Revision {taken.head.in_force} is in force on {present}."
    if taken.confirm_left_s is not None:
        words += f" It is undone in {taken.confirm_left_s:.0f} s, unless: hafwctl config confirm"
    click.echo(words, err=True)
    return msgspec.structs.replace(
        taken, changed=True, decided=True, members=members, would_end=result.would_end
    )


def acknowledge_revision(scope: Scope, number: int) -> None:
    """End the warning about an overruled revision on all gateways. Raises HafwError."""
    require_root()
    now = outcome()
    user = environ.get("SUDO_USER", "root")
    request = ConfigRequest("acknowledge", user, number=number, dry_run=bool(now.dry_run))
    result = send_request(running_gateway(scope), request)
    now.note(result.changed)
    give_result(revision=number)
    if not now.dry_run:
        click.echo(f"Revision {number} is acknowledged, and stays in the history.", err=True)
        wait_for_reports(scope)


def _print_replaced(files: Iterable[ReplacedFile]) -> None:
    """Show the services' files that a revision overwrites, and where their copies go."""
    for file in files:
        copies = NodePaths(file.node).replaced_files
        click.echo(
            f"hafwctl: warning: {file.node} has its own version of {file.path}. The revision "
            f"replaces or removes it, and keeps a copy under {copies}",
            err=True,
        )
        click.echo(file.diff, err=True)


def wait_until_reported(scope: Scope, result: RevisionResult) -> None:
    """Wait until the status shows a revision, unless a trial or an absent node makes it warn."""
    taken = {name for name, node in result.nodes.items() if node.state == "taken"}
    if result.decided and not result.head.on_trial and taken.issuperset(result.members):
        is_policy_only = result.head.last.changed_files() == ["policy"]
        wait_for_reports(scope, with_warnings=not is_policy_only)


def print_changes(changes: Iterable[Mapping[str, str]]) -> None:
    """Print the changes of cluster.yaml, each with the way in which it takes effect."""
    for change in changes:
        reason = f" ({change['reason']})" if change["reason"] else ""
        effect = "no restart" if change["effect"] == "live" else change["effect"]
        give_result(f"{effect:<10}  {change['text']}{reason}")


def ask_about_config(
    paths: NodePaths, request: ConfigRequest, within_s: float = ANSWER_S_MAX
) -> dict[str, Any]:
    """Send a request to a gateway's hafwd and return the result. Raises HafwError."""
    reply = ask_hafwd(paths, request, within_s)
    if isinstance(reply, Unavailable):
        if reply.state == "down":
            raise RefusedError(f"{paths.node}: {reply.reason} (nothing was changed)")
        raise StateError(f"{paths.node}: {reply.reason} (see: hafwctl config history)")
    if not reply.ok:
        raise RefusedError(reply.error)
    return reply.result


def send_request(paths: NodePaths, request: ConfigRequest) -> RevisionResult:
    """Send a request that may lead to a decision."""
    line = WaitLine("the nodes check the revision")
    with attempting(), line:
        return msgspec.convert(ask_about_config(paths, request), RevisionResult)


def wait_until_taken(paths: NodePaths, decision: Decision, nodes: Iterable[str]) -> RevisionResult:
    """Wait until these nodes have taken a decision, with any restart. Raises HafwError."""
    asking = ConfigRequest("progress", nodes=tuple(nodes))
    found = wait_until_settled(paths, decision, asking)
    followed = ""
    while (roll := read_roll(paths)) and followed != roll.key == found.head.rank:
        followed = roll.key
        try:
            follow_roll(paths)
        except UnknownOutcomeError as error:
            if found.head.on_trial:
                click.echo(f"The trial is being undone, because {error}", err=True)
            elif "services" not in found.head.last.changed_files():
                raise
            else:
                head = wait_until_settled(paths, decision, ConfigRequest("progress")).head
                if head.rank == followed:
                    raise
                click.echo(f"The revision is being undone: {head.last.undone}", err=True)
        found = wait_until_settled(paths, decision, asking)
    head = found.head
    last = head.last
    open_ = {
        n: progress
        for n, progress in found.nodes.items()
        if progress.state not in ("taken", "away")
    }
    where = "; ".join(
        f"{name}: {node.detail or 'it needs a restart'}" for name, node in open_.items()
    )
    if last.undone and not decision.last.undone:
        state = (
            f"not back yet: {where}" if where else f"revision {head.in_force} is in force again"
        )
        raise UnknownOutcomeError(f"revision {last.number} was undone: {last.undone} ({state})")
    if found.error and last.undone:
        raise StateError(
            f"the trial is over, but no rolling restart is possible: {found.error}. The nodes "
            "that still run it restart by themselves; see hafwctl status"
        )
    if found.error:
        raise StateError(
            f"revision {head.in_force} is stored, but its restart has not begun: {found.error}. "
            "Later, run: hafwctl cluster restart"
        )
    if open_:
        raise StateError(f"agreed, but not in force on {where}; see hafwctl status")
    return found


def wait_until_settled(
    paths: NodePaths, decision: Decision, asking: ConfigRequest
) -> RevisionResult:
    """Wait until no node is still taking a decision, or the time is up. Raises HafwError."""
    with WaitLine("the nodes load the revision") as line:
        return _poll_until_settled(paths, decision, asking, line.print)


def _poll_until_settled(
    paths: NodePaths, decision: Decision, asking: ConfigRequest, say: Callable[[str], None]
) -> RevisionResult:
    """Poll the progress of a decision, and name the nodes that are late. Raises HafwError."""
    begun = answered = time.monotonic()
    printed: set[str] = set()
    while True:
        reply = ask_hafwd(paths, asking, PROGRESS_S)
        now = time.monotonic()
        if not isinstance(reply, Unavailable) and reply.ok:
            found = msgspec.convert(reply.result, RevisionResult)
            answered = now
            last = found.head.last
            if last.number != decision.last.number:
                raise UnknownOutcomeError(
                    f"revision {last.number} of {last.by} came next; see: hafwctl config history"
                )
            waiting = [
                f"{n}: {progress.detail}"
                for n, progress in found.nodes.items()
                if progress.state == "taking"
            ]
            if not (waiting or found.leading) or now - begun > TAKEN_S_MAX:
                return found
            for line in sorted(set(waiting) - printed) if now - begun > REPORT_AFTER_S else ():
                say(f"waiting for {line}")
                printed.add(line)
        elif now - answered > SILENT_S_MAX:
            stored = f"revision {decision.last.number} is agreed"
            if asking.local:
                stored = "the configuration is stored"
            raise StateError(
                f"{stored}, but hafwd on {paths.node} does not answer: see journalctl -u hafwd, "
                "and hafwctl status on another gateway"
            )
        time.sleep(POLL_S)
