"""Extraction of the NAT rules that policy.yaml can express. Pure.

The `nat` section has its own order, and is evaluated before the rules that stay in nftables. Each
extracted rule is therefore narrowed to the packets that no earlier rule matched. If those cannot
be determined, the rule stays in the nft file.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace

from hafw.tools.migrate.firewall.flatten import (
    PORT_PROTOCOLS,
    CannotFlattenError,
    ChainFlattener,
    FlatRule,
    address_spans,
    all_packets,
)
from hafw.tools.migrate.firewall.packet_sets import (
    PORTS,
    PacketSet,
    Spans,
    intersect_spans,
    ports_of,
    protocols_of,
    service_spans,
    spans_of_values,
    subtract_packet_sets,
    subtract_spans,
)
from hafw.tools.migrate.firewall.policy_keys import (
    Keys,
    PolicyKeyBuilder,
    comment_text,
    port_texts,
)
from hafw.tools.migrate.firewall.report import ImportReport, RuleOrigin
from hafw.tools.migrate.firewall.ruleset import (
    TRANSLATIONS,
    FieldMatch,
    ImportedRule,
    ImportedTable,
    base_chains,
)

PIECES_MAX = 2
_TO = re.compile(
    r"\w+(?: ip6?)?(?: to (?:\[(.+)\]|([\d.]+|[\da-f]*:[\da-f]*:[\da-f:]*))?(?::(\d+))?)?"
)

NatSectionEntry = tuple[str, Keys]
"""A key of the `nat` section, and one item of its list."""


@dataclass(frozen=True, slots=True)
class _Translation:
    """One flattened NAT rule for one family, with the address and port that it translates to."""

    family: int
    step: FlatRule
    pieces: list[PacketSet] | None
    """The matching packets that no earlier rule takes, or None if they cannot be determined."""
    address: str
    port: int | None


class NatExtractor:
    """An extractor that moves NAT rules from the tables to the `nat` section of policy.yaml."""

    def __init__(
        self,
        wording: PolicyKeyBuilder,
        is_right: Callable[[NatSectionEntry], bool],
        report: ImportReport,
    ) -> None:
        """`is_right` returns True if a policy with the given entry is valid for this cluster."""
        self.entries: dict[str, list[Keys]] = {}
        self.origins: dict[int, list[RuleOrigin]] = {}
        """The original rules of each entry, by its `id()`."""
        self.published: dict[tuple[str, int], list[PacketSet]] = {}
        """The packets that the port forwards accept implicitly, by hook and family."""
        self._wording = wording
        self._places = wording.places
        self._is_valid = is_right
        self._report = report

    def take(self, tables: list[ImportedTable]) -> None:
        """Move every NAT rule that policy.yaml can express from the tables to `entries`."""
        sources, destinations = (
            self._flatten_hook(tables, hook) for hook in ("postrouting", "prerouting")
        )
        # hafw applies hairpin NAT to clients on the server's own segment. If the original does
        # not, the part of the rule for those clients stays in the nft file.
        bare = {
            (t.family, s) for t in destinations if (s := self._segment_without_hairpin(t, sources))
        }
        by_rule: dict[ImportedRule, list[_Translation]] = {}
        for translation in (*sources, *destinations):
            by_rule.setdefault(translation.step.rule, []).append(translation)
        left: dict[ImportedRule, list[ImportedRule]] = {}
        for rule, found in by_rule.items():
            near = {s for t in found for s in self._hairpin_segments(t) if (t.family, s) in bare}
            if all(t.pieces is not None for t in found) and self._add_entries(rule, found, near):
                self._report.add(rule.origin, "yaml")
                parts = FieldMatch("iifname", tuple(sorted(near))), *rule.parts
                left[rule] = [replace(rule, parts=parts)] if near else []
        for table in tables:
            table.rewrite(lambda rule: left.get(rule, [rule]))

    def _flatten_hook(self, tables: list[ImportedTable], hook: str) -> list[_Translation]:
        """Return the flattened NAT rules of one hook, or none if a chain cannot be flattened."""
        found: list[_Translation] = []
        for family in self._wording.families:
            before: list[FlatRule] = []
            chains = [pair for pair in base_chains(tables, hook, family) if pair[1].type == "nat"]
            for table, chain in (
                chains if self._places.nodes(family, *self._places.segments) else ()
            ):
                try:
                    steps = ChainFlattener(table, chain, self._places, family, "new").steps()
                except CannotFlattenError:
                    return []
                shared = set(
                    table.under(c for c in table.chains.values() if c.hook and c is not chain)
                )
                jumps = [
                    ImportedRule(s.rule.origin, (), s.verdict) for s in steps if s.verb == "jump"
                ]
                shared |= {
                    r
                    for n in table.reached(jumps) & set(table.chains)
                    for r in table.chains[n].rules
                }
                # The `nat` section never applies to the node's own packets.
                for step in (s for s in steps if [*map(str, s.rest)] != ["fib saddr type local"]):
                    if step.verb in TRANSLATIONS:
                        found.append(
                            _parse_translation(family, step, before, free=step.rule not in shared)
                        )
                    before.append(step)
                before = [step for step in before if step.verb != "accept" or step.rest]
        return found

    def _interface_ranges(self, *places: str) -> Spans:
        """Return the indexes of the named segments and devices as ranges."""
        return spans_of_values(map(self._places.names.index, places))

    def _hairpin_segments(self, found: _Translation) -> list[str]:
        """Return the input segments on which hafw would apply hairpin NAT for a DNAT rule."""
        if found.step.verb not in ("dnat", "redirect"):
            return []
        came = self._wording.zones(found.step.packets.came, spelled=True)
        return [place for place in came if self._places.segment_of(found.address) in (place, None)]

    def _segment_without_hairpin(
        self, found: _Translation, sources: list[_Translation]
    ) -> str | None:
        """Return the target's segment if the original forwards its clients without hairpin
        SNAT.
        """
        segment = self._places.segment_of(found.address)
        family = found.family
        vips = [str(vip) for vip in self._places.vips(family, segment or "")]
        if segment is None or found.address in vips:
            return None
        networks = [str(own.network) for own, s in self._places.own.items() if s == segment]
        packets = self._after_dnat(found, found.step.packets).cut(
            "came", self._interface_ranges(segment)
        )
        packets = packets.cut("source", address_spans(networks, family) or ())
        met = (t for t in sources if t.family == family and t.pieces is not None)
        hidden = [p for t in met if t.address in ("", *vips[:1]) for p in t.pieces or ()]
        return (
            segment
            if all(packets) and subtract_packet_sets(packets, hidden, PIECES_MAX) != []
            else None
        )

    def _after_dnat(self, found: _Translation, packets: PacketSet) -> PacketSet:
        """Return the packets as the filter chains see them after the destination NAT."""
        if found.port:
            ports = spans_of_values([found.port])
            packets = packets._replace(
                services=service_spans(protocols_of(packets.services), ports)
            )
        targets = [found.address] if found.address else self._vips(found.family)
        segment = self._places.segment_of(found.address)
        packets = packets.cut("goes", self._interface_ranges(segment)) if segment else packets
        return packets._replace(destination=address_spans(targets, found.family) or ())

    def _vips(self, family: int) -> list[str]:
        """Return all VIPs of one family as text."""
        return [str(vip) for vip in self._places.vips(family, *self._places.segments)]

    def _add_entries(self, rule: ImportedRule, found: list[_Translation], near: set[str]) -> bool:
        """Add the `nat` entries for one rule, or return False if policy.yaml cannot express it.

        Packets from the segments in `near` are excluded.
        """
        pieces = [
            (t, p.cut("came", self._interface_ranges(*near), negated=True))
            for t in found
            for p in t.pieces or ()
        ]
        pieces = [(t, p) for t, p in pieces if all(map(self._wording.zones, p[:2]))]
        if not pieces or any(
            intersect_spans(p.came, self._interface_ranges(*self._places.ungrouped))
            for _, p in pieces
        ):
            return False
        is_source = rule.verb in ("snat", "masquerade")
        entries = [
            e
            for t, p in pieces
            for e in (self._snat_entries if is_source else self._dnat_entries)(t, p)
        ]
        if not all(map(self._is_valid, entries)):
            return False
        for key, keys in entries:
            entry = _append_or_merge(
                self.entries.setdefault(key, []),
                keys | ({"comment": comment_text(rule.comment)} if rule.comment else {}),
            )
            self.origins.setdefault(id(entry), []).append(rule.origin)
        for translation, packets in () if is_source else pieces:
            hook = (
                "input"
                if translation.address in ("", *self._vips(translation.family))
                else "forward"
            )
            # The gateways accept by the translated destination, whatever the original one was.
            self.published.setdefault((hook, translation.family), []).append(
                self._after_dnat(translation, packets)
            )
        return True

    def _snat_entries(self, found: _Translation, packets: PacketSet) -> Iterator[NatSectionEntry]:
        """Yield the `snat` or `masquerade` entry for the packets of a source NAT rule."""
        keys: Keys = {
            "from": self._wording.zones(packets.came),
            "to": self._wording.zones(packets.goes, spelled=True),
        }
        keys |= self._wording.conditions({found.family: packets}, of_families=not found.address)
        keys |= {"ports": found.port} if found.port else {}
        yield (
            ("snat", keys | {"address": found.address}) if found.address else ("masquerade", keys)
        )

    def _dnat_entries(self, found: _Translation, packets: PacketSet) -> Iterator[NatSectionEntry]:
        """Yield the `dnat` entries for the packets of a DNAT or redirect rule."""
        family = found.family
        ingress = self._wording.zones(packets.came, spelled=True)
        if not found.address:  # `redirect` targets the address of the input interface.
            for place in ingress:
                vips = (
                    self._places.vips(family, place)
                    if len(self._places.cluster.groups) == 1
                    else []
                )
                to_vip = replace(found, address=str(vips[0]) if vips else "no VIP")
                yield from self._dnat_entries(
                    to_vip, packets.cut("came", self._interface_ranges(place))
                )
            return
        every = all_packets(self._places, family)
        keys: Keys = {"on": ingress} | self._wording.conditions(
            {family: packets._replace(services=every.services)}, of_families=False
        )
        if not subtract_spans(
            packets.destination, address_spans(self._vips(family), family) or ()
        ):
            del keys["destination"]
            asked = [
                v
                for v in self._vips(family)
                if intersect_spans(packets.destination, address_spans([v], family) or ())
            ]
            keys |= (
                {"vip": asked} if asked != [*map(str, self._places.vips(family, *ingress))] else {}
            )
        else:
            keys.setdefault("destination", ["0.0.0.0/0" if family == 4 else "::/0"])
        destination = found.address
        if found.port and packets.services != self._after_dnat(found, packets).services:
            destination = (
                f"[{destination}]:{found.port}" if family == 6 else f"{destination}:{found.port}"
            )
        if packets.services == every.services:
            yield "dnat", keys | {"protocol": ["any"], "to": destination}
            return
        for protocol in protocols_of(packets.services):
            name = (PORT_PROTOCOLS | {1: "icmp", 47: "gre", 50: "esp", 58: "icmp"}).get(
                protocol, protocol
            )
            ports = ports_of(packets.services, protocol)
            some = {} if ports == PORTS else {"ports": port_texts(ports)}
            yield "dnat", keys | {"protocol": [name]} | some | {"to": destination}


def _parse_translation(
    family: int, step: FlatRule, before: list[FlatRule], *, free: bool
) -> _Translation:
    """Parse a NAT rule's target, and work out which of its packets the rules `before` leave to it.

    `free` is False if other chains use the rule too, so that it cannot be extracted.
    """
    target = _TO.fullmatch(step.verdict)
    met = [s for s in before if s.verdict != step.verdict and s.packets.meets(step.packets)]
    pieces = None
    if free and target and not step.rest and all(earlier.decides for earlier in met):
        pieces = subtract_packet_sets(
            step.packets, (earlier.packets for earlier in met), PIECES_MAX
        )
    target = target or _TO.match(step.verdict)
    assert target is not None
    return _Translation(
        family, step, pieces, target[1] or target[2] or "", int(target[3]) if target[3] else None
    )


def _append_or_merge(entries: list[Keys], keys: Keys) -> Keys:
    """Append a NAT entry, or merge it into a recent entry that differs in only one list.

    Return the entry that has it.
    """
    for earlier in (e for e in entries[-8:] if e.keys() == keys.keys()):
        match [key for key in keys if keys[key] != earlier[key]]:
            case []:
                return earlier
            case ["ports"] if "on" in keys and not re.search(r"(\]|\.\d+):", keys["to"]):
                earlier["ports"] = earlier["ports"] + keys["ports"]
                return earlier
            case ["protocol" | "source" | "from" as key] if ["any"] not in (
                keys[key],
                earlier[key],
            ):
                earlier[key] = list(dict.fromkeys(earlier[key] + keys[key]))
                if earlier[key] == ["0.0.0.0/0", "::/0"]:
                    del earlier[key]
                return earlier
    entries.append(keys)
    return keys
