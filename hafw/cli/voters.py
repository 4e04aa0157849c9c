"""Read the set of nodes that vote for leases, and wait for a change of it."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from hafw.base.errors import RefusedError, StateError
from hafw.base.paths import NodePaths
from hafw.cli.raft import ask_raft
from hafw.cli.scope import Scope

if TYPE_CHECKING:
    from cluster.raft.state import ClusterMember, State
    from hafw.base.ipc.messages import LeasedStatus


POLL_S = 0.2


def ask_leased(scope: Scope) -> tuple[str, LeasedStatus]:
    """Return the name and status of the first node whose leased answers. Raises StateError."""
    from hafw.runtime.clients.client import LocalClient, Unavailable

    reasons = []
    for name in scope.nodes:
        answer = LocalClient(NodePaths(name)).ask_leased()
        if not isinstance(answer, Unavailable):
            return name, answer
        reasons.append(f"{name}: {answer.reason}")
    raise StateError("; ".join(reasons))


def _raft_state(scope: Scope) -> State:
    """Return the cluster state that Raft has agreed on."""
    from cluster.raft.state import decode_state

    _, status = ask_raft(scope)
    return decode_state(status.state)


def wait_for_change(scope: Scope, member: ClusterMember, *, add: bool, wait_s: float) -> None:
    """Wait until the member has been added to or removed from the voter set in force.

    Raises RefusedError after `wait_s`.
    """
    from cluster.membership.voters import describe_change, redundancy_warning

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
