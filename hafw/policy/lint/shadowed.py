"""Warn of rules that are shadowed: an earlier rule matches all of their traffic. Pure.

The first match decides. A block list after "accept all" therefore blocks nobody, and a second port
forward for the same port has no effect. A rule is reported only if its action differs from the
earlier one's. This quick comparison also serves what the model lacks: a gateway's own packets,
the order of NAT entries and marks, and a policy beyond its budget.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product

from hafw.config.model import ClusterConfig
from hafw.policy.lint.gap import Gap
from hafw.policy.schema.addresses import list_of
from hafw.policy.schema.conditions import Conditions, enabled
from hafw.policy.schema.model import Dnat, Policy, Redirect, Snat
from hafw.policy.testing.ranges import EVERYTHING, Ranges, common
from hafw.policy.testing.traffic import SiteTraffic

STEPS_MAX = 300_000
"""Maximum number of pairs compared, about half a second's work. Later findings are omitted."""

Part = frozenset[object] | None
"""The values that one key of a rule matches, or None for all values."""
_Services = Callable[[Conditions], Ranges]


@dataclass(frozen=True, slots=True)
class _RuleSummary:
    """The match conditions and action of a filter, NAT or mark rule, in a form that can be
    compared.

    Only rules indexed under one of `index_keys` can shadow this one. The first key is its own.
    """

    path: str
    parts: tuple[Part, ...]
    index_keys: tuple[Hashable, ...]
    action: Hashable
    has_more: bool
    """True if the rule has conditions that are not in `parts`."""
    ports: str = ""
    """The protocol and ports of a DNAT rule, as text for the warning."""
    services: Ranges = EVERYTHING
    passes: bool = False
    """True for a filter rule that accepts."""
    restricts: bool = False
    """True for a filter rule that refuses all or some of its traffic."""

    def covers(self, other: _RuleSummary) -> bool:
        """Return True if this rule's conditions match everything that the other rule's match."""
        return (
            all(
                outer is None or (inner is not None and inner <= outer)
                for outer, inner in zip(self.parts, other.parts, strict=True)
            )
            and common(self.services, other.services) == other.services
        )


def _service_resolver(traffic: SiteTraffic) -> _Services:
    """Return a function that gives the services of an entry, and caches its results."""
    known: dict[Hashable, Ranges] = {}

    def services(item: Conditions) -> Ranges:
        """Return the services of one entry."""
        key = tuple(item.all_services or ()), tuple(getattr(item, "except_services", None) or ())
        if key not in known:
            known[key] = traffic.every_service(item)
        return known[key]

    return services


def shadowed_rules(policy: Policy, traffic: SiteTraffic) -> Iterator[str | Gap]:
    """Yield a warning for each filter, NAT or mark rule that an earlier one shadows.

    A refusal behind an accept rule is a gap.
    """
    cluster = traffic.cluster
    services = _service_resolver(traffic)
    for summaries in (
        _rules(policy, services),
        _snat_rules(policy, cluster, services),
        _marks(policy, services),
    ):
        for late, first in _shadowed(summaries):
            text = (
                f"{late.path} does nothing: {first.path} comes first and matches all of its "
                "traffic"
            )
            if late.restricts and first.passes:
                yield Gap((late.path,), f"{text}; move {late.path} before it")
            else:
                yield text
    for late, first in _shadowed(_dnat_rules(policy, cluster)):
        yield f"{late.path} does nothing for {late.ports}: {first.path} comes first"


def _shadowed(summaries: Iterable[_RuleSummary]) -> Iterator[tuple[_RuleSummary, _RuleSummary]]:
    """Yield each shadowed rule together with the earlier rule that acts differently instead."""
    before: dict[Hashable, list[_RuleSummary]] = {}
    steps = iter(range(STEPS_MAX))
    for item in summaries:
        earlier = (rule for key in item.index_keys for rule in before.get(key, ()))
        taken = (rule for rule, _ in zip(earlier, steps, strict=False) if rule.covers(item))
        if first := next(taken, None):
            if first.action != item.action:
                yield item, first
        elif not item.has_more:
            before.setdefault(item.index_keys[0], []).append(item)


def _part(entries: Iterable[object] | None) -> Part:
    """Return the values of a rule's key as a set, or None if the key is not given."""
    return None if entries is None else frozenset(entries)


def _zones(policy: Policy, names: Sequence[str]) -> Part:
    """Return zone names as a set, adding all of the policy's zones if `any` is among them."""
    return frozenset([*names, *(policy.zones if "any" in names else ())])


def _index_keys(
    source: Iterable[object] | None, destination: Iterable[object] | None
) -> tuple[Hashable, ...]:
    """Return the index keys of the rules that could shadow these addresses: the same ones, or
    none.
    """
    return tuple(
        product(dict.fromkeys((_part(source), None)), dict.fromkeys((_part(destination), None)))
    )


def _rules(policy: Policy, services: _Services) -> Iterator[_RuleSummary]:
    """Yield a comparable summary of each filter rule."""
    for number, rule in enabled(policy.rules):
        accepts = rule.action == "accept"
        handling = rule.owner, rule.handoff, rule.ask, rule.inspect
        yield _RuleSummary(
            f"rules.{number}",
            (_zones(policy, rule.from_), _zones(policy, rule.to)),
            _index_keys(rule.source, rule.destination),
            (accepts, rule.sync, str(rule.limit_per_source), *handling),
            has_more=rule.is_narrowed,
            services=services(rule),
            passes=accepts,
            restricts=rule.action in ("drop", "reject") or bool(rule.limit_per_source),
        )


def _snat_rules(
    policy: Policy, cluster: ClusterConfig, services: _Services
) -> Iterator[_RuleSummary]:
    """Yield a comparable summary of each masquerade and SNAT rule."""
    vips = {
        vip for group in cluster.groups.values() for vips in group.vips.values() for vip in vips
    }
    assigned = list_of(network for group in cluster.groups.values() for network in group.networks)
    for path, rule in policy.nat.sources:
        new = rule.address if isinstance(rule, Snat) else []
        # A group's address translates only that group's flows. Other flows reach the later rules.
        one_group = len(cluster.groups) > 1 and not vips.isdisjoint(pool.first for pool in new)
        one_group |= len(cluster.groups) > 1 and any(pool.first in assigned for pool in new)
        yield _RuleSummary(
            path,
            (
                _zones(policy, rule.from_),
                _zones(policy, rule.to),
                frozenset({address.version for address in new} or {4, 6}),
            ),
            _index_keys(rule.source, rule.destination),
            (*new, rule.ports),
            has_more=one_group or _has_more(rule),
            services=services(rule),
        )


def _marks(policy: Policy, services: _Services) -> Iterator[_RuleSummary]:
    """Yield a comparable summary of each entry of `marks`."""
    for number, item in enabled(policy.marks):
        yield _RuleSummary(
            f"marks.{number}",
            (_zones(policy, item.from_),),
            _index_keys(item.source, item.destination),
            (item.mark, str(item.uplink)),
            has_more=_has_more(item),
            services=services(item),
        )


def _has_more(rule: object) -> bool:
    """Return True if a rule has address exceptions or source ports."""
    keys = ("except_source", "except_destination", "source_ports")
    return any(getattr(rule, key, None) for key in keys)


def _dnat_rules(policy: Policy, cluster: ClusterConfig) -> Iterator[_RuleSummary]:
    """Yield a comparable summary of each DNAT and redirect rule, per protocol and port range."""
    for path, rule in policy.nat.destinations:
        spans = ((name, span) for name, ports in rule.traffic for span in ports or [(0, 0)])
        for protocol, (first, last) in spans:
            ports = str(first) if first == last else f"{first}-{last}"
            yield _RuleSummary(
                path,
                (frozenset(rule.on), _matched_destinations(rule, cluster), _part(rule.source)),
                tuple(
                    (type(rule), *k) for k in ((protocol, ports), (protocol, "0"), ("any", "0"))
                ),
                tuple(rule.to),
                has_more=_has_more(rule),
                ports=f"{protocol} port {ports}" if first else f"protocol {protocol}",
            )


def _matched_destinations(rule: Dnat | Redirect, cluster: ClusterConfig) -> Part:
    """Return the destinations that a DNAT rule matches, or the IP versions of a redirect."""
    families = {target.address.version for target in rule.to}
    if isinstance(rule, Redirect):
        return frozenset(families)
    if rule.destination:
        return frozenset(product(families, rule.destination))
    vips = [
        v
        for g in cluster.groups.values()
        for segment in rule.on
        for v in g.routable_vips.get(segment, [])
    ]
    return frozenset(vip for vip in rule.vip or vips if vip.version in families)
