"""Say how long the cluster's leases are, and why they are not shorter. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit
from hafw.status.model import LeaseLength, StatusTables

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

_REASONS: dict[str, str] = {
    LeaseLimit.GIVEN: "fixed by lease_ms in cluster.yaml",
    LeaseLimit.SILENCE: "fixed, because the other gateway's silence is enough to forward",
    LeaseLimit.PEER: "fixed, because {limited_by} has a lease_ms",
    LeaseLimit.DELAY: "{limited_by} was {delay_ms:.0f} ms late",
    LeaseLimit.ROUND_TRIP: "{limited_by} has a round trip of {delay_ms:.0f} ms to a voter",
    LeaseLimit.SHORTENING: "getting shorter",
    LeaseLimit.NOT_AT_REST: "shorter once the cluster is at rest",
    LeaseLimit.FLOOR: "the shortest possible",
}


def describe_length(config: ClusterConfig, length: LeaseLengthStatus | None) -> LeaseLength | None:
    """Convert an answer of hafw-leased to its form in the status."""
    if length is None:
        return None
    limit = length.limit
    is_measured = limit in (LeaseLimit.DELAY, LeaseLimit.ROUND_TRIP)
    names_node = is_measured or limit is LeaseLimit.PEER
    return {
        "lease_ms": length.lease_ms,
        "is_tuned": limit not in (LeaseLimit.GIVEN, LeaseLimit.SILENCE, LeaseLimit.PEER),
        "is_settled": limit not in (LeaseLimit.SHORTENING, LeaseLimit.NOT_AT_REST),
        "limit": limit.value,
        "limited_by": config.node_name(length.node_id) if names_node else None,
        "delay_ms": round(length.delay_ms, 1) if is_measured else None,
        "renewal_ms": length.renewal_ms,
    }


def length_in_force(tables: StatusTables) -> LeaseLength | None:
    """Return the longest lease of the ACTIVE nodes that were asked, or else of any node."""
    known = [(row["node"], length) for row in tables["lease"] if (length := row.get("length"))]
    if not known:
        return None
    active = {row["node"] for row in tables["groups"] if row["role"] == "ACTIVE"}
    lengths = [length for node, length in known if node in active]
    return max(lengths or [length for _, length in known], key=lambda length: length["lease_ms"])


def length_sentence(length: LeaseLength) -> str:
    """Return the lease and its limit, such as ``Lease 60 ms: gw2 was 12 ms late.``."""
    reason = _REASONS.get(length["limit"], "{limit}").format_map(length)
    return f"Lease {length['lease_ms']} ms: {reason}."
