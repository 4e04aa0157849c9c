"""Say how long the cluster's leases are, and why they are not shorter. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING

from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit, NoStandIn
from hafw.config.attraction import stand_in_obstacle
from hafw.status.model import LeaseLength, StatusTables

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

REQUEST_MS = 2
"""The interval between a BACKUP's requests for a sign of life (`cluster/native/watcher.pxi`)."""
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
_NO_STAND_IN: dict[str, str] = {
    NoStandIn.STRICT: "the quorum is strict",
    NoStandIn.ROUTED: "routers decide where a group's packets go",
    NoStandIn.OWN_MAC: "a group has own_mac",
    NoStandIn.PROVIDER: "only the ACTIVE gateway can use a provider's line",
    NoStandIn.BALANCED: "a group is balanced",
    NoStandIn.ROUTES: "only the ACTIVE gateway has a group's routes and addresses",
    NoStandIn.STRICT_ROUTER: "a group has send_from_virtual_mac",
    NoStandIn.INSPECTION: "the policy inspects connections, or is not loaded yet",
    NoStandIn.OLD_RELEASE: "a node runs an older release",
    NoStandIn.NOT_READY: "no BACKUP is synced, in service and as fit as the ACTIVE gateway",
    NoStandIn.NO_VOTES: "a BACKUP could not get enough votes",
    NoStandIn.MOVES: "a group has moved in the last seconds, or twice in three minutes",
    NoStandIn.PAUSES: "a gateway has recently paused for half a lease or more",
    NoStandIn.NO_ANSWER: "too few paths between the gateways carry Ethernet type 0x88b5",
}


def describe_length(config: ClusterConfig, length: LeaseLengthStatus | None) -> LeaseLength | None:
    """Convert an answer of hafw-leased to its form in the status."""
    if length is None:
        return None
    limit = length.limit
    is_measured = limit in (LeaseLimit.DELAY, LeaseLimit.ROUND_TRIP)
    names_node = is_measured or limit is LeaseLimit.PEER
    is_shortening = limit in (LeaseLimit.SHORTENING, LeaseLimit.NOT_AT_REST)
    return {
        "lease_ms": length.lease_ms,
        "is_tuned": limit not in (LeaseLimit.GIVEN, LeaseLimit.SILENCE, LeaseLimit.PEER),
        "is_settled": not is_shortening and (length.is_wait_settled or not length.stand_in_ms),
        "limit": limit.value,
        "limited_by": config.node_name(length.node_id) if names_node else None,
        "delay_ms": round(length.delay_ms, 1) if is_measured else None,
        "renewal_ms": length.renewal_ms,
        "stand_in_ms": length.stand_in_ms or None,
        "no_stand_in": length.no_stand_in and length.no_stand_in.value,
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
    """Return the lease and its limit, such as ``Lease 150 ms: gw2 was 52 ms late.``."""
    reason = _REASONS.get(length["limit"], "{limit}").format_map(length)
    return f"Lease {length['lease_ms']} ms: {reason}."


def why_no_stand_in(length: LeaseLength) -> str:
    """Return why no BACKUP would stand in, or "" if one would."""
    if length.get("stand_in_ms"):
        return ""
    code = length.get("no_stand_in") or NoStandIn.OLD_RELEASE
    return _NO_STAND_IN.get(code, code)


def why_never_a_stand_in(config: ClusterConfig) -> str:
    """Return why cluster.yaml rules a stand-in out for some group, or ""."""
    obstacles = (stand_in_obstacle(config, group) for group in config.groups)
    return next((_NO_STAND_IN[obstacle] for obstacle in obstacles if obstacle), "")


def outage_sentence(length: LeaseLength) -> str:
    """Return how long a power cut of the ACTIVE gateway would interrupt connections."""
    lease_ms = length["lease_ms"]
    if reason := why_no_stand_in(length):
        return f"A power cut costs about {lease_ms} ms. There is no stand-in, because {reason}."
    outage_ms = (length.get("stand_in_ms") or 0) + REQUEST_MS
    return (
        f"A power cut costs established connections about {outage_ms} ms, and new ones about "
        f"{lease_ms} ms."
    )
