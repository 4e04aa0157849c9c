"""Refuse a revision that a running node's release would not understand. Shell.

A node shows that its release has a feature by serving a topic of hafwd's channel.
"""

from __future__ import annotations

from collections.abc import Collection

from hafw.errors import RefusedError
from hafw.node.policy.changes import UNCHANGED
from hafw.node.policy.peers import TELL_S, GatewayPeers


async def require_topic(peers: GatewayPeers, node: str, topic: str, need: str) -> None:
    """Raise RefusedError if a node answers and does not serve a topic."""
    try:
        await peers.channel.ask_about(node, topic, b"", TELL_S)
    except RefusedError as error:
        raise RefusedError(f"{need}, and {error} {UNCHANGED}") from None


async def require_everywhere(
    peers: GatewayPeers, topic: str, feature: str, without: Collection[str]
) -> None:
    """Raise RefusedError if a running node lacks a feature that is newer than 0.10.0."""
    need = f"{feature} needs a release after 0.10.0 on all nodes"
    for name in peers.heard():
        if name in peers.config.nodes and name not in without:
            await require_topic(peers, name, topic, need)
