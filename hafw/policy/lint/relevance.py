"""Spare the model the policies and the rules in which no check can find anything. Pure.

Most rules of a long policy only accept, and the model's time grows with their number.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import filterfalse, takewhile

from hafw.policy.lint.gap import may_be_a_limit, refuses
from hafw.policy.schema.model import Policy, Rule
from hafw.policy.testing.ranges import EVERYTHING, Ranges, common, union
from hafw.policy.testing.traffic import SiteTraffic

BANS_MAX = 10
"""So many refusals are compared with each later rule."""
UNUSED = Rule.model_validate({"action": "drop", "disabled": True})
"""A stand-in for a rule that is left out. It keeps the numbers of the others."""


def has_questions(policy: Policy, traffic: SiteTraffic) -> bool:
    """Return False if no question to the model can find anything, which spares building it."""
    cluster = traffic.cluster
    has_management_port = any(device.group is None for device in cluster.devices.values())
    has_resolver = any(service.preset.has_dnsmasq_options for service in cluster.services.values())
    internet = traffic.internet(EVERYTHING) if has_resolver else []
    forwarded: Ranges = ()
    for _, forward in policy.nat.destinations:
        if common(forwarded, services := traffic.forwarded(forward).services):
            return True
        forwarded = union([forwarded, services])
    if next(_restricting_rules(policy, traffic), None) or _meets_a_ban(policy, traffic):
        return True
    for rule in policy.enabled_rules:
        if policy.nat.dnat and may_be_a_limit(rule):
            return True
        if (
            "self" in rule.to
            and not refuses(rule)
            and (
                has_management_port
                or any(len(dnat.on) > 1 for dnat in policy.nat.dnat)
                or not traffic.places(rule.from_).isdisjoint(internet)
            )
        ):
            return True
    return False


def relevant_policy(policy: Policy, traffic: SiteTraffic) -> Policy:
    """Return a policy without the plain accept rules of senders that no check asks about."""
    ports = {name for name, device in traffic.cluster.devices.items() if device.group is None}
    senders = {place for _, forward in policy.nat.destinations for place in forward.on}
    for rule in _restricting_rules(policy, traffic):
        senders |= traffic.places(rule.from_)

    def matters(rule: Rule) -> bool:
        """Return True unless a rule only lets all hosts of other zones pass the gateway."""
        if rule.action != "accept" or rule.jump or rule.source or "self" in rule.to:
            return True
        if not ports.isdisjoint(traffic.places(rule.to)):
            return True  # It leads to the BACKUP's management port.
        return "any" in rule.from_ or not senders.isdisjoint(traffic.places(rule.from_))

    rules = [rule if matters(rule) else UNUSED for rule in policy.rules]
    return policy.model_copy(update={"rules": rules})


def _restricting_rules(policy: Policy, traffic: SiteTraffic) -> Iterator[Rule]:
    """Yield the rules that refuse or have exceptions, but not the bans at the policy's top."""
    has_accepted = False
    for rule in policy.enabled_rules:
        is_restricting = refuses(rule) or rule.except_source or rule.except_destination
        if is_restricting and (has_accepted or not _bans_strangers(rule, traffic)):
            yield rule
        has_accepted |= not refuses(rule)


def _meets_a_ban(policy: Policy, traffic: SiteTraffic) -> bool:
    """Return True if something may conflict with the refusals at the top of a policy."""
    rules = policy.enabled_rules
    bans = list(takewhile(refuses, rules))
    if len(bans) > BANS_MAX:
        return True
    for ban in bans:
        if policy.nat.destinations or "to" not in ban.model_fields_set:
            return True
        banned = traffic.addresses(ban.source or ())
        for rule in filterfalse(refuses, rules):
            if _is_for_any_zones(rule) and not _is_for_any_zones(ban):
                return True
            if rule.source and (
                set(rule.source) & set(ban.source or ())
                or common(traffic.addresses(rule.source), banned)
            ):
                return True
    return False


def _is_for_any_zones(rule: Rule) -> bool:
    """Return True if a rule is from `any` to `any`, which includes undeclared interfaces."""
    return "any" in rule.from_ and "any" in rule.to


def _bans_strangers(rule: Rule, traffic: SiteTraffic) -> bool:
    """Return True if a rule refuses only some sources, none of which the site knows.

    At the top of a policy, such a rule can conflict only with rules that name a source, lead to
    the gateways, or are for any zone.
    """
    policy = traffic.policy
    if not refuses(rule) or not rule.source or rule.destination or policy.macs_in(rule.source):
        return False
    known = union([*traffic.networks.values(), traffic.addresses(policy.ssh_from)])
    return not common(traffic.addresses(rule.source), known)
