"""Warn of traffic that a policy accepts between places that have no group in common. Pure.

Hosts send to the VIP on their own segment. A request then goes to the holder of one group, and its
reply to the holder of the other. That works only while one gateway happens to hold both groups.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from ipaddress import ip_network

from hafw.config.model import ClusterConfig
from hafw.policy.lint.unmatchable import AddressIndex
from hafw.policy.schema.addresses import Entry
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy


def cross_group_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield one warning for each rule or port forward that accepts traffic between two groups."""
    groups = _groups_by_place(cluster)
    apart = {
        place: {other for other in groups if groups[other].isdisjoint(groups[place])}
        for place in groups
    }
    if not any(apart.values()):
        return
    index = AddressIndex(policy, cluster)

    def places(zones: Sequence[str], entries: Sequence[Entry] | None) -> set[str]:
        """Return the places of a group in these zones, where the addresses may be."""
        named = {place for zone in zones for place in policy.zones.get(zone, ())}
        found = {place for place in groups if "any" in zones or place in named}
        homes = {
            None if isinstance(entry, str) else index.segment(entry) for entry in entries or ()
        }
        return found & homes if homes and None not in homes else found

    def warn(path: str, sources: set[str], destinations: set[str]) -> Iterator[str]:
        """Yield a warning about the first pair of places without a common group, if any."""
        for source in sorted(sources):
            if crossed := apart[source] & destinations:
                ends = (
                    f"{place} (group {min(groups[place])})" for place in (source, min(crossed))
                )
                yield (
                    f"{path}: traffic from {' to '.join(ends)} goes unanswered while the groups "
                    "are ACTIVE on different gateways: put both into one group in cluster.yaml, "
                    "or leave this traffic out of the rule"
                )
                return

    for number, rule in enabled(policy.rules):
        sources = places(rule.from_, rule.source)
        destinations = places(rule.to, rule.destination)
        if rule.action == "accept":
            yield from warn(f"rules.{number}", sources, destinations)
        elif not (rule.is_narrowed or rule.source or rule.destination or rule.all_services):
            for source in sources:  # No later rule sees this traffic.
                apart[source] -= destinations
    for path, dnat in policy.nat.destinations:
        targets = (ip_network(target.address) for target in dnat.to)
        homes = {index.segment(target) for target in targets if not index.has_a_node(target)}
        yield from warn(path, groups.keys() & dnat.on, groups.keys() & homes)


def _groups_by_place(cluster: ClusterConfig) -> dict[str, set[str]]:
    """Return the groups that receive traffic on each segment or entry of `devices`, if any."""
    found = {
        name: {device.group}
        for name, device in cluster.devices.items()
        if device.group is not None
    }
    for name, group in cluster.groups.items():
        for segment in group.segments:
            found.setdefault(segment, set()).add(name)
    return found
