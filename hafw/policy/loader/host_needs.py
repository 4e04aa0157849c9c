"""Find what a policy expects of the gateway itself: servers, the time zone and ssh. Pure."""

from __future__ import annotations

from hafw.kernel.logins import SSH_PORT
from hafw.kernel.nft.guard import Opening
from hafw.policy.compiler.address_sets import AddressSets
from hafw.policy.lint.nft_files import find_in_nft_syntax
from hafw.policy.loader.load_record import HostNeeds
from hafw.policy.loader.stored_access import Access, as_sources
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
    return HostNeeds(tuple(sorted(ranges)), time_rule is not None, _ssh_access(policy))


def _ssh_access(policy: Policy) -> Access:
    """Return the sources of `ssh_from`, and the ports on which they log in.

    For an sshd on another port, setup writes a rule from `any` to `self` with the same sources.
    """
    ports = {SSH_PORT}
    for rule in policy.enabled_rules:
        is_opening = rule.action == "accept" and "any" in rule.from_ and "self" in rule.to
        if is_opening and rule.source and set(rule.source) == set(policy.ssh_from):
            for name in rule.all_services or ():
                ports.update(low for low, high in policy.service(name).tcp if low == high)
    listed = AddressSets(policy).resolved(policy.ssh_from)
    sources = as_sources(4, listed.ipv4) + as_sources(6, listed.ipv6)
    live_lists = tuple(name for name in policy.live_lists if name in policy.ssh_from)
    return Access(Opening(sources, tcp=tuple(sorted(ports)), macs=listed.macs), live_lists)
