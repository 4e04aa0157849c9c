"""The last steps of setup: start hafwd, wait for a healthy cluster, and try a planned move."""

from __future__ import annotations

import os
import re
import shutil
import socket
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import Any, TypeVar

import click

from hafw.base.conditions import self_test, status
from hafw.base.conditions.model import FAILURE
from hafw.base.conditions.takeover import DRILL_FAILED
from hafw.base.durable import write_output
from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.cli.config.revision import apply_revision, wait_until_reported
from hafw.cli.group import find_holder, move
from hafw.cli.raft import ask_raft
from hafw.cli.scope import Scope, find_scope
from hafw.cli.status import collect
from hafw.ledger.cluster_text import config_if_valid, read_record, stored_head
from hafw.status.causes import find_causes
from hafw.status.model import Verdict
from hafw.status.online import verdict_sentence
from hafw.status.overview import worst_first
from hafw.tools.setup.node_files import CLUSTER, config_directory

T = TypeVar("T")

EVIDENCE_S = 5.0
POLL_S = 1.0
REPORT_AFTER_S = 2.0
"""A problem is printed only once it has lasted this long."""
SYNCED_S = 20.0
POLICY_ERROR_S = 20.0
"""A policy that fails in the same way for this long will not load without help."""
_POLICY_CODES = (status.POLICY_MISSING.code, status.POLICY_LOADING.code)
_DEFAULTS = Path("/etc/default/hafw")
"""The file from which hafwd.service reads the node's name."""
_BOOTED = Path("/run/systemd/system")
"""This directory exists if the machine was booted with systemd (sd_booted(3))."""


def start_hafwd(node: str, say: Callable[[str], None]) -> None:
    """Enable and start hafwd with systemd, or else print how to start it, unless it is running."""
    if running_pid(NodePaths(node), "hafwd") is not None:
        return
    may_use_systemd = os.geteuid() == 0 and _BOOTED.is_dir()
    if not may_use_systemd or _systemctl("cat", "hafwd.service") is not None:
        # PATH may lead to another installation.
        program = shutil.which("hafwd", path=Path(sys.executable).parent) or shutil.which("hafwd")
        options = f"--node {node} --config {config_directory() / CLUSTER}"
        say(f"start hafwd here: {program or 'hafwd'} {options}")
        return
    if socket.gethostname() != node:
        _set_unit_node_name(node)
    for words in (("enable", "hafwd.service"), ("start", "--no-block", "hafwd.service")):
        if (refusal := _systemctl(*words)) is not None:
            raise StateError(f"systemctl {' '.join(words)}: {refusal}")
    say("hafwd is started, now and at each boot (systemctl status hafwd)")


def _systemctl(*words: str) -> str | None:
    """Run systemctl, and return its error message, or None on success."""
    return run_process(ProcessSpec(["systemctl", *words], timeout_s=300)).error_output or None


def _set_unit_node_name(node: str) -> None:
    """Set HAFW_NODE in /etc/default/hafw, so that the unit does not use the host name."""
    text = _DEFAULTS.read_text() if _DEFAULTS.exists() else ""
    line = f"HAFW_NODE={node}"
    if line not in text.splitlines():
        text = re.sub(r"(?m)^HAFW_NODE=.*\n?", "", text)
        write_output(_DEFAULTS, f"{text.rstrip()}\n{line}\n".lstrip().encode())


def apply_services(node: str, within_s: float) -> None:
    """Send a new cluster this gateway's service files, which only a revision carries.

    Raises HafwError.
    """
    paths = NodePaths(node)
    record = read_record(paths)
    config = config_if_valid(record.text) if record else None
    if config is None or not config.services or stored_head(paths).services:
        return
    scope = Scope([node], config_directory() / CLUSTER)
    ask_raft(scope, within_s=within_s)
    if not stored_head(paths).services:  # hafwd may have learnt a revision meanwhile.
        try:
            result = retry_refusals(partial(apply_revision, scope, yes=True))
        except RefusedError as error:
            raise RefusedError(
                f"{error}\nThe cluster runs, but its services do not. Correct this, and run here: "
                "hafwctl config apply"
            ) from None
        wait_until_reported(scope, result)  # Older reports call the files unapplied.


def wait_until_healthy(node: str, within_s: float, say: Callable[[str], None]) -> None:
    """Wait until the cluster has no failure, and print those that persist, and the verdict.

    Raises RefusedError after `within_s`, or earlier if the policy does not load or a port
    refuses the virtual MAC.
    """
    begun = since = time.monotonic()
    problem = ""
    printed = ""
    while True:
        found, of_policy = _problem(node)
        if not found:
            break
        now = time.monotonic()
        if found != problem:
            problem = found
            since = now
        if now - begun > within_s or (of_policy and now - since > POLICY_ERROR_S):
            raise RefusedError(f"not healthy yet: {problem}. Check again with: hafwctl status")
        if now - since > REPORT_AFTER_S and problem != printed:
            say(f"waiting for up to {begun + within_s - now:.0f} s: {problem}")
            printed = problem
        time.sleep(POLL_S)
    say("all nodes are healthy")
    say(verdict_sentence(_first_verdict(node)))


def _first_verdict(node: str) -> Verdict:
    """Return the verdict, after giving routers and services a moment for their first answers."""
    until = time.monotonic() + EVIDENCE_S
    while True:
        verdict = collect(find_scope(node, config_directory() / CLUSTER))["verdict"]
        if verdict["state"] != "unknown" or time.monotonic() >= until:
            return verdict
        time.sleep(POLL_S)


def _problem(node: str) -> tuple[str, bool]:
    """Return the first failure, or "" if there is none, and whether it is an error in a policy.

    Raises RefusedError if a port refuses the virtual MAC, because waiting would not help.
    """
    if running_pid(NodePaths(node), "hafwd") is None:
        return f"hafwd does not run on {node}", False
    try:
        scope = find_scope(node, config_directory() / CLUSTER)
        document = collect(scope)
    except HafwError as error:
        return str(error).splitlines()[0], False
    # Without a policy everything else fails too, and would hide the cause.
    for row in document["problems"]:
        if row["code"] in _POLICY_CODES and (cause := row["fields"]["error"]):
            if document["nodes"][0]["assembled_by"] != "hafwd":
                return f"hafwd on {node} does not answer yet", False
            return f"{row['scope']}: the policy does not load: {cause}", True
    for row in document["problems"]:
        if row["code"] == self_test.MAC_REFUSED.code:
            groups = scope.config().groups.values()
            is_outdated = any(row["fields"]["segment"] in group.own_mac for group in groups)
            # The remedy is a revision, which needs all nodes.
            if not is_outdated and all(peer["alive"] for peer in document["peers"]):
                raise RefusedError(f"{row['scope']}: {row['problem']}")
    broken = [
        row
        for row in find_causes(worst_first(document))
        # An earlier drill's result does not change by waiting.
        if row["severity"] == FAILURE and row["code"] != DRILL_FAILED.code
    ]
    return _with_remedy(broken[0]) if broken else "", False


def _with_remedy(row: Mapping[str, Any]) -> str:
    """Return a problem of the status document as one line."""
    remedy = f" ({row['do']})" if row["do"] else ""
    return f"{row['scope']}: {row['problem']}{remedy}"


def print_warnings(node: str, say: Callable[[str], None]) -> None:
    """Print the cluster's remaining warnings, such as a route that one gateway lacks."""
    document = collect(find_scope(node, config_directory() / CLUSTER))
    for row in find_causes(document["problems"]):
        say(f"warning: {_with_remedy(row)}")


def try_move(ctx: click.Context, node: str, *, ask: bool) -> None:
    """Move the first group to the next gateway as a test, and print how long that took."""
    scope = find_scope(node, config_directory() / CLUSTER)
    name, group = next(iter(scope.config().groups.items()))

    def current_holder() -> str:
        return find_holder(name, [row for row in collect(scope)["groups"] if row["group"] == name])

    def move_away() -> None:
        source = current_holder()  # A failover may have moved the group since the last attempt.
        target = next(other for other in group.order if other != source)
        ctx.invoke(
            move, name=name, target=target, yes=True, wait_s=SYNCED_S, node=node,
            config_file=scope.config_file,
        )  # fmt: skip

    holder = retry_refusals(current_holder)
    others = [other for other in group.order if other != holder]
    if not others:
        return
    if ask and not click.confirm(
        f"Try a planned move of group {name} from {holder} to {others[0]}?", default=True, err=True
    ):
        return
    begun = time.monotonic()
    retry_refusals(move_away)
    click.echo(
        f"the move took {time.monotonic() - begun:.1f} s, including checks and waiting", err=True
    )
    with suppress(HafwError):
        wait_until_healthy(node, SYNCED_S, lambda text: click.echo(text, err=True))


def retry_refusals(action: Callable[[], T]) -> T:
    """Repeat a refused action for up to `SYNCED_S`, because a daemon may still be starting."""
    deadline = time.monotonic() + SYNCED_S
    while True:
        try:
            return action()
        except RefusedError:
            if time.monotonic() > deadline:
                raise
            time.sleep(POLL_S)
