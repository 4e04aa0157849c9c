"""Add the tunnels' components to hafwd."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from hafw.features.services.runner import ServiceRunner
from hafw.features.tunnels.guard import TunnelGuard
from hafw.features.tunnels.takeover import TunnelTakeover
from hafw.features.uplinks.line_state import LineState
from hafw.ledger.decisions import Decision
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.runtime.context import NodeContext


def add_to(
    node: NodeContext,
    services: ServiceRunner,
    head: Callable[[], Decision],
    uplinks: Callable[[], Mapping[LoadedUplink, str]],
    lines: Callable[[], Mapping[str, LineState]],
) -> TunnelTakeover:
    """Guard the tunnels' networks, and continue the tunnels after a takeover."""
    node.add(TunnelGuard(node.peers, services, head, node.log))
    takeover = TunnelTakeover(
        node.config, node.name, node.paths, node.log, services.tunnel_lock, uplinks, lines
    )
    return node.add(takeover)
