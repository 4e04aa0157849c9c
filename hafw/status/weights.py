"""Compute the weights of balanced groups, which hafwd sends to hafw-syncd every second.

The weights come from cluster.yaml unless Raft has others. Nodes that are not online are excluded,
and so are peers that might forward differently from this node. Without a Raft leader the last
agreed state applies. It is kept in a file for the next hafwd.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path

import msgspec

from cluster.raft.state import State, decode_state, encode
from cluster.raft.state_machine import find_group, find_member
from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError
from hafw.base.ipc.messages import RaftStatus, Weights
from hafw.config.model import ClusterConfig
from hafw.status.differences import differences_of
from hafw.status.facts import PeerReportFacts, raft_state
from hafw.status.report import NodeReport
from hafw.status.report_rows import report_row

DIFFERS_S = 15.0
"""How long a peer that differs keeps its flows, because operators change one node after the other.
A peer that lacks a route is excluded at once: its flows would be dropped.
"""
_FORWARDING = ("cluster.yaml", "policy", "routes", "MTU")
_NOT_ONLINE = {"draining": "drained", "maintenance": "in maintenance", "left": "has left"}


def weights_in_force(config: ClusterConfig, state: State, group: str) -> dict[str, int]:
    """Return each candidate's weight in a group: from Raft if set, else from cluster.yaml."""
    agreed = find_group(state, group)
    written = config.groups[group]
    over = (agreed.weights if agreed else None) or {}
    return {name: over.get(name, written.weight(name)) for name in written.order}


def why_not_online(state: State, node: str) -> str:
    """Return why a node is not online, or "" if it is online or Raft has no members yet."""
    member = find_member(state, node)
    if member is None:
        return "is not a member" if state.members else ""
    return _NOT_ONLINE.get(member.state, "")


class WeightTracker:
    """The tracker of which gateways get flows of balanced groups, and with which weights.

    `unlike` maps each peer that is excluded because its settings differ to the reason.
    `alike_file` tells the next hafwd when each peer was last alike. That hafwd would otherwise
    take the flows from a peer whose report still shows the previous revision.
    """

    def __init__(self, config: ClusterConfig, file: Path, alike_file: Path | None = None) -> None:
        self._config = config
        self._file = file
        self._alike_file = alike_file
        self.groups = [name for name, group in config.groups.items() if group.is_balanced]
        self.state = State()
        with suppress(OSError, ValueError):
            self.state = decode_state(file.read_bytes())
        self._written = self.state
        self.unlike: dict[str, str] = {}
        self._alike_at: dict[str, float] = {}
        if alike_file is not None:
            with suppress(OSError, ValueError):
                self._alike_at = msgspec.json.decode(
                    alike_file.read_bytes(), type=dict[str, float]
                )

    def learn(self, raft: RaftStatus) -> None:
        """Adopt the members and groups of the Raft state and store them. May block on the disk."""
        state = raft_state(raft)
        # A hafw-raftd that has just started replays its whole log, so its state may be old.
        is_current = not raft.read_only and raft.applied >= raft.commit
        if state.members and (is_current or not self.state.members):
            self.state = State(members=state.members, groups=state.groups)
        if self.state != self._written:
            with suppress(HafwError):  # `RaftRelay` raises the alarm for this directory.
                write_atomically(self._file, encode(self.state), mode=0o600)
                self._written = self.state

    def compare(self, own: NodeReport, heard: list[PeerReportFacts], *, now: float) -> None:
        """Update `unlike` by comparing each peer's report with this node's.

        A peer without a report keeps its state.
        """
        own_row = report_row(own.node, own, 0.0)
        for received in heard:
            peer = received.report.node
            rows = [own_row, report_row(own.node, received.report, received.age_ms)]
            found = [
                difference
                for difference in differences_of(rows, peer, own.node)
                if difference.what in _FORWARDING
            ]
            lasts = not 0 <= now - self._alike_at.get(peer, -math.inf) < DIFFERS_S
            if not found:
                self._alike_at[peer] = now - received.age_ms / 1e3
                self.unlike.pop(peer, None)
            elif lasts or any(difference.loses for difference in found):
                self.unlike[peer] = (
                    f"differs in {', '.join(difference.what for difference in found)}"
                )
        if self._alike_file is not None:
            with suppress(HafwError):
                write_atomically(self._alike_file, msgspec.json.encode(self._alike_at), mode=0o600)

    def messages(
        self, least_packets: int | None, flows_stay: Mapping[str, str] | None = None
    ) -> list[Weights]:
        """Return the `Weights` message for hafw-syncd for each balanced group.

        `flows_stay` maps the groups whose flows the policy keeps on the director to the reason.
        """
        return [
            Weights(
                self._config.groups[group].index,
                {
                    self._config.nodes[name].id: weight
                    for name, weight in weights_in_force(self._config, self.state, group).items()
                    if not why_not_online(self.state, name) and name not in self.unlike
                },
                least_packets,
                self._why_not(group, (flows_stay or {}).get(group, "")),
            )
            for group in self.groups
        ]

    def _why_not(self, group: str, policy_reason: str) -> dict[int, str]:
        """Return why candidates of a group get no flows, by node id."""
        return {
            self._config.nodes[name].id: why
            for name in self._config.groups[group].order
            if (why := policy_reason or self.unlike.get(name))
        }
