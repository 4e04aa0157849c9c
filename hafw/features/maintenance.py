"""Warn when maintenance has left a group without a successor for long. Shell; part of hafwd.

Any other reason for a missing successor is a problem of its own. A drain is no such reason,
because a drained gateway still takes over as a last resort. Restarts and upgrades only drain.
"""

from __future__ import annotations

import time  # noqa: TID251 - a shell

from cluster.raft.state import State
from cluster.raft.state_machine import find_member
from hafw.base.conditions import Condition
from hafw.base.conditions.takeover import NO_SUCCESSOR
from hafw.base.ipc.messages import LeasedStatus, RaftStatus
from hafw.runtime.clients.daemons import DaemonClients
from hafw.runtime.component import Component, LeasedPolled, NodeEvent
from hafw.status.facts import raft_state

GRACE_S = 45.0
"""How long a group may lack a successor without a warning. Notifications wait much longer."""


def missing_successors(leased: LeasedStatus, state: State, *, now_s: float) -> list[Condition]:
    """Return a warning for each held group whose other candidates are all out of service. Pure."""
    held = {group.group for group in leased.groups if group.active}
    found = []
    for group in state.groups:
        members = filter(None, (find_member(state, name) for name in group.ranked))
        others = [member for member in members if member.id != leased.node_id]
        resting = [member for member in others if member.state == "maintenance"]
        has_successor = any(member.state in ("online", "draining") for member in others)
        if group.index not in held or has_successor or not resting:
            continue
        # The times are those of another machine's clock, which may be far ahead.
        if all(abs(now_s - member.since_s) >= GRACE_S for member in resting):
            names = [member.name for member in resting]
            found.append(
                NO_SUCCESSOR(group=group.name, peers=names, peer=names[0], several=len(names) > 1)
            )
    return found


class MaintenanceMonitor(Component):
    """The component that reports the groups of this gateway that lack a successor."""

    gateway_only = True

    def __init__(self, daemons: DaemonClients) -> None:
        self._daemons = daemons
        self._found: list[Condition] = []

    def on_event(self, event: NodeEvent) -> None:
        """Look at the members' states on every tick."""
        answers = self._daemons.recent()
        if not isinstance(event, LeasedPolled) or answers is None:
            return
        self._found = []
        if event.status is not None and isinstance(answers.raft, RaftStatus):
            state = raft_state(answers.raft)
            self._found = missing_successors(event.status, state, now_s=time.time())

    def conditions(self) -> list[Condition]:
        """Return a warning for each group that has lacked a successor for `GRACE_S`."""
        return self._found
