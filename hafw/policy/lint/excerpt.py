"""Model an excerpt of a policy that is beyond the model's budget. Shell.

The excerpt only suggests packets. The kernel then tries them with the whole policy.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from dataclasses import replace
from operator import itemgetter

from hafw.config.model import ClusterConfig
from hafw.policy.lint.gap import may_be_a_limit, refuses
from hafw.policy.lint.relevance import UNUSED
from hafw.policy.model.gateway import GatewayModel
from hafw.policy.model.space import Space
from hafw.policy.schema.addresses import AddressList
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.testing.ranges import Ranges, union
from hafw.policy.testing.traffic import SiteTraffic, distinct_gateways

RULES_MAX = 1000
RANGES_MAX = 100
"""So many ranges of a list are kept in each family, beside those in the site's own networks."""


def excerpt_models(policy: Policy, cluster: ClusterConfig) -> list[GatewayModel]:
    """Return models of a policy's most telling rules and addresses. Raises OverBudgetError."""
    bare = policy.model_copy(update={"rules": [], "addresses": {}, "tests": []})
    near = union(SiteTraffic(bare, cluster).networks.values())
    lists = {name: _shortened(listed, near) for name, listed in policy.addresses.items()}
    ranked = sorted(enabled(policy.rules), key=lambda numbered: _rank(numbered[1]))
    kept = dict(ranked[:RULES_MAX])
    rules = [kept.get(number, UNUSED) for number in range(max(kept, default=-1) + 1)]
    excerpt = policy.model_copy(update={"rules": rules, "addresses": lists})
    space = Space()
    traffic = SiteTraffic(excerpt, cluster)
    return [GatewayModel(space, site, traffic) for site in distinct_gateways(excerpt, cluster)]


def _rank(rule: Rule) -> tuple[bool, bool]:
    """Return a key that sorts the rules without addresses first, then those that restrict."""
    restricts = refuses(rule) or rule.except_source or rule.except_destination
    return bool(rule.source or rule.destination), not (restricts or may_be_a_limit(rule))


def _shortened(listed: AddressList, near: Ranges) -> AddressList:
    """Return a list with only its first ranges, and those that touch the site's networks."""

    def some(ranges: Ranges) -> Ranges:
        """Shorten one family."""
        parts = [ranges[:RANGES_MAX]]
        for first, last in near:
            start = bisect_left(ranges, first, key=itemgetter(1))
            parts.append(ranges[start : bisect_right(ranges, last, key=itemgetter(0))])
        return union(parts)

    return replace(listed, ipv4=some(listed.ipv4), ipv6=some(listed.ipv6))
