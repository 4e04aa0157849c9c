"""The settings that `hafwctl setup` and `hafwctl import` write for every new cluster. Pure.

They are not the schema's defaults, because an upgrade must not turn them on in existing clusters.
"""

from __future__ import annotations


def recommended_lines(*, routed: bool) -> list[str]:
    """Return the recommended top-level lines of a new cluster.yaml."""
    lines = ["start_from: revision            # an edit takes effect with hafwctl config apply"]
    if not routed:  # Routed segments carry no probes.
        lines.append(
            "self_test: {enabled: true}      # the gateways send probes through each other"
        )
    return lines
