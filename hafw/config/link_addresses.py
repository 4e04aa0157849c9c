"""Find the changes of cluster.yaml that leave two nodes without a common link. Pure.

A rolling restart cannot carry such a change, because restarted nodes would not reach the others.
If only one node gets another address, the change is live instead: that node is cut off while the
nodes switch, and the others keep their links and their majority (ADR 0032).
"""

from __future__ import annotations

from itertools import combinations

from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig


def separated_pairs(old: ClusterConfig, new: ClusterConfig) -> list[tuple[str, str]]:
    """Return the pairs of nodes that keep no link with the same addresses."""
    staying = [name for name in old.nodes if name in new.nodes]
    return [
        (first, other)
        for first, other in combinations(staying, 2)
        if not _common_links(old, first, other) & _common_links(new, first, other)
    ]


def readdressed_node(old: ClusterConfig, new: ClusterConfig) -> str:
    """Return the one node whose new link address separates it from another node, or "".

    A gateway qualifies only with a link on a segment. Its other links may carry users' packets,
    or keep it from acting alone beside its peer.
    """
    if old.nodes.keys() != new.nodes.keys() or len(old.nodes) < 3:
        return ""
    changed = [name for name, node in old.nodes.items() if node.links != new.nodes[name].links]
    if len(changed) != 1 or not separated_pairs(old, new):
        return ""
    name = changed[0]
    before = old.nodes[name]
    after = new.nodes[name]
    if link_layout(before) != link_layout(after):
        return ""
    for link in before.links:
        is_changed = before.links[link] != after.links[link]
        if is_changed and before.role == "gateway" and link not in old.segment_links:
            return ""
    return name


def link_layout(node: NodeConfig) -> dict[str, tuple[str, int, int]]:
    """Return the interface, the IP version and the prefix length of each link of a node."""
    return {
        name: (link.device, link.address.version, link.address.network.prefixlen)
        for name, link in node.links.items()
    }


def _common_links(config: ClusterConfig, first: str, other: str) -> set[object]:
    """Return the name and both addresses of each link between two nodes."""
    first_links = config.nodes[first].links
    other_links = config.nodes[other].links
    return {
        (link, first_links[link].address.ip, other_links[link].address.ip)
        for link in first_links
        if link in other_links
    }
