"""Find rules that keep out less than they seem to: one IP version, or some interfaces. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from itertools import chain, product
from typing import Literal

from hafw.policy.compiler.gateway_view import Net
from hafw.policy.lint.gap import Gap
from hafw.policy.lint.samples import (
    EVERYTHING,
    UNDECLARED,
    Entries,
    RuleSampler,
    SamplePacket,
    matches_zones,
    overlaps,
    range_around,
    refuses,
    yaml_list,
)
from hafw.policy.schema.addresses import Range
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Rule, service_families

Side = Literal["source", "destination"]
_SIDES: tuple[Side, Side] = ("source", "destination")
OTHER_FAMILY = {4: 6, 6: 4}


def missed_families(sampler: RuleSampler) -> Iterator[Gap]:
    """Yield a gap for each rule that keeps out a dual-stack segment in only one IP version.

    Only whole networks count. `hafw.policy.lint.bypassed_hosts` is about their parts.
    """
    policy = sampler.site.policy
    segments = [name for name, found in sampler.networks.items() if found.ipv4 and found.ipv6]
    for number, rule in enabled(policy.rules if segments else ()):
        has_exception = rule.action == "accept" and (rule.except_source or rule.except_destination)
        if not (has_exception or refuses(rule)):
            continue
        for family in (4, 6):
            missed = {
                side: _missed_segments(sampler, rule, side, family, segments) for side in _SIDES
            }
            if any(missed.values()) and len(service_families(policy, rule)) == 2:
                yield from _family_gap(sampler, number, family, missed)


def _excluding_key(rule: Rule, side: Side) -> str:
    """Return the key with which a rule keeps out sources or destinations."""
    return side if refuses(rule) else f"except_{side}"


def _missed_segments(
    sampler: RuleSampler, rule: Rule, side: Side, family: int, segments: list[str]
) -> list[str]:
    """Return the segments that a rule keeps out in the other IP version, but not in `family`."""
    entries: Entries = getattr(rule, _excluding_key(rule, side))
    if not entries:
        return []
    if all(not isinstance(net, str) and net.prefixlen == net.max_prefixlen for net in entries):
        return []
    other = OTHER_FAMILY[family]
    listed = sampler.ranges(entries, other)
    if not listed or listed == EVERYTHING.of(other):  # That selects an IP version on purpose.
        return []
    sampler.spend(len(segments))
    return [
        segment
        for segment in segments
        if _covers_any(listed, sampler.site.networks(segment), other)
        and not overlaps(sampler.ranges(entries, family), sampler.networks[segment].of(family))
    ]


def _covers_any(ranges: Sequence[Range], networks: Sequence[Net], family: int) -> bool:
    """Return True if the ranges contain a whole network of their IP version."""
    for network in networks:
        found = range_around(ranges, int(network.network_address))
        if found and network.version == family and int(network.broadcast_address) <= found[1]:
            return True
    return False


def _family_gap(
    sampler: RuleSampler, number: int, family: int, missed: dict[Side, list[str]]
) -> Iterator[Gap]:
    """Yield one gap for a rule if packets from or to its missed segments are accepted."""
    site = sampler.site
    rule = site.policy.rules[number]
    sampler.spend(10 * len(site.segments))
    places = [
        place
        for place in site.zone_places("any")
        if any(family in site.forwarded_families(place, group) for group in site.groups)
    ]
    leaks: dict[str, list[str]] = {}
    for way in product(places, [*places, "self"]):
        sampler.spend()
        ends = dict(zip(_SIDES, way, strict=True))
        sides = [side for side in _SIDES if ends[side] in missed[side]]
        if sides and way[0] != way[1] and _family_passes(sampler, number, family, ends, sides):
            for side in sides:
                leaks.setdefault(_excluding_key(rule, side), []).append(ends[side])
    additions = []
    names: set[str] = set()
    for key, segments in leaks.items():
        names.update(segments)
        networks = chain.from_iterable(map(site.networks, segments))
        additions.append(
            f"`{yaml_list(net for net in networks if net.version == family)}` to `{key}`"
        )
    if additions:
        yield Gap(
            (f"rules.{number}",),
            f"rules.{number} excludes only the IPv{OTHER_FAMILY[family]} addresses of "
            f"{', '.join(sorted(names))}, so IPv{family} still passes: "
            f"add {' and '.join(additions)}",
        )


def _family_passes(
    sampler: RuleSampler, number: int, family: int, ends: dict[Side, str], sides: list[Side]
) -> bool:
    """Return True if a packet is accepted that a rule would keep out with complete lists.

    `ends` has the packet's places, and `sides` says which of them the rule's lists miss.
    """
    rule = sampler.site.policy.rules[number]
    zones = sampler.zone_of(ends["source"]), sampler.zone_of(ends["destination"])
    if not matches_zones(rule, *zones):
        return False
    hosts: dict[Side, Sequence[Range]] = {}
    for side, place in ends.items():
        hosts[side] = (
            sampler.networks[place].of(family) if side in sides else sampler.hosts(place, family)
        )
    if not refuses(rule):
        return is_accepted(sampler, rule, number, zones, family, hosts)
    completed = rule.model_copy(update=dict.fromkeys(sides))
    for later, accept in sampler.rules_between(*zones):
        sampler.spend()
        if later <= number or refuses(accept):
            continue
        if is_accepted(sampler, completed, later, zones, family, hosts):
            return True
    return False


def is_accepted(
    sampler: RuleSampler,
    rule: Rule,
    number: int,
    zones: tuple[str, str],
    family: int,
    hosts: dict[Side, Sequence[Range]],
) -> bool:
    """Return True if rule `number` decides about a packet with `rule`'s addresses and services."""
    accept = sampler.site.policy.rules[number]
    addresses = []
    for side in _SIDES:
        only = [getattr(rule, side), getattr(accept, side)]
        if UNDECLARED in zones:
            only[0] = sampler.possible(only[0])
        excepted = [getattr(each, f"except_{side}") for each in (rule, accept)]
        address = next(sampler.addresses(hosts[side], family, only, excepted), None)
        if address is None:
            return False
        addresses.append(address)
    source, destination = addresses
    other_icmp = "icmpv6 " if family == 4 else "icmp "
    for port in sampler.ports([rule, accept]):
        packet = SamplePacket(*zones, family, source, destination, port)
        if not port[0].startswith(other_icmp) and sampler.deciding_rule(packet, accept) == number:
            return True
    return False


def missed_interfaces(sampler: RuleSampler) -> Iterator[Gap]:
    """Yield a gap for each accept rule that reaches undeclared interfaces past a refusal.

    `any` includes those interfaces only in a rule from `any` to `any`.
    """
    policy = sampler.site.policy
    wide = sampler.rules_between(UNDECLARED, UNDECLARED)
    accepts = [number for number, rule in wide if rule.action == "accept"]
    for number, rule in enabled(policy.rules[: max(accepts, default=0)]):
        if not refuses(rule) or matches_zones(rule, UNDECLARED, UNDECLARED):
            continue
        for way, family in product(_undeclared_ways(sampler, rule), (4, 6)):
            sampler.spend(5 + len(accepts))
            zones = sampler.zone_of(way[0]), sampler.zone_of(way[1])
            hosts: dict[Side, Sequence[Range]] = {
                "source": sampler.hosts(way[0], family),
                "destination": sampler.hosts(way[1], family),
            }
            for later in [other for other in accepts if other > number]:
                if is_accepted(sampler, rule, later, zones, family, hosts):
                    accepts.remove(later)
                    yield Gap(
                        (f"rules.{number}",),
                        f"rules.{number} does not refuse traffic "
                        f"{'from' if way[0] == UNDECLARED else 'to'} interfaces that cluster.yaml "
                        f"does not declare, and rules.{later} accepts it: write "
                        f"`from: {yaml_list(policy.zones)}` in rules.{later}, and declare under "
                        "`devices` the interfaces that need to pass traffic",
                    )


def _undeclared_ways(sampler: RuleSampler, rule: Rule) -> Iterator[tuple[str, str]]:
    """Yield the incoming and outgoing places of the packets that a rule's `any` leaves out."""
    zones = sampler.site.policy.zones
    for zone in rule.from_ if "any" in rule.to or rule.except_to else ():
        yield from ((place, UNDECLARED) for place in zones.get(zone, ()))
    for zone in rule.to if "any" in rule.from_ or rule.except_from else ():
        yield from ((UNDECLARED, place) for place in zones.get(zone, ()))
