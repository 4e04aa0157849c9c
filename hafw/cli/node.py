"""hafwctl node: drain a node, put it in maintenance or online, add, replace or remove it."""

from __future__ import annotations

import time
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal

import click

from hafw.base.errors import HafwError, RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.arrival import force_option, lasting_problem
from hafw.cli.raft import ProposalRefusedError, ask_raft, own_node, propose
from hafw.cli.scope import (
    Scope,
    find_scope,
    require_root,
    running_gateway,
    scope_options,
    wait_option,
)
from hafw.cli.setup_command import handing_options
from hafw.cli.show.outcome import change_options, confirm, outcome

if TYPE_CHECKING:
    from cluster.raft.state import ClusterMember, State
    from hafw.base.ipc.messages import LeasedStatus
    from hafw.status.model import StatusDocument


POLL_S = 0.1
FLOWS_POLL_S = 0.5
PROGRESS_INTERVAL_S = 5.0
WHY_CHARS_MAX = 100
DRAIN_S = 60.0
OUT_OF_SERVICE_S = 5.0
"""How long a node may take to learn that it is in maintenance. Its hafwd polls once a second."""
DRAIN_KNOWN_S = 2.0
"""How long a forced move waits. A gateway that does not know of the drain gives the group back."""
SYNCED_S = 10.0
"""How long the target of a forced move may take to be synced."""
NEWCOMER_S = 180.0
"""How long a new gateway may take to fetch the policy and all flows."""


@click.group()
def node() -> None:
    """Take a node out of service and back, or add, replace or remove one."""


def _arguments(wait_s: float) -> Callable[[Callable[..., Any]], Callable[..., Any]]:
    """Return a decorator that adds NODE, --why, --wait and the scope options to a command."""

    def decorate(command: Callable[..., Any]) -> Callable[..., Any]:
        for option in (
            wait_option(wait_s, "Wait this long for the change to complete. 0 only requests it."),
            click.option(
                "--why",
                default="",
                metavar="TEXT",
                help="A reason, recorded with the node's state and with the moves.",
            ),
            click.argument("name", metavar="NODE", required=False),
            scope_options,
        ):
            command = option(command)
        return command

    return decorate


@node.command()
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@force_option
@_arguments(DRAIN_S)
@change_options
def drain(
    name: str | None, yes: bool, force: bool, why: str, wait_s: float,
    node: str | None, config_file: Path | None,
) -> None:  # fmt: skip
    """Move all groups away from NODE, with their connections, and prefer all other gateways.

    NODE still votes and replicates, and takes a group only if no other synced node is available.
    Connections that were handed off to NODE move away too. The state survives restarts, until
    `hafwctl node online`.

    Exit code 0 means that NODE can be switched off: the new ACTIVE gateways are reachable, and
    enough votes remain. If that is not so after --wait, the exit code is 1 and the drain
    continues. The command refuses, and changes nothing, if the other gateways are known to be
    worse than NODE.
    """
    require_root()
    scope = find_scope(node, config_file)
    member, state = _member(scope, name)
    _require_transition(state, member, "draining")
    held = _groups_to_hand_over(scope, member, force=force)
    _confirm(scope, member, state, yes, "will be drained: it hands over")
    _set_state(scope, member, "draining", why)
    _complete_drain(scope, member, state, held, wait_s, force=force)


@node.command()
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@force_option
@_arguments(DRAIN_S)
@change_options
def maintenance(
    name: str | None, yes: bool, force: bool, why: str, wait_s: float,
    node: str | None, config_file: Path | None,
) -> None:  # fmt: skip
    """Drain NODE, and then let it take no group even if all other gateways fail.

    If the drain is not complete within --wait, the command fails. NODE is then only drained, and
    keeps forwarding the traffic that cannot leave it. NODE still votes. The state survives
    restarts, until `hafwctl node online`.
    """
    require_root()
    scope = find_scope(node, config_file)
    member, state = _member(scope, name)
    _require_transition(state, member, "maintenance")
    held = _groups_to_hand_over(scope, member, force=force)
    _confirm(scope, member, state, yes, "goes into maintenance: it hands over")
    at_once = member.state == "maintenance" or outcome().dry_run
    _set_state(scope, member, "maintenance" if at_once else "draining", why)
    _complete_drain(scope, member, state, held, wait_s, force=force)
    try:
        _set_state(scope, member, "maintenance", why)
    except (RefusedError, StateError) as error:
        words = error.reason if isinstance(error, ProposalRefusedError) else str(error)
        back = f"hafwctl node online {member.name}"
        kind = StateError if isinstance(error, StateError) else RefusedError
        raise kind(f"{words}; {member.name} stays drained until you run: {back}") from None
    if wait_s and not outcome().dry_run and not _wait_out_of_service(scope, member):
        return
    click.echo(f"{member.name} is in maintenance: it claims nothing", err=True)


@node.command()
@_arguments(30.0)
@change_options
def online(
    name: str | None, why: str, wait_s: float, node: str | None, config_file: Path | None
) -> None:
    """Allow NODE to carry groups again, and wait until it is reachable, voting and synced.

    The command also waits for local daemons that have only just started. For a witness it waits
    until the witness votes. A group moves back automatically only if failback is on.
    """
    require_root()
    scope = find_scope(node, config_file)
    deadline = time.monotonic() + wait_s
    member, state = _member(scope, name, wait_s)
    _set_state(scope, member, "online", why)
    if not wait_s:
        click.echo(f"{member.name} is online", err=True)
        return
    _wait_ready(scope, member, state, deadline, wait_s)


@node.command()
@click.argument("name", metavar="NODE")
@scope_options
@change_options
def undamp(name: str, node: str | None, config_file: Path | None) -> None:
    """Clear the flap damping of NODE, so that it is preferred like any other node.

    `hafwctl status` shows which nodes are damped, and why. All nodes apply the change within two
    seconds.
    """
    require_root()
    from cluster.raft.state import ClearLosses

    scope = find_scope(node, config_file)
    member, _ = _member(scope, name)
    asked, _ = ask_raft(scope)
    propose(asked, ClearLosses(member.name))
    click.echo(f"the flap damping of {member.name} is cleared", err=True)


@node.command("run-alone")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option(
    "--listen",
    "listen_s",
    type=click.IntRange(0, 600),
    metavar="SECONDS",
    help="Listen this long for another ACTIVE gateway. The default is one second more than "
    "`lease.announce_interval_s`.",
)
@scope_options
@change_options
def run_alone(yes: bool, listen_s: int | None, node: str | None, config_file: Path | None) -> None:
    """Let this gateway forward without a majority, in an emergency.

    Use the command only if the other gateways are switched off or destroyed. If one of them is
    merely cut off, both forward (split brain). The command first listens for an ACTIVE gateway,
    and asks for confirmation. Replicated connections continue. The gateway runs alone, also after
    a reboot, until it reaches a majority of the voters again.
    """
    require_root()
    from hafw.cli import run_alone as steps
    from hafw.cli.members import running_config

    scope = find_scope(node, config_file)
    own_node(scope)
    running_gateway(scope)
    steps.run_alone(scope, running_config(scope), listen_s=listen_s, yes=yes)


@node.command()
@click.argument("name", metavar="NODE")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@handing_options
@scope_options
@change_options
def replace(
    name: str, yes: bool, by_hand: bool, minutes: int, node: str | None, config_file: Path | None
) -> None:
    """Put a new machine in the place of NODE, a gateway or witness that is dead.

    Run the command on a gateway that works. It removes NODE from the voters, and prints a command
    for you to run on the new machine. It then makes that machine a voter and puts it online. The
    new machine needs the old one's interface names and addresses. If the command is interrupted,
    run it again.
    """
    require_root()
    from hafw.cli.members import Newcomer, running_config

    scope = _gateway_scope(node, config_file, name)
    config = running_config(scope)
    if name not in config.nodes:
        raise RefusedError(
            f"there is no node {name}; the nodes are {', '.join(config.nodes)}. For a further "
            "one: hafwctl node add"
        )
    newcomer = Newcomer(scope, config, name)
    if newcomer.works():
        click.echo(f"{name} runs and votes; to replace its machine, switch that off", err=True)
    else:
        _confirm_replacement(name, yes=yes)
        newcomer.bring_in(by_hand=by_hand, minutes=minutes)
    _wait_for_newcomer(scope, name)


@node.command()
@click.argument("name", metavar="NODE")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@handing_options
@scope_options
@change_options
def add(
    name: str, yes: bool, by_hand: bool, minutes: int, node: str | None, config_file: Path | None
) -> None:
    """Add the gateway or witness NODE, which you have written into this gateway's cluster.yaml.

    The command applies the edit, which restarts the nodes one at a time. It then prints a command
    for you to run on the new machine, and makes that machine a voter. All other voters must
    be up and run the same release. If the command is interrupted, run it again.
    """
    require_root()
    from hafw.cli.members import Newcomer, apply_new_node, require_voters_up

    scope = _gateway_scope(node, config_file, name)
    newcomer = Newcomer(scope, apply_new_node(scope, name, yes=yes), name)
    if not newcomer.works():
        require_voters_up(scope, but={name})
        if newcomer.is_voter():
            click.echo(f"{name} is a voter already, but does not vote now.", err=True)
            _confirm_replacement(name, yes=yes)
        newcomer.bring_in(by_hand=by_hand, minutes=minutes)
    _wait_for_newcomer(scope, name)


@node.command()
@click.argument("name", metavar="NODE")
@click.option("--yes", is_flag=True, help="Do not ask for confirmation.")
@click.option("--force", is_flag=True, help="Continue even if fewer than three voters remain.")
@scope_options
@change_options
def remove(name: str, yes: bool, force: bool, node: str | None, config_file: Path | None) -> None:
    """Remove NODE, which you have deleted from cluster.yaml.

    Edit cluster.yaml on a gateway that stays, and run the command there. The command drains NODE,
    removes it from the voters, and waits until you have stopped hafwd there. It then applies the
    edit, which restarts the other nodes one at a time. NODE may be dead, but the other voters must
    be up and run the same release. If the command is interrupted, run it again.

    Name a voter that is no longer in the configuration by its id, as in node3.
    """
    require_root()
    from hafw.cli.members import Departure, finish_restart, running_config

    scope = _gateway_scope(node, config_file, name)
    finish_restart(scope)
    departure = Departure(scope, running_config(scope), name)
    if departure.is_needed():
        departure.check(force=force)
        click.echo(f"{name} will be removed, and the other nodes may restart in turn.", err=True)
        confirm(f"Remove {name}?", yes=yes)
        if departure.may_forward():
            _drain_for_removal(scope, name)
        departure.end_vote()
        departure.apply_edit()
    nodes = ", ".join(running_config(scope).nodes)
    click.echo(f"{name} is not in the cluster; the nodes are {nodes}", err=True)


# ---- parts ----------------------------------------------------------------------------------


def _confirm_replacement(name: str, *, yes: bool) -> None:
    """Ask before a node's old machine loses its vote."""
    click.echo(f"Make sure that the old machine of {name} cannot start again.", err=True)
    confirm(f"Replace {name}?", yes=yes)


def _drain_for_removal(scope: Scope, name: str) -> None:
    """Move the groups and flows away from a gateway that runs. Raises HafwError."""
    member, state = _member(scope, name)
    held = _groups_to_hand_over(scope, member, force=False, advice="Repair that first")
    if member.state == "online":
        _set_state(scope, member, "draining", "to be removed")
    _complete_drain(scope, member, state, held, DRAIN_S, force=False)


def _gateway_scope(node: str | None, config_file: Path | None, subject: str) -> Scope:
    """Return the scope of one running gateway other than `subject`. Raises HafwError."""
    scope = find_scope(node, config_file)
    others = [name for name in scope.nodes if name != subject]
    if not others:
        raise RefusedError(f"this machine is {subject}: run the command on another gateway")
    return Scope([running_gateway(Scope(others, scope.config_file)).node], scope.config_file)


def _wait_for_newcomer(scope: Scope, name: str) -> None:
    """Wait until a new machine is ready, unless an operator keeps it out of service."""
    member, state = _member(scope, name, NEWCOMER_S)
    if member.state == "online":
        _wait_ready(scope, member, state, time.monotonic() + NEWCOMER_S, NEWCOMER_S)
    else:
        click.echo(f"{name} is not online: hafwctl node online {name}", err=True)


def _wait_ready(
    scope: Scope, member: ClusterMember, state: State, deadline: float, wait_s: float
) -> None:
    """Wait until an online member could take over, or votes. Raises RefusedError on timeout."""
    from hafw.cli.status import collect
    from hafw.status.departure import standby_obstacles
    from hafw.status.online import verdict_sentence
    from hafw.status.successor import first_refusal

    while True:
        missing = _why_not_ready(scope, member, state)
        if not missing:
            document = collect(scope)
            obstacles = standby_obstacles(scope.config(), document, member.name)
            missing = first_refusal(obstacles, in_doubt=False)
        if not missing:
            break
        if time.monotonic() > deadline:
            raise RefusedError(
                f"{member.name} is online, but after {wait_s:g} s not ready: {missing}"
            )
        time.sleep(POLL_S)
    if obstacles:
        click.echo(f"{member.name} is online, but a takeover is at risk: {obstacles[0]}", err=True)
    else:
        able = "votes" if member.role == "witness" else "could take over"
        click.echo(f"{member.name} is online and {able}", err=True)
    if document["verdict"]["state"] == "outage":
        click.echo(f"{verdict_sentence(document['verdict'])}; see hafwctl status", err=True)


def _member(scope: Scope, name: str | None, within_s: float = 0.0) -> tuple[ClusterMember, State]:
    """Return the named member (by default this node) and the Raft state, for a change.

    Raises RefusedError if there is no such member, or Raft has no leader within `within_s`.
    """
    from cluster.raft.state import decode_state
    from cluster.raft.state_machine import find_member
    from hafw.runtime.clients.raft import LEADER_S

    _, status = ask_raft(scope, within_s=max(within_s, LEADER_S))
    state = decode_state(status.state)
    wanted = own_node(scope) if name is None else name
    member = find_member(state, wanted)
    if member is None:
        known = ", ".join(member.name for member in state.members) or "none: Raft has no state yet"
        raise RefusedError(f"there is no member {wanted}; members are {known}")
    if status.read_only:
        raise RefusedError(
            f"the state of {wanted} cannot be changed now: there is no Raft leader, which "
            "requires a majority of the members; nothing was changed"
        )
    return member, state


def _require_transition(
    state: State, member: ClusterMember, new_state: Literal["draining", "maintenance"]
) -> None:
    """Raise RefusedError if Raft would refuse this change of a member's state."""
    from cluster.raft.state import SetMemberState
    from cluster.raft.state_machine import apply

    _, refusal = apply(state, SetMemberState(member.name, new_state))
    if refusal:
        raise RefusedError(f"{refusal}; nothing was changed")


def _set_state(
    scope: Scope,
    member: ClusterMember,
    new_state: Literal["online", "draining", "maintenance"],
    why: str,
) -> None:
    """Commit a member's new state, with the operator's reason, through Raft."""
    from hafw.features.operations.raft import member_state_command

    if len(why) > WHY_CHARS_MAX:
        raise click.UsageError(f"--why takes {WHY_CHARS_MAX} characters at most")
    asked, status = ask_raft(scope)
    propose(asked, member_state_command(status, member.name, new_state, why))


def _print_differences(scope: Scope, member: ClusterMember, state: State, held: list[str]) -> None:
    """Print how the nodes that may take over the `held` groups differ from this member."""
    from hafw.cli.show.differences import print_differences
    from hafw.cli.status import collect

    successors = {name for group in state.groups if group.name in held for name in group.ranked}
    with suppress(HafwError):  # A drain needs no status.
        print_differences(collect(scope), member.name, sorted(successors - {member.name}))


def _confirm(scope: Scope, member: ClusterMember, state: State, yes: bool, what: str) -> None:
    """Print what the member will hand over, and ask for confirmation if it holds a group."""
    holders = _holders(scope)
    held = sorted(group for group, holder in holders.items() if holder == member.name)
    rest = (
        "the flows that it carries" if _may_carry(scope, member) else "nothing, it holds no group"
    )
    click.echo(f"{member.name} {what} {', '.join(held) or rest}", err=True)
    if held:
        _print_differences(scope, member, state, held)
        confirm("Continue?", yes=yes)


def _groups_to_hand_over(
    scope: Scope,
    member: ClusterMember,
    *,
    force: bool,
    advice: str = "To accept an outage, add --force",
) -> list[str]:
    """Return the groups that the member holds.

    Raises RefusedError if no other gateway could replace the member, except with `force`.
    """
    from hafw.status.departure import drain_refusal
    from hafw.status.verdict import REPORTS_S

    refusal = partial(drain_refusal, scope.config(), node=member.name)
    if not force and (problem := lasting_problem(scope, refusal, REPORTS_S)):
        raise RefusedError(f"{problem}; nothing was changed. {advice}")
    return sorted(group for group, holder in _holders(scope).items() if holder == member.name)


def _complete_drain(
    scope: Scope, member: ClusterMember, state: State, held: list[str], wait_s: float,
    *, force: bool,
) -> None:  # fmt: skip
    """Wait until a drained member has handed over the `held` groups, and can be switched off."""
    if force:
        _force_away(scope, member, state, held)
    _wait_drained(scope, member, state, wait_s)
    if not force:
        _wait_until_spare(scope, member.name, held, wait_s)
    flows = " and carries no flow" if _may_carry(scope, member) else ""
    click.echo(f"{member.name} is drained: it holds no group{flows}", err=True)


def _wait_until_spare(scope: Scope, name: str, held: list[str], wait_s: float) -> None:
    """Wait until the cluster does not need a node that holds no group. Raises RefusedError."""
    from hafw.status.departure import drain_refusal, held_by, why_not_drained, why_still_needed

    config = scope.config()
    advice = (
        f"so keep {name} running and see hafwctl status; the drain continues until you run: "
        f"hafwctl node online {name}"
    )

    def awaited(document: StatusDocument) -> str:
        """Return what the drain still waits for. Raises RefusedError if it has failed."""
        if not held_by(document, name):
            return why_still_needed(config, document, name, held)
        if refusal := drain_refusal(config, document, name):
            raise RefusedError(f"{refusal}. The group has come back, {advice}")
        return why_not_drained(config, document, name)

    if problem := lasting_problem(scope, awaited, wait_s):
        raise RefusedError(f"{problem}, {advice}")


def _force_away(scope: Scope, member: ClusterMember, state: State, held: list[str]) -> None:
    """Move the groups that the member's hafwd keeps because the other gateways are worse."""
    from hafw.cli.group import request_move
    from hafw.cli.status import collect
    from hafw.runtime.clients import api
    from hafw.status.departure import held_by, move_refusal

    if held:
        time.sleep(DRAIN_KNOWN_S)
    for group in (group for group in state.groups if group.name in held):
        document = collect(scope)
        if group.name not in held_by(document, member.name):
            continue
        usable = {row["peer"] for row in document["peers"] if row["alive"]} | set(scope.nodes)
        usable &= {other.name for other in state.members if other.state == "online"}
        targets = [name for name in group.ranked if name in usable and name != member.name]
        refusal = partial(move_refusal, scope.config(), document, group.name)
        if targets and all(map(refusal, targets)):
            request_move(scope, ask_raft(scope)[0], api.Move(group.name, targets[0], SYNCED_S))


def _wait_drained(scope: Scope, member: ClusterMember, state: State, wait_s: float) -> None:
    """Wait until other nodes hold all groups and the member carries no flow.

    Raises RefusedError or StateError after `wait_s`.
    """
    deadline = time.monotonic() + wait_s
    while True:
        holders = _holders(scope)
        held = [g for g, holder in sorted(holders.items()) if holder == member.name]
        lost = [g for g, holder in sorted(holders.items()) if holder is None]
        if not held and not lost and holders:
            if _may_carry(scope, member):
                _wait_for_flows(scope, member.name, deadline, wait_s)
            return
        if time.monotonic() >= deadline:
            break
        time.sleep(POLL_S)
    if held:
        reasons = "; ".join(
            f"{group.name}: {', '.join(_why_stuck(scope, state, group.name, member.name))}"
            for group in state.groups
            if group.name in held
        )
        raise RefusedError(
            f"{member.name} is to be drained and still holds {', '.join(held)} after {wait_s:g} "
            f"s ({reasons}); the drain continues until you run: hafwctl node online {member.name}"
        )
    raise StateError(
        f"the holder of {', '.join(lost) or 'the groups'} is not known: see hafwctl status"
    )


def _wait_out_of_service(scope: Scope, member: ClusterMember) -> bool:
    """Wait until the member's hafw-leased knows of its maintenance, or warn and return False."""
    deadline = time.monotonic() + OUT_OF_SERVICE_S
    while _may_claim(scope, member):
        if time.monotonic() >= deadline:
            click.echo(
                f"warning: {member.name} has not learned of its maintenance yet, and may take a "
                "group until it does; see hafwctl status",
                err=True,
            )
            return False
        time.sleep(POLL_S)
    return True


def _may_claim(scope: Scope, member: ClusterMember) -> bool:
    """Return True if the member's hafw-leased is running and still considers itself in service."""
    from cluster.leased.placement_file import read_placement

    leased = _leased_statuses(scope)
    if member.name in leased:  # hafwd writes this file after it has told hafw-leased.
        return member.id not in read_placement(NodePaths(member.name).standing).out
    peers = (peer for status in leased.values() for peer in status.peers)
    return any(peer.node_id == member.id and peer.alive and peer.able for peer in peers)


def _may_carry(scope: Scope, member: ClusterMember) -> bool:
    """Return True if flows can be handed off to the member, as a candidate of a balanced group."""
    return any(
        group.is_balanced and member.name in group.order
        for group in scope.config().groups.values()
    )


def _wait_for_flows(scope: Scope, name: str, deadline: float, wait_s: float) -> None:
    """Wait until no flow is or will be handed off to the node. Raises RefusedError on timeout."""
    from hafw.cli.status import collect
    from hafw.status.shares import flows_left

    print_at = 0.0
    while left := flows_left(collect(scope), name):
        if time.monotonic() >= deadline:
            raise RefusedError(
                f"{name} is to be drained and holds no group, but after {wait_s:g} s {left}; the "
                f"drain continues until you run: hafwctl node online {name}"
            )
        if time.monotonic() >= print_at:
            click.echo(f"waiting for {name}: {left}", err=True)
            print_at = time.monotonic() + PROGRESS_INTERVAL_S
        time.sleep(FLOWS_POLL_S)


def _why_stuck(scope: Scope, state: State, group: str, node: str) -> list[str]:
    """Return why each other candidate cannot take the group, according to the holder's leased."""
    from cluster.raft.state_machine import find_group, find_member
    from hafw.features.membership.mover import move_target_problem

    found = find_group(state, group)
    leased = _leased_statuses(scope).get(node)
    if found is None or leased is None:
        return [f"for the reason, run hafwctl status on {node}"]
    members = [find_member(state, name) for name in found.ranked if name != node]
    problems = [move_target_problem(leased, found.index, m) for m in members if m is not None]
    return [problem for problem in problems if problem] or ["no move was tried yet"]


def _leased_statuses(scope: Scope) -> dict[str, LeasedStatus]:
    """Return the status of each local leased that answers, by node."""
    from hafw.runtime.clients.client import LocalClient, Unavailable

    answers = {name: LocalClient(NodePaths(name)).ask_leased() for name in scope.nodes}
    return {n: answer for n, answer in answers.items() if not isinstance(answer, Unavailable)}


def _holders(scope: Scope) -> dict[str, str | None]:
    """Return each group's holder according to the local leased daemons, or None if unknown."""
    config = scope.config()
    names = {group.index: name for name, group in config.groups.items()}
    found: dict[str, str | None] = {}
    newest: dict[str, int] = {}
    for leased in _leased_statuses(scope).values():
        for group in leased.groups:
            name = names.get(group.group)
            if name is None:
                continue
            found.setdefault(name, None)
            if group.holder_id and group.epoch >= newest.get(name, 0):
                newest[name] = group.epoch
                found[name] = config.node_name(group.holder_id)
    return found


def _why_not_ready(scope: Scope, member: ClusterMember, state: State) -> str:
    """Return why the member does not vote or is not synced yet, or ""."""
    leased = _leased_statuses(scope)
    own = leased.pop(member.name, None)
    if member.name in scope.nodes and (own is None or not own.may_vote):
        return "its leased does not vote yet" if own else "its leased does not answer"
    if not leased and own is None:
        raise StateError("no leased of this machine answers")
    for name, status in sorted(leased.items()):
        peer = next((peer for peer in status.peers if peer.node_id == member.id), None)
        if peer is None or not peer.alive:
            return f"{name} cannot reach it"
        if not peer.votes and (peer.able or member.role == "witness"):
            return f"{name} reports that it does not vote"
        for group in state.groups:
            if member.name in group.order and not peer.synced.get(group.index, False):
                return (
                    f"{name} reports: {group.name}: {peer.reasons.get(group.index, 'not synced')}"
                )
    names = {group.index: group.name for group in state.groups if member.name in group.order}
    for group_sync in own.groups if own else ():  # On a real gateway there is no peer to ask.
        if group_sync.group in names and not group_sync.synced:
            return f"{names[group_sync.group]}: {group_sync.reason or 'not synced'}"
    return ""
