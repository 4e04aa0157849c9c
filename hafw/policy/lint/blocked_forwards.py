"""Warn of filter rules that block a port forward completely. Pure.

A DNAT rule accepts its translated flows only after all filter rules. A final "drop the rest from
the WAN" therefore silently closes every forwarded port. That is valid, but `hafwctl check` warns
of it. A rule that refuses only some sources does not count.
"""

from __future__ import annotations

from collections.abc import Iterator
from heapq import merge
from ipaddress import IPv4Network, IPv6Network

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView, Ip
from hafw.policy.compiler.matches import TRANSPORTS
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.fields import TargetAddress
from hafw.policy.schema.model import Dnat, Policy, Redirect, Rule

STEPS_MAX = 1_000_000
"""Maximum number of rules examined, about half a second's work. Later findings are omitted."""


def blocked_port_forwards(policy: Policy, cluster: ClusterConfig) -> list[str]:
    """Return a warning for each port forward that a drop or reject rule blocks completely."""
    if not policy.nat.destinations:
        return []
    # Rules after the last unconditional refusal cannot change the result.
    backwards = range(len(policy.rules) - 1, -1, -1)
    last = next((place for place in backwards if _refuses(policy.rules[place])), -1)
    gateways = [name for name, node in cluster.nodes.items() if node.role == "gateway"]
    steps = iter(range(STEPS_MAX))
    found: dict[str, None] = {}
    rules: dict[str, _RulesFrom] = {}
    for site in (GatewayView(policy, cluster, name) for name in gateways):
        for path, dnat in policy.nat.destinations:
            for segment in filter(site.has, dnat.on):
                if segment not in rules:
                    rules[segment] = _RulesFrom(site, segment, last)
                for target in dnat.to:
                    place = _deciding_rule(site, rules[segment], dnat, target, steps)
                    if place is not None and policy.rules[place].action != "accept":
                        found[_warning(place, policy.rules[place], path, target)] = None
    return list(found)


def _refuses(rule: Rule) -> bool:
    """Return True if a rule does not accept and has no source or other narrowing condition."""
    return not (rule.action == "accept" or rule.source or rule.is_narrowed or rule.disabled)


def _deciding_rule(
    site: GatewayView,
    rules: _RulesFrom,
    dnat: Dnat | Redirect,
    target: TargetAddress,
    steps: Iterator[int],
) -> int | None:
    """Return the index of the first rule that decides about all traffic to a DNAT target, or
    None.
    """
    for place, _ in zip(rules.candidates(target.address), steps, strict=False):
        if _decides(site, site.policy.rules[place], dnat, target):
            return place
    return None


def _warning(place: int, rule: Rule, path: str, target: TargetAddress) -> str:
    """Return the warning text for a rule that blocks a DNAT target."""
    verb = {"drop": "drops", "reject": "rejects"}[rule.action]
    return (
        f"rules.{place} {verb} what {path} translates to {target}: accept it in an earlier rule, "
        "or remove this one, which opens all port forwards (what no rule accepts is dropped, "
        "and `log_refused: true` logs it)"
    )


class _RulesFrom:
    """An index, by destination, of the rules that any packet from one segment may match."""

    def __init__(self, site: GatewayView, segment: str, last: int) -> None:
        self._open: list[int] = []
        self._to: dict[IPv4Network | IPv6Network, list[int]] = {}
        zones = {"any", *(z for z, segments in site.policy.zones.items() if segment in segments)}
        for place, rule in enabled(site.policy.rules[: last + 1]):
            # A rule that accepts some sources shows that refusing the others is intended.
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

    def candidates(self, address: Ip) -> Iterator[int]:
        """Yield, in order, the indexes of the rules that may match a destination address."""
        kind = IPv4Network if address.version == 4 else IPv6Network
        networks = [
            kind((int(address), length), strict=False)
            for version, length in self._lengths
            if version == address.version
        ]
        return merge(self._open, *(self._to.get(network, ()) for network in networks))


def _decides(site: GatewayView, rule: Rule, dnat: Dnat | Redirect, target: TargetAddress) -> bool:
    """Return True if a rule matches all traffic to a DNAT target, whatever its source.

    An accepting rule counts even with further conditions, because it states what may pass.
    """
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
    destination = rule.destination
    if (
        destination
        and site.lists.is_set(destination)
        and target.address not in site.lists.resolved(destination)
    ):
        return False
    has_ports = any(ports for _, ports in dnat.traffic)
    if (names := rule.all_services) is None or (not has_ports and rule.action == "accept"):
        return True
    services = [site.service(name) for name in names]
    whole = {str(protocol) for service in services for protocol in service.protocols}
    return all(
        protocol in TRANSPORTS
        and any(
            low <= first and last <= high
            for service in services
            for low, high in getattr(service, protocol)
        )
        for protocol, ports in dnat.target_traffic(target)
        if protocol not in whole
        for first, last in ports or [(1, 65535)]
    )
