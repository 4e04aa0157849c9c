"""Rewriting of nftables rules that work on a single router but not on a cluster's gateway.
Pure.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from hafw.base.flow import GROUP_MASK, GROUP_SHIFT, MARK_MASK, USER_MARK_MASK
from hafw.policy.lint.nft_files import NO_VIP
from hafw.tools.migrate.firewall.mapping import ClusterInterfaces
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportReport
from hafw.tools.migrate.firewall.ruleset import (
    FieldMatch,
    ImportedChain,
    ImportedRule,
    ImportedTable,
    NamedObject,
    RulePart,
    UnparsedPart,
    nft_variable,
    parse_rule,
)

IP = {4: "ip", 6: "ip6"}
_NUMBER = r"(0x[\da-f]+|\d+)\b"
_COPY = re.compile(
    rf"(ct|meta) mark set (?:\1 mark & \w+ \| )?(?!\1)(ct|meta) mark(?: & {_NUMBER})?(?! [&|^<>])"
)
_SET = re.compile(rf"ct mark set (?:ct mark(?: & {_NUMBER})?(?: ([|^]) {_NUMBER})?|{_NUMBER})")
_TESTED = re.compile(rf"(?<!set )ct mark(?! set)(?: & {_NUMBER})?(?: (?:([!=]=) )?{_NUMBER})?")
_HIGH_MARK = re.compile(r"meta mark set (meta mark (& \w+ )?[|^] )?0x0*[1-9a-f]\w{4}")
_CLEARED = re.compile(r"meta mark set (meta mark & \w+ \^ )?0x0+\b")
_REVERSE_PATH = re.compile(r"(fib saddr(?: \. mark)?) \. iif oif (missing|0|exists|!= 0)")


def adapt_table(table: ImportedTable, places: ClusterInterfaces, report: ImportReport) -> None:
    """Adapt a table's NETMAP rules, reverse path checks and marks to a gateway, in place.

    Call this before anything is extracted for policy.yaml.
    """
    late = set(table.under(c for c in table.chains.values() if c.hook in ("postrouting", "input")))
    # iptables' NETMAP is SNAT or DNAT, depending on its chain.
    table.rewrite(
        lambda r: [
            replace(r, verdict=f"s{r.verdict[1:]}") if r.verb == "dnat" and r in late else r
        ]
    )
    for rule in (rule for rule in table.rules() if "notrack" in str(rule).split()):
        why = "replies need notrack too, or they are invalid and are not forwarded"
        report.add(rule.origin, "differs", why)
    table.rewrite(partial(_adapt_reverse_path, places))
    table.rewrite(partial(_adapt_marks, table, report))
    table.rewrite(lambda rule: [replace(rule, parts=tuple(map(_with_own_protocol, rule.parts)))])


def _with_own_protocol(part: RulePart) -> RulePart:
    """Prefix a conntrack port match with a protocol match, and return other parts unchanged.

    nft accepts a port only after a protocol, and the rule's own may move to policy.yaml.
    """
    if isinstance(part, UnparsedPart) and re.search(r"ct \w+ proto-", part.text):
        return replace(part, text=f"meta l4proto {{ tcp, udp, sctp }} {part.text}")
    return part


def _adapt_reverse_path(places: ClusterInterfaces, rule: ImportedRule) -> Iterator[ImportedRule]:
    """Replace a rule that has a `fib` reverse path check with one rule per interface.

    Packets arrive on the virtual MAC interface, while routes point to the physical one.
    """
    for index, part in enumerate(rule.parts):
        if found := _REVERSE_PATH.search(str(part)):
            is_not = "!= " if found[2] in ("missing", "0") else ""
            for place in places.names:
                asked = f"{found[1]} oifname {is_not}{nft_variable(place, 'in')}"
                assert isinstance(part, UnparsedPart)
                new = (
                    FieldMatch("iifname", (place,)),
                    UnparsedPart(part.kind, part.text.replace(found[0], asked)),
                )
                yield replace(rule, parts=(*rule.parts[:index], *new, *rule.parts[index + 1 :]))
            return
    yield rule


def _adapt_marks(
    table: ImportedTable, report: ImportReport, rule: ImportedRule
) -> Iterator[ImportedRule]:
    """Rewrite a rule to use only the lower 16 bits of the ct mark, or report it as left out.

    The upper 16 bits belong to hafw.
    """
    if "meta mark set" in _CLEARED.sub("", str(rule)):
        why = "routing by mark is not imported: set `ip rule` on each gateway, or use `uplinks`"
        report.add(NO_ORIGIN, "differs", why)
    parts: list[RulePart] = []
    for index, part in enumerate(rule.parts):
        if not isinstance(part, UnparsedPart) or part.kind == "log" or "ct mark" not in part.text:
            parts.append(part)
            continue
        copy = _COPY.search(part.text)
        text = _mask_ct_mark(part.text[: copy.start()] if copy else part.text)
        if text is None or (copy and rule.verb in ("return", "goto")):
            why = "only the lower 16 bits of the connection mark are free, and only for constants"
            report.leave_out(rule.origin, why, harmless=False)
            return
        parts += parse_rule(text, rule.origin).parts
        if copy:
            after = (
                *parse_rule(part.text[copy.end() :], rule.origin).parts,
                *rule.parts[index + 1 :],
            )
            rules = [parse_rule(line, rule.origin) for line in _copy_mark_statements(copy)]
            if after or rule.verdict:
                rules += _adapt_marks(table, report, replace(rule, parts=after))
            if any(_HIGH_MARK.search(str(other)) for other in table.rules()):
                report.add(rule.origin, "more open", "marks above 0xffff keep only 16 bits")
            name = table.add_chain(f"{copy[2]}_mark_to_{copy[1]}", ImportedChain(rules))
            yield replace(rule, parts=tuple(parts), verdict=f"jump {name}")
            return
    yield replace(rule, parts=tuple(parts))


def _copy_mark_statements(copy: re.Match[str]) -> list[str]:
    """Return nft statements that copy between the packet mark and the ct mark's lower 16 bits.

    The copy is made bit by bit, because nft 1.0 cannot combine two marks.
    """
    target = f"{copy[1]} mark"
    source = f"{copy[2]} mark"
    mask = int(copy[3] or "0xffff", 0) & USER_MARK_MASK
    if target == "meta mark" and "|" not in copy[0]:
        return [f"meta mark set ct mark & {mask:#x}"]
    kept = 0xFFFF_FFFF & ~mask if "|" in copy[0] else MARK_MASK
    bits = [1 << place for place in range(16) if mask >> place & 1]
    bit_copies = [f"{source} & {bit:#x} != 0 {target} set {target} | {bit:#x}" for bit in bits]
    return [f"{target} set {target} & {kept:#x}", *bit_copies]


def _mask_ct_mark(text: str) -> str | None:
    """Mask every ct mark match and assignment to 16 bits, or return None if impossible."""
    numbers = [0]

    def asked(found: re.Match[str]) -> str:
        """Return a ct mark match that is masked to the lower 16 bits."""
        numbers.append(int(found[3] or "0", 0))
        compared = f" {found[2] or '=='} {found[3]}" if found[3] else ""
        return f"ct mark & {int(found[1] or '0xffff', 0) & USER_MARK_MASK:#x}{compared}"

    def written(found: re.Match[str]) -> str:
        """Return a ct mark assignment that preserves the upper 16 bits."""
        numbers.append(int(found[3] or found[4] or "0", 0))
        kept = MARK_MASK | (0 if found[4] else int(found[1] or "0xffff", 0))
        return f"ct mark set ct mark & {kept:#x} {found[2] or '|'} {numbers[-1]:#x}"

    rewritten, count = _SET.subn(written, _TESTED.sub(asked, text))
    return (
        rewritten
        if count == text.count("ct mark set") and max(numbers) <= USER_MARK_MASK
        else None
    )


def adapt_verdicts(tables: list[ImportedTable], places: ClusterInterfaces) -> None:
    """Adapt the NAT and reject rules that stay in the nft file to a cluster, in place.

    Their NAT chains get priorities after those of policy.yaml.
    """
    for hook, first in (("prerouting", -99), ("postrouting", 101)):
        found = [
            (t, c) for t in tables for c in t.chains.values() if (c.type, c.hook) == ("nat", hook)
        ]
        for priority, (table, chain) in enumerate(
            sorted(found, key=lambda p: p[1].priority), first
        ):
            chain.priority = priority
            if hook == "postrouting":
                chain.rules[:0] = _exempt_nodes_from_snat(table, places)
    for table in tables:
        table.rewrite(partial(_masquerade_as_vip, table, places))
        table.rewrite(partial(_adapt_reject, table, places))


def _exempt_nodes_from_snat(
    table: ImportedTable, places: ClusterInterfaces
) -> Iterator[ImportedRule]:
    """Yield rules that exempt the nodes' own flows from source NAT.

    A reply to a VIP would go to the ACTIVE node, whichever node sent the request.
    """
    for family in table.families:
        for field in ("saddr", "daddr"):
            ways = (
                [FieldMatch("oifname", tuple(places.segments))] if places.cluster.devices else []
            )
            own = _match_node_addresses(table, places, family, field)
            yield ImportedRule(NO_ORIGIN, (*ways, own), "accept", "the nodes' own flows")


def _match_node_addresses(
    table: ImportedTable, places: ClusterInterfaces, family: int, field: str
) -> FieldMatch:
    """Add a set of the nodes' own addresses to the table, and return a match on that set."""
    own = [*map(str, places.nodes(family, *places.segments))]
    table.named[f"cluster_nodes{family}"] = NamedObject("set", [f"type ipv{family}_addr"], own)
    return FieldMatch(f"{IP[family]} {field}", (f"@cluster_nodes{family}",))


def protect_standbys(
    table: ImportedTable, places: ClusterInterfaces, report: ImportReport
) -> None:
    """Add a chain that drops new flows that are forwarded to a node's own address.

    A table with input rules needs this. What the ACTIVE node forwards to a standby arrives there
    on the interface of another segment than its source's, and might be accepted.
    """
    new = FieldMatch("ct state", ("new", "untracked"))
    rules = [
        ImportedRule(NO_ORIGIN, (new, _match_node_addresses(table, places, f, "daddr")), "drop")
        for f in table.families
    ]
    table.add_chain("to_standbys", ImportedChain(rules, "forward"))
    report.add(NO_ORIGIN, "differs", "a standby's own address is reachable only from that segment")


def _masquerade_as_vip(
    table: ImportedTable, places: ClusterInterfaces, rule: ImportedRule
) -> Iterator[ImportedRule]:
    """Replace `masquerade` with SNAT to the group's VIP, and yield other rules unchanged.

    `masquerade` would use the node's own address, which does not survive a failover.
    """
    if rule.verb != "masquerade":
        yield rule
        return
    ways = rule.matches("oifname")
    segments = [s for s in places.segments if all((s in m.values) != m.negated for m in ways)]
    more = rule.verdict.removeprefix("masquerade").removeprefix(" to ")
    rules = []
    own = bool(places.ungrouped)
    for segment in segments:
        for group in places.cluster.groups.values():
            for family in table.families:
                vips = [vip for vip in group.vips.get(segment, []) if vip.version == family]
                own |= not vips and bool(places.nodes(family, segment))
                for vip in vips[:1]:
                    snat_address = nft_variable(segment, f"vip{family}")
                    if more.startswith(":") or len(places.cluster.groups) > 1:
                        snat_address = f"[{vip}]" if family == 6 else str(vip)
                    selector = f"ct mark & {GROUP_MASK:#x} == {group.index << GROUP_SHIFT:#x}"
                    if more.startswith(":"):
                        selector += " meta l4proto { tcp, udp, sctp }"
                    text = (
                        f"oifname {segment} {selector} snat {IP[family]} to {snat_address}{more}"
                    )
                    rules.append(parse_rule(text, rule.origin))
    if not rules:
        yield rule
        return
    if own or any(all((d in m.values) != m.negated for m in ways) for d in places.cluster.devices):
        ported = "meta l4proto { tcp, udp, sctp } " if more.startswith(":") else ""
        rules.append(parse_rule(ported + rule.verdict, rule.origin, NO_VIP))
    yield _jump_to_rules(table, rule, "as_vip", rules)


def _adapt_reject(
    table: ImportedTable, places: ClusterInterfaces, rule: ImportedRule
) -> Iterator[ImportedRule]:
    """Rewrite a `reject` rule so that it silently drops packets addressed to a VIP.

    A VIP must not refuse a flow whose conntrack entry is still being replicated. hafw therefore
    drops every "port unreachable" from a VIP, which includes the IPv6 ones for forwarded packets,
    so those become "admin-prohibited".
    """
    if rule.verb != "reject" or not table.families:
        yield rule
        return
    kind = (
        rule.verdict.split()[2:] or [{"ip": "icmp", "ip6": "icmpv6"}.get(table.family, "icmpx")]
    )[0]
    only = "meta l4proto tcp " if kind == "tcp" else ""
    texts = [
        f"{only}{IP[family]} daddr $vips{family} drop"
        for family in {"icmp": (4,), "icmpv6": (6,)}.get(kind, table.families)
        if places.vips(family, *places.segments)
    ]
    is_lost = kind != "icmp" and rule.verdict.endswith(("reject", "port-unreachable"))
    texts.append(f"reject with {kind} admin-prohibited" if is_lost else rule.verdict)
    yield _jump_to_rules(
        table, rule, "old_reject", [parse_rule(text, NO_ORIGIN) for text in texts]
    )


def _jump_to_rules(
    table: ImportedTable, rule: ImportedRule, name: str, rules: list[ImportedRule]
) -> ImportedRule:
    """Return the rule with its verdict replaced by a jump to a chain that holds `rules`.

    An identical chain is reused.
    """
    texts = [str(rule) for rule in rules]
    same = [n for n, c in table.chains.items() if name in n and [*map(str, c.rules)] == texts]
    return replace(
        rule, verdict=f"jump {same[0] if same else table.add_chain(name, ImportedChain(rules))}"
    )
