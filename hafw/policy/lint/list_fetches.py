"""Find the rules that depend on refreshed address lists, or prevent their refresh. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from ipaddress import ip_address
from urllib.parse import urlsplit

from hafw.lists.list_sources import ListSource
from hafw.policy.lint.nft_files import find_in_nft_syntax
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.model import Policy, Rule, conditions


def refreshed_list_uses(policy: Policy) -> dict[str, str]:
    """Return the place of the first use of each refreshed list, by the name of the list."""
    if not (sources := policy.list_sources):
        return {}
    uses: dict[str, str] = {}
    for path, entries in conditions(policy):
        for entry in entries:
            if isinstance(entry, str) and entry in sources:
                uses.setdefault(entry, path)
    for name in sources:
        if place := find_in_nft_syntax(policy, rf"@live_{re.escape(name)}_[46]\b"):
            uses.setdefault(name, place)
    return uses


def blocked_fetches(policy: Policy) -> Iterator[str]:
    """Yield a warning for each refreshed list whose DNS or HTTP requests a rule refuses.

    The servers' addresses are unknown, so an earlier rule that accepts the port is taken to be for
    them. A refusal counts if it is for all addresses of the zones that source NAT leads to.
    """
    if not (sources := policy.list_sources):
        return
    own = [(number, rule) for number, rule in enabled(policy.rules) if "self" in rule.from_]
    outside = {"any"} | {z for _, nat in policy.nat.written("snat", "masquerade") for z in nat.to}
    for name, source in sources.items():
        for protocol, port in _ports(source):
            for number, rule in own:
                if not _has_port(policy, rule, protocol, port):
                    continue
                if rule.action == "accept":
                    break
                if outside.intersection(rule.to) and not (rule.destination or rule.is_narrowed):
                    yield (
                        f"rules.{number}: refuses the gateways' own {protocol} port {port}, which "
                        f"they need to refresh list {name}; accept it from self in an earlier rule"
                    )
                    break


def _ports(source: ListSource) -> Iterator[tuple[str, int]]:
    """Yield the protocol and port of each service that a source needs."""
    url = urlsplit(source.url)
    if url.scheme == "file":
        return
    try:
        ip_address(url.hostname or "")
    except ValueError:
        yield "udp", 53
    if source.url:
        yield "tcp", url.port or (443 if url.scheme == "https" else 80)


def _has_port(policy: Policy, rule: Rule, protocol: str, port: int) -> bool:
    """Return True if a rule's services include a destination port."""
    return rule.all_services is None or any(
        protocol in service.protocols
        or any(low <= port <= high for low, high in getattr(service, protocol))
        for service in map(policy.service, rule.all_services)
    )
