"""Find the packets that one list of rules may accept, and another may refuse. Pure.

Live flows take the machine's routes, come from undeclared interfaces and from the gateway itself,
and have the providers' real addresses. The model of a gateway knows none of that. So here a rule's
zones are an unknown condition, as is everything but its addresses and services.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from itertools import islice

from hafw.config.model import ClusterConfig
from hafw.policy.model.matches import Matches
from hafw.policy.model.space import (
    RANGES_MAX,
    Doubt,
    OverBudgetError,
    Packets,
    Space,
    within_budget,
)
from hafw.policy.schema.addresses import AddressList, from_ranges
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.testing.ranges import FAMILIES, Ranges
from hafw.policy.testing.traffic import SiteTraffic

RULES_MAX = 2000
"""Comparing more changed rules could take longer than testing all flows."""
_ZONES = {"from_", "to", "except_from", "except_to"}
_KNOWN = _ZONES | {
    "source", "except_source", "destination", "except_destination", "services", "except_services",
    "tcp", "udp", "sctp", "source_ports", "action", "comment", "log", "counter", "sync",
}  # fmt: skip
"""The keys whose effect on a verdict is known. A rule with any other may or may not match."""

Version = tuple[Policy, Sequence[Rule]]
"""A policy, for its lists and services, and some consecutive rules."""


def newly_refused(
    old: Version, new: Version, cluster: ClusterConfig
) -> tuple[AddressList, Ranges]:
    """Return addresses and services, of which each packet that only `old` accepts has one.

    What follows the rules is the same for both. Raises OverBudgetError.
    """
    if len(old[1]) + len(new[1]) > RULES_MAX:
        raise OverBudgetError(f"more than {RULES_MAX:,} rules have changed")
    with within_budget():
        space = Space()
        lost = space.possibly(_accepted(space, *old, cluster) & ~_accepted(space, *new, cluster))
        addresses = {family: _cover(space, lost, family) for family in FAMILIES}
        return from_ranges(addresses), tuple(_values(space, lost, "protocol", "port"))


def _accepted(
    space: Space, policy: Policy, rules: Sequence[Rule], cluster: ClusterConfig
) -> Packets:
    """Return the packets that some rules accept, or leave to later rules that do."""
    matches = Matches(space, SiteTraffic(policy.model_copy(update={"rules": []}), cluster))
    found = space.unknown("later rules", Doubt.OTHER, "")
    uses: Counter[str] = Counter()
    for rule in reversed(rules):
        if rule.action == "continue" and not (rule.jump or rule.nft):
            continue
        space.check_time()
        met = matches.conditions(rule)
        met &= space.unknown(rule.model_dump_json(include=_ZONES), Doubt.OTHER, "")
        verdict = space.all if rule.action == "accept" else space.none
        if rule.model_dump(exclude=_KNOWN, exclude_defaults=True):
            text = rule.model_dump_json(exclude={"comment", "log", "counter"})
            uses[text] += 1
            met &= space.unknown(("applies", text, uses[text]), Doubt.OTHER, "")
            if rule.jump or rule.nft or rule.ask or rule.inspect:
                verdict = space.unknown(("accepts", text, uses[text]), Doubt.OTHER, "")
        found = met.ite(verdict, found)
    return found


def _cover(space: Space, packets: Packets, family: int) -> list[tuple[int, int]]:
    """Return addresses of one IP version, of which each of some packets has at least one."""
    source, destination = f"source{family}", f"destination{family}"
    others = space.variables(*(space.bits.keys() - {source, destination}))
    pairs = (packets & space.family[family]).exists(others)
    from_anywhere = pairs.forall(space.variables(source))
    return _values(space, from_anywhere, destination) + _values(
        space, pairs & ~from_anywhere, source
    )


def _values(space: Space, packets: Packets, *fields: str) -> list[tuple[int, int]]:
    """Return the ranges of some adjacent fields in a set. Raises OverBudgetError."""
    found = list(islice(space.values(packets, *fields), RANGES_MAX + 1))
    if len(found) > RANGES_MAX:
        raise OverBudgetError(f"the change is about more than {RANGES_MAX:,} ranges")
    return found
