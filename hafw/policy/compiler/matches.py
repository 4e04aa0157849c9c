"""Compile the addresses, services and source ports of a rule to nft matches. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from typing import Any

from hafw.policy.compiler.expressions import Expression, family_is, meta, one_of, payload, ports_in
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.conditions import TRANSPORTS as TRANSPORTS
from hafw.policy.schema.conditions import Conditions
from hafw.policy.schema.fields import ANY_TYPE

_ICMP_PROTOCOLS = {4: 1, 6: 58}

Matches = tuple[int | None, list[Expression]]
"""The IP version that the conditions of one nft rule imply (None for both), and the conditions."""


def rule_matches(site: GatewayView, rule: Conditions, *, macs: bool = True) -> Iterator[Matches]:
    """Yield the address and service conditions of each nft rule that a policy rule needs.

    No packet matches more than one of them. Without `macs`, those of live lists are ignored.
    """
    names = rule.all_services
    key = tuple(names or ()), tuple(rule.source_ports or ())
    if (services := site.compiled_services.get(key)) is None:
        services = list(service_matches(site, names, rule.source_ports))
        site.compiled_services[key] = services
    for family, addresses in _address_matches(site, rule, macs=macs):
        for service_family, service in services:
            if family is None or service_family is None or family == service_family:
                yield family or service_family, [*addresses, *service]


def _address_matches(site: GatewayView, rule: Conditions, *, macs: bool) -> Iterator[Matches]:
    """Yield the source and destination conditions of a rule, once per possible IP version."""
    if not (rule.source or rule.destination or rule.except_source or rule.except_destination):
        yield None, []
        return
    for family in (4, 6):
        destinations = site.lists.only("daddr", rule.destination, family)
        if destinations is None:
            continue
        destinations += site.lists.none_of("daddr", rule.except_destination, family)
        for sources in site.lists.sources(rule.source, rule.except_source, family, macs=macs):
            yield family, [*sources, *destinations] or [family_is(family)]


def service_matches(
    site: GatewayView,
    names: Sequence[str] | None,
    source_ports: list[tuple[int, int]] | None = None,
) -> Iterator[Matches]:
    """Yield alternative sets of conditions that together match the services and source ports."""
    if names is None and source_ports is None:
        yield None, []
        return
    found = [site.service(name) for name in names or ()]
    whole = {protocol for service in found for protocol in service.protocols}
    for protocol in TRANSPORTS:
        sent_from = [ports_in(protocol, "sport", source_ports)] if source_ports else []
        if protocol in whole or names is None:
            yield None, sent_from or [meta("l4proto", protocol)]
        elif ports := [p for service in found for p in getattr(service, protocol)]:
            yield None, [*sent_from, ports_in(protocol, "dport", ports)]
    for family, protocol in ((4, "icmp"), (6, "icmpv6")):
        types: list[Any] = sorted({t for service in found for t in getattr(service, protocol)})
        if _ICMP_PROTOCOLS[family] in whole:
            continue
        if ANY_TYPE in types:
            yield family, [family_is(family), meta("l4proto", _ICMP_PROTOCOLS[family])]
        elif types:
            yield family, [payload(protocol, "type", one_of(types))]
    if others := sorted(whole.difference(TRANSPORTS), key=str):
        yield None, [meta("l4proto", one_of(others))]
