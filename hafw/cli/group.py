"""hafwctl group: move a virtual gateway and change its settings by hand."""

from __future__ import annotations

import re
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.arrival import force_option, lasting_problem
from hafw.cli.scope import Scope, find_scope, require_root, scope_options
from hafw.cli.show.outcome import (
    DryRunEnded,
    UnknownOutcomeError,
    change_options,
    changing,
    confirm,
    dry_run_option,
    only_reading,
    outcome,
)
from hafw.cli.show.render import format_option, print_rows

if TYPE_CHECKING:
    from cluster.raft.state import Command
    from hafw.config.model import ClusterConfig
    from hafw.runtime.clients import api
    from hafw.status.model import GroupRow, StatusDocument


REPORT_S, POLL_S = 5.0, 0.25
"""How long to wait for the first report of a node that has just started, and how often to poll."""


@click.group()
def group() -> None:
    """Manage groups. A group is a virtual router with one ACTIVE gateway."""


@group.command()
@click.argument("name", metavar="GROUP")
@click.argument("target", metavar="NODE")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--wait",
    "wait_s",
    type=click.FloatRange(0, 60),
    default=0.0,
    metavar="SECONDS",
    help="Wait this long for NODE to be synced, instead of refusing at once. After the move, "
    "wait as long again for routers or AWS to send the traffic to NODE.",
)
@force_option
@scope_options
@change_options
def move(
    name: str, target: str, yes: bool, wait_s: float, force: bool,
    node: str | None, config_file: Path | None,
) -> None:  # fmt: skip
    """Move GROUP to NODE, with its established connections.

    The command shows what will move and how NODE differs from the ACTIVE gateway (routes, policy,
    files, table sizes), and asks for confirmation. It refuses, and changes nothing, if NODE is not
    synced, has worse faults than the ACTIVE gateway, lacks one of its routes or services, or could
    not attract the traffic. The first packets of new connections wait a few milliseconds until
    NODE has taken over. With the self-test, the command then waits until the probes have reached
    NODE, and fails if they cannot.
    """
    require_root()
    from hafw.cli.show.differences import print_differences
    from hafw.cli.status import collect
    from hafw.runtime.clients import api
    from hafw.status.attraction import attraction_states
    from hafw.status.departure import is_probed, move_refusal, obstacles_of

    scope = find_scope(node, config_file)
    document = collect(scope)
    rows = [row for row in document["groups"] if row["group"] == name]
    if not rows:
        known = ", ".join(dict.fromkeys(row["group"] for row in document["groups"]))
        raise RefusedError(f"no group is named {name}; there are {known}")
    holder = find_holder(name, rows)
    if holder == target:
        click.echo(f"group {name} is already ACTIVE on {target}; nothing to move", err=True)
        return
    config = scope.config()
    refusal = partial(move_refusal, config, group=name, target=target)
    if not force and refusal(document) and (problem := lasting_problem(scope, refusal, wait_s)):
        raise RefusedError(f"{problem}; nothing was changed. To accept an outage, add --force")
    # Ask the holder if it is on this machine. Any other leased forwards the request to the holder.
    asked = holder if NodePaths(holder).run.is_dir() else scope.nodes[0]
    request_move(scope, asked, api.Move(name, target, wait_s, dry_run=True))
    click.echo(_describe_move(document, name, holder, target, rows[0]), err=True)
    print_differences(document, holder, [target])
    for obstacle in obstacles_of(config, document, name, target)[:1]:
        click.echo(f"at risk: {obstacle.cause}", err=True)
    confirm("Move it?", yes=yes)
    with changing():
        request_move(scope, asked, api.Move(name, target, wait_s))
    if not force and (is_probed(document, name) or (wait_s and attraction_states(document, name))):
        _wait_for_arrival(scope, name, target, wait_s, probed=is_probed(document, name))


def _wait_for_arrival(
    scope: Scope, name: str, target: str, wait_s: float, *, probed: bool
) -> None:
    """Wait until the self-test reaches a moved group and, with `wait_s`, until routers follow.

    Raises RefusedError if that does not happen.
    """
    from hafw.status.departure import REACH_S, MoveWatch

    watch = MoveWatch(scope.config(), name, target, routers=wait_s > 0)

    def awaited(document: StatusDocument) -> str:
        """Return what the move still waits for. Raises RefusedError if it has failed."""
        missing = watch.awaited(document, now=time.monotonic())
        if watch.failure:
            raise RefusedError(f"{watch.failure}; see hafwctl status")
        return missing

    limit_s = max(wait_s, REACH_S) if probed else wait_s
    if problem := lasting_problem(scope, awaited, limit_s):
        raise RefusedError(f"{limit_s:g} s after the move, {problem}; see hafwctl status")
    if watch.warning:
        click.echo(f"warning: {watch.warning}", err=True)


@group.command("force-active")
@click.argument("name", metavar="GROUP")
@click.argument("target", metavar="NODE")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@scope_options
@change_options
def force_active(
    name: str, target: str, yes: bool, node: str | None, config_file: Path | None
) -> None:
    """Make NODE ACTIVE for GROUP even if it is unsynced, not preferred, or being drained.

    Run the command on NODE. It ignores the group's order, a drain, and whether NODE and the ACTIVE
    gateway are synced. Connections without a replica on NODE are lost. The command never overrides
    the majority vote or maintenance, and never takes the group's lease from an unreachable gateway
    before it expires. It therefore cannot cause a split brain.
    """
    require_root()
    from hafw.runtime.clients import api

    scope = find_scope(node, config_file)
    if not NodePaths(target).run.is_dir():
        raise StateError(
            f"a group can be forced to {target} only on {target} itself: run this there"
        )
    request_move(scope, target, api.Move(name, target, 0.0, force=True, dry_run=True))
    click.echo(
        f"group {name} goes to {target} whether or not it is synced: flows of which it has no "
        "replica are lost. Not overridden: a majority must vote for it, which prevents a split "
        "brain",
        err=True,
    )
    confirm("Force it?", yes=yes)
    with changing():
        request_move(scope, target, api.Move(name, target, 0.0, force=True))


@group.command()
@click.argument("name", metavar="GROUP")
@click.argument("nodes", metavar="NODE...", nargs=-1)
@click.option("--reset", is_flag=True, help="Restore the order in cluster.yaml.")
@scope_options
@change_options
def order(
    name: str, nodes: tuple[str, ...], reset: bool, node: str | None, config_file: Path | None
) -> None:
    """Set the order of preference for GROUP: all its candidates, best first.

    The order is stored in Raft and survives restarts. It applies until you change the group's
    order in cluster.yaml. The group does not move unless failback is on.
    """
    from cluster.raft.state import SetOrder

    if reset == bool(nodes):
        raise click.UsageError("name all candidates, or --reset")
    _propose(node, config_file, SetOrder(name, nodes))
    what = "that of cluster.yaml" if reset else ", ".join(nodes)
    click.echo(f"the order of group {name} is {what}: hafwctl cluster groups", err=True)


@group.command()
@click.argument("name", metavar="GROUP")
@click.argument("wanted", metavar="on|off", type=click.Choice(["on", "off"]))
@click.option(
    "--after",
    "after_s",
    type=click.FloatRange(1, 86400),
    default=60.0,
    show_default=True,
    metavar="SECONDS",
    help="How long the preferred node must have been healthy without interruption.",
)
@scope_options
@change_options
def preempt(
    name: str, wanted: str, after_s: float, node: str | None, config_file: Path | None
) -> None:
    """Turn automatic failback of GROUP to a preferred node on or off.

    The setting is stored in Raft, and overrides the group's `preempt_after_s` in cluster.yaml
    until that key changes.

    Failback is a planned move: it loses nothing, and waits until the preferred node is synced.
    """
    from cluster.raft.state import SetGroup

    _propose(node, config_file, SetGroup(name, wanted == "on", after_s))
    delay = f", after {after_s:g} s" if wanted == "on" else ""
    click.echo(f"preempt of group {name} is {wanted}{delay}: hafwctl cluster groups", err=True)


@group.command()
@click.argument("name", metavar="GROUP")
@click.argument("pairs", metavar="[NODE=WEIGHT]...", nargs=-1)
@click.option("--reset", is_flag=True, help="Restore the weights in cluster.yaml.")
@scope_options
@format_option
@dry_run_option
def weights(
    name: str, pairs: tuple[str, ...], reset: bool,
    node: str | None, config_file: Path | None, fmt: str,
) -> None:  # fmt: skip
    """Show or change how a balanced GROUP shares its connections: gw1=50 gw2=50.

    A weight is 0 to 1000. A candidate that is not named keeps its weight. Established connections
    are also redistributed by the new weights. The weights are stored in Raft and survive restarts
    and changes to cluster.yaml, until --reset.
    """
    if reset and pairs:
        raise click.UsageError("give weights or --reset, not both")
    given = _parse_weights(pairs)
    if not (given or reset):
        only_reading()
    require_root()
    from cluster.raft.state import SetWeights, decode_state
    from cluster.raft.state_machine import apply
    from hafw.cli.raft import ask_raft, propose
    from hafw.runtime.clients.raft import LEADER_S
    from hafw.status.weights import weights_in_force, why_not_online

    scope = find_scope(node, config_file)
    config = scope.config()
    if name not in config.groups:
        raise RefusedError(f"no group is named {name}; there are {', '.join(config.groups)}")
    if not reset:
        _require_balanced(scope, config, name, everywhere=bool(given))
    asked, raft = ask_raft(scope, within_s=LEADER_S if given or reset else 0.0)
    state = decode_state(raft.state)
    if given or reset:
        command = SetWeights(name, {} if reset else weights_in_force(config, state, name) | given)
        after, _ = apply(state, command)
        with suppress(DryRunEnded):
            if given or after != state or raft.read_only:
                propose(asked, command)
            text = f"the weights of group {name} are agreed; its flows: hafwctl status"
            click.echo(text, err=True)
        state = after
    elif raft.read_only:
        click.echo(
            f"hafwctl: there is no Raft leader: this is the last state that {asked} knew", err=True
        )
    wanted = weights_in_force(config, state, name)
    online = {
        owner: weight for owner, weight in wanted.items() if not why_not_online(state, owner)
    }
    rows = [
        {
            "node": owner,
            "weight": weight,
            "percent": round(100 * online.get(owner, 0) / (sum(online.values()) or 1), 1),
            "configured": config.groups[name].weight(owner),
            "state": why_not_online(state, owner) or "online",
        }
        for owner, weight in wanted.items()
    ]
    print_rows(rows, fmt)
    if not any(online.values()):
        click.echo("no node with a weight is online: the ACTIVE one forwards all flows", err=True)


def _parse_weights(pairs: tuple[str, ...]) -> dict[str, int]:
    """Parse ``NODE=WEIGHT`` arguments. Raises UsageError."""
    from hafw.config.sections import WEIGHT_MAX

    given: dict[str, int] = {}
    for pair in " ".join(pairs).replace(",", " ").split():
        found = re.fullmatch(r"([^=]{1,64})=([0-9]{1,9})", pair)
        if found is None or int(found[2]) > WEIGHT_MAX:
            raise click.UsageError(
                f"{pair}: write NODE=WEIGHT, a whole number of 0 to {WEIGHT_MAX}"
            )
        if found[1] in given:
            raise click.UsageError(f"{found[1]} is named twice")
        given[found[1]] = int(found[2])
    return given


def _require_balanced(scope: Scope, config: ClusterConfig, name: str, *, everywhere: bool) -> None:
    """Raise RefusedError unless the group is balanced; with `everywhere`, on all running nodes.

    A node that runs without balancing may have a release that does not know weights. Its raftd
    would refuse the command and stop following the log.
    """
    from hafw.cli.status import collect
    from hafw.status.verdict import newest_reports

    if not config.groups[name].is_balanced:
        raise RefusedError(
            f"group {name} is not balanced, its ACTIVE node forwards all flows: set "
            f"groups.{name}.balance to syn-owner in cluster.yaml"
        )
    deadline = time.monotonic() + REPORT_S
    while everywhere:
        document = collect(scope)
        reported = {row["of"]: row.get("balanced", ()) for row in newest_reports(document)}
        running = {row["peer"] for row in document["peers"] if row["alive"]} | set(reported)
        behind = sorted(peer for peer in running if name not in reported.get(peer, ()))
        if not behind:
            return
        if time.monotonic() >= deadline:
            raise RefusedError(
                f"group {name} is not known to be balanced on {', '.join(behind)}: restart hafwd "
                "there, with this release and this cluster.yaml; nothing was changed"
            )
        time.sleep(POLL_S)


def _propose(node: str | None, config_file: Path | None, command: Command) -> None:
    """Commit a command through the Raft of a local node. Raises RefusedError or StateError."""
    require_root()
    from hafw.cli.raft import ask_raft, propose

    asked, _ = ask_raft(find_scope(node, config_file))
    propose(asked, command)


def find_holder(name: str, rows: list[GroupRow]) -> str:
    """Return the group's ACTIVE node according to its status rows.

    A node with an open gate counts before the holder that the nodes report. Raises RefusedError
    unless there is exactly one.
    """
    active = [row["node"] for row in rows if row["gate"] == "open" or row["role"] == "ACTIVE"]
    named = [row["holder"] for row in rows if row["holder"] not in (None, "-")]
    candidates = list(dict.fromkeys(active or named))
    if len(candidates) != 1:
        who = " and ".join(candidates) or "nobody"
        raise RefusedError(f"group {name} is held by {who}: see hafwctl status")
    return str(candidates[0])


def _describe_move(
    document: StatusDocument, name: str, holder: str, target: str, row: GroupRow
) -> str:
    """Describe a planned move in one line: the group, its VIPs and flows, and both nodes."""
    owned = next(
        (r["owned"] for r in document["sync"] if r["node"] == holder and r["group"] == name), None
    )
    from hafw.base.human import first_few

    flows = "its flows" if owned is None else f"its {owned} flows"
    kind = f"VRID {row['vrid']}" if row["vrid"] else "routed"
    return (
        f"group {name} ({kind}: {first_few(row['vips']) or 'no VIP'}) with {flows} moves "
        f"from {holder} to {target}"
    )


def request_move(scope: Scope, asked: str, request: api.Move) -> None:
    """Send a move request to the node `asked`, and print the result.

    The request goes to hafwd, or directly to leased if hafwd is down. Raises RefusedError if the
    group does not or would not move, and StateError if the node does not answer.
    """
    import asyncio

    from hafw.features.membership.group_move import move_group, unanswered_move_error
    from hafw.runtime.clients.client import MOVE_MARGIN_S, Unavailable, ask_hafwd

    reply = ask_hafwd(NodePaths(asked), request, request.wait_s + MOVE_MARGIN_S + 1.0)
    if not isinstance(reply, Unavailable):
        if not reply.ok:  # hafwd may have lost sight of a move that it has requested.
            raise (RefusedError if request.dry_run else UnknownOutcomeError)(reply.error)
        result = reply.result
    elif reply.state == "silent":
        raise StateError(f"{asked}: {unanswered_move_error(reply, request)}")
    else:
        result = asyncio.run(move_group(scope.config(), asked, request))
    if result["moved"]:
        text = f"group {request.group} is ACTIVE on {request.target} with epoch {result['epoch']}"
        click.echo(text, err=True)
    elif result["reason"]:
        after = "nothing was changed"
        if result["released"]:
            outcome().note(True)
            after = "the lease was released, and the best-ranked node will claim it"
        raise RefusedError(f"group {request.group} was not moved: {result['reason']}; {after}")
