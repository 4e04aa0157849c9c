"""The conditions of hafw-raftd."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, Failover, Follows, Kind

NO_LEADER = Kind(
    "raft_no_leader",
    FAILURE,
    "no Raft leader for {age_s:.0f} s: members, orders and history are read-only; leases and "
    "forwarding do not need Raft",
    follows=[
        Follows("other_keys", where={"daemon": "raftd"}, peer="node"),
        Follows("peer_unreachable", node="node"),
    ],
    failover=Failover.UNAFFECTED,
)
RECOVERING = Kind(
    "raft_recovering",
    FAILURE,
    "this node does not vote in Raft until it has caught up with a leader: {reason}",
    failover=Failover.UNAFFECTED,
)
JOURNAL_REMOVED = Kind(
    "raft_journal_removed",
    FAILURE,
    "the journal in {directory} was removed: hafw-raftd has it in memory only. While the other "
    "nodes are up, run: kill {pid} (hafwd starts it again, and it fetches everything from "
    "them); do this on one node at a time",
    failover=Failover.UNAFFECTED,
)
JOURNAL_UNWRITABLE = Kind(
    "raft_journal_unwritable",
    FAILURE,
    "hafw-raftd cannot write its journal ({error}): this node takes no part in Raft until the "
    "disk works again",
    "on {node}: `df /var/lib/hafw; dmesg`",
    follows=[Follows("disk_full", node="node"), Follows("disk_read_only", node="node")],
    failover=Failover.UNAFFECTED,
)
DUPLICATE_PEER = Kind(
    "raft_duplicate_peer",
    FAILURE,
    "two machines run as node {peer}: one of them counts, the other is refused; stop it",
    failover=Failover.UNAFFECTED,
)
CONFIG_DIFFERS = Kind(
    "raft_config_differs",
    FAILURE,
    "cluster.yaml of this node differs from what the cluster has agreed on, which is that of the "
    "Raft leader ({peer})",
    failover=Failover.UNAFFECTED,
)
