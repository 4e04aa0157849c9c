"""Check whether the lab's cluster is ready by querying each daemon's socket."""

from __future__ import annotations

from hafw.clients.client import LocalClient, Unavailable
from hafw.clients.raft import RaftClient
from hafw.config.model import ClusterConfig
from hafw.config.sections import GroupConfig
from hafw.ipc.messages import LeasedStatus, SyncdStatus
from hafw.paths import NodePaths

ASK_S = 0.2


def not_ready(config: ClusterConfig, *, with_sync: bool) -> list[str]:
    """Return the reasons why the cluster is not ready; empty if it is.

    Every node must know a Raft leader and be past the wait before its first vote. Every group must
    have exactly one ACTIVE node. If `with_sync` is set, every other candidate must be synced, and
    the ACTIVE node must know that.
    """
    leased: dict[str, LeasedStatus] = {}
    syncd: dict[str, SyncdStatus] = {}
    missing = []
    for name, node in config.nodes.items():
        client = LocalClient(NodePaths(name))
        if not NodePaths(name).run.exists():
            missing.append(f"{name}: its hafwd has not started")
            continue
        # hafw-leased may answer only at its next heartbeat.
        lease_answer = client.ask_leased(ASK_S + config.lease.heartbeat_ms / 1e3)
        if isinstance(lease_answer, Unavailable):
            missing.append(f"{name}: {lease_answer.reason}")
        else:
            leased[name] = lease_answer
            if lease_answer.now_ns < lease_answer.votes_from_ns:
                missing.append(f"{name}: it may not vote yet")
        raft = RaftClient(NodePaths(name)).status(ASK_S)
        if isinstance(raft, Unavailable):
            missing.append(f"{name}: {raft.reason}")
        elif raft.read_only:
            missing.append(f"{name}: it knows no Raft leader")
        if not with_sync or node.role == "witness":
            continue
        sync_answer = client.ask_syncd(ASK_S)
        if isinstance(sync_answer, Unavailable):
            missing.append(f"{name}: {sync_answer.reason}")
        else:
            syncd[name] = sync_answer
    missing += _unheard_voters(config, leased)
    for name, group in config.groups.items():
        missing += _group(config, name, group, leased, syncd, with_sync)
    return missing


def _unheard_voters(config: ClusterConfig, leased: dict[str, LeasedStatus]) -> list[str]:
    """Return a reason for each voter whose last heartbeat at a peer says that it does not vote."""
    voting = {config.nodes[name].id: name for name, status in leased.items() if status.may_vote}
    return [
        f"{name}: it does not know yet that {voting[peer.node_id]} votes"
        for name, status in leased.items()
        for peer in status.peers
        if peer.alive and not peer.votes and peer.node_id in voting
    ]


def _group(
    config: ClusterConfig, name: str, group: GroupConfig,
    leased: dict[str, LeasedStatus], syncd: dict[str, SyncdStatus], with_sync: bool,
) -> list[str]:  # fmt: skip
    """Return the reasons why one group is not ready: its ACTIVE node or an unsynced candidate."""
    active = [
        node
        for node in group.order
        if node in leased and any(g.group == group.index and g.active for g in leased[node].groups)
    ]
    if len(active) != 1:
        return [f"group {name}: ACTIVE on {', '.join(active) or 'no node'}"]
    if not with_sync:
        return []
    heard = {peer.node_id: peer for peer in leased[active[0]].peers}
    holder_id = config.nodes[active[0]].id
    missing = []
    for node in group.order:
        if node in active or node not in syncd:
            continue
        own = next((g for g in syncd[node].groups if g.group == group.index), None)
        if own is None or not own.synced:
            reason = own.reason if own is not None else "it does not know the group"
            missing.append(f"group {name}: {node} is not synced ({reason})")
            continue
        if own.holder_id != holder_id:
            # After a cut, a node reports its old sync state until it learns the new holder.
            missing.append(f"group {name}: {node} does not know yet that {active[0]} is ACTIVE")
            continue
        peer = heard.get(config.nodes[node].id)
        if peer is None or not peer.alive or not peer.synced.get(group.index, False):
            missing.append(f"group {name}: {active[0]} does not know yet that {node} is synced")
    return missing
