"""Which rule drops what a dnat lets in: rules are tried first. Pure.

A dnat accepts what it translated, after all rules. So a last line such as "drop the rest from
the WAN" silently closes every published port. Legal, for a rule may be meant to stand before; but
where one refuses all that a dnat leads to, `hafwctl check` says so.

A rule that refuses some sources first does not count: that is what the order is for.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from ipaddress import IPv4Network, IPv6Network

from hafw.config.model import ClusterConfig
from hafw.policy.file.fields import TargetAddress
from hafw.policy.file.model import Dnat, Policy, Redirect, Rule
from hafw.policy.tables.matches import TRANSPORTS
from hafw.policy.tables.site import Ip, Site

STEPS_MAX = 1_000_000
"""Rules looked at in all, half a second's work. What is beyond is not told."""


def refused_translations(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """One line for each dnat and the rule that refuses it; `log_refused` is what most of those
    rules are for."""
    if not policy.nat.destinations:
        return []
    # What comes after the last rule that refuses everybody changes nothing.
    backwards = range(len(policy.rules) - 1, -1, -1)
    last = next((place for place in backwards if _refuses(policy.rules[place])), -1)
    gateways = [name for name, node in cluster.nodes.items() if node.role == "gateway"]
    steps = iter(range(STEPS_MAX))
    found: dict[str, None] = {}
    rules: dict[str, _RulesFrom] = {}
    for site in (Site(policy, cluster, name) for name in gateways):
        for path, dnat in policy.nat.destinations:
            for segment in filter(site.has, dnat.on):
                if segment not in rules:
                    rules[segment] = _RulesFrom(site, segment, last)
                for target in dnat.to:
                    place = _first(site, rules[segment], dnat, target, steps)
                    if place is not None and policy.rules[place].action != "accept":
                        found[_words(place, policy.rules[place], path, target)] = None
    return list(found)


def _refuses(rule: Rule) -> bool:
    return rule.action != "accept" and rule.source is None and not rule.is_narrowed


def _first(
    site: Site,
    rules: _RulesFrom,
    dnat: Dnat | Redirect,
    target: TargetAddress,
    steps: Iterator[int],
) -> int | None:
    """The rule that decides about all that goes to a target."""
    for place, _ in zip(rules.before(target.address), steps, strict=False):
        if _decides(site, site.policy.rules[place], dnat, target):
            return place
    return None


def _words(place: int, rule: Rule, path: str, target: TargetAddress) -> str:
    does = {"drop": "drops", "reject": "rejects"}[rule.action]
    return (
        f"rules.{place} {does} what {path} translates to {target}: accept it in a rule "
        "before, or take this one out, which opens all published ports "
        "(what no rule accepts is dropped, and `log_refused: true` "
        "logs it)"
    )


class _RulesFrom:
    """The rules that every packet of one segment may meet, by destination."""

    def __init__(self, site: Site, segment: str, last: int) -> None:
        self._open: list[int] = []
        self._to: dict[IPv4Network | IPv6Network, list[int]] = {}
        zones = {"any", *(z for z, segments in site.policy.zones.items() if segment in segments)}
        for place, rule in enumerate(site.policy.rules[: last + 1]):
            # Who accepts some sources means to refuse the others, and needs the rule that does.
            if (rule.source is not None and rule.action != "accept") or zones.isdisjoint(
                rule.from_
            ):
                continue
            if rule.destination is None or site.lists.is_set(rule.destination):
                self._open.append(place)
                continue
            for network in rule.destination:
                assert not isinstance(network, str), "a name is a set"
                self._to.setdefault(network, []).append(place)
        self._lengths = sorted({(network.version, network.prefixlen) for network in self._to})

    def before(self, address: Ip) -> Iterator[int]:
        """Places of the rules that an address may meet, in order."""
        kind = IPv4Network if address.version == 4 else IPv6Network
        networks = [
            kind((int(address), length), strict=False)
            for version, length in self._lengths
            if version == address.version
        ]
        return merge(self._open, *(self._to.get(network, ()) for network in networks))


def _decides(site: Site, rule: Rule, dnat: Dnat | Redirect, target: TargetAddress) -> bool:
    """Whether a rule matches all that goes to a target, wherever it comes from. One that
    accepts counts with any further condition: it is there to say what of it passes."""
    if rule.action != "accept" and rule.is_narrowed:
        return False
    if target.address in site.all_vips(target.address.version):
        zones = {"self"}
    else:
        segment = site.segment_of(target.address)
        named = site.policy.zones.items()
        zones = {"any", *(zone for zone, segments in named if segment in segments)}
    if zones.isdisjoint(rule.to):
        return False
    there = rule.destination
    if there and site.lists.is_set(there) and target.address not in site.lists.resolved(there):
        return False
    if rule.services is None or (dnat.ports is None and rule.action == "accept"):
        return True
    ports = dnat.ports if target.port is None else [(target.port, target.port)]
    services = [site.service(name) for name in rule.services]
    whole = {protocol for service in services for protocol in service.protocols}
    return all(
        protocol in TRANSPORTS
        and any(
            low <= first and last <= high
            for service in services
            for low, high in getattr(service, protocol)
        )
        for protocol in dnat.protocol
        if protocol not in whole
        for first, last in ports or [(1, 65535)]
    )
