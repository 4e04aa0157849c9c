"""Mapping of the old router's interfaces to segments, and of its addresses to VIPs. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from fnmatch import fnmatchcase
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network

from hafw.base.errors import RefusedError
from hafw.config.model import ClusterConfig
from hafw.tools.migrate.firewall.report import NO_ORIGIN, ImportReport
from hafw.tools.migrate.firewall.ruleset import (
    DEVICE_KEYS,
    GROUP,
    TRANSLATIONS,
    FieldMatch,
    ImportedRule,
    ImportedTable,
    RulePart,
)

Ip = IPv4Address | IPv6Address
GONE = "none"
_ADDRESS = re.compile(
    r"(?<![\w.:-])(?:\d+\.\d+\.\d+\.\d+|[\da-f]*:[\da-f]*:[\da-f:]*(?!:))(?![\w./-])"
)
"""Matches a single address that is neither a network nor the end of a range."""


class ClusterInterfaces:
    """The segments and declared devices of a cluster, with their addresses.

    This package calls each segment or declared device a "place".
    """

    def __init__(self, cluster: ClusterConfig) -> None:
        self.cluster = cluster
        ports = [pair for node in cluster.nodes.values() for pair in node.segments.items()]
        self.segments = list(dict(ports))
        self.names = [*self.segments, *cluster.devices]
        self.devices = [(port.device, name) for name, port in ports]
        self.devices += [(config.device, name) for name, config in cluster.devices.items()]
        self.links: dict[str, str] = {}
        """The name of the link on each interface that carries nothing else."""
        for node in cluster.nodes.values():
            for name, link in node.links.items():
                if node.role == "gateway" and link.device not in dict(self.devices):
                    self.links[link.device] = name
        self.own = {a: s for s, port in ports for a in port.addresses if not a.is_link_local}
        self.ungrouped = [name for name, d in cluster.devices.items() if d.group is None]

    @property
    def targets(self) -> list[str]:
        """The segments, devices and links that an old interface can become."""
        return list(dict.fromkeys([*self.names, *self.links.values()]))

    def vips(self, family: int, *segments: str) -> list[Ip]:
        """Return the VIPs of one family on the given segments, without link-local ones."""
        groups = self.cluster.groups.values()
        found = [vip for group in groups for s in segments for vip in group.vips.get(s, [])]
        return [vip for vip in found if vip.version == family and not vip.is_link_local]

    def nodes(self, family: int, *segments: str) -> list[Ip]:
        """Return the nodes' own addresses of one family on the given segments."""
        return [a.ip for a, s in self.own.items() if s in segments and a.version == family]

    def segment_of(self, text: str) -> str | None:
        """Return the segment that contains an address or network, or None."""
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
    tables: list[ImportedTable],
    places: ClusterInterfaces,
    given: Mapping[str, str],
    report: ImportReport,
) -> None:
    """Replace the old interface names in all rules with the cluster's segments and devices.

    `given` holds the --device flags. Other names are inferred from cluster.yaml and from the
    addresses in the rules. Raises RefusedError with the missing flags if that fails.
    """
    rules = [rule for table in tables for rule in table.rules()]
    old = sorted({v for r in rules for m in r.matches(*DEVICE_KEYS) for v in m.values} - {"lo"})
    known = {
        re.sub(r"\+$", "*", name): _parse_device_flag(name, target, places)
        for name, target in given.items()
    }
    reasons = dict.fromkeys(known, "--device")
    links = {name: link for name, link in given.items() if _names_link(link, places)}
    for name in (
        name for name in old if ":" in name and _is_single_interface(name) and name not in known
    ):
        known[name] = []
        reasons[name] = "an alias: its rules never matched"
    same = {
        name: {place for device, place in places.devices if device == name}
        or {name} & set(places.names)
        for name in old
    }
    near = {
        name: _guess_segments(name, rules, places) for name in filter(_is_single_interface, old)
    }
    for why, guesses in (("as in cluster.yaml", same), ("by the addresses in its rules", near)):
        taken = {place for n, found in known.items() if _is_single_interface(n) for place in found}
        sure = {
            n: [*candidates]
            for n, candidates in guesses.items()
            if n not in known and len(candidates) == 1
        }
        for name, candidates in sure.items():
            if candidates[0] not in taken and [*sure.values()].count(candidates) == 1:
                known[name] = candidates
                reasons[name] = why
    for name in old:
        if name in places.links and name not in known and not near[name]:
            known[name] = []
            links[name] = places.links[name]
            reasons[name] = "as in cluster.yaml"
    single = [
        (name, p) for name, found in known.items() if _is_single_interface(name) for p in found
    ]
    for name, place in single:
        if others := [n for n, p in single if p == place and n != name]:
            why = f"{place} combines the rules of {' and '.join(sorted([name, *others]))}"
            report.add(NO_ORIGIN, "more open", why)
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
            f"cannot map some old interfaces; add {flags}. NAME is one of "
            f"{', '.join(places.targets)}, or {GONE} for a device that is gone. A tunnel or "
            "a bridge of containers must be in `devices` of cluster.yaml first"
        )
    for name in old:
        now = f"the link {links[name]}" if name in links else ", ".join(known[name]) or "gone"
        report.add(NO_ORIGIN, "mapped", f"{name} is {now} ({reasons.get(name, 'by its prefix')})")
    known["lo"] = ["lo"]
    for table in tables:
        table.rewrite(lambda rule: _map_rule_devices(rule, known, links, places, report))


def _is_single_interface(name: str) -> bool:
    """Return True if the name is one interface, and not a wildcard or an interface group."""
    return "*" not in name and not name.startswith(GROUP)


def _names_link(text: str, places: ClusterInterfaces) -> bool:
    """Return True if the right side of a --device flag is the name of a link."""
    return text in places.links.values() and text not in places.names


def _parse_device_flag(old: str, text: str, places: ClusterInterfaces) -> list[str]:
    """Parse and validate the right side of a --device flag into segment and device names."""
    names = [] if text == GONE or _names_link(text, places) else text.split(",")
    if not set(names) <= set(places.names):
        raise RefusedError(f"--device {old}={text}: write {', '.join(places.targets)} or {GONE}")
    return names


def _guess_segments(device: str, rules: list[ImportedRule], places: ClusterInterfaces) -> set[str]:
    """Guess an old interface's segments from the addresses in its accept and NAT rules.

    Drop rules are ignored, because they name the addresses that do *not* belong to an interface.
    """
    found: list[str] = []
    for rule in (rule for rule in rules if rule.verb in ("accept", *TRANSLATIONS)):
        for key, field in (("iifname", "saddr"), ("oifname", "daddr")):
            if FieldMatch(key, (device,)) in rule.parts:
                found += [v for m in rule.matches(field) if not m.negated for v in m.values]
                if (key, rule.verb) == ("oifname", "snat"):
                    found += _ADDRESS.findall(rule.verdict)
    return {segment for text in set(found) if (segment := places.segment_of(text))}


def _map_rule_devices(
    rule: ImportedRule,
    known: dict[str, list[str]],
    links: Mapping[str, str],
    places: ClusterInterfaces,
    report: ImportReport,
) -> Iterator[ImportedRule]:
    """Yield the rule with its interface names mapped, or report why it is omitted."""
    parts: list[RulePart] = []
    for part in rule.parts:
        if isinstance(part, FieldMatch) and (part.key in DEVICE_KEYS or part.values[0][0] == "&"):
            now = tuple(dict.fromkeys(p for v in part.values for p in known[v.lstrip("&")]))
            if part.key not in DEVICE_KEYS:
                now = tuple(map(str, places.vips(6 if "6" in part.key else 4, *now)))
            if not now and not part.negated:
                if part.key in DEVICE_KEYS and links.keys() & part.values:
                    why = "hafw has its own rules for links, and admits only the cluster's traffic"
                    report.add(rule.origin, "not needed", why)
                elif part.key in DEVICE_KEYS:
                    report.add(rule.origin, "not needed", "its device is gone")
                else:
                    report.leave_out(
                        rule.origin, "that interface has no VIP", harmless=rule.verb == "accept"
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
    tables: list[ImportedTable],
    places: ClusterInterfaces,
    given: Mapping[str, str],
    report: ImportReport,
) -> None:
    """Replace the old router's addresses in all rules with VIPs.

    Filter rules also get the nodes' own addresses. `given` holds the --address flags.
    """
    known = dict(_parse_address_flag(old, new, places) for old, new in given.items())
    vips = [str(vip) for family in (4, 6) for vip in places.vips(family, *places.segments)]
    own = {a: rule for table in tables for a, rule in _router_addresses(table)}
    masquerades = any(rule.verb == "masquerade" for t in tables for rule in t.rules())
    for address in (a for a in own if a not in known and a not in vips):
        segment = places.segment_of(address)
        family = ip_address(address).version
        segment_vips = places.vips(family, segment or "")
        rivals = [a for a in own if (places.segment_of(a), ":" in a) == (segment, family == 6)]
        is_only = own[address].verb == "snat" and rivals == [address] and not masquerades
        if segment_vips and (
            is_only or ip_address(address) in places.nodes(family, segment or "")
        ):
            known[address] = str(segment_vips[0])
        else:
            why = (
                f"{address} is not a VIP and is kept as it is. If it was the router's, add it "
                f"to `vips` or pass --address {address}={segment or 'SEGMENT'}"
            )
            closes = own[address].verb in ("drop", "reject")
            report.add(own[address].origin, "more open" if closes else "differs", why)
    for old, new in known.items():
        report.add(NO_ORIGIN, "mapped", f"{old} is {new}")
    nodes = {
        vip: [str(a) for a in places.nodes(ip_address(vip).version, segment)]
        for segment in places.segments
        for vip in (str(v) for family in (4, 6) for v in places.vips(family, segment)[:1])
    }
    for table in tables:
        _replace_addresses(table, known, nodes)


def _parse_address_flag(old: str, new: str, places: ClusterInterfaces) -> tuple[str, str]:
    """Parse an --address flag into the old and the new address. Raises RefusedError."""
    with suppress(ValueError, IndexError):
        was = ip_address(old)
        now = places.vips(was.version, new)[0] if new in places.segments else ip_address(new)
        if now.version == was.version:
            return str(was), str(now)
    raise RefusedError(
        f"--address {old}={new}: expected an address, and after = an address of the same "
        "family or a segment with a VIP of that family"
    )


def _router_addresses(table: ImportedTable) -> Iterator[tuple[str, ImportedRule]]:
    """Yield the addresses that seem to be the old router's, each with the rule that suggests it.

    The strongest evidence comes last.
    """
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


def _replace_addresses(
    table: ImportedTable, known: dict[str, str], nodes: dict[str, list[str]]
) -> None:
    """Replace addresses in a table as `known` says, and add the `nodes` of each VIP outside
    NAT.
    """
    translating = set(table.under(c for c in table.chains.values() if c.type == "nat"))

    def new(text: str) -> str:
        """Return the text with the old addresses replaced."""
        return _ADDRESS.sub(lambda found: known.get(found[0], found[0]), text) if known else text

    def part_of(rule: ImportedRule, part: RulePart) -> RulePart:
        """Return one part of a rule with its addresses replaced."""
        if not isinstance(part, FieldMatch):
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
