"""One rule of a policy as nft rules. Part of table hafw_policy. Pure.

A rule of ours may become a dozen, one for each way, family and protocol; and a limit has one
bucket for each nft rule that it stands in. So whatever a rule does beyond its verdict is written
once, in chains that all of them jump to:

=============== ==============================================================================
rules_N         `except_services`, then conditions in JSON
rules_N_words   conditions in nft's words. Empty here: `hafw.policy.door` writes its rule
rules_N_limit   `limit`, which counts only what meets all other conditions
rules_N_then    limits for each source, log, jump, helper, synproxy, the verdict
=============== ==============================================================================

A step that the rule does not have is left out.
"""

from __future__ import annotations

from itertools import product

from hafw.policy.file.fields import Rate
from hafw.policy.file.model import Log, Rule, Synproxy
from hafw.policy.tables.expressions import (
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
    ct_status_lacks,
    cut_bytes,
    jump,
    meta,
    payload,
    source_is_elsewhere,
    syn,
    tcp_flags,
)
from hafw.policy.tables.helpers import assign_helper
from hafw.policy.tables.matches import TRANSPORTS, rule_matches, service_matches
from hafw.policy.tables.site import Site
from hafw.policy.tables.ways import ROUTED, rule_ways
from hafw.policy.tables.wishes import accept_by

SOURCES_MAX = 65_536
"""Sources of one rule and family whose new flows are counted at a time."""
_REJECT_TCP: Expression = {"reject": {"type": "tcp reset"}}
_REJECT: Expression = {"reject": {"type": "icmpx", "expr": "admin-prohibited"}}


def comment_of(number: int, rule: Rule) -> str:
    return f"rules.{number}: {rule.comment}" if rule.comment else f"rules.{number}"


def write_rule(table: TableWriter, site: Site, number: int, rule: Rule) -> None:
    comment = comment_of(number, rule)
    shared = _own_chains(table, site, rule, f"rules_{number}", comment)
    marked = [ct_mark_is(site.names.mark_mask, rule.mark)] if rule.mark else []
    conditions = list(rule_matches(site, rule))
    for chain, way, only in rule_ways(site, rule):
        for family, matches in conditions:
            if only is not None and family not in (None, only):
                continue
            if shared is not None:
                table.rule(chain, *way, *matches, *marked, shared, comment=comment)
                continue
            expressions = [*way, *matches, *marked, *_in_json(rule)]
            if rule.action == "reject" and chain == "input":
                _no_reject_to_vips(table, chain, family or only, expressions, rule, comment)
            _verdict(table, site, chain, expressions, rule, comment)


def _in_json(rule: Rule) -> list[Expression]:
    return [snippet for snippet in rule.nft if isinstance(snippet, dict)]


def in_words(number: int, rule: Rule) -> tuple[str, str, str] | None:
    """The chain for a rule's conditions in nft's words, these, and the chain that comes next."""
    if words := " ".join(snippet for snippet in rule.nft if isinstance(snippet, str)):
        return (
            f"rules_{number}_words",
            words,
            f"rules_{number}_{'limit' if rule.limit else 'then'}",
        )
    return None


def _own_chains(
    table: TableWriter, site: Site, rule: Rule, name: str, comment: str
) -> Expression | None:
    """The jump there; None if it needs none. A reject with conditions of its own does: nft takes
    no TCP reset beside one that speaks of UDP."""
    conditions = _in_json(rule)
    worded = len(conditions) < len(rule.nft)
    by_source = rule.limit_per_source or rule.connections_per_source
    acts = by_source or rule.log or rule.jump or rule.helper or rule.synproxy
    several = acts or worded or rule.limit or (conditions and rule.action == "reject")
    if not (several or rule.except_services or any("limit" in each for each in conditions)):
        return None
    table.chain(chain := name)
    for _, matches in service_matches(site, rule.except_services or ()):
        table.rule(chain, *matches, RETURN, comment=comment)
    if several and (rule.nft or rule.limit):
        steps = ["words"] * worded + ["limit"] * bool(rule.limit) + ["then"]
        for step in steps:
            table.chain(f"{name}_{step}")
        table.rule(name, *conditions, jump(f"{name}_{steps[0]}"), comment=comment)
        chain, conditions = f"{name}_then", []
        if rule.limit:
            table.rule(f"{name}_limit", _limit(rule.limit), jump(chain), comment=comment)
    _acts(table, site, chain, rule, comment)
    if rule.action == "reject":
        _no_reject_to_vips(table, chain, None, conditions, rule, comment)
    _verdict(table, site, chain, conditions, rule, comment)
    return jump(name)


def rejecting_chain(table: TableWriter, site: Site, name: str) -> None:
    """For maps, which hold verdicts alone."""
    rule = Rule.model_validate({"action": "reject"})
    table.chain(name)
    _no_reject_to_vips(table, name, None, [], rule, "")
    _verdict(table, site, name, [], rule, "")


def _acts(table: TableWriter, site: Site, chain: str, rule: Rule, comment: str) -> None:
    """What comes before the verdict."""
    if rate := rule.limit_per_source:
        _by_source(table, chain, "sources", _limit(rate, inv=True), rate.seconds, comment)
    if most := rule.connections_per_source:
        _by_source(table, chain, "open", {"ct count": {"val": most, "inv": True}}, None, comment)
    if rule.log:
        name = rule.comment or comment
        table.rule(chain, *site.names.logging(name, logged(rule.log, name)), comment=comment)
    if rule.jump:
        table.users_chain(rule.jump)
        table.rule(chain, jump(rule.jump), comment=comment)
    if rule.helper:
        assign_helper(table, chain, rule.helper, comment)
    if rule.synproxy:
        # The SYN has met the rules as any other. It ends here, so its entry is never confirmed.
        first = [syn(), ct_not_confirmed(), ct_status_lacks("dnat")]
        table.rule(chain, *first, count(), _synproxy(rule), comment=comment)


def _limit(rate: Rate, **more: int) -> Expression:
    return {"limit": {"rate": rate.count, "per": rate.per, "burst": rate.count, **more}}


def logged(log: Log | bool, what: str) -> list[Expression]:
    how = log if isinstance(log, Log) else Log()
    prefix = cut_bytes(how.prefix or f"hafw {what}", LOG_PREFIX_BYTES_MAX - 1).removesuffix(" ")
    where = how.model_dump(include={"level", "group"}, exclude_none=True)
    return [_limit(how.rate, burst=2 * how.rate.count), {"log": {"prefix": f"{prefix} ", **where}}]


def _synproxy(rule: Rule) -> Expression:
    said = rule.synproxy if isinstance(rule.synproxy, Synproxy) else Synproxy()
    return {"synproxy": {**said.model_dump(), "flags": ["timestamp", "sack-perm"]}}


def proxied_handshakes(table: TableWriter, site: Site) -> None:
    """Before invalid packets are dropped: the client's ACK is one. Its cookie proves that the
    rules accepted its SYN. The gateway then sends a SYN in the client's name."""
    rules = [(number, rule) for number, rule in enumerate(site.policy.rules) if rule.synproxy]
    third = [ct_state("invalid"), tcp_flags(("syn", "ack", "fin", "rst"), ("ack",))]
    for number, rule in rules:
        for (chain, way, _), (_, matches) in product(
            rule_ways(site, rule), rule_matches(site, rule)
        ):
            if _protocol_of(matches) in (None, "tcp"):
                table.rule(
                    chain, *third, *way, *matches, _synproxy(rule), comment=f"rules.{number}"
                )
    if rules:
        table.rule(
            "output", meta("l4proto", "tcp"), source_is_elsewhere(), ACCEPT, comment="synproxy"
        )


def _by_source(
    table: TableWriter,
    chain: str,
    kind: str,
    too_many: Expression,
    kept_s: int | None,
    comment: str,
) -> None:
    """A source's bucket is full again when its element is gone. While the set is full, sources
    that are not in it are not limited."""
    for family, of in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        source: Expression = {
            "payload": {"protocol": "ip" if family == 4 else "ip6", "field": "saddr"}
        }
        if family == 6:  # A host has a whole /64 to choose from.
            source = {"&": [source, "ffff:ffff:ffff:ffff::"]}
        name = f"{chain}_{kind}{family}"
        table.set(name, of, [], flags=["timeout"] if kept_s else [], size=SOURCES_MAX)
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
    """A VIP must not answer for a flow whose entry is still on its way."""
    counter = count() if rule.counter else None
    for number, protocol in ((4, "ip"), (6, "ip6")):
        if family in (None, number):
            to_vip = payload(protocol, "daddr", f"@vips{number}")
            table.rule(chain, *matches, to_vip, counter, DROP, comment=comment)


def _verdict(
    table: TableWriter, site: Site, chain: str, matches: list[Expression], rule: Rule, comment: str
) -> None:
    counter = count() if rule.counter else None
    if rule.action == "accept":
        # For flows of the node itself the chains of classes do nothing but accept.
        verdict = ACCEPT
        if chain not in ("input", ROUTED, "output"):
            verdict = site.names.accepting(table, rule.comment or comment, accept_by(rule))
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
    """The protocol that the conditions imply; None if they leave it open."""
    for part in matches:
        left = part.get("match", {}).get("left", {})
        name = left.get("payload", {}).get("protocol")
        if name in (*TRANSPORTS, "icmp", "icmpv6"):
            return str(name)
        if left.get("meta", {}).get("key") == "l4proto":
            return "tcp" if part["match"]["right"] == "tcp" else "other"
    return None
