"""What a cluster needs for each value of `quorum` in cluster.yaml (ADR 0014). Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from hafw.base.errors import Violation
from hafw.config.sections import ClusterSections

OWN_LINK = "a link between the gateways on an interface of its own, such as a cable or a VLAN"


def lacks_own_link(cluster: ClusterSections) -> bool:
    """Return True if two gateways have only links that use a segment's interface (ADR 0032)."""
    gateways = [node for node in cluster.nodes.values() if node.segments]
    for first, other in combinations(gateways, 2):
        common = first.links.keys() & other.links.keys()
        if common and common.issubset(cluster.segment_links):
            return True
    return False


def is_all_quiet(cluster: ClusterSections) -> bool:
    """Return True if every segment that could carry heartbeats is in `quiet_segments`."""
    beating: set[str] = set()
    for node in cluster.nodes.values():
        beating.update(name for name, port in node.segments.items() if port.ipv4 is not None)
    beating -= cluster.routed.segments.keys()
    return bool(beating) and beating.issubset(cluster.quiet_segments)


def take_over_needs(cluster: ClusterSections) -> Iterator[str]:
    """Yield each thing that a cluster lacks for ``quorum: take-over``."""
    roles = sorted(node.role for node in cluster.nodes.values())
    if roles != ["gateway", "gateway", "witness"]:
        yield "exactly two gateways and one witness"
    if lacks_own_link(cluster):
        yield OWN_LINK
    if is_all_quiet(cluster):
        yield "a segment that carries heartbeats and is not in quiet_segments"
    lease = cluster.lease
    if lease.heartbeat_ms * 4 > lease.base_ms:
        yield f"a lease of four heartbeats (lease_ms: {lease.heartbeat_ms * 4} or more)"
    if any(group.aws for group in cluster.groups.values()):
        yield "groups without aws"


def take_over_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors if a gateway is to take over without a majority where that is not safe."""
    if cluster.falls_back:
        for need in take_over_needs(cluster):
            yield Violation("quorum", f"{cluster.quorum} needs {need}")
