"""The key `quorum` of cluster.yaml, and the older keys of `lease` that it replaces. Pure.

A valid configuration holds the choice in the older keys, and its `quorum` is ``majority`` or
``two-node``. Both spellings of a choice therefore give equal configurations and equal digests,
also on a node of an earlier release (ADR 0088).
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import combinations

from hafw.config.sections import ClusterSections, LeaseConfig
from hafw.errors import Violation

OLD_KEYS = ("strict_majority", "two_node_fallback", "lone_takeover")
NEW_VALUES = {
    "strict": ("strict_majority",),
    "take-over": ("two_node_fallback", "lone_takeover"),
}
"""The values of `quorum` that 0.10.0 does not know, each with the older keys that it turns on."""
OWN_LINK = "a link between the gateways on an interface of its own, such as a cable or a VLAN"


def old_keys_set(lease: LeaseConfig) -> tuple[str, ...]:
    """Return the older keys that are true."""
    return tuple(key for key in OLD_KEYS if getattr(lease, key))


def quorum_name(cluster: ClusterSections) -> str:
    """Return the value of `quorum` for people, with any older key that no value stands for."""
    keys = old_keys_set(cluster.lease)
    if not keys:
        return cluster.quorum
    for value, turned_on in NEW_VALUES.items():
        if keys == turned_on and cluster.quorum != "two-node":
            return value
    return f"{cluster.quorum} with lease.{keys[0]}"


def contradictions(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield an error for each older key that the file sets against its value of `quorum`."""
    if cluster.quorum not in NEW_VALUES:
        return
    for key in OLD_KEYS:
        is_implied = key in NEW_VALUES[cluster.quorum]
        if key in cluster.lease.model_fields_set and getattr(cluster.lease, key) != is_implied:
            text = f"contradicts quorum: {cluster.quorum}, which replaces this key: leave it out"
            yield Violation(f"lease.{key}", text)


def implied_lease(cluster: ClusterSections) -> LeaseConfig:
    """Return the section `lease` with the older keys that `quorum` stands for."""
    turned_on = NEW_VALUES.get(cluster.quorum, ())
    return cluster.lease.model_copy(update=dict.fromkeys(turned_on, True))


def overridden_majority(written: object, cluster: ClusterSections) -> str:
    """Return a warning if the file says ``quorum: majority`` and an older key overrides that."""
    keys = old_keys_set(cluster.lease)
    if written != "majority" or not keys:
        return ""
    names = " and ".join(f"lease.{key}" for key in keys)
    return f"the quorum is {quorum_name(cluster)}; for quorum: majority, remove {names}"


def lacks_own_link(cluster: ClusterSections) -> bool:
    """Return True if two gateways have only links that use a segment's interface (ADR 0071)."""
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
    if lease.heartbeat_ms * 4 > lease.lease_ms:
        yield f"a lease of four heartbeats (lease_ms: {lease.heartbeat_ms * 4} or more)"
    if any(group.aws for group in cluster.groups.values()):
        yield "groups without aws"


def take_over_problems(cluster: ClusterSections) -> Iterator[Violation]:
    """Yield errors if a gateway is to take over without a majority where that is not safe."""
    lease = cluster.lease
    if not lease.two_node_fallback:
        if lease.lone_takeover:
            text = "lone_takeover requires two_node_fallback: write quorum: take-over instead"
            yield Violation("lease.lone_takeover", text)
        return
    if cluster.quorum == "take-over":
        path = "quorum"
        setting = "take-over"
    else:
        path = "lease.two_node_fallback"
        setting = "two_node_fallback, like quorum: take-over,"
    if lease.strict_majority:
        text = "two_node_fallback contradicts strict_majority: remove both, and set quorum"
        yield Violation(path, text)
    for need in take_over_needs(cluster):
        yield Violation(path, f"{setting} needs {need}")
