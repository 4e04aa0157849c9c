"""The packets that meet a rule's conditions on addresses and services. Pure.

This needs no ruleset and no network, so it also holds where the model of a gateway does not reach:
on undeclared interfaces, and with a machine's own routes. `hafw.policy.model.named` adds a
gateway's zones and NAT.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Literal

from hafw.policy.model.gateway import Deciders
from hafw.policy.model.space import RANGES_MAX, Doubt, Packets, Space
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, Entry
from hafw.policy.schema.conditions import TRANSPORTS
from hafw.policy.schema.model import Rule
from hafw.policy.testing.ranges import Ranges, common, of_ports, union
from hafw.policy.testing.traffic import SiteTraffic

Side = Literal["source", "destination"]
SIDES: tuple[Side, Side] = ("source", "destination")


class Matches:
    """The conditions of one policy's rules, on packets as those rules see them."""

    def __init__(self, space: Space, traffic: SiteTraffic, near: Ranges = ()) -> None:
        """Of a very long list, only the addresses in `near` are known."""
        self._space = space
        self._traffic = traffic
        self._near = near

    def addressed(self, side: Side, ranges: Ranges) -> Packets:
        """Return the packets whose source or destination is in a set."""
        return self._space.addresses(side, ranges)

    def served(self, services: Ranges) -> Packets:
        """Return the packets of some services."""
        return self._space.services(services)

    def listed(self, side: Side, entries: Sequence[Entry] | None) -> Packets:
        """Return the packets with one of some addresses, MACs or members of live lists."""
        if not entries:
            return self._space.none
        return self.fixed(side, entries) | self._unlisted_members(side, entries)

    def _unlisted_members(self, side: Side, entries: Sequence[Entry]) -> Packets:
        """Return the packets that match by something other than a fixed address."""
        policy = self._traffic.policy
        found = self._space.none
        for name in (entry for entry in entries if isinstance(entry, str)):
            listed = policy.listed(name)
            if listed.live or listed.macs or listed.delegated or name in BLOCK_LIST_NAMES:
                found |= self._space.unknown(("member", side, name), Doubt.LIST, "")
        return found

    def fixed(self, side: Side, entries: Sequence[Entry]) -> Packets:
        """Return the packets with one of a condition's fixed addresses.

        The remote addresses of a very long list count like those of a live list.
        """
        addresses = self._traffic.addresses(entries)
        if len(addresses) <= RANGES_MAX:
            return self.addressed(side, addresses)
        is_member = self._space.unknown((side, *entries), Doubt.LIST, "")
        return self.addressed(side, self._near).ite(
            self.addressed(side, common(addresses, self._near)), is_member
        )

    def addresses(self, side: Side, rule: Rule) -> Packets:
        """Return the packets that meet a rule's conditions on the source or the destination."""
        entries = getattr(rule, side)
        found = self.listed(side, entries) if entries else self._space.all
        return found & ~self.listed(side, getattr(rule, f"except_{side}"))

    def services(self, rule: Rule) -> Packets:
        """Return the packets that meet a rule's conditions on protocols and ports."""
        space = self._space
        found = self.served(self._traffic.every_service(rule))
        if rule.source_ports:
            ports = union((span,) for span in rule.source_ports)
            found &= space.services(union(map(of_ports, TRANSPORTS)))
            found &= space.within(space.bits["source_port"], ports)
        return found

    def conditions(self, rule: Rule) -> Packets:
        """Return the packets that have a rule's addresses and services, in any zones."""
        found = self.addresses("source", rule) & self.addresses("destination", rule)
        return found & self.services(rule)

    def first_matches(self, rules: Iterable[tuple[int, Rule]]) -> Deciders:
        """Return the packets that each of some rules may accept, with empty live lists."""
        accepted = {}
        rest = self._space.all
        for number, rule in rules:
            self._space.check_time()
            packets = rest & self._space.unlisted(self.conditions(rule))
            if rule.action == "accept":
                accepted[f"rules.{number}"] = [packets]
            if rule.action != "continue" and not rule.is_conditional:
                rest &= ~packets
        return Deciders(self._space, accepted)
