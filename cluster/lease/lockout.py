"""Notice that a second machine with a node's id has locked the original out. Pure.

The peers accept the machine that started last, and retire the original's session for good
(`cluster.lease.session`). Raft and replication do likewise. The original still receives its peers'
heartbeats, which name the other session and say for how long it has been silent.

Once the other machine is gone, hafwd restarts the original's daemons. That is as safe as any
restart: the node raises its era, and waits until the grants made under its id have ended. No
retired session is accepted again, and the peers need no new rule, so any release will do.

The restart waits until *every* other voter shows that it does not hear the other machine. The two
machines could otherwise displace each other for ever, or vote on both sides of a partition. It
also waits while this node holds a group, because its successor would lack the connections.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.lease.group import GroupCore
from cluster.lease.view import UNHEARD_NS, NodeView, PeerView
from cluster.lease.wire import Envelope


class LockoutWatch:
    """One node's evidence that it, or a peer, runs with a retired session."""

    def __init__(self, view: NodeView, groups: Mapping[int, GroupCore]) -> None:
        self._view = view
        self._groups = groups
        self._own = view.params.node_id
        self._ignored_since_ns: dict[int, int] = {}
        """Since when each peer has listed only other sessions for this node's id."""
        self._retired_ns: dict[int, int] = {}
        """When an envelope of a retired session last came from each peer."""

    def on_envelope(self, sender: int, envelope: Envelope, now_ns: int) -> None:
        """Record whether a verified peer takes another process for this node."""
        listed = [entry.session for entry in envelope.heard if entry.node == self._own]
        if listed and self._view.sessions.own not in listed:
            self._ignored_since_ns.setdefault(sender, now_ns)
        else:
            self._ignored_since_ns.pop(sender, None)

    def on_retired(self, sender: int, now_ns: int) -> None:
        """Record that an envelope of a peer's retired session has been refused."""
        self._retired_ns[sender] = now_ns

    def is_ignored_by(self, node: int) -> bool:
        """Return True if the peer's last envelope, and so its echo, was for another process."""
        return node in self._ignored_since_ns

    def locked_out(self, now_ns: int) -> list[int]:
        """Return the nodes that run and are ignored, which may include this one."""
        view = self._view
        nodes = [self._own] if self._ignoring_peers(now_ns) else []
        for node, refused_ns in self._retired_ns.items():
            outlives_successor = refused_ns - view.peers[node].heard_ns > UNHEARD_NS
            if outlives_successor and now_ns - refused_ns < UNHEARD_NS:
                nodes.append(node)
        return nodes

    def should_restart(self, now_ns: int) -> bool:
        """Return True if this node is locked out, and a restart would do no harm."""
        if not self._ignoring_peers(now_ns):
            return False
        if self._holds_a_group() or not self._hears_all_voters(now_ns):
            return False
        return all(
            self._has_lost_other_machine(peer)
            for peer in self._view.alive_peers(now_ns)
            if self.is_ignored_by(peer.node_id)
        )

    def _ignoring_peers(self, now_ns: int) -> list[PeerView]:
        """Return the reachable peers that have ignored this process for longer than a delay."""
        return [
            peer
            for peer in self._view.alive_peers(now_ns)
            if peer.heard_ns - self._ignored_since_ns.get(peer.node_id, now_ns) > UNHEARD_NS
        ]

    def _holds_a_group(self) -> bool:
        """Return True if this node is ACTIVE for any group."""
        return any(group.active for group in self._groups.values())

    def _hears_all_voters(self, now_ns: int) -> bool:
        """Return True if the heartbeats of all other voters arrive."""
        return all(self._view.alive(node, now_ns) for node in self._view.voters.members)

    def _has_lost_other_machine(self, peer: PeerView) -> bool:
        """Return True if the peer has long had no heartbeat of the session that it accepts."""
        silence_ns = UNHEARD_NS + self._view.params.wait_after_ns(0)
        echoes = peer.beat.echoes if peer.beat else []
        return all(age_ns > silence_ns for node, _, age_ns in echoes if node == self._own)
