"""The packets that a policy's entries name, whatever happens to them. Pure.

Like the rules, these sets go by the destination after NAT. They leave out `mark`, `limit` and
`nft`, so an entry with such a key names at most these packets.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from functools import cache, partial

from hafw.policy.model.gateway import GatewayModel
from hafw.policy.model.matches import Matches, Side
from hafw.policy.model.space import Packets
from hafw.policy.schema.addresses import BLOCK_LIST_NAMES, Entry
from hafw.policy.schema.macs import inside_segments
from hafw.policy.schema.model import Rule
from hafw.policy.testing.ranges import (
    EVERYTHING,
    FAMILIES,
    Ranges,
    common,
    of_values,
    without,
)
from hafw.policy.testing.traffic import GATEWAYS


class Named(Matches):
    """The sets of packets for the zones, addresses and services of a policy, on one gateway."""

    def __init__(self, model: GatewayModel) -> None:
        super().__init__(model.space, model.traffic, model.network.near)
        self._model = model
        traffic = model.traffic
        self._state = model.run.state
        self._live = set(traffic.policy.live_lists).difference(BLOCK_LIST_NAMES)
        self.inside = frozenset(inside_segments(traffic.policy, traffic.cluster))
        self._internet = frozenset(traffic.internet(EVERYTHING)) or traffic.outside
        self._to_gateways = model.run.local | self.addressed("destination", self.gateways)
        self._zones = cache(self._find_zones)
        self._hosts = cache(self._find_hosts)
        self._arriving = cache(model.network.arriving)
        self.places = (*model.network.places, GATEWAYS)

    @property
    def gateways(self) -> Ranges:
        """The gateways' own addresses and the VIPs."""
        return of_values(self._traffic.gateways)

    def addressed(self, side: Side, ranges: Ranges) -> Packets:
        """Return the packets whose source, or whose destination after NAT, is in a set."""
        if side == "source":
            return self._space.addresses(side, ranges)
        return self._state.addressed(side, ranges)

    def served(self, services: Ranges) -> Packets:
        """Return the packets of some services, by the port after NAT."""
        return self._state.registers["port"].matching(partial(self._space.services, services))

    def at(self, side: Side, place: str) -> Packets:
        """Return the packets that come from a place, or go to it."""
        if side == "source":
            return self._model.network.entering(place)
        if place == GATEWAYS:
            return self._to_gateways
        return self._model.run.routed.get(place, self._space.none) & ~self._to_gateways

    def zones(self, side: Side, zones: Iterable[str]) -> Packets:
        """Return the packets that come from some zones, or go to them."""
        return self._zones(side, tuple(zones))

    def _find_zones(self, side: Side, zones: tuple[str, ...]) -> Packets:
        """Do the work of `zones`."""
        return self._space.union(self.at(side, place) for place in self._traffic.places(zones))

    def _unlisted_members(self, side: Side, entries: Sequence[Entry]) -> Packets:
        """Return the packets with one of a condition's MACs or members of live lists."""
        space = self._space
        found = space.none
        if side == "source" and (macs := self._traffic.policy.macs_in(entries)):
            on_ethernet = space.union(self.at(side, place) for place in self._traffic.ethernet)
            found |= on_ethernet & space.within(space.bits["mac"], of_values(macs))
        for name in self.live_lists(entries):
            for family in FAMILIES:
                is_member = partial(self._model.run.conditions.listed, f"live_{name}_{family}")
                if side == "source":
                    members = is_member(space.bits[f"source{family}"])
                else:
                    members = self._state.registers[f"{side}{family}"].matching(is_member)
                found |= space.family[family] & members
        return found

    def live_lists(self, entries: Sequence[Entry] | None) -> list[str]:
        """Return the live lists among the entries of a condition."""
        return [entry for entry in entries or () if isinstance(entry, str) and entry in self._live]

    def rule(self, rule: Rule) -> Packets:
        """Return the packets that a rule names."""
        found = self.conditions(rule) & self.zones("source", rule.from_)
        if rule.hours or rule.days:
            found &= self._space.within(self._space.bits["time"], rule.times)
        return found & self.zones("destination", rule.to)

    # -- where hosts are

    def hosts(self, side: Side, place: str) -> Packets:
        """Return the packets from or to the hosts in the networks of a place."""
        return self._hosts(side, place, False)

    def remote_hosts(self, side: Side, place: str) -> Packets:
        """Return the packets from or to remote addresses, by way of a place."""
        return self._hosts(side, place, True)

    def _find_hosts(self, side: Side, place: str, is_remote: bool) -> Packets:
        """Do the work of `hosts` and `remote_hosts`."""
        traffic = self._traffic
        if place == GATEWAYS:
            is_empty = is_remote or side == "source"
            return self._space.none if is_empty else self.addressed(side, self.gateways)
        addresses = traffic.remote if is_remote else traffic.hosts[place]
        found = self.addressed(side, common(addresses, traffic.families(place)))
        return found & (self._arriving(place) if side == "source" else self.at(side, place))

    def plausible(self, side: Side, rule: Rule | None = None) -> list[Packets]:
        """Return the senders or receivers that a site really has, by place and kind.

        Remote hosts are behind the uplinks. They are behind another place only if a rule names its
        zone, and the place has no networks or the rule names only addresses outside of them.
        """
        traffic = self._traffic
        behind = set(self._internet)
        if rule is None:
            behind |= traffic.outside
        elif "any" not in (zones := rule.from_ if side == "source" else rule.to):
            listed = traffic.addresses(getattr(rule, side) or ())
            is_remote = listed and not without(listed, traffic.remote)
            places = traffic.places(zones)
            behind |= {place for place in places if is_remote or place in traffic.outside}
        found = [self.hosts(side, place) for place in self.places]
        return found + [self.remote_hosts(side, place) for place in self.places if place in behind]

    def between_places(self) -> Packets:
        """Return all packets but those for which the hosts of one place need no gateway."""
        space = self._space
        within = space.union(
            self.at("source", place) & self.at("destination", place) for place in self.places
        )
        return ~within | self._state.translated
