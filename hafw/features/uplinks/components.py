"""Add the uplinks' components to hafwd."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from hafw.config.model import ClusterConfig
from hafw.features.uplinks.flow_cleanup import FlowCleanup
from hafw.features.uplinks.line_state import LineState
from hafw.features.uplinks.routing import UplinkRouting
from hafw.runtime.context import NodeContext


def add_to(
    node: NodeContext,
    previous: ClusterConfig,
    lines: Callable[[], Mapping[str, LineState]],
    public_addresses: Callable[[], Mapping[str, str]],
    failing: Callable[[], Mapping[int, str]],
) -> UplinkRouting:
    """Keep the uplinks' routes, and end the flows whose uplink or address is gone."""
    config = node.config
    uplinks = UplinkRouting(
        config.nodes[node.name],
        node.leased,
        node.repairs,
        node.log,
        failing,
        config.groups.values(),
        lines,
    )
    node.add(uplinks)
    node.add(FlowCleanup(config, previous, node.paths, uplinks.states, node.log, public_addresses))
    return uplinks
