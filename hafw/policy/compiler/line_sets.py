"""The sets of table hafw_policy whose elements come from a provider at run time. Pure.

`hafw.policy.sets.line_addresses` describes them. A line's public address is treated like a VIP,
and a gateway's address in a delegated network like its other own addresses. Each rule that looks
at such a fixed set therefore looks at a second one too.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from itertools import product

from hafw.policy.compiler.expressions import Expression, TableWriter, goto, payload
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.sets.line_addresses import (
    EXTENDED_SETS,
    PREFIX_SET,
    RETIRED_SET,
    address_set,
    network_set,
    source_map,
)

_CHANGING = ["timeout"]
"""This flag exempts the elements from the comparison of the ruleset. They have no timeouts."""


def delegated_matches(site: GatewayView, field: str, segments: Iterable[str]) -> list[Expression]:
    """Return a match on an address field for each of these segments' delegated networks."""
    delegated = [segment for segment in segments if segment in site.delegated]
    return [payload("ip6", field, f"@{network_set(segment)}") for segment in delegated]


def add_delegated_dispatch(
    table: TableWriter, site: GatewayView, chain: str, field: str, targets: Mapping[str, str]
) -> None:
    """Add the rules that send a packet to the target chain of its delegated network's segment."""
    for segment, target in targets.items():
        for match in delegated_matches(site, field, [segment]):
            table.rule(chain, match, goto(target))


def add_line_sets(table: TableWriter, site: GatewayView) -> None:
    """Declare the sets, and extend the rules that use a fixed set. Call it after adding all."""
    if not site.cluster.providers:
        return
    has_ipv6 = any(provider.delegate for provider in site.cluster.providers.values())
    for name, family in product(site.cluster.providers, (4, 6) if has_ipv6 else (4,)):
        table.set(address_set(name, family), f"ipv{family}_addr", [], flags=_CHANGING)
    for name, provider in site.cluster.providers.items():
        if provider.pppoe:
            table.changing_map(source_map(name), "nf_proto", "ipv4_addr")
    table.set(EXTENDED_SETS["vips4"], "ipv4_addr", [], flags=_CHANGING)
    if has_ipv6:
        _add_ipv6_sets(table, site)
    extended = {}
    for fixed, changing in EXTENDED_SETS.items():
        if has_ipv6 or fixed.endswith("4"):
            extended[f"@{fixed}"] = f"@{changing}"
    table.rewrite(lambda _, rule: _extended_rules(rule, extended))


def _add_ipv6_sets(table: TableWriter, site: GatewayView) -> None:
    """Declare the sets that a delegated prefix needs."""
    hosts = sorted(set(site.lists.host_sets.values()))
    for name in (EXTENDED_SETS["vips6"], EXTENDED_SETS["gateways6"], *hosts):
        table.set(name, "ipv6_addr", [], flags=_CHANGING)
    for fixed in ("own6", "adjacent_gateways6"):
        table.set(EXTENDED_SETS[fixed], ["ifname", "ipv6_addr"], [], flags=_CHANGING)
    for name in (PREFIX_SET, RETIRED_SET, *map(network_set, site.delegated)):
        table.set(name, "ipv6_addr", [], flags=["interval", *_CHANGING])


def _extended_rules(
    rule: list[Expression], extended: Mapping[str, str]
) -> Iterator[list[Expression]]:
    """Yield the rules that treat the members of each second set as members of its fixed set."""
    choices = []
    for part in rule:
        right = part.get("match", {}).get("right")
        if not isinstance(right, str) or right not in extended:
            choices.append([[part]])
            continue
        second = {"match": {**part["match"], "right": extended[right]}}
        choices.append([[part, second]] if part["match"]["op"] == "!=" else [[part], [second]])
    for chosen in product(*choices):
        expressions: list[Expression] = []
        for parts in chosen:
            expressions += parts
        yield expressions
