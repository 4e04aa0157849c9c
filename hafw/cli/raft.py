"""Query and change the cluster's Raft state from the command line."""

from __future__ import annotations

import time
from typing import TYPE_CHECKING

import click

from hafw.base.errors import ProposalRefusedError as ProposalRefusedError
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.cli.scope import DEFAULT_CONFIG, Scope
from hafw.cli.show.outcome import changing, outcome

if TYPE_CHECKING:
    from cluster.raft.state import Command
    from hafw.base.ipc.messages import RaftStatus


POLL_S = 0.1


def ask_raft(scope: Scope, *, within_s: float = 0.0) -> tuple[str, RaftStatus]:
    """Return the name and Raft status of a node in the scope, preferably one that can commit.

    Waits up to `within_s` for such a node, as after a start or during an election. Raises
    StateError if no raftd answers.
    """
    deadline = time.monotonic() + within_s
    announced = False
    while True:
        late = time.monotonic() >= deadline
        try:
            name, status = _ask_once(scope)
        except StateError as error:
            if late:
                raise
            if not announced:
                click.echo(f"{error}; waiting for it", err=True)
            announced = True
        else:
            if late or not status.read_only:
                return name, status
        time.sleep(POLL_S)


def _ask_once(scope: Scope) -> tuple[str, RaftStatus]:
    """Ask each raftd in the scope once, and return the first writable status, or else the
    first.
    """
    from hafw.runtime.clients.client import Unavailable
    from hafw.runtime.clients.raft import RaftClient

    found: list[tuple[str, RaftStatus]] = []
    reasons = []
    for name in scope.nodes:
        answer = RaftClient(NodePaths(name)).status()
        if isinstance(answer, Unavailable):
            reasons.append(answer.reason)
        else:
            found.append((name, answer))
    if not found:
        raise StateError("; ".join(reasons))
    return next((pair for pair in found if not pair[1].read_only), found[0])


def own_node(scope: Scope) -> str:
    """Return the only node of the scope. Raises StateError if there is not exactly one."""
    if len(scope.nodes) != 1:
        raise StateError(f"there are the nodes {', '.join(scope.nodes)}: name one with --node")
    return scope.nodes[0]


def propose(name: str, command: Command) -> None:
    """Commit a command through the named node's raftd, even across a change of leader.

    Raises StateError if raftd does not answer, and RefusedError if the cluster refuses. A dry
    run ends here.
    """
    from hafw.features.operations.raft import commit

    with changing(lambda: _changes_state(name, command)):
        commit(name, command)


def _changes_state(name: str, command: Command) -> bool:
    """Return whether a command would change the Raft state that the named node knows.

    A dry run is refused here if the cluster would refuse it. Raises StateError or RefusedError.
    """
    from hafw.features.operations.raft import would_change
    from hafw.runtime.clients.raft import LEADER_S

    _, status = ask_raft(Scope([name], DEFAULT_CONFIG), within_s=LEADER_S)
    try:
        return would_change(status, command)
    except ProposalRefusedError:
        if outcome().dry_run:
            raise
        return True


def print_alarms(status: RaftStatus) -> None:
    """Print the alarms of a Raft status to stderr."""
    for alarm in status.alarms:
        click.echo(f"hafwctl: {alarm}", err=True)
