"""What a single router may say in nft, and a gateway of a cluster must say otherwise. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator
from dataclasses import replace
from functools import partial

from hafw.flow import GROUP_MASK, GROUP_SHIFT, MARK_MASK, USER_MARK_MASK
from hafw.policy.checks.nft_files import NO_VIP
from hafw.policy.importing.mapping import Places
from hafw.policy.importing.report import WHOLE, Report
from hafw.policy.importing.ruleset import (
    Chain,
    Match,
    Named,
    Part,
    Rule,
    Table,
    Words,
    parse_rule,
    variable,
)

IP = {4: "ip", 6: "ip6"}
_NUMBER = r"(0x[\da-f]+|\d+)\b"
_COPY = re.compile(
    rf"(ct|meta) mark set (?:\1 mark & \w+ \| )?(?!\1)(ct|meta) mark(?: & {_NUMBER})?(?! [&|^<>])"
)
_SET = re.compile(rf"ct mark set (?:ct mark(?: & {_NUMBER})?(?: ([|^]) {_NUMBER})?|{_NUMBER})")
_ASKED = re.compile(rf"(?<!set )ct mark(?! set)(?: & {_NUMBER})?(?: (?:([!=]=) )?{_NUMBER})?")
_HIGH_MARK = re.compile(r"meta mark set (meta mark (& \w+ )?[|^] )?0x0*[1-9a-f]\w{4}")
_CLEARED = re.compile(r"meta mark set (meta mark & \w+ \^ )?0x0+\b")
_REVERSE_PATH = re.compile(r"(fib saddr(?: \. mark)?) \. iif oif (missing|0|exists|!= 0)")


def fit(table: Table, places: Places, report: Report) -> None:
    """Before anything is taken out for policy.yaml."""
    late = set(table.under(c for c in table.chains.values() if c.hook in ("postrouting", "input")))
    # iptables' NETMAP is either, by where it stands.
    table.rewrite(
        lambda r: [
            replace(r, verdict=f"s{r.verdict[1:]}") if r.verb == "dnat" and r in late else r
        ]
    )
    for rule in (rule for rule in table.rules() if "notrack" in str(rule).split()):
        why = "the answers need notrack, too: else they are invalid, and not forwarded"
        report.add(rule.origin, "differs", why)
    table.rewrite(partial(_reverse_path, places))
    table.rewrite(partial(_marks, table, report))
    table.rewrite(lambda rule: [replace(rule, parts=tuple(map(_by_itself, rule.parts)))])


def _by_itself(part: Part) -> Part:
    """nft reads a port only after a protocol, and the rule's own may go to policy.yaml."""
    if isinstance(part, Words) and re.search(r"ct \w+ proto-", part.text):
        return replace(part, text=f"meta l4proto {{ tcp, udp, sctp }} {part.text}")
    return part


def _reverse_path(places: Places, rule: Rule) -> Iterator[Rule]:
    """Packets come by the virtual MAC device, and routes lead to the physical one."""
    for at, part in enumerate(rule.parts):
        if found := _REVERSE_PATH.search(str(part)):
            is_not = "!= " if found[2] in ("missing", "0") else ""
            for place in places.names:
                asked = f"{found[1]} oifname {is_not}{variable(place, 'in')}"
                assert isinstance(part, Words)
                new = (
                    Match("iifname", (place,)),
                    Words(part.kind, part.text.replace(found[0], asked)),
                )
                yield replace(rule, parts=(*rule.parts[:at], *new, *rule.parts[at + 1 :]))
            return
    yield rule


def _marks(table: Table, report: Report, rule: Rule) -> Iterator[Rule]:
    """The upper 16 bits of the connection mark are hafw's."""
    if "meta mark set" in _CLEARED.sub("", str(rule)):
        why = "routes by mark are in no ruleset: set `ip rule` on each gateway, or use `uplinks`"
        report.add(WHOLE, "differs", why)
    parts: list[Part] = []
    for at, part in enumerate(rule.parts):
        if not isinstance(part, Words) or part.kind == "log" or "ct mark" not in part.text:
            parts.append(part)
            continue
        copy = _COPY.search(part.text)
        text = _masked(part.text[: copy.start()] if copy else part.text)
        if text is None or (copy and rule.verb in ("return", "goto")):
            why = "only the lower 16 bits of the connection mark are free, set to a number"
            report.leave_out(rule.origin, why, harmless=False)
            return
        parts += parse_rule(text, rule.origin).parts
        if copy:
            after = (
                *parse_rule(part.text[copy.end() :], rule.origin).parts,
                *rule.parts[at + 1 :],
            )
            rules = [parse_rule(line, rule.origin) for line in _copied(copy)]
            if after or rule.verdict:
                rules += _marks(table, report, replace(rule, parts=after))
            if any(_HIGH_MARK.search(str(other)) for other in table.rules()):
                report.add(rule.origin, "more open", "of marks above 0xffff only 16 bits are kept")
            name = table.add_chain(f"{copy[2]}_mark_to_{copy[1]}", Chain(rules))
            yield replace(rule, parts=tuple(parts), verdict=f"jump {name}")
            return
    yield replace(rule, parts=tuple(parts))


def _copied(copy: re.Match[str]) -> list[str]:
    """Bit by bit: nft 1.0 cannot join two marks."""
    to, of = f"{copy[1]} mark", f"{copy[2]} mark"
    mask = int(copy[3] or "0xffff", 0) & USER_MARK_MASK
    if to == "meta mark" and "|" not in copy[0]:
        return [f"meta mark set ct mark & {mask:#x}"]
    kept = 0xFFFF_FFFF & ~mask if "|" in copy[0] else MARK_MASK
    bits = [1 << place for place in range(16) if mask >> place & 1]
    each = [f"{of} & {bit:#x} != 0 {to} set {to} | {bit:#x}" for bit in bits]
    return [f"{to} set {to} & {kept:#x}", *each]


def _masked(text: str) -> str | None:
    numbers = [0]

    def asked(found: re.Match[str]) -> str:
        numbers.append(int(found[3] or "0", 0))
        compared = f" {found[2] or '=='} {found[3]}" if found[3] else ""
        return f"ct mark & {int(found[1] or '0xffff', 0) & USER_MARK_MASK:#x}{compared}"

    def written(found: re.Match[str]) -> str:
        numbers.append(int(found[3] or found[4] or "0", 0))
        kept = MARK_MASK | (0 if found[4] else int(found[1] or "0xffff", 0))
        return f"ct mark set ct mark & {kept:#x} {found[2] or '|'} {numbers[-1]:#x}"

    made, count = _SET.subn(written, _ASKED.sub(asked, text))
    return made if count == text.count("ct mark set") and max(numbers) <= USER_MARK_MASK else None


def fit_verdicts(tables: list[Table], places: Places) -> None:
    """Of what stays in nft. Its translations are tried after those of policy.yaml."""
    for hook, first in (("prerouting", -99), ("postrouting", 101)):
        found = [
            (t, c) for t in tables for c in t.chains.values() if (c.type, c.hook) == ("nat", hook)
        ]
        for priority, (table, chain) in enumerate(
            sorted(found, key=lambda p: p[1].priority), first
        ):
            chain.priority = priority
            if hook == "postrouting":
                chain.rules[:0] = _nodes_as_they_are(table, places)
    for table in tables:
        table.rewrite(partial(_as_vip, table, places))
        table.rewrite(partial(_reject, table, places))


def _nodes_as_they_are(table: Table, places: Places) -> Iterator[Rule]:
    """The answer to a VIP goes to the ACTIVE node, whoever asked."""
    for family in table.families:
        for field in ("saddr", "daddr"):
            ways = [Match("oifname", tuple(places.segments))] * bool(places.cluster.devices)
            own = _nodes(table, places, family, field)
            yield Rule(WHOLE, (*ways, own), "accept", "the nodes' own flows")


def _nodes(table: Table, places: Places, family: int, field: str) -> Match:
    own = [*map(str, places.nodes(family, *places.segments))]
    table.named[f"cluster_nodes{family}"] = Named("set", [f"type ipv{family}_addr"], own)
    return Match(f"{IP[family]} {field}", (f"@cluster_nodes{family}",))


def shield_standbys(table: Table, places: Places, report: Report) -> None:
    """For a table that judges first packets to the node. What the ACTIVE node forwards to a
    standby comes there by the device of another segment than its own, and might pass."""
    new = Match("ct state", ("new", "untracked"))
    rules = [Rule(WHOLE, (new, _nodes(table, places, f, "daddr")), "drop") for f in table.families]
    table.add_chain("to_standbys", Chain(rules, "forward"))
    report.add(WHOLE, "differs", "a standby's address answers hosts of that segment alone")


def _as_vip(table: Table, places: Places, rule: Rule) -> Iterator[Rule]:
    """`masquerade` would take the node's own address, which dies with the node."""
    if rule.verb != "masquerade":
        yield rule
        return
    ways = rule.matches("oifname")
    segments = [s for s in places.segments if all((s in m.values) != m.negated for m in ways)]
    more = rule.verdict.removeprefix("masquerade").removeprefix(" to ")
    rules, own = [], bool(places.ungrouped)
    for segment in segments:
        for group in places.cluster.groups.values():
            for family in table.families:
                vips = [vip for vip in group.vips.get(segment, []) if vip.version == family]
                own |= not vips and bool(places.nodes(family, segment))
                for vip in vips[:1]:
                    to = variable(segment, f"vip{family}")
                    if more.startswith(":") or len(places.cluster.groups) > 1:
                        to = f"[{vip}]" if family == 6 else str(vip)
                    by = f"ct mark & {GROUP_MASK:#x} == {group.index << GROUP_SHIFT:#x}"
                    by += " meta l4proto { tcp, udp, sctp }" * more.startswith(":")
                    text = f"oifname {segment} {by} snat {IP[family]} to {to}{more}"
                    rules.append(parse_rule(text, rule.origin))
    if not rules:
        yield rule
        return
    if own or any(all((d in m.values) != m.negated for m in ways) for d in places.cluster.devices):
        ported = "meta l4proto { tcp, udp, sctp } " * more.startswith(":")
        rules.append(parse_rule(ported + rule.verdict, rule.origin, NO_VIP))
    yield _by_chain(table, rule, "as_vip", rules)


def _reject(table: Table, places: Places, rule: Rule) -> Iterator[Rule]:
    """A VIP must not refuse a flow whose entry is on its way. So hafw drops each "port
    unreachable" that has one as its source, as those of IPv6 for forwarded packets do."""
    if rule.verb != "reject" or not table.families:
        yield rule
        return
    kind = (
        rule.verdict.split()[2:] or [{"ip": "icmp", "ip6": "icmpv6"}.get(table.family, "icmpx")]
    )[0]
    only = "meta l4proto tcp " * (kind == "tcp")
    texts = [
        f"{only}{IP[family]} daddr $vips{family} drop"
        for family in {"icmp": (4,), "icmpv6": (6,)}.get(kind, table.families)
        if places.vips(family, *places.segments)
    ]
    is_lost = kind != "icmp" and rule.verdict.endswith(("reject", "port-unreachable"))
    texts.append(f"reject with {kind} admin-prohibited" if is_lost else rule.verdict)
    yield _by_chain(table, rule, "old_reject", [parse_rule(text, WHOLE) for text in texts])


def _by_chain(table: Table, rule: Rule, name: str, rules: list[Rule]) -> Rule:
    """With these in the place of its verdict."""
    texts = [str(each) for each in rules]
    same = [n for n, c in table.chains.items() if name in n and [*map(str, c.rules)] == texts]
    return replace(
        rule, verdict=f"jump {same[0] if same else table.add_chain(name, Chain(rules))}"
    )
