"""Warn of segments whose hosts a checksum-neutral NPTv6 entry cannot translate. Pure."""

from __future__ import annotations

from collections.abc import Iterator

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.expressions import Net
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nptv6 import NeutralMapping


def untranslatable_segments(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each untranslatable network that no earlier entry maps."""
    maps = policy.nat.maps
    for number, (path, rule) in enumerate(maps):
        if not rule.checksum_neutral:
            continue
        mapping = NeutralMapping(rule.inside, rule.outside)
        for network, segment in _segments_by_network(cluster).items():
            first = network[0]
            if first not in rule.inside or mapping.translate(int(first)) is not None:
                continue
            unmapped = set(rule.on)
            for _, earlier in maps[:number]:
                if first in earlier.inside:
                    unmapped -= set(earlier.on)
            if unmapped:
                yield (
                    f"{path} refuses the hosts of {network} on {segment}, because RFC 6296 cannot "
                    "translate ffff: renumber that network, or map it in an earlier entry"
                )


def _segments_by_network(cluster: ClusterConfig) -> dict[Net, str]:
    """Return the segment of each network that cluster.yaml names."""
    found: dict[Net, str] = {}
    for node in cluster.nodes.values():
        for segment, networks in segment_networks(cluster, node).items():
            found |= dict.fromkeys(networks, segment)
    return found
