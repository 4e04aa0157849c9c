"""Ask the gateways which MAC an address has, for `hafwctl set`, traces and flushes. Shell."""

from __future__ import annotations

from collections.abc import Iterable

from hafw.base.paths import NodePaths
from hafw.features.operations.gateways import GatewayTables
from hafw.kernel.neighbours.hosts import Neighbours
from hafw.runtime.clients.namespace import node_namespace


def known_neighbours(cluster: GatewayTables) -> Neighbours:
    """Return what the reachable gateways know about their neighbours. Raises HafwError.

    The host of a handed-off flow may be known only to the flow's owner.
    """
    neighbours = Neighbours()
    for node in cluster.reached:
        neighbours.add(cluster.table(node).network())
    return neighbours


def ask_hosts(
    cluster: GatewayTables, neighbours: Neighbours, addresses: Iterable[bytes]
) -> set[bytes]:
    """Ask for some addresses from a gateway on this machine, and return who has answered."""
    node = cluster.local[0]
    with node_namespace(node, NodePaths(node)):
        return neighbours.ask(cluster.config, node, addresses)
