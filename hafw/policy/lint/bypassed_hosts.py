"""Find rules that keep out an inside host in one IP version, while the other one passes. Pure.

The policy does not say which addresses and MACs belong to one host. A rule therefore counts as
complete if it has as many MACs and addresses of the other version as it has hosts.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import product

from hafw.policy.lint.gap import Gap
from hafw.policy.lint.partial_refusals import OTHER_FAMILY, Side, is_accepted
from hafw.policy.lint.samples import EVERYTHING, RuleSampler, matches_zones, refuses
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, Entry, Range, address_text
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.macs import inside_segments
from hafw.policy.schema.model import Rule, service_families
from hafw.policy.schema.places import lines_with

PROBED_MAX = 16
"""The most hosts of one rule that an apply asks whether they have IPv6."""
NAMED_MAX = 3
"""The most addresses and ranges that a message names."""


def bypassed_hosts(sampler: RuleSampler) -> Iterator[Gap]:
    """Yield a gap for each rule that a host gets past by using the other IP version."""
    site = sampler.site
    segments = [
        segment
        for segment in inside_segments(site.policy, site.cluster)
        if site.has(segment)
        and _has_family(sampler, segment, 4)
        and _has_family(sampler, segment, 6)
    ]
    for number, rule in enabled(site.policy.rules if segments else ()):
        entries = _kept_out(rule)
        if not entries or len(service_families(site.policy, rule)) < 2:
            continue
        for segment, family in product(segments, (4, 6)):
            hosts = _hosts(sampler, entries, segment, family)
            other = OTHER_FAMILY[family]
            if not hosts or _is_complete(sampler, rule, segment, _size(hosts), other):
                continue
            if (accept := _accepting_rule(sampler, number, segment, other)) is not None:
                gap = _gap(rule, number, accept, hosts, family)
                yield gap._replace(ipv4_hosts=_static_hosts(sampler, segment, hosts, family))
                break
    yield from _bypassed_block_list(sampler, segments)


def _bypassed_block_list(sampler: RuleSampler, segments: Sequence[str]) -> Iterator[Gap]:
    """Yield a gap if policy.yaml has an inside host in `blocked` in only one IP version."""
    policy = sampler.site.policy
    names = [name for name in BLOCK_LIST_NAMES if name in policy.addresses]
    for segment, family in product(segments if names else (), (4, 6)):
        hosts = _hosts(sampler, names, segment, family)
        other = OTHER_FAMILY[family]
        needed = _size(hosts) if family == 4 else min(len(hosts), 1)
        if needed > len(policy.macs_in(names)) + _count(sampler, names, segment, other):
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
    sampler: RuleSampler, segment: str, hosts: Sequence[Range], family: int
) -> tuple[bytes, ...]:
    """Return a few IPv4 hosts, unless the gateways may hand out IPv6 addresses to them."""
    site = sampler.site
    presets = [service.preset for service in site.cluster.services.values()]
    advertises = any(preset.radvd_file or preset.has_dhcp_leases for preset in presets)
    if family == 6 or _size(hosts) > PROBED_MAX or advertises or segment in site.delegated:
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


def _has_family(sampler: RuleSampler, place: str, family: int) -> bool:
    """Return True if the hosts at a place have addresses of an IP version."""
    site = sampler.site
    if place in site.cluster.providers:
        return bool(lines_with(site.cluster, [place], family))
    if place not in sampler.networks or (family == 6 and place in site.delegated):
        return True
    return bool(sampler.networks[place].of(family))


def _hosts(
    sampler: RuleSampler, entries: Sequence[Entry], segment: str, family: int
) -> list[Range]:
    """Return the addresses of a condition that are on a segment.

    `hafw.policy.lint.partial_refusals` reports a whole network, if cluster.yaml has the other one.
    """
    if sampler.ranges(entries, family) == EVERYTHING.of(family):
        return []  # That selects an IP version on purpose.
    networks = sampler.networks[segment]
    found = _on_segment(sampler, entries, segment, family)
    if networks.of(OTHER_FAMILY[family]):
        return [part for part in found if part not in networks.of(family)]
    return found


def _on_segment(
    sampler: RuleSampler, entries: Sequence[Entry], segment: str, family: int
) -> list[Range]:
    """Return the parts of a condition's ranges that are in a segment's networks."""
    ranges = sampler.ranges(entries, family)
    sampler.spend(len(ranges) // 100)
    pairs = product(ranges, sampler.networks[segment].of(family))
    parts = ((max(first, start), min(last, end)) for (first, last), (start, end) in pairs)
    return [(first, last) for first, last in parts if first <= last]


def _size(ranges: Sequence[Range]) -> int:
    """Return the number of addresses in some ranges."""
    return sum(last - first + 1 for first, last in ranges)


def _is_complete(sampler: RuleSampler, rule: Rule, segment: str, hosts: int, family: int) -> bool:
    """Return True if a rule's hosts seem to be kept out in `family` too.

    An IPv4 address may be that of a host with many IPv6 addresses. A policy may also have a rule
    for each IP version.
    """
    policy = sampler.site.policy
    needed = hosts if family == 6 else 1
    needed -= len(policy.macs_in(_kept_out(rule)))
    needed -= _count(sampler, _kept_out(rule), segment, family)
    for other in policy.enabled_rules if needed > 0 else ():
        sampler.spend()
        if (
            other is not rule
            and refuses(other)
            and (other.from_, other.to) == (rule.from_, rule.to)
        ):
            needed -= _count(sampler, other.source or (), segment, family)
    return needed <= 0


def _count(sampler: RuleSampler, entries: Sequence[Entry], segment: str, family: int) -> int:
    """Return how many addresses of one IP version a condition has on a segment."""
    if not entries:
        return 0
    count = _size(_on_segment(sampler, entries, segment, family))
    for name in (entry for entry in entries if isinstance(entry, str) and family == 6):
        delegated = sampler.site.policy.listed(name).delegated
        count += bool(delegated and delegated.segment == segment)
    return count


def _accepting_rule(sampler: RuleSampler, number: int, segment: str, family: int) -> int | None:
    """Return the number of a rule that accepts what rule `number` is about, from another host."""
    site = sampler.site
    rule = site.policy.rules[number]
    any_source = rule.model_copy(update={"source": None}) if refuses(rule) else rule
    own = sampler.networks[segment].of(family)
    for place in (*site.zone_places("any"), "self"):
        sampler.spend()
        zones = sampler.zone_of(segment), sampler.zone_of(place)
        if place == segment or not (
            matches_zones(rule, *zones) and _has_family(sampler, place, family)
        ):
            continue
        hosts: dict[Side, Sequence[Range]] = {
            "source": own or sampler.hosts(segment, family),
            "destination": sampler.hosts(place, family),
        }
        for later, accept in sampler.rules_between(*zones):
            sampler.spend()
            is_candidate = later > number if refuses(rule) else later == number
            if (
                is_candidate
                and not refuses(accept)
                and is_accepted(sampler, any_source, later, zones, family, hosts)
            ):
                return later
    return None
