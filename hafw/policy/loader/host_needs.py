"""Find what a policy expects of the gateway itself: local servers and the time zone. Pure."""

from __future__ import annotations

from hafw.policy.lint.nft_files import find_in_nft_syntax
from hafw.policy.loader.load_record import HostNeeds
from hafw.policy.schema.model import Policy


def host_needs(policy: Policy) -> HostNeeds:
    """Return the ports that rules with `to: self` open, and whether a rule uses local time."""
    ranges: set[tuple[str, int, int]] = set()
    for rule in policy.enabled_rules:
        if rule.action != "accept" or "self" not in rule.to:
            continue
        for name in rule.all_services or ("tcp/1-65535", "udp/1-65535"):
            service = policy.service(name)
            ranges.update(("tcp", low, high) for low, high in service.tcp)
            ranges.update(("udp", low, high) for low, high in service.udp)
    time_rule = find_in_nft_syntax(policy, r"\bmeta\W+(?:key\W+)?(?:hour|time)\b")
    return HostNeeds(tuple(sorted(ranges)), uses_local_time=time_rule is not None)
