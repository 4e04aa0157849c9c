"""Which segment an old device is, and which VIP an address of the old router. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from hafw.config.model import ClusterConfig
from hafw.errors import RefusedError
from hafw.policy.importing.report import WHOLE, Report
from hafw.policy.importing.ruleset import (
    DEVICE_KEYS,
    GROUP,
    TRANSLATIONS,
    Match,
    Part,
    Rule,
    Table,
)

Ip = IPv4Address | IPv6Address
GONE = "none"
_ADDRESS = re.compile(
    r"(?<![\w.:-])(?:\d+\.\d+\.\d+\.\d+|[\da-f]*:[\da-f]*:[\da-f:]*(?!:))(?![\w./-])"
)
"""One that is no network and no end of a range."""


class Places:
    """A cluster's segments and declared devices."""

    def __init__(self, cluster: ClusterConfig) -> None:
        self.cluster = cluster
        ports = [pair for node in cluster.nodes.values() for pair in node.segments.items()]
        self.segments = list(dict(ports))
        self.names = [*self.segments, *cluster.devices]
        self.devices = [(port.device, name) for name, port in ports]
        self.devices += [(config.device, name) for name, config in cluster.devices.items()]
        self.own = {a: s for s, port in ports for a in port.addresses if not a.is_link_local}
        self.ungrouped = [name for name, d in cluster.devices.items() if d.group is None]

    def vips(self, family: int, *segments: str) -> list[Ip]:
        groups = self.cluster.groups.values()
        found = [vip for group in groups for s in segments for vip in group.vips.get(s, [])]
        return [vip for vip in found if vip.version == family and not vip.is_link_local]

    def nodes(self, family: int, *segments: str) -> list[Ip]:
        return [a.ip for a, s in self.own.items() if s in segments and a.version == family]

    def segment_of(self, text: str) -> str | None:
        """Of an address or a network."""
        with suppress(ValueError):
            net = ip_network(text)
            for own, segment in self.own.items():
                if all(
                    a in own.network or a in self.vips(a.version, segment)
                    for a in (net[0], net[-1])
                ):
                    return segment
        return None


def map_devices(
    tables: list[Table], places: Places, given: Mapping[str, str], report: Report
) -> None:
    """Raises RefusedError that says which flags are missing."""
    rules = [rule for table in tables for rule in table.rules()]
    old = sorted({v for r in rules for m in r.matches(*DEVICE_KEYS) for v in m.values} - {"lo"})
    known = {re.sub(r"\+$", "*", name): _named(name, to, places) for name, to in given.items()}
    whys = dict.fromkeys(known, "--device")
    for name in (name for name in old if ":" in name and _is_one(name) and name not in known):
        known[name], whys[name] = [], "an alias: no packet has met its rules"
    same = {
        name: {place for device, place in places.devices if device == name}
        or {name} & set(places.names)
        for name in old
    }
    near = {name: _by_addresses(name, rules, places) for name in filter(_is_one, old)}
    for why, guesses in (("as in cluster.yaml", same), ("by the addresses in its rules", near)):
        taken = {place for n, found in known.items() if _is_one(n) for place in found}
        sure = {n: [*to] for n, to in guesses.items() if n not in known and len(to) == 1}
        for name, to in sure.items():
            if to[0] not in taken and [*sure.values()].count(to) == 1:
                known[name], whys[name] = to, why
    single = [(name, p) for name, found in known.items() if _is_one(name) for p in found]
    for name, place in single:
        if others := [n for n, p in single if p == place and n != name]:
            why = f"{place} has the rules of {' and '.join(sorted([name, *others]))} together"
            report.add(WHOLE, "more open", why)
    unnamed = [pair for pair in places.devices if pair[1] not in {place for _, place in single}]
    for name in (name for name in old if "*" in name):
        named = [place for n, place in single if fnmatchcase(n, name)]
        alike = [place for n, place in unnamed if fnmatchcase(n, name)]
        unclear = named and {place for _, place in unnamed} & set(places.segments) - set(alike)
        if name in known or ((named or alike) and not unclear):
            known[name] = list(dict.fromkeys([*known.get(name, alike), *named]))
    if missing := [name for name in old if name not in known]:
        flags = " ".join(f"--device {name.replace('*', '+')}=NAME" for name in missing)
        raise RefusedError(
            f"say what the old devices are now: {flags}. NAME is one of "
            f"{', '.join(places.names)}, or {GONE} for a device that is gone. A tunnel or "
            "a bridge of containers must be in `devices` of cluster.yaml first"
        )
    for name in old:
        now = ", ".join(known[name]) or "gone"
        report.add(WHOLE, "mapped", f"{name} is {now} ({whys.get(name, 'by its beginning')})")
    known["lo"] = ["lo"]
    for table in tables:
        table.rewrite(lambda rule: _with_places(rule, known, places, report))


def _is_one(name: str) -> bool:
    return "*" not in name and not name.startswith(GROUP)


def _named(old: str, text: str, places: Places) -> list[str]:
    names = [] if text == GONE else text.split(",")
    if not set(names) <= set(places.names):
        raise RefusedError(f"--device {old}={text}: write {', '.join(places.names)} or {GONE}")
    return names


def _by_addresses(device: str, rules: list[Rule], places: Places) -> set[str]:
    """Not by rules that drop: these name the addresses that do *not* belong to a device."""
    found: list[str] = []
    for rule in (rule for rule in rules if rule.verb in ("accept", *TRANSLATIONS)):
        for key, field in (("iifname", "saddr"), ("oifname", "daddr")):
            if Match(key, (device,)) in rule.parts:
                found += [v for m in rule.matches(field) if not m.negated for v in m.values]
                if (key, rule.verb) == ("oifname", "snat"):
                    found += _ADDRESS.findall(rule.verdict)
    return {segment for text in set(found) if (segment := places.segment_of(text))}


def _with_places(
    rule: Rule, known: dict[str, list[str]], places: Places, report: Report
) -> Iterator[Rule]:
    parts: list[Part] = []
    for part in rule.parts:
        if isinstance(part, Match) and (part.key in DEVICE_KEYS or part.values[0][0] == "&"):
            now = tuple(dict.fromkeys(p for v in part.values for p in known[v.lstrip("&")]))
            if part.key not in DEVICE_KEYS:
                now = tuple(map(str, places.vips(6 if "6" in part.key else 4, *now)))
            if not now and not part.negated:
                if part.key in DEVICE_KEYS:
                    report.add(rule.origin, "not needed", "its device is gone")
                else:
                    report.leave_out(
                        rule.origin, "no VIP is there", harmless=rule.verb == "accept"
                    )
                return
            parts += [replace(part, values=now)] if now else []
        elif re.search(r'^(?!log).*\b([io]ifname|[io]ifgroup|device ")', str(part)):
            why = "it names devices in a way that is not translated"
            report.leave_out(rule.origin, why, harmless=rule.verb == "accept")
            return
        else:
            parts.append(part)
    yield replace(rule, parts=tuple(parts))


def map_addresses(
    tables: list[Table], places: Places, given: Mapping[str, str], report: Report
) -> None:
    """The old router is the VIPs now; for a rule that filters, the nodes' addresses as well."""
    known = dict(_given(old, new, places) for old, new in given.items())
    vips = [str(vip) for family in (4, 6) for vip in places.vips(family, *places.segments)]
    own = {a: rule for table in tables for a, rule in _routers(table)}
    masquerades = any(rule.verb == "masquerade" for t in tables for rule in t.rules())
    for address in (a for a in own if a not in known and a not in vips):
        segment, family = places.segment_of(address), ip_address(address).version
        there = places.vips(family, segment or "")
        rivals = [a for a in own if (places.segment_of(a), ":" in a) == (segment, family == 6)]
        is_only = own[address].verb == "snat" and rivals == [address] and not masquerades
        if there and (is_only or ip_address(address) in places.nodes(family, segment or "")):
            known[address] = str(there[0])
        else:
            why = (
                f"{address} is no VIP, and stays. If it was the router's, add it to `vips` or "
                f"say --address {address}={segment or 'SEGMENT'}"
            )
            closes = own[address].verb in ("drop", "reject")
            report.add(own[address].origin, "more open" if closes else "differs", why)
    for old, new in known.items():
        report.add(WHOLE, "mapped", f"{old} is {new}")
    nodes = {
        vip: [str(a) for a in places.nodes(ip_address(vip).version, segment)]
        for segment in places.segments
        for vip in (str(v) for family in (4, 6) for v in places.vips(family, segment)[:1])
    }
    for table in tables:
        _readdress(table, known, nodes)


def _given(old: str, new: str, places: Places) -> tuple[str, str]:
    with suppress(ValueError, IndexError):
        was = ip_address(old)
        now = places.vips(was.version, new)[0] if new in places.segments else ip_address(new)
        if now.version == was.version:
            return str(was), str(now)
    raise RefusedError(
        f"--address {old}={new}: write an address, and after = one of its family or a segment "
        "with such a VIP"
    )


def _routers(table: Table) -> Iterator[tuple[str, Rule]]:
    """Addresses that seem to be the old router's; the surest evidence last."""
    bases = table.chains.values()
    forwarded = set(table.under(chain for chain in bases if chain.hook == "forward"))
    local = [r for r in table.under(c for c in bases if c.hook == "input") if r not in forwarded]
    nat = {verb: [r for r in table.rules() if r.verb == verb] for verb in ("dnat", "snat")}
    for rule in (*nat["dnat"], *sorted(local, key=lambda r: r.verb != "accept"), *nat["snat"]):
        asked = " ".join(v for m in rule.matches("daddr") if not m.negated for v in m.values)
        for text in _ADDRESS.findall(rule.verdict if rule.verb == "snat" else asked):
            with suppress(ValueError):
                found = ip_address(text)
                special = found.is_multicast or found.is_loopback or found.is_link_local
                if not special and found.packed[-1] not in (0, 255):
                    yield text, rule


def _readdress(table: Table, known: dict[str, str], nodes: dict[str, list[str]]) -> None:
    translating = set(table.under(c for c in table.chains.values() if c.type == "nat"))

    def new(text: str) -> str:
        return _ADDRESS.sub(lambda found: known.get(found[0], found[0]), text) if known else text

    def part_of(rule: Rule, part: Part) -> Part:
        if not isinstance(part, Match):
            return replace(part, text=new(part.text))
        values = [known.get(value, value) for value in part.values]
        if rule not in translating:
            values += [own for value in values for own in nodes.get(value, ())]
        return replace(part, values=tuple(values))

    for name, named in table.named.items():
        named.elements = [new(element) for element in named.elements]
        if name not in table.reached(translating):
            more = {own for element in named.elements for own in nodes.get(element, ())}
            named.elements += sorted(more - set(named.elements))
    table.rewrite(
        lambda r: [replace(r, parts=tuple(part_of(r, p) for p in r.parts), verdict=new(r.verdict))]
    )
