"""Rules and translations that come too late: one before them takes all that they say. Pure.

The first that matches decides. So a block list after "accept all" blocks nobody, and a second
port forward of the same port leads nowhere. `hafwctl check` and `policy apply` warn of such a part
where it would have done something else than the one before it. What only several together take is
not looked for.
"""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator, Sequence
from dataclasses import dataclass
from itertools import product

from hafw.config.model import ClusterConfig
from hafw.policy.file.model import Dnat, Policy, Redirect, Snat

STEPS_MAX = 300_000
"""Pairs compared in all, half a second's work. What is beyond is not told."""

Part = frozenset[object] | None
"""What one key says; None: everything."""


@dataclass(frozen=True, slots=True)
class _Said:
    """Only what is said under one of the keys `beside` can take all of this; the first is its
    own."""

    path: str
    parts: tuple[Part, ...]
    beside: tuple[Hashable, ...]
    does: Hashable
    has_more: bool
    """Conditions that are not in `parts`."""
    ports: str = ""
    """Of a new destination, in words."""

    def takes(self, other: _Said) -> bool:
        return all(
            mine is None or (its is not None and its <= mine)
            for mine, its in zip(self.parts, other.parts, strict=True)
        )


def late_parts(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """One line each, with its dotted path."""
    for said in (_rules(policy), _new_sources(policy, cluster), _marks(policy)):
        for late, first in _late(said):
            yield f"{late.path} does nothing: {first.path} comes first and takes all that it says"
    for late, first in _late(_new_destinations(policy, cluster)):
        yield f"{late.path} does nothing for {late.ports}: {first.path} comes first"


def _late(said: Iterable[_Said]) -> Iterator[tuple[_Said, _Said]]:
    """Those that do nothing, each with what is done instead."""
    before: dict[Hashable, list[_Said]] = {}
    steps = iter(range(STEPS_MAX))
    for item in said:
        earlier = (one for key in item.beside for one in before.get(key, ()))
        taken = (one for one, _ in zip(earlier, steps, strict=False) if one.takes(item))
        if first := next(taken, None):
            if first.does != item.does:
                yield item, first
        elif not item.has_more:
            before.setdefault(item.beside[0], []).append(item)


def _part(entries: Iterable[object] | None) -> Part:
    return None if entries is None else frozenset(entries)


def _zones(policy: Policy, names: Sequence[str]) -> Part:
    return frozenset([*names, *(policy.zones if "any" in names else ())])


def _addresses(
    source: Iterable[object] | None, destination: Iterable[object] | None
) -> tuple[Hashable, ...]:
    """Whoever asks for the same addresses or for none may come first."""
    return tuple(
        product(dict.fromkeys((_part(source), None)), dict.fromkeys((_part(destination), None)))
    )


def _rules(policy: Policy) -> Iterator[_Said]:
    for number, rule in enumerate(policy.rules):
        accepts = rule.action == "accept"
        yield _Said(
            f"rules.{number}",
            (_zones(policy, rule.from_), _zones(policy, rule.to), _part(rule.services)),
            _addresses(rule.source, rule.destination),
            (accepts, rule.sync, str(rule.limit_per_source), rule.owner, rule.handoff, rule.ask),
            has_more=rule.is_narrowed,
        )


def _new_sources(policy: Policy, cluster: ClusterConfig) -> Iterator[_Said]:
    vips = {
        vip for group in cluster.groups.values() for vips in group.vips.values() for vip in vips
    }
    for path, rule in policy.nat.sources:
        new = rule.address if isinstance(rule, Snat) else []
        # A VIP is for flows of its own group: those of others go on.
        one_group = len(cluster.groups) > 1 and not vips.isdisjoint(pool.first for pool in new)
        yield _Said(
            path,
            (
                _zones(policy, rule.from_),
                _zones(policy, rule.to),
                frozenset({address.version for address in new} or {4, 6}),
                _part(rule.services),
            ),
            _addresses(rule.source, rule.destination),
            (*new, rule.ports),
            has_more=one_group or _has_more(rule),
        )


def _marks(policy: Policy) -> Iterator[_Said]:
    for number, item in enumerate(policy.marks):
        yield _Said(
            f"marks.{number}",
            (_zones(policy, item.from_), _part(item.services)),
            _addresses(item.source, item.destination),
            (item.mark, str(item.uplink)),
            has_more=_has_more(item),
        )


def _has_more(rule: object) -> bool:
    keys = ("except_source", "except_destination", "source_ports")
    return any(getattr(rule, key, None) for key in keys)


def _new_destinations(policy: Policy, cluster: ClusterConfig) -> Iterator[_Said]:
    """Each port of each protocol for itself."""
    for path, rule in policy.nat.destinations:
        for protocol, (first, last) in product(rule.protocol, rule.ports or [(0, 0)]):
            ports = str(first) if first == last else f"{first}-{last}"
            yield _Said(
                path,
                (frozenset(rule.on), _asked(rule, cluster), _part(rule.source)),
                tuple(
                    (type(rule), *k) for k in ((protocol, ports), (protocol, "0"), ("any", "0"))
                ),
                tuple(rule.to),
                has_more=_has_more(rule),
                ports=f"{protocol} port {ports}" if first else f"protocol {protocol}",
            )


def _asked(rule: Dnat | Redirect, cluster: ClusterConfig) -> Part:
    """VIPs of the families that the rule leads to; of a redirect the families."""
    families = {target.address.version for target in rule.to}
    if isinstance(rule, Redirect):
        return frozenset(families)
    if rule.destination:
        return frozenset(product(families, rule.destination))
    there = [v for g in cluster.groups.values() for on in rule.on for v in g.vips.get(on, [])]
    return frozenset(vip for vip in rule.vip or there if vip.version in families)
