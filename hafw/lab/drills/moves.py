"""Drills of planned moves, in which nothing is broken.

They follow the procedure in docs/operating/operate.md: `hafwctl node drain`, a restart by the init
system, and `hafwctl node online`.
"""

from __future__ import annotations

import time
from typing import TYPE_CHECKING, Literal

from cluster.raft.state import SetMemberState
from hafw.base.errors import RefusedError
from hafw.base.paths import NodePaths
from hafw.lab.drills.steps import all_restarted
from hafw.lab.probes.loop import now_ns
from hafw.lab.timeouts import wait_until
from hafw.runtime.clients.client import Unavailable
from hafw.runtime.clients.raft import RaftClient

if TYPE_CHECKING:
    from hafw.lab.drills.conductor import Conductor


MOVES = 4
MEGABYTES_BETWEEN_MOVES = 10
AGREE_BOUND_S = 10.0
BETWEEN_S = 0.3
"""The pause between two moves, so that the flows settle. Checking them adds most of a second."""


def planned_move(conductor: Conductor, _variant: str) -> None:
    """Move the group to the other gateway and back."""
    for _ in range(2):
        move_to_peer(conductor)
        time.sleep(BETWEEN_S)
        conductor.await_recovery()


def there_and_back(conductor: Conductor, _variant: str) -> None:
    """Move the group four times, letting each stream carry 10 MB before and after every move."""
    octets = MEGABYTES_BETWEEN_MOVES * 1_000_000
    conductor.wait_streams(octets)
    for _ in range(MOVES):
        move_to_peer(conductor)
        conductor.wait_streams(octets)
        conductor.await_recovery()


def move_to_peer(conductor: Conductor) -> None:
    """Move the group from the ACTIVE node to another gateway, as one drill step."""
    target = conductor.observer.others(conductor.observer.holder().node)[0]
    conductor.fault(
        f"move to {target}",
        lambda active: conductor.faults.move(active, target),
        takeover="must",
        commanded=True,
    )


def drain(conductor: Conductor, _variant: str) -> None:
    """Drain the ACTIVE node and set it online again, twice, so that the group moves each time."""
    for _ in range(2):
        node = conductor.observer.holder().node
        drain_active(conductor, node)
        time.sleep(BETWEEN_S)
        propose_member_state(conductor, node, "online")
        conductor.await_recovery()


def rolling_restart(conductor: Conductor, _variant: str) -> None:
    """Drain, restart and set online each gateway in turn, then restart the witnesses."""
    lab = conductor.lab
    observer = conductor.observer
    faults = conductor.faults
    gateways = [*observer.others(observer.holder().node), observer.holder().node]
    witnesses = [name for name in lab.config.nodes if name not in gateways]
    for node in [*gateways, *witnesses]:
        if observer.holder().node == node:
            drain_active(conductor, node)
        elif node in gateways:
            propose_member_state(conductor, node, "draining")
        old = lab.pids(node)
        conductor.fault(
            f"restart of {node}",
            lambda _active, node=node: faults.restart(node),  # type: ignore[misc]
            takeover="stays",
            # No extra observation is needed: the node takes seconds to come back.
            hold_s=0.0,
        )
        conductor.await_recovery(lambda node=node, old=old: all_restarted(old, lab.pids(node)))  # type: ignore[misc]
        if node in gateways:
            propose_member_state(conductor, node, "online")


def drain_active(conductor: Conductor, node: str) -> None:
    """Drain the ACTIVE node as a drill step, and require that it hands the group over."""

    def act(_active: str) -> int:
        before_ns = now_ns()
        propose_member_state(conductor, node, "draining")
        return before_ns

    conductor.fault(f"drain of {node}", act, takeover="must", commanded=True)


def propose_member_state(
    conductor: Conductor, node: str, state: Literal["online", "draining"]
) -> None:
    """Set a node's member state through Raft, trying each node. Raises RefusedError on timeout."""
    problem = ""

    def agreed() -> bool:
        nonlocal problem
        for member in conductor.lab.config.nodes:
            answer = RaftClient(NodePaths(member)).propose(SetMemberState(node, state, "drill"))
            if not isinstance(answer, Unavailable) and answer.ok:
                return True
            problem = answer.reason
        return False

    if not wait_until(AGREE_BOUND_S, agreed, poll_s=0.1):
        raise RefusedError(f"{node} cannot be {state}: {problem}")
