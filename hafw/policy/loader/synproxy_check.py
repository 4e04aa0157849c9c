"""Find the `synproxy` rules whose IPv6 connections this kernel would drop. Shell."""

from __future__ import annotations

from hafw.config.model import ClusterConfig
from hafw.kernel.nft.synproxy_probe import drops_ipv6
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.matches import rule_matches
from hafw.policy.lint.gap import Gap
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy


def synproxy_gaps(policy: Policy, cluster: ClusterConfig) -> list[Gap]:
    """Return a gap for each `synproxy` rule that would drop IPv6 connections on this kernel."""
    rules = {f"rules.{number}": rule for number, rule in enabled(policy.rules) if rule.synproxy}
    if not rules:
        return []
    site = GatewayView(policy, cluster, next(iter(cluster.groups.values())).order[0])
    if not _forwards_ipv6(site) or not drops_ipv6():
        return []
    text = (
        "synproxy drops IPv6 connections on this kernel unless the card verifies checksums: "
        "install a kernel with the fix a311a8981727, or give the rule an IPv4 `destination`"
    )
    return [
        Gap((path,), f"{path}: {text}")
        for path, rule in rules.items()
        if any(family != 4 for family, _ in rule_matches(site, rule))
    ]


def _forwards_ipv6(site: GatewayView) -> bool:
    """Return True if some group has an IPv6 VIP or network, or a prefix is delegated."""
    for group in site.cluster.groups.values():
        vips = [vip for vips in group.vips.values() for vip in vips]
        if any(address.version == 6 for address in (*vips, *group.networks)):
            return True
    return bool(site.delegated)
