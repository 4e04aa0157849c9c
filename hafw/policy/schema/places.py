"""The segments and devices of cluster.yaml that a policy can name. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING

from hafw.base.errors import Violation
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, AddressList
from hafw.policy.schema.conditions import unknown_name

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig


def bare_segments(cluster: ClusterConfig) -> dict[str, str]:
    """Return the provider of each segment that has no addresses, and so carries only its line."""
    found = {}
    for name, provider in cluster.providers.items():
        segment = provider.segment
        ports = [n.segments[segment] for n in cluster.nodes.values() if segment in n.segments]
        has_addresses = any(port.addresses for port in ports)
        has_vips = any(group.vips.get(segment) for group in cluster.groups.values())
        if not has_addresses and not has_vips:
            found[segment] = name
    return found


def segment_names(cluster: ClusterConfig) -> list[str]:
    """Return the sorted names of the cluster's segments, except the bare ones."""
    names = {name for node in cluster.nodes.values() for name in node.segments}
    return sorted(names.difference(bare_segments(cluster)))


def lines_with(cluster: ClusterConfig, places: Sequence[str], family: int) -> list[str]:
    """Return the providers among some places whose lines can have an address of an IP version."""
    providers = [place for place in places if place in cluster.providers]
    return [name for name in providers if family == 4 or cluster.providers[name].delegate]


def delegated_host_problems(
    lists: Mapping[str, AddressList], cluster: ClusterConfig
) -> Iterator[Violation]:
    """Yield an error for each named host whose segment gets no network from a provider."""
    delegated: list[str] = []
    for provider in cluster.providers.values():
        delegated += provider.delegate
    for name, listed in lists.items():
        if listed.delegated is None:
            continue
        segment = listed.delegated.segment
        if name in BLOCK_LIST_NAMES:
            yield Violation(f"addresses.{name}", "is the name of a built-in list; choose another")
        elif segment not in delegated:
            yield Violation(
                f"addresses.{name}.segment",
                f"no provider delegates a network to {segment}; add the segment to `delegate` "
                "in cluster.yaml, or write the host's whole address",
            )


def unknown_places(
    path: str, places: Sequence[str], cluster: ClusterConfig
) -> Iterator[Violation]:
    """Yield an error for each name that is no segment, device or provider in cluster.yaml."""
    known = [*segment_names(cluster), *cluster.devices]
    kind = "segment or device" if cluster.devices else "segment"
    if cluster.providers:
        kind = "segment, device or provider"
    bare = bare_segments(cluster)
    for place in places:
        if provider := bare.get(place):
            yield Violation(
                path, f"segment {place} only carries the line of a provider; write {provider}"
            )
        elif place not in known:
            yield unknown_name(path, kind, place, known)
