"""The finding that makes `apply` refuse a new policy, and the rules that can have one. Pure."""

from __future__ import annotations

from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from hafw.policy.schema.model import Rule


class Gap(NamedTuple):
    """An entry of the policy that lets more pass than it says.

    `paths` are the entries whose content identifies the gap, such as ``rules.3``. A gap that the
    policy in force has too is only a warning. `text` names the cause and what to write instead.
    """

    paths: tuple[str, ...]
    text: str
    ipv4_hosts: tuple[bytes, ...] = ()
    """The hosts that could get past the entry over IPv6, if they configure an address by hand."""


def refuses(rule: Rule) -> bool:
    """Return True if a rule drops or rejects."""
    return rule.action in ("drop", "reject")


def may_be_a_limit(rule: Rule) -> bool:
    """Return True if a rule names a server or port, and does not admit all of its clients."""
    if not (rule.destination or rule.all_services) or rule.action == "continue":
        return False
    if refuses(rule) or drops_excess(rule):
        return True
    has_other_purpose = rule.sync != "always" or rule.owner or rule.handoff or rule.inspect
    return selects_clients(rule) and not has_other_purpose


def selects_clients(rule: Rule) -> bool:
    """Return True if a rule matches only some of the connections to a service."""
    return bool(rule.source or rule.except_source) or rule.is_conditional


def drops_excess(rule: Rule) -> bool:
    """Return True if an accept rule drops the connections above a limit."""
    return bool(rule.limit_per_source or rule.connections_per_source)
