"""Say in plain sentences what a change through the HTTP API does. Pure."""

from __future__ import annotations

from hafw.config.model import ClusterConfig
from hafw.status import departure
from hafw.status.attraction import holder_of
from hafw.status.model import StatusTables


def of_switchover(tables: StatusTables, group: str, target: str) -> list[str]:
    """Describe a switchover that has passed its checks."""
    holder = holder_of(tables, group)
    return [
        f"{target} takes over the traffic of group {group}{f' from {holder}' if holder else ''}.",
        "Open connections move with it, and go on.",
    ]


def of_drain(config: ClusterConfig, tables: StatusTables, node: str) -> list[str]:
    """Describe a drain that has passed its checks."""
    sentences = []
    for group in departure.held_by(tables, node):
        others = departure.successors(config, tables, group, node)
        successor = " or ".join(others) or "Another gateway"
        sentences.append(f"{successor} takes over group {group}, with its open connections.")
    return [
        *(sentences or [f"{node} is not ACTIVE, so no traffic moves."]),
        f"Until {node} is put online again, it takes a group only if no other gateway can.",
    ]


def of_going_online(node: str) -> list[str]:
    """Describe the end of a drain or of maintenance."""
    return [
        f"{node} may carry traffic again.",
        f"A group moves to {node} by itself only if it is balanced, or is set to fail back.",
    ]
