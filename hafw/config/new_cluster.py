"""The lines that both `hafwctl setup` and `hafwctl import` write into a cluster.yaml. Pure."""

from __future__ import annotations

START_FROM_LINE = (
    "start_from: revision            # an edit takes effect with hafwctl config apply"
)


def lease_line(lease_ms: int) -> str:
    """Return the line of cluster.yaml that sets a lease, with a heartbeat that suits it."""
    heartbeat_ms = min(lease_ms // 5, 100)
    return f"lease: {{heartbeat_ms: {heartbeat_ms}, lease_ms: {lease_ms}}}"
