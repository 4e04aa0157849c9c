"""Warn of rules that let hosts on the Internet reach a BACKUP's internal services. Pure.

The ACTIVE gateway forwards to a BACKUP's LAN address as to any other host. The BACKUP recognizes
the sources of its other segments (chain input_routed), but takes all other sources for LAN hosts.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice, product

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView, Ip
from hafw.policy.lint.shadowed import Services, covers_services, service_resolver
from hafw.policy.schema.addresses import list_of
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy, Rule

PAIRS_MAX = 20_000
"""Maximum number of pairs of rules that are compared. Later findings are omitted."""
SELF_RULES_MAX = 100
"""Maximum number of rules to `self` that are examined."""


def exposed_backup_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield one warning for each rule that forwards outside hosts to a gateway's inside ports."""
    site = GatewayView(policy, cluster, next(iter(cluster.groups.values())).order[0])
    if not (site.other_gateways(4) or site.other_gateways(6)):
        return
    outside = _outside_places(site)
    zones = {zone for zone in ("any", *policy.zones) if outside & _places(site, [zone])}
    services = service_resolver(policy)
    rules = list(enabled(policy.rules))
    inbound = [(number, rule) for number, rule in rules if zones.intersection(rule.from_)]
    local = [(number, rule) for number, rule in rules if "self" in rule.to and not rule.source]
    del local[SELF_RULES_MAX:]
    public = [
        (number, rule)
        for number, rule in local
        if zones.intersection(rule.from_) and not (rule.destination or rule.is_narrowed)
    ]
    private = [(number, rule) for number, rule in local if zones.isdisjoint(rule.from_)]
    reported = set()
    for (number, rule), (own_number, own) in islice(product(inbound, private), PAIRS_MAX):
        if number in reported or rule.action != "accept" or own.action != "accept":
            continue
        ports = _common_ports(services(rule), services(own))
        if ports == {} or "self" in rule.to:
            continue
        addresses = _exposed_addresses(site, rule, own)
        if addresses and not any(
            (place < number or other.action == "accept")
            and covers_services(services(other), ports)
            for place, other in public
        ):
            reported.add(number)
            yield (
                f"rules.{number} also lets outside hosts reach the services on a BACKUP that "
                f"rules.{own_number} opens only to {', '.join(own.from_)}: add "
                f"{', '.join(map(str, addresses))} to except_destination of rules.{number}"
            )


def _places(site: GatewayView, zones: list[str]) -> set[str]:
    """Return the segments and devices of these zones."""
    return {place for zone in zones if zone != "self" for place in site.zone_places(zone)}


def _outside_places(site: GatewayView) -> set[str]:
    """Guess the places that lead to the Internet: uplinks, the far side of source NAT, and wan."""
    policy = site.policy
    found = set[str]()
    inside = set[str]()
    for _, entry in policy.nat.sources:
        found |= _places(site, [zone for zone in entry.to if zone != "any"])
        inside |= _places(site, [zone for zone in entry.from_ if zone != "any"])
    uplinks = {uplink.segment for uplink in policy.uplinks.values()}
    return (found - inside) | uplinks | {"wan", *policy.zones.get("wan", ())}


def _common_ports(first: Services, second: Services) -> Services:
    """Return the ports that two rules both match. Traffic without ports, like ping, is ignored."""
    if first is None:
        first = second
    if first is None:
        return None
    common: dict[str, list[tuple[int, int]]] = {}
    for protocol, ranges in first.items():
        others = [(0, 65535)] if second is None else second.get(protocol, [])
        for (low, high), (start, end) in product(ranges, others):
            if low <= end and start <= high:
                common.setdefault(protocol, []).append((max(low, start), min(high, end)))
    return common


def _exposed_addresses(site: GatewayView, rule: Rule, own: Rule) -> list[Ip]:
    """Return the gateways' addresses to which `rule` forwards, and on which `own` then accepts."""
    segments = _places(site, rule.to) & _places(site, own.from_)
    # On a shared interface, the source address decides the zone.
    segments.difference_update(*site.shared_interfaces.values())
    addresses = [
        address.ip
        for node in site.cluster.nodes.values()
        if node.role == "gateway"
        for segment in sorted(segments & node.segments.keys())
        for address in node.segments[segment].addresses
        if not address.is_link_local
        if _has_destination(site, rule, address.ip) and _has_destination(site, own, address.ip)
    ]
    if addresses and rule.source and not any(isinstance(entry, str) for entry in rule.source):
        known = list_of(network for segment in site.segments for network in site.networks(segment))
        distant = site.lists.resolved(rule.source).without(known)
        return [address for address in addresses if distant.of(address.version)]
    return addresses


def _has_destination(site: GatewayView, rule: Rule, address: Ip) -> bool:
    """Return True if a rule matches a destination address."""
    if rule.except_destination and address in site.lists.resolved(rule.except_destination):
        return False
    return not rule.destination or address in site.lists.resolved(rule.destination)
