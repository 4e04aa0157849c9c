"""hafwctl cluster voters: show the nodes that vote for leases, and add or remove one."""

from __future__ import annotations

import time
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import click

from hafw.cli.raft import ask_raft, propose
from hafw.cli.scope import Scope, find_scope, require_root, scope_options, wait_option
from hafw.cli.show.outcome import DryRunEnded, dry_run_option, only_reading
from hafw.cli.show.render import format_option, print_rows
from hafw.errors import RefusedError, StateError
from hafw.paths import NodePaths

if TYPE_CHECKING:
    from cluster.raft.state import ClusterMember, State
    from hafw.config.model import ClusterConfig
    from hafw.ipc.messages import LeasedStatus


POLL_S = 0.2
WAIT_S = 20.0


@click.command()
@click.option("--add", metavar="NODE", help="Make the member NODE a voter.")
@click.option(
    "--remove",
    metavar="NODE",
    help="Remove NODE from the voters; it stays a member. Name a voter that is not in "
    "cluster.yaml by its id, as in 3 or node3.",
)
@click.option(
    "--force",
    is_flag=True,
    help="Proceed even if too few of the new voters are reachable, or only one is left.",
)
@wait_option(WAIT_S, "Wait this long for a change to be in force. 0 only requests it.")
@scope_options
@format_option
@dry_run_option
def voters(
    add: str | None,
    remove: str | None,
    force: bool,
    wait_s: float,
    node: str | None,
    config_file: Path | None,
    fmt: str,
) -> None:
    """Show the nodes that vote for leases, or add or remove one.

    The requested change is stored in Raft, and hafwd on the Raft leader carries it out. A majority
    of the old voters and a majority of the new voters must store the change on disk. It takes
    effect two seconds later. Until then the output shows the change as "next", and lists the nodes
    that have stored it. A change cannot be cancelled, and the next change waits for it. If it is
    not in force after --wait, the exit code is 1 and the change continues. Without --force, a
    change is refused if too few of the new voters are reachable or only one would be left.
    """
    require_root()
    scope = find_scope(node, config_file)
    config = scope.config()
    if add is not None and remove is not None:
        raise RefusedError("one node at a time: --add or --remove")
    name = add or remove
    if name is None:
        only_reading()
    else:
        with suppress(DryRunEnded):
            _change(scope, name, add=add is not None, force=force, wait_s=wait_s)
    _, leased = ask_leased(scope)
    print_rows(_rows(config, leased), fmt)


def ask_leased(scope: Scope) -> tuple[str, LeasedStatus]:
    """Return the name and status of the first node whose leased answers. Raises StateError."""
    from hafw.clients.client import LocalClient, Unavailable

    reasons = []
    for name in scope.nodes:
        answer = LocalClient(NodePaths(name)).ask_leased()
        if not isinstance(answer, Unavailable):
            return name, answer
        reasons.append(f"{name}: {answer.reason}")
    raise StateError("; ".join(reasons))


def member_of(scope: Scope, name: str) -> ClusterMember:
    """Return the Raft member with this name or id. Raises RefusedError if there is none."""
    state = _raft_state(scope)
    found = [m for m in state.members if m.name == name]
    found += [m for m in state.members if m.id == _parse_node_id(name)]
    if not found:
        known = ", ".join(m.name for m in state.members) or "none: Raft has no state yet"
        raise RefusedError(f"there is no member {name}; members are {known}; nothing was changed")
    return found[0]


def _raft_state(scope: Scope) -> State:
    """Return the cluster state that Raft has agreed on."""
    from cluster.raft.state import decode_state

    _, status = ask_raft(scope)
    return decode_state(status.state)


def _parse_node_id(name: str) -> int:
    """Return the node id in a name such as ``3`` or ``node3``, or 0 if there is none."""
    digits = name.removeprefix("node")
    return int(digits) if digits.isascii() and digits.isdigit() and len(digits) < 3 else 0


def check_change(scope: Scope, member: ClusterMember, *, add: bool) -> None:
    """Raise RefusedError if the local leased finds that the voter cannot be added or removed
    now.
    """
    from hafw.membership.voters import change_problem

    asked, leased = ask_leased(scope)
    if leased.voters is None:
        raise StateError(f"{asked} runs a leased of another release")
    if (member.id in leased.voters.members) is add:
        raise RefusedError(f"{member.name} {'votes' if add else 'does not vote'} already")
    problem = change_problem(leased, member, add=add)
    if problem:
        forced = "" if member.forced else " (--force if that is intended)"
        raise RefusedError(f"{asked}: {problem}{forced}; nothing was changed")


def wait_for_change(scope: Scope, member: ClusterMember, *, add: bool, wait_s: float) -> None:
    """Wait until the member has been added to or removed from the voter set in force.

    Raises RefusedError after `wait_s`.
    """
    from hafw.membership.voters import describe_change, redundancy_warning

    deadline = time.monotonic() + wait_s
    while True:
        asked, leased = ask_leased(scope)
        voters = leased.voters
        if voters is not None and (member.id in voters.members) is add:
            count = len(voters.members)
            word = "votes" if add else "no longer votes"
            click.echo(f"{member.name} {word}: the number of voters is now {count}", err=True)
            if spare := "" if add else redundancy_warning(voters.members):
                click.echo(spare, err=True)
            return
        if time.monotonic() >= deadline:
            break
        time.sleep(POLL_S)
    words = (
        describe_change(leased, _current_member(scope, member)) or "no node has requested it yet"
    )
    raise RefusedError(
        f"after {wait_s:g} s {asked} still acts without that change: {member.name} {words}; the "
        "change continues: see hafwctl cluster members"
    )


def _current_member(scope: Scope, member: ClusterMember) -> ClusterMember:
    """Return Raft's current record of a member, or the given one if Raft has none."""
    from cluster.raft.state_machine import dropped_voters_as_members

    state = _raft_state(scope)
    return next(
        (m for m in (*state.members, *dropped_voters_as_members(state)) if m.id == member.id),
        member,
    )


def _change(scope: Scope, name: str, *, add: bool, force: bool, wait_s: float) -> None:
    """Check and propose that a voter is added or removed, then wait for the change."""
    import msgspec

    from cluster.raft.state import DropVoter, SetVotes

    _, leased = ask_leased(scope)
    if leased.two_node:
        raise RefusedError("two nodes without a witness keep their voters; nothing was changed")
    outsider = None if add else _nonmember_voter(scope, name, leased)
    member = msgspec.structs.replace(outsider or member_of(scope, name), forced=force)
    check_change(scope, member, add=add)
    asked, _ = ask_raft(scope)
    if outsider is None:
        propose(asked, SetVotes(member.name, "yes" if add else "no", force))
    else:
        propose(asked, DropVoter(member.id, force))
    if wait_s:
        wait_for_change(scope, member, add=add, wait_s=wait_s)


def _nonmember_voter(scope: Scope, name: str, leased: LeasedStatus) -> ClusterMember | None:
    """Return a placeholder member for a voter that is not a member of the cluster, or else
    None.
    """
    from cluster.raft.state import DroppedVoter, State
    from cluster.raft.state_machine import dropped_voters_as_members

    node = _parse_node_id(name)
    state = _raft_state(scope)
    known = any(m.name == name or m.id == node for m in state.members)
    if known or leased.voters is None or node not in leased.voters.members:
        return None
    return dropped_voters_as_members(State(dropped=(DroppedVoter(node),)))[0]


def _rows(config: ClusterConfig, leased: LeasedStatus) -> list[dict[str, object]]:
    """Return the table rows of the voter set in force and of the pending one."""
    found = (("in force", leased.voters), ("next", leased.voters_next))
    return [
        {
            "set": voters.id,
            "state": state if voters.id else "not founded",
            "voters": [config.node_name(node) for node in voters.members],
            "stored_by": [config.node_name(node) for node in voters.stored_by],
            "settles_ms": voters.settles_ms,
        }
        for state, voters in found
        if voters is not None
    ]
