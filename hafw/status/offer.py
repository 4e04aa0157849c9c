"""Tell from cluster.yaml and what a gateway has seen what hosts get from that gateway. Pure."""

from __future__ import annotations

from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address

from hafw.base.conditions import Condition, hafwd, neighbours, providers
from hafw.base.conditions.model import Need, Severity
from hafw.base.needs import NeedEvidence
from hafw.config.model import ClusterConfig
from hafw.config.providers import routed_interface
from hafw.status.condition_rows import condition_of_alarm
from hafw.status.facts import NodeFacts
from hafw.status.model import NeedRow, StatusTables
from hafw.status.online import Line, Offer, judge_gateway


def own_needs(
    config: ClusterConfig, facts: NodeFacts, tables: StatusTables, unfit: list[Condition]
) -> list[NeedRow]:
    """Return what hosts get from this node, or would get if it were ACTIVE."""
    node = facts.node
    if config.nodes[node].role != "gateway":
        return []
    notes = [condition for condition in facts.conditions if condition.severity is Severity.NOTE]
    held = tables["nodes"][0]["active_for"] or list(config.groups)
    offer = _offer(config, facts, notes)
    offer = offer._replace(evidence=_evidence(config, facts, held, offer))
    idle_segments = set(config.optional_segments) - {line.segment for line in offer.lines}
    conditions = [
        condition
        for condition in (*unfit, *map(condition_of_alarm, tables["alarms"]), *notes)
        if _counts_for(held, condition) and condition.fields.get("segment") not in idle_segments
    ]
    needs = judge_gateway(node, offer, conditions)
    lost = {(row["need"], row["family"]) for row in needs if row["state"] == "outage"}
    if config.providers and (Need.INTERNET, 4) in lost and not _has_only_ipv6(conditions):
        for row in needs:
            if (row["need"], row["state"]) == (Need.INTERNET, "online"):
                row["state"] = "unknown"
    return needs


def _evidence(
    config: ClusterConfig, facts: NodeFacts, held: Collection[str], offer: Offer
) -> list[NeedEvidence]:
    """Return what a gateway has seen of the needs of these groups' hosts."""
    found = [
        seen
        for seen in facts.evidence
        if seen.need is not Need.ROUTER and not (seen.groups and set(seen.groups).isdisjoint(held))
    ]
    if facts.assembled_by != "hafwd":
        unwatched = neighbours.NOT_SEEN(what=f"hafwd on {facts.node}")
        if offer.name_services:
            found.append(NeedEvidence(Need.NAMES, unwatched))
        if offer.checks_upstream:
            found.append(NeedEvidence(Need.INTERNET, unwatched))
    required: set[str] = set()
    for name in held:
        group = config.groups[name]
        required.update(set(group.segments) - set(group.optional_segments))
    outside = {seen.segment for seen in found} | {line.segment for line in offer.lines}
    for segment in sorted(required - outside or required):
        found += _segment_evidence(segment, facts)
    return found


def _segment_evidence(segment: str, facts: NodeFacts) -> list[NeedEvidence]:
    """Return what a segment's hosts show of it, or without known hosts the other gateways."""
    of_hosts = [
        seen for seen in facts.evidence if (seen.need, seen.segment) == (Need.ROUTER, segment)
    ]
    peers = facts.leased.peers if facts.leased else []
    links = [link for peer in peers if peer.alive for link in peer.links if link.name == segment]
    if of_hosts or not links:
        return of_hosts
    is_heard = any(link.alive for link in links)
    doubt = None if is_heard else neighbours.NOT_SEEN(what=f"segment {segment}")
    return [NeedEvidence(Need.ROUTER, doubt, segment=segment)]


def _has_only_ipv6(conditions: list[Condition]) -> bool:
    """Return True if a line's IPv6 router answers, and its IPv4 fails before the router.

    A fault behind the provider's router may hit both families, and shows only in one with traffic.
    """
    silent = set()
    with_ipv6 = set()
    for condition in conditions:
        if condition.kind is providers.PROVIDER_SILENT:
            silent.add(condition.fields["provider"])
        elif condition.kind is providers.PROVIDER_LINE and condition.fields["ipv6"]:
            with_ipv6.add(condition.fields["provider"])
    return bool(silent & with_ipv6)


def _counts_for(groups: Collection[str], condition: Condition) -> bool:
    """Return False if a condition is only about other groups than these."""
    named = condition.fields.get("groups") or condition.fields.get("group")
    if not named:
        return True
    return any(group in groups for group in (named if isinstance(named, list) else [named]))


def _offer(config: ClusterConfig, facts: NodeFacts, notes: list[Condition]) -> Offer:
    """Return what a gateway is configured to give the hosts."""
    node = facts.node
    groups = config.groups.values()
    vips = {vip.version for group in groups for vips in group.vips.values() for vip in vips}
    ports = config.nodes[node].segments.values()
    families = vips or {address.version for port in ports for address in port.addresses}
    with_ipv6 = _providers_with_ipv6(config, notes)
    if with_ipv6:
        families = families | {6}
    name_services = [
        name
        for name, service in config.services_of(node).items()
        if service.preset.probing and service.preset.probing.dns_name
    ]
    checks_upstream = any(group.upstream for group in groups)
    lines = _lines(config, node, families, with_ipv6, notes)
    if lines and not config.providers:
        others = _default_segments(config, facts) - {line.segment for line in lines}
        lines += [Line(families, segment=segment) for segment in sorted(others)]
    return Offer(families, lines, checks_upstream, name_services)


def _providers_with_ipv6(config: ClusterConfig, notes: list[Condition]) -> set[str]:
    """Return the providers from which the hosts expect IPv6.

    Setup asks every provider for a prefix, and many have none to give.
    """
    if any(entry.warning == providers.PROVIDER_NO_PREFIX.code for entry in config.acknowledged):
        return set()
    never_had_one = {
        note.fields["provider"]
        for note in notes
        if note.kind is providers.PROVIDER_LINE and not note.fields["had_prefix"]
    }
    asked = {name for name, provider in config.providers.items() if provider.delegate}
    return asked - never_had_one


def _lines(
    config: ClusterConfig,
    node: str,
    families: Collection[int],
    with_ipv6: Collection[str],
    notes: list[Condition],
) -> list[Line]:
    """Return the providers, and the uplinks of the policy in force that are no tunnels."""
    by_interface = {
        routed_interface(name, provider): Line(
            (4, 6) if name in with_ipv6 else (4,), name, provider.segment
        )
        for name, provider in config.providers.items()
    }
    segments = {port.device: name for name, port in config.nodes[node].segments.items()}
    uplinks = []
    for note in notes:
        if note.kind not in (hafwd.UPLINK_UP, hafwd.UPLINK_DOWN):
            continue
        interface = str(note.fields["interface"])
        number = int(str(note.fields["uplink"]))
        if interface in by_interface:
            by_interface[interface] = by_interface[interface]._replace(uplink=number)
        elif interface in segments:
            carried = [family for family in families if note.fields["family"] in (0, family)]
            uplinks.append(Line(carried, segment=segments[interface], uplink=number))
    return [*by_interface.values(), *uplinks]


def _default_segments(config: ClusterConfig, facts: NodeFacts) -> set[str]:
    """Return the groups' segments with a default router, which flows without an uplink use."""
    routers = []
    for route in facts.host.routes or ():
        with suppress(ValueError):  # Any other route.
            routers.append(ip_address(route.removeprefix("default via ")))
    forwarded = {segment for group in config.groups.values() for segment in group.segments}
    return {
        name
        for name, port in config.nodes[facts.node].segments.items()
        for address in port.addresses
        if name in forwarded and any(router in address.network for router in routers)
    }
