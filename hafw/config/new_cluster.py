"""The settings that `hafwctl setup` and `hafwctl import` write for every new cluster. Pure.

They are not the schema's defaults, because an upgrade must not turn them on in existing clusters.
"""

from __future__ import annotations


def recommended_lines(*, routed: bool, spare_mac: bool = False) -> list[str]:
    """Return the recommended top-level lines of a new cluster.yaml."""
    lines = ["start_from: revision            # an edit takes effect with hafwctl config apply"]
    if not routed:  # Routed segments carry no probes.
        keys = "enabled: true, spare_mac: true" if spare_mac else "enabled: true"
        lines.append(f"self_test: {{{keys}}}      # the gateways send probes through each other")
    return lines


def lease_line(lease_ms: int) -> str:
    """Return the line of cluster.yaml that sets a lease, with a heartbeat that suits it."""
    heartbeat_ms = min(lease_ms // 5, 100)
    return f"lease: {{heartbeat_ms: {heartbeat_ms}, lease_ms: {lease_ms}}}"
