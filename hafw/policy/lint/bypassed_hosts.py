"""Find rules that keep out an inside host in only one IP version. Pure.

The policy does not say which addresses and MACs belong to one host. A rule therefore counts as
complete if it has as many MACs and addresses of the other version as it has hosts. Whether the
other version passes is a question to the model (`hafw.policy.lint.partial_refusals`).
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Sequence
from functools import cache
from itertools import product
from typing import NamedTuple

from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.lint.gap import Gap, refuses
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, Entry, Range, address_text
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.macs import inside_segments
from hafw.policy.schema.model import Rule, service_families
from hafw.policy.testing.ranges import FAMILIES, Ranges, common
from hafw.policy.testing.traffic import SiteTraffic, of_networks

OTHER_FAMILY = {4: 6, 6: 4}
PROBED_MAX = 16
"""The most hosts of one rule that an apply asks whether they have IPv6."""
NAMED_MAX = 3
"""The most addresses and ranges that a message names."""

_Zones = tuple[tuple[str, ...], tuple[str, ...]]


class Bypass(NamedTuple):
    """A rule that keeps out some hosts of a segment in only one IP version, `family`."""

    number: int
    segment: str
    family: int
    hosts: Sequence[Range]

    def gap(self, site: GatewayView, accept: int) -> Gap:
        """Return the gap, if the rule `accept` lets these hosts pass in the other version."""
        gap = _gap(site.policy.rules[self.number], self.number, accept, self.hosts, self.family)
        return gap._replace(ipv4_hosts=_static_hosts(site, self.segment, self.hosts, self.family))


def bypassed_segments(site: GatewayView, traffic: SiteTraffic) -> Iterator[Bypass]:
    """Yield each rule, segment and IP version in which only that version is kept out."""
    segments = _dual_stack_segments(site)
    refusals = defaultdict(list)
    for rule in filter(refuses, site.policy.enabled_rules):
        refusals[_zones(rule)].append(rule)

    @cache
    def refused(zones: _Zones, segment: str, family: int) -> int:
        """Return how many addresses of a segment the refusals between these zones name."""
        sources = (rule.source or () for rule in refusals[zones])
        return sum(_count(site, traffic, entries, segment, family) for entries in sources)

    for number, rule in enabled(site.policy.rules if segments else ()):
        entries = _kept_out(rule)
        if not entries or len(service_families(site.policy, rule)) < 2:
            continue
        listed = traffic.addresses(entries)
        for segment, family in product(segments, FAMILIES):
            hosts = _hosts(site, listed, segment, family)
            if not hosts:
                continue
            # An IPv4 address may be that of a host with many IPv6 addresses. A policy may also
            # have a rule for each IP version.
            other = OTHER_FAMILY[family]
            needed = size(hosts) if family == 4 else 1
            needed -= len(site.policy.macs_in(entries))
            needed -= refused(_zones(rule), segment, other)
            if not refuses(rule):
                needed -= _count(site, traffic, entries, segment, other)
            if needed > 0:
                yield Bypass(number, segment, family, hosts)


def _zones(rule: Rule) -> _Zones:
    """Return a rule's `from` and `to`."""
    return tuple(rule.from_), tuple(rule.to)


def bypassed_block_list(site: GatewayView, traffic: SiteTraffic) -> Iterator[Gap]:
    """Yield a gap if policy.yaml has an inside host in `blocked` in only one IP version."""
    policy = site.policy
    names = [name for name in BLOCK_LIST_NAMES if name in policy.addresses]
    listed = traffic.addresses(names)
    for segment, family in product(_dual_stack_segments(site) if names else (), FAMILIES):
        hosts = _hosts(site, listed, segment, family)
        other = OTHER_FAMILY[family]
        needed = size(hosts) if family == 4 else min(len(hosts), 1)
        if needed > len(policy.macs_in(names)) + _count(site, traffic, names, segment, other):
            host = address_text(hosts[-1][0], family)
            yield Gap(
                (f"addresses.{names[0]}.{host}",),
                f"addresses.{names[0]} blocks {host} only in IPv{family}, and the same host can "
                f"use IPv{other}: add the MAC that `ip neigh show {host}` shows to the list",
            )


def _gap(rule: Rule, number: int, accept: int, hosts: Sequence[Range], family: int) -> Gap:
    """Return the gap of a rule that keeps out `hosts` only in their own IP version."""
    key = "source" if refuses(rule) else "except_source"
    other = OTHER_FAMILY[family]
    everywhere = "0.0.0.0/0" if family == 4 else '"::/0"'
    named = [_range_text(found, family) for found in hosts[:NAMED_MAX]]
    if len(hosts) > NAMED_MAX:
        named.append("more")
    remedy = (
        f"in `{key}`, replace each such address by the MAC of its host, which `ip neigh` shows"
    )
    if refuses(rule):
        remedy += f"; to refuse only IPv{family}, add `destination: {everywhere}`"
    return Gap(
        (f"rules.{number}",),
        f"rules.{number} keeps out {' and '.join(named)} only in IPv{family}, and rules.{accept} "
        f"accepts the same hosts in IPv{other}: {remedy}",
    )


def _static_hosts(
    site: GatewayView, segment: str, hosts: Sequence[Range], family: int
) -> tuple[bytes, ...]:
    """Return a few IPv4 hosts, unless the gateways may hand out IPv6 addresses to them."""
    presets = [service.preset for service in site.cluster.services.values()]
    advertises = any(preset.radvd_file or preset.has_dhcp_leases for preset in presets)
    if family == 6 or size(hosts) > PROBED_MAX or advertises or segment in site.delegated:
        return ()
    return tuple(host.to_bytes(4) for first, last in hosts for host in range(first, last + 1))


def _range_text(addresses: Range, family: int) -> str:
    """Return an address, or a range as the policy writes it."""
    return "-".join(address_text(address, family) for address in dict.fromkeys(addresses))


def _kept_out(rule: Rule) -> Sequence[Entry]:
    """Return the sources that a rule refuses, or that it excepts from its acceptance."""
    if refuses(rule):
        return rule.source or ()
    return (rule.except_source or ()) if rule.action == "accept" else ()


def segment_addresses(site: GatewayView, segment: str, family: int) -> Ranges:
    """Return the networks of one IP version that cluster.yaml gives a segment."""
    return of_networks(network for network in site.networks(segment) if network.version == family)


def _dual_stack_segments(site: GatewayView) -> list[str]:
    """Return the inside segments whose hosts have addresses of both IP versions."""
    return [
        segment
        for segment in inside_segments(site.policy, site.cluster)
        if site.has(segment)
        and segment_addresses(site, segment, 4)
        and (segment in site.delegated or segment_addresses(site, segment, 6))
    ]


def _hosts(site: GatewayView, listed: Ranges, segment: str, family: int) -> Sequence[Range]:
    """Return the listed addresses that are on a segment.

    `hafw.policy.lint.partial_refusals` reports a whole network, if cluster.yaml has the other one.
    """
    networks = segment_addresses(site, segment, family)
    found = common(listed, networks)
    if found and common(listed, FAMILIES[family]) == FAMILIES[family]:
        return []  # That selects an IP version on purpose.
    if found and segment_addresses(site, segment, OTHER_FAMILY[family]):
        return [part for part in found if part not in networks]
    return found


def size(ranges: Sequence[Range]) -> int:
    """Return the number of addresses in some ranges."""
    return sum(last - first + 1 for first, last in ranges)


def _count(
    site: GatewayView, traffic: SiteTraffic, entries: Sequence[Entry], segment: str, family: int
) -> int:
    """Return how many addresses of one IP version a condition has on a segment."""
    if not entries:
        return 0
    count = size(common(traffic.addresses(entries), segment_addresses(site, segment, family)))
    for name in (entry for entry in entries if isinstance(entry, str) and family == 6):
        delegated = site.policy.listed(name).delegated
        count += bool(delegated and delegated.segment == segment)
    return count
