"""Warnings about the parts of a policy that do not follow its `uplinks`. Pure."""

from __future__ import annotations

from collections.abc import Collection, Iterator

from hafw.config.model import ClusterConfig
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy


def uplink_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield warnings about checks without their uplink, and entries that use the main table."""
    for name, check in cluster.checks.items():
        if check.uplink and check.uplink not in policy.uplinks:
            yield f"uplinks: there is no {check.uplink}, so the check {name} cannot run"
    yield from _providers_without_uplink(policy, cluster)
    if len(policy.uplinks) < 2:
        return
    only_default = "so this works only for the uplink that has the system's default route"
    for number, item in enabled(policy.notrack):
        if _uplinks_in(policy, [*item.from_, *item.to]):
            yield f"notrack.{number}: untracked packets ignore `uplinks`, {only_default}"
    for number, rule in enabled(policy.rules):
        if rule.synproxy and _uplinks_in(policy, [*rule.from_, *rule.to]):
            yield f"rules.{number}: synproxy ignores `uplinks`, {only_default}"
        if "self" in rule.from_ and 0 < _uplinks_in(policy, rule.to) < len(policy.uplinks):
            yield (
                f"rules.{number}: for the gateway's own packets, `to` is the zone of the system's "
                "route, even if they leave by another uplink: name the zones of all uplinks"
            )


def _providers_without_uplink(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each provider that is no uplink, if the site has another way out."""
    places = {uplink.segment for uplink in policy.uplinks.values()}
    routes = [route for group in cluster.groups.values() for route in group.routes]
    has_own_route = any(route.is_default for route in routes)
    if len(places | cluster.providers.keys()) < 2 and not has_own_route:
        return
    for name in cluster.providers:
        if name not in places:
            yield (
                f"uplinks: replies to what arrives from the provider {name} may leave by another "
                f"line; add `{name}: {{}}` to `uplinks`"
            )


def _uplinks_in(policy: Policy, zones: Collection[str]) -> int:
    """Return how many uplinks are in these zones."""
    return sum(
        any(zone == "any" or uplink.segment in policy.zones.get(zone, ()) for zone in zones)
        for uplink in policy.uplinks.values()
    )
