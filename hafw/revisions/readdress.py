"""Decide whether the cluster can spare a node while its link gets another address. Pure."""

from __future__ import annotations

from hafw.base.ipc.messages import LeasedStatus
from hafw.config.link_addresses import separated_pairs
from hafw.config.model import ClusterConfig


def why_not_spared(config: ClusterConfig, name: str, leased: LeasedStatus | None) -> str:
    """Return why traffic would stop if a node were cut off now, and what to do; or ""."""
    if leased is None or leased.voters is None:
        return "hafw-leased does not tell who votes; see hafwctl status"
    node_id = config.nodes[name].id
    voting = {peer.node_id for peer in leased.peers if peer.alive and peer.votes}
    if leased.may_vote:
        voting.add(leased.node_id)
    voters = leased.voters.members
    others = voting.intersection(voters) - {node_id}
    if 2 * len(others) <= len(voters):
        return (
            f"only {len(others)} of the {len(voters)} voters would vote without it; first start "
            "or replace the absent nodes"
        )
    if any(group.holder_id == node_id for group in leased.groups):
        return (
            f"it is ACTIVE; first run hafwctl node drain {name}, and afterwards hafwctl node "
            f"online {name}"
        )
    return ""


def absence_warnings(old: ClusterConfig, new: ClusterConfig, name: str) -> list[str]:
    """Return a warning if an absent node keeps no link over which it could get the revision."""
    separated = [set(pair) for pair in separated_pairs(old, new)]
    for other, node in new.nodes.items():
        if node.role == "gateway" and other != name and {other, name} not in separated:
            return []
    return [
        f"{name} is away, and cannot fetch this revision from its old address: change its "
        "cluster.yaml too, and run hafwctl config apply --local there"
    ]
