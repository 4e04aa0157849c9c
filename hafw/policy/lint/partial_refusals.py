"""Find rules that keep out less than they seem to: one IP version, or some interfaces. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from hafw.policy.lint.asking import Asked, Leak, rule_number, yaml_list
from hafw.policy.lint.bypassed_hosts import OTHER_FAMILY, bypassed_segments, segment_addresses
from hafw.policy.lint.gap import Gap, refuses
from hafw.policy.model.matches import SIDES, Side
from hafw.policy.model.space import Packets
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Rule, service_families
from hafw.policy.testing.ranges import FAMILIES, common, union
from hafw.policy.testing.traffic import of_networks


def bypassed_hosts(asked: Asked) -> Iterator[Leak]:
    """Yield a gap for each rule that an inside host gets past by using the other IP version."""
    for bypass in bypassed_segments(asked.site, asked.traffic):
        asked.space.check_time()
        rule = asked.policy.rules[bypass.number]
        any_source = rule.model_copy(update={"source": None}) if refuses(rule) else rule
        packets = asked.named.rule(any_source) & asked.named.hosts("source", bypass.segment)
        packets &= asked.space.family[OTHER_FAMILY[bypass.family]]
        if found := next(asked.passing_instead(bypass.number, packets), None):
            yield Leak(bypass.gap(asked.site, accept=found[0]), found[1])


def missed_families(asked: Asked) -> Iterator[Leak]:
    """Yield a gap for each rule that keeps out a dual-stack segment in only one IP version.

    Only whole networks count. `bypassed_hosts` is about their parts.
    """
    site = asked.site
    segments = [
        name
        for name in site.segments
        if name in asked.named.places
        and all(segment_addresses(site, name, family) for family in FAMILIES)
    ]
    for number, rule in enabled(asked.policy.rules if segments else ()):
        if rule.action == "continue":
            continue
        for family in FAMILIES:
            missed = {
                side: _missed_segments(asked, rule, side, family, segments) for side in SIDES
            }
            if any(missed.values()) and len(service_families(asked.policy, rule)) == 2:
                yield from _family_gap(asked, number, family, missed)


def _excluding_key(rule: Rule, side: Side) -> str:
    """Return the key with which a rule keeps out sources or destinations."""
    return side if refuses(rule) else f"except_{side}"


def _missed_segments(
    asked: Asked, rule: Rule, side: Side, family: int, segments: list[str]
) -> list[str]:
    """Return the segments that a rule keeps out in the other IP version, but not in `family`."""
    entries = getattr(rule, _excluding_key(rule, side)) or ()
    if all(not isinstance(net, str) and net.prefixlen == net.max_prefixlen for net in entries):
        return []
    asked.space.check_time()
    other = OTHER_FAMILY[family]
    listed = asked.traffic.addresses(entries)
    if common(listed, FAMILIES[other]) == FAMILIES[other]:
        return []  # That selects an IP version on purpose.
    found = []
    for segment in segments:
        networks = [of_networks([n]) for n in asked.site.networks(segment) if n.version == other]
        is_kept_out = any(common(listed, network) == network for network in networks)
        if is_kept_out and not common(listed, segment_addresses(asked.site, segment, family)):
            found.append(segment)
    return found


def _family_gap(
    asked: Asked, number: int, family: int, missed: dict[Side, list[str]]
) -> Iterator[Leak]:
    """Yield one gap for a rule if packets from or to its missed segments are accepted."""
    named = asked.named
    space = asked.space
    rule = asked.policy.rules[number]
    packets = space.family[family] & named.services(rule)
    packets &= named.zones("source", rule.from_) & named.zones("destination", rule.to)
    for side in SIDES:
        matched = named.addresses(side, rule)
        if refuses(rule):  # It is meant for the missed segments too.
            hosts = space.union(named.hosts(side, segment) for segment in missed[side])
            matched |= hosts & named.addresses(side, rule.model_copy(update={side: None}))
        packets &= matched
    passing = space.union(share for _, share in asked.passing_instead(number, packets))
    additions = []
    leaks: dict[str, Packets] = {}
    for side in SIDES:
        shares = {segment: passing & named.hosts(side, segment) for segment in missed[side]}
        if shares := {segment: share for segment, share in shares.items() if share.satisfiable()}:
            leaks |= shares
            networks = chain.from_iterable(map(asked.site.networks, shares))
            lacking = yaml_list(network for network in networks if network.version == family)
            additions.append(f"`{lacking}` to `{_excluding_key(rule, side)}`")
    if additions:
        text = (
            f"rules.{number} excludes only the IPv{OTHER_FAMILY[family]} addresses of "
            f"{', '.join(sorted(leaks))}, so IPv{family} still passes: "
            f"add {' and '.join(additions)}"
        )
        yield Leak(Gap((f"rules.{number}",), text), space.union(leaks.values()))


def missed_interfaces(asked: Asked) -> Iterator[Gap]:
    """Yield a gap for each accept rule that reaches undeclared interfaces past a refusal.

    `any` includes those interfaces only in a rule from `any` to `any`.
    """
    policy = asked.policy
    wide = {
        n: rule for n, rule in enabled(policy.rules) if "any" in rule.from_ and "any" in rule.to
    }
    accepts = {number for number, rule in wide.items() if rule.action == "accept"}
    earlier = enabled(policy.rules[: max(accepts, default=0)])
    refusals = [(number, rule) for number, rule in earlier if refuses(rule) and number not in wide]
    if not refusals:
        return
    accepted = asked.before_nat.first_matches(wide.items())
    for number, rule in refusals:
        for direction, hosts in _undeclared_ways(asked, rule):
            for origin, _ in accepted.among(hosts & asked.before_nat.conditions(rule)):
                if (later := rule_number(origin) or 0) > number and later in accepts:
                    accepts.remove(later)
                    yield Gap(
                        (f"rules.{number}",),
                        f"rules.{number} does not refuse traffic {direction} interfaces that "
                        f"cluster.yaml does not declare, and {origin} accepts it: write "
                        f"`from: {yaml_list(policy.zones)}` in {origin}, and declare under "
                        "`devices` the interfaces that need to pass traffic",
                    )


def _undeclared_ways(asked: Asked, rule: Rule) -> Iterator[tuple[str, Packets]]:
    """Yield the packets to and from undeclared interfaces that a rule's `any` leaves out."""
    traffic = asked.traffic
    for direction, is_open, zones, (near, far) in (
        ("to", "any" in rule.to or rule.except_to, rule.from_, SIDES),
        ("from", "any" in rule.from_ or rule.except_from, rule.to, SIDES[::-1]),
    ):
        places = traffic.places(set(zones) - {"any", "self"})
        if is_open and places:
            hosts = union([traffic.remote, *(traffic.hosts.get(place, ()) for place in places)])
            packets = asked.space.addresses(near, hosts)
            yield direction, packets & asked.space.addresses(far, traffic.remote)
