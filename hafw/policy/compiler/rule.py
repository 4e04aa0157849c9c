"""Compile one rule of a policy to nft rules in table hafw_policy. Pure.

A policy rule can become a dozen nft rules, one per chain, family and protocol, and a limit would
get a separate bucket in each. Everything beyond the verdict is therefore written once, in chains
that all those rules jump to:

=============== ==============================================================================
rules_N         `except_services`, `hours` and `days`, then conditions given as JSON
rules_N_words   conditions in nft syntax; left empty here and filled by `hafw.policy.nft_files`
rules_N_limit   `limit`, which counts only packets that meet all other conditions
rules_N_then    per-source limits, log, jump, helper, synproxy, the verdict
rules_N_first   in a rule to `self`: the per-source limits and the log, for first packets only
=============== ==============================================================================

A chain that the rule does not need is left out. The state of its limits is in sets and objects
that are named after the rule's content, so that a load keeps it (`hafw.policy.loader.in_place`).
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import product
from typing import NamedTuple

from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    LOG_PREFIX_BYTES_MAX,
    RETURN,
    Expression,
    TableWriter,
    count,
    ct_mark_is,
    ct_not_confirmed,
    ct_state,
    ct_status_has,
    ct_status_lacks,
    goto,
    jump,
    meta,
    payload,
    source_is_remote,
    syn,
    tcp_flags,
    truncate_utf8,
)
from hafw.policy.compiler.gateway_view import GatewayView, Placement
from hafw.policy.compiler.handoff_hints import accept_verdict
from hafw.policy.compiler.helpers import assign_helper
from hafw.policy.compiler.matches import TRANSPORTS, Matches, rule_matches, service_matches
from hafw.policy.compiler.ordering import Footprint, traffic_footprint
from hafw.policy.compiler.zones import ROUTED, rule_placements, to_gateway
from hafw.policy.schema.conditions import enabled
from hafw.policy.schema.fields import Rate
from hafw.policy.schema.model import Log, Rule, Synproxy

SOURCES_MAX = 65_536
"""Maximum number of sources tracked at one time by a per-source limit, per IP version."""
_REJECT_TCP: Expression = {"reject": {"type": "tcp reset"}}
_REJECT: Expression = {"reject": {"type": "icmpx", "expr": "admin-prohibited"}}


def comment_of(number: int, rule: Rule) -> str:
    """Return the nft comment for a policy rule: ``rules.N``, followed by the user's comment."""
    return f"rules.{number}: {rule.comment}" if rule.comment else f"rules.{number}"


class PlacedRule(NamedTuple):
    """The number of a policy rule, and one of its placements."""

    number: int
    placement: Placement


class RuleWriter:
    """A writer of the nft rules for policy rules. It begins by adding their shared chains."""

    def __init__(self, table: TableWriter, site: GatewayView) -> None:
        self._table = table
        self._site = site
        self._footprints: dict[int, Footprint] = {}
        self.calls: dict[int, Expression] = {}
        """The jump to the shared chains of each rule that has some, by the rule's number."""
        for number, rule in enabled(site.policy.rules):
            if call := _add_shared_chains(table, site, rule, number):
                self.calls[number] = call

    def footprint(self, number: int) -> Footprint:
        """Return the footprint of a rule's addresses and services."""
        if number not in self._footprints:
            rule = self._site.policy.rules[number]
            self._footprints[number] = traffic_footprint(self._site, rule)
        return self._footprints[number]

    def write(self, chain: str, rules: Iterable[PlacedRule]) -> None:
        """Append the nft rules for policy rules to a chain, one rule after the other."""
        site = self._site
        for placed in rules:
            rule = site.policy.rules[placed.number]
            marked = [ct_mark_is(site.names.mark_mask, rule.mark)] if rule.mark else []
            conditions = _behind_active if placed.placement.chain == ROUTED else rule_matches
            for family, matches in conditions(site, rule):
                self.write_case(chain, placed, family, [*matches, *marked])

    def write_case(
        self, chain: str, placed: PlacedRule, family: int | None, matches: list[Expression]
    ) -> None:
        """Append the nft rules that apply a rule to its zones' packets that meet `matches`."""
        number, placement = placed
        if {family, placement.family} == {4, 6}:
            return
        rule = self._site.policy.rules[number]
        comment = comment_of(number, rule)
        matches = [*placement.matches, *matches]
        if number in self.calls:
            self._table.rule(chain, *matches, self.calls[number], comment=comment)
            return
        matches += _json_conditions(rule)
        if rule.action == "reject" and placement.chain == "input":
            family = family or placement.family
            _no_reject_to_vips(self._table, chain, family, matches, rule, comment)
        _add_verdict(self._table, self._site, chain, matches, rule, comment, placement)


def accepting(
    table: TableWriter, site: GatewayView, rule: Rule, comment: str, placement: Placement | None
) -> Expression:
    """Return the verdict of an accepting rule in a placement, or else in its shared chains."""
    if placement and placement.chain in ("input", ROUTED, "output"):
        return ACCEPT  # Local flows skip the sync class chains, which would only accept them.
    return site.names.accepting(table, rule.comment or comment, accept_verdict(rule))


def _behind_active(site: GatewayView, rule: Rule) -> Iterator[Matches]:
    """Yield a rule's conditions for packets that the ACTIVE gateway has forwarded to this one.

    They have lost their senders' MACs, but the ACTIVE gateway has already applied the same rules.
    """
    if rule.action == "accept" and site.policy.macs_in(rule.source):
        rule = rule.model_copy(update={"source": None})
    if rule.action == "accept" or not site.policy.macs_in(rule.except_source):
        yield from rule_matches(site, rule, macs=False)


def _json_conditions(rule: Rule) -> list[Expression]:
    """Return the extra conditions of a rule's `nft` key that are given as JSON."""
    return [snippet for snippet in rule.nft if isinstance(snippet, dict)]


def nft_text_conditions(number: int, rule: Rule) -> tuple[str, str, str] | None:
    """Return (chain, text, next chain) for a rule's conditions in nft syntax, or None if it has
    none.
    """
    if words := " ".join(snippet for snippet in rule.nft if isinstance(snippet, str)):
        return (
            f"rules_{number}_words",
            words,
            f"rules_{number}_{'limit' if rule.limit else 'then'}",
        )
    return None


def _add_shared_chains(
    table: TableWriter, site: GatewayView, rule: Rule, number: int
) -> Expression | None:
    """Add the chains that all nft rules of a policy rule share, and return the jump to them.

    Returns None if the rule needs none. A reject with its own conditions needs them, because nft
    refuses a TCP reset in a rule that matches UDP. Likewise, conditions may contradict the IP
    version that a zone on a shared interface is matched for.
    """
    conditions = _json_conditions(rule)
    has_nft_text = len(conditions) < len(rule.nft)
    by_source = rule.limit_per_source or rule.connections_per_source
    acts = by_source or rule.log or rule.jump or rule.helper or rule.synproxy
    may_conflict = rule.action == "reject" or site.shared_interfaces
    several = acts or has_nft_text or rule.limit or (conditions and may_conflict)
    excepts = rule.except_services or rule.hours or rule.days
    if not (several or excepts or any("limit" in condition for condition in conditions)):
        return None
    name = f"rules_{number}"
    comment = comment_of(number, rule)
    state = site.limit_names.get(number, "")
    refuses = rule.action in ("drop", "reject")
    later = _later_packets(site, rule)
    table.chain(chain := name)
    for _, matches in service_matches(site, rule.except_services or ()):
        table.rule(chain, *matches, RETURN, comment=comment)
    if rule.hours or rule.days:
        assert site.hours, "the view is that of a compilation"
        if (outside := site.hours.outside(rule)) is not None:
            table.rule(chain, *outside, RETURN, comment=comment)
    if several and (rule.nft or rule.limit):
        steps = ["words"] if has_nft_text else []
        if rule.limit:
            steps.append("limit")
        steps.append("then")
        for step in steps:
            table.chain(f"{name}_{step}")
        table.rule(name, *conditions, jump(f"{name}_{steps[0]}"), comment=comment)
        chain = f"{name}_then"
        conditions = []
        if rule.limit:
            # The first packet of an open connection was within the limit of a rule that accepts,
            # and beyond that of a rule that refuses.
            verdict = RETURN if refuses else goto(chain)
            for matches in later:
                table.rule(f"{name}_limit", *matches, verdict, comment=comment)
            limit = table.limit(state, _limit(rule.limit))
            table.rule(f"{name}_limit", limit, jump(chain), comment=comment)
    counting = chain
    if later and (by_source or rule.log) and not refuses:
        counting = f"{name}_first"
        table.chain(counting)
        table.rule(chain, jump(counting), comment=comment)
        for matches in later:
            table.rule(counting, *matches, RETURN, comment=comment)
    _add_source_limits_and_log(table, site, counting, rule, state, comment)
    _add_actions(table, chain, rule, comment)
    if rule.action == "reject":
        _no_reject_to_vips(table, chain, None, conditions, rule, comment)
    _add_verdict(table, site, chain, conditions, rule, comment)
    return jump(name)


def _later_packets(site: GatewayView, rule: Rule) -> list[list[Expression]]:
    """Return the alternative matches for packets that meet a rule although they begin no flow.

    The ACTIVE node may see no replies from another gateway. Such a flow never counts as
    established, so each of its packets goes through the rules.
    """
    if "self" not in rule.to:
        return []
    found = []
    for family in (4, 6):
        if not site.other_gateways(family) and not (family == 6 and site.delegated):
            continue
        found.append([ct_state("invalid"), tcp_flags(("syn",), ()), to_gateway(family)])
        found.append([ct_status_has("confirmed"), to_gateway(family)])
    return found


def add_reject_chain(table: TableWriter, site: GatewayView, name: str) -> None:
    """Add a chain that rejects every packet, for verdict maps, which cannot hold a `reject`."""
    rule = Rule.model_validate({"action": "reject"})
    table.chain(name)
    _no_reject_to_vips(table, name, None, [], rule, "")
    _add_verdict(table, site, name, [], rule, "")


def _add_source_limits_and_log(
    table: TableWriter, site: GatewayView, chain: str, rule: Rule, state: str, comment: str
) -> None:
    """Add a rule's per-source limits and log. The names of the limits' sets begin with `state`."""
    if rate := rule.limit_per_source:
        _add_per_source_limit(
            table, chain, f"{state}_sources", _limit(rate, inv=True), rate.seconds, comment
        )
    if most := rule.connections_per_source:
        _add_per_source_limit(
            table, chain, f"{state}_open", {"ct count": {"val": most, "inv": True}}, None, comment
        )
    if rule.log:
        name = rule.comment or comment
        table.rule(
            chain, *site.names.logging(name, log_statements(rule.log, name)), comment=comment
        )


def _add_actions(table: TableWriter, chain: str, rule: Rule, comment: str) -> None:
    """Add the actions that directly precede a rule's verdict: jump, helper and synproxy."""
    if rule.jump:
        table.users_chain(rule.jump)
        table.rule(chain, jump(rule.jump), comment=comment)
    if rule.helper:
        assign_helper(table, chain, rule.helper, comment)
    if rule.synproxy:
        # The SYN has passed the rules like any other. It ends here, so its entry is never
        # confirmed.
        first = [syn(), ct_not_confirmed(), ct_status_lacks("dnat")]
        table.rule(chain, *first, count(), _synproxy(rule), comment=comment)


def _limit(rate: Rate, **more: int) -> Expression:
    """Return the nft `limit` statement for a rate; `more` overrides or adds arguments."""
    return {"limit": {"rate": rate.count, "per": rate.per, "burst": rate.count, **more}}


def log_statements(log: Log | bool, what: str) -> list[Expression]:
    """Return a rate limit and a `log` statement. The prefix defaults to ``hafw WHAT``."""
    how = log if isinstance(log, Log) else Log()
    prefix = truncate_utf8(how.prefix or f"hafw {what}", LOG_PREFIX_BYTES_MAX - 1).removesuffix(
        " "
    )
    where = how.model_dump(include={"level", "group"}, exclude_none=True)
    return [_limit(how.rate, burst=2 * how.rate.count), {"log": {"prefix": f"{prefix} ", **where}}]


def _synproxy(rule: Rule) -> Expression:
    """Return the nft `synproxy` statement with a rule's settings."""
    settings = rule.synproxy if isinstance(rule.synproxy, Synproxy) else Synproxy()
    return {"synproxy": {**settings.model_dump(), "flags": ["timestamp", "sack-perm"]}}


def add_synproxy_ack_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the rules that pass a client's final handshake ACK to SYNPROXY.

    Conntrack finds that ACK invalid, so call this before adding the rule that drops invalid
    packets. The cookie proves that the SYN was accepted. The gateway then sends a SYN in the
    client's name. While connections are picked up, the ACK is `new` instead.
    """
    rules = [(number, rule) for number, rule in enabled(site.policy.rules) if rule.synproxy]
    third = [ct_state("invalid", "new"), tcp_flags(("syn", "ack", "fin", "rst"), ("ack",))]
    for number, rule in rules:
        for placement, (family, matches) in product(
            rule_placements(site, rule), rule_matches(site, rule)
        ):
            if _protocol_of(matches) in (None, "tcp") and {placement.family, family} != {4, 6}:
                conditions = [*third, *placement.matches, *matches]
                table.rule(
                    placement.chain, *conditions, _synproxy(rule), comment=f"rules.{number}"
                )
    if rules:
        table.rule(
            "output", meta("l4proto", "tcp"), source_is_remote(), ACCEPT, comment="synproxy"
        )


def _add_per_source_limit(
    table: TableWriter,
    chain: str,
    stem: str,
    too_many: Expression,
    kept_s: int | None,
    comment: str,
) -> None:
    """Add rules and dynamic sets that drop packets from any source exceeding the limit `too_many`.

    A source's bucket is reset when its element expires. While the set is full, sources that are
    not in it are not limited.
    """
    for family, address_type in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        source: Expression = {
            "payload": {"protocol": "ip" if family == 4 else "ip6", "field": "saddr"}
        }
        if family == 6:  # A host has a whole /64 to choose from.
            source = {"&": [source, "ffff:ffff:ffff:ffff::"]}
        name = f"{stem}{family}"
        table.set(name, address_type, [], flags=["timeout"] if kept_s else [], size=SOURCES_MAX)
        counted = {
            "op": "update" if kept_s else "add",
            "elem": {"elem": {"val": source, "timeout": kept_s}} if kept_s else source,
            "set": f"@{name}",
            "stmt": [too_many],
        }
        table.rule(chain, {"set": counted}, count(), DROP, comment=comment)


def _no_reject_to_vips(
    table: TableWriter,
    chain: str,
    family: int | None,
    matches: list[Expression],
    rule: Rule,
    comment: str,
) -> None:
    """Add rules that silently drop, instead of rejecting, matching packets addressed to a VIP.

    A VIP must not refuse a flow whose entry is still being replicated.
    """
    counter = count() if rule.counter else None
    for number, protocol in ((4, "ip"), (6, "ip6")):
        if family in (None, number):
            to_vip = payload(protocol, "daddr", f"@vips{number}")
            table.rule(chain, *matches, to_vip, counter, DROP, comment=comment)


def _add_verdict(
    table: TableWriter,
    site: GatewayView,
    chain: str,
    matches: list[Expression],
    rule: Rule,
    comment: str,
    placement: Placement | None = None,
) -> None:
    """Add the nft rules that apply a rule's action (accept, continue, drop or reject) to the
    matches.
    """
    counter = count() if rule.counter else None
    if rule.action == "accept":
        verdict = accepting(table, site, rule, comment, placement)
        table.rule(chain, *matches, counter, verdict, comment=comment)
    elif rule.action == "continue":
        table.rule(chain, *matches, counter, {"continue": None}, comment=comment)
    elif rule.action == "drop":
        table.rule(chain, *matches, counter, DROP, comment=comment)
    else:
        protocol = _protocol_of(matches)
        if protocol in (None, "tcp"):
            tcp = meta("l4proto", "tcp") if protocol is None else None
            table.rule(chain, *matches, tcp, counter, _REJECT_TCP, comment=comment)
        if protocol != "tcp":
            table.rule(chain, *matches, counter, _REJECT, comment=comment)


def _protocol_of(matches: list[Expression]) -> str | None:
    """Return the transport protocol that the matches imply ("other" for a non-TCP `l4proto`), or
    None.
    """
    for part in matches:
        left = part.get("match", {}).get("left", {})
        name = left.get("payload", {}).get("protocol")
        if name in (*TRANSPORTS, "icmp", "icmpv6"):
            return str(name)
        if left.get("meta", {}).get("key") == "l4proto":
            return "tcp" if part["match"]["right"] == "tcp" else "other"
    return None
