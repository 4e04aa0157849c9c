"""Add the providers' components to hafwd."""

from __future__ import annotations

from collections.abc import Callable

from hafw.features.providers.line_sets import LineSets
from hafw.features.providers.lines import ProviderLines
from hafw.features.providers.transit import Transit
from hafw.features.uplinks.routing import UplinkRouting
from hafw.runtime.context import NodeContext


def add_to(node: NodeContext, applied: Callable[[str], bytes | None]) -> ProviderLines:
    """Run the providers' lines. `applied` returns a file's content in the revision in force."""
    faults = node.faults.source("providers")
    lines = node.add(ProviderLines(node.peers, applied, faults, node.publish, node.log))
    node.add(LineSets(node.config, node.paths, lines.states))
    return lines


def add_transit(node: NodeContext, lines: ProviderLines, uplinks: UplinkRouting) -> Transit:
    """Lead a BACKUP's own traffic through the ACTIVE gateway. The uplinks need the lines first."""
    lines.uplinks = uplinks.states
    faults = node.faults.source("ports")
    return node.add(Transit(node.peers, lines.states, uplinks.states, faults, node.log))
