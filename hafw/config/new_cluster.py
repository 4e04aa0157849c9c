"""The lease that `hafwctl setup` writes and `hafwctl doctor` recommends. Pure."""

from __future__ import annotations


def lease_line(lease_ms: int) -> str:
    """Return the line of cluster.yaml that sets a lease, with a heartbeat that suits it."""
    heartbeat_ms = min(lease_ms // 5, 100)
    return f"lease: {{heartbeat_ms: {heartbeat_ms}, lease_ms: {lease_ms}}}"
