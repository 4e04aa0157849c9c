"""The model of an ACTIVE gateway and its BACKUPs, and the words for its packets. Shell."""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterator, Mapping
from functools import cached_property
from ipaddress import ip_network

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.model.interpreter import Run
from hafw.policy.model.network import Entry, Network
from hafw.policy.model.nft_syntax import read_nft_syntax
from hafw.policy.model.ruleset import Ruleset
from hafw.policy.model.space import OverBudgetError, Packets, Space, joined_pairs
from hafw.policy.model.state import Arrival, Value
from hafw.policy.schema.model import Policy
from hafw.policy.testing.ranges import of_ports, of_values
from hafw.policy.testing.samples import SOURCE_PORT, Sample, distinct_times
from hafw.policy.testing.traffic import GATEWAYS, SiteTraffic, distinct_gateways, of_networks
from hafw.policy.trace.packets import TTL
from hafw.policy.trace.sandbox import SOME_MAC

RULES_MAX = 10_000
ADDRESSES_MAX = 100_000
"""A larger policy gets no model, so that it does not wait for the end of the budget."""
_DOCUMENTATION = of_networks(map(ip_network, ("203.0.113.0/24", "2001:db8:7::/64")))


class Deciders:
    """The packets that each of many rules decides about, in a tree for quick searches."""

    def __init__(self, space: Space, parts: Mapping[str, list[Packets]]) -> None:
        self._space = space
        self._parts = parts
        self._origins = list(parts)

    @cached_property
    def packets(self) -> dict[str, Packets]:
        """The packets of each rule."""
        return {origin: self.of(origin) for origin in self._origins}

    @cached_property
    def _levels(self) -> list[list[Packets]]:
        """The rules' packets, then the unions of each two of them, and so on."""
        levels = [list(self.packets.values()) or [self._space.none]]
        while len(levels[-1]) > 1:
            levels.append(joined_pairs(levels[-1]))
        return levels

    def of(self, origin: str) -> Packets:
        """Return the packets that one rule decides about."""
        return self._space.union(self._parts.get(origin, ()))

    def among(self, packets: Packets) -> Iterator[tuple[str, Packets]]:
        """Yield each rule that decides about some of these packets, and its share of them."""
        waiting = [(len(self._levels) - 1, 0, packets)]
        while waiting:
            self._space.check_time()
            level, index, rest = waiting.pop()
            if index >= len(self._levels[level]):
                continue
            if not (share := rest & self._levels[level][index]).satisfiable():
                continue
            if level:
                waiting += [(level - 1, 2 * index + 1, share), (level - 1, 2 * index, share)]
            else:
                yield self._origins[index], share


class GatewayModel:
    """What an ACTIVE gateway does with every first packet. Raises OverBudgetError."""

    def __init__(self, space: Space, site: GatewayView, traffic: SiteTraffic) -> None:
        self.space = space
        self.site = site
        self.traffic = traffic
        self.network = Network(space, site, traffic)
        self.run = Run(self.network, _ruleset(self.network))
        self.passed = self.run.passed
        self.accepted = Deciders(space, self.run.accepted_by)
        self.refused = Deciders(space, self.run.refused_by)

    @cached_property
    def backups(self) -> list[Backup]:
        """The other gateways that have addresses on this one's segments."""
        owners = {owner for owner, place in self.traffic.gateways.values() if self.site.has(place)}
        others = (owners & self.site.cluster.nodes.keys()) - {self.site.name}
        return [Backup(self, name) for name in sorted(others)]

    def by_default_route(self, passed: Packets) -> Packets:
        """Return what passes if `exit` is only the default route, which `marks` overrides."""
        way_out = self.space.variables("exit")
        found = passed
        for place, steered in self.run.steered.items():
            if steered.satisfiable():
                there = (passed & self.network.remote_behind(place)).exists(way_out)
                found = steered.ite(there, found)
        return found

    @cached_property
    def ordinary(self) -> list[Packets]:
        """What makes an example look like ordinary traffic, the most important first."""
        space = self.space
        traffic = self.traffic
        preferences = [
            space.field("ttl", TTL),
            space.field("mac", int.from_bytes(SOME_MAC)),
            space.field("source_port", SOURCE_PORT),
            space.field("source_port", 1024, 65535),
            space.family[4],
            *(space.services(of_ports(protocol)) for protocol in ("tcp", "udp")),
            space.services(of_values([1 << 16 | 8, 58 << 16 | 128])),
            space.field("port", 443),
        ]
        vips = of_values(map(int, self.site.group_of_vip))
        for side in ("source", "destination"):
            preferences.append(~space.addresses(side, traffic.remote))
            preferences.append(space.addresses(side, _DOCUMENTATION))
            low_bytes = (space.bits[f"{side}{family}"][-8:] for family in (6, 4))
            preferences.append(
                space.family[6].ite(*(space.within(b, ((10, 10),)) for b in low_bytes))
            )
        preferences.insert(4, space.addresses("destination", vips) & self.run.state.translated)
        preferences.append(space.within(space.bits["time"], of_values(self._times)))
        return preferences

    @cached_property
    def _times(self) -> list[int]:
        """The times of the week that examples have. Without any, the policy has no hours."""
        return distinct_times(self.site.policy)

    def example(self, packets: Packets) -> tuple[Sample, Packets]:
        """Return an ordinary packet of a set, as a sample and as a set of its own."""
        fields = self.space.example(packets, self.ordinary)
        return self.sample(fields), self.space.only(fields)

    def describe(self, packets: Packets) -> str:
        """Return the words for an ordinary packet of a set, with the place that it goes to."""
        sample, packet = self.example(packets)
        if (packet & self.run.local).satisfiable():
            sample = sample._replace(to_place=GATEWAYS)
        elif sample.to_place != GATEWAYS or (packet & self.run.state.translated).satisfiable():
            routes = (at for at, sent in self.run.routed.items() if (packet & sent).satisfiable())
            sample = sample._replace(to_place=next(routes, sample.to_place))
        return sample.describe()

    def sample(self, fields: dict[str, int]) -> Sample:
        """Return the packet that has these fields."""
        network = self.network
        family = 6 if fields["ipv6"] else 4
        destination = fields[f"destination{family}"]
        to_place = network.places[fields["exit"]]
        if destination in self.traffic.gateways:
            to_place = GATEWAYS
        mac = fields["mac"]
        return Sample(
            network.entries[fields["entry"]].place,
            to_place,
            fields[f"source{family}"],
            destination,
            fields["protocol"] << 16 | fields["port"],
            fields["source_port"],
            0 if mac == int.from_bytes(SOME_MAC) else mac,
            fields["ttl"],
            fields["time"] if self._times else None,
        )


class Backup:
    """What another gateway does with the packets to its own addresses.

    `direct` are the packets that are addressed to it on the sender's own segment, and `relayed`
    the others that the ACTIVE gateway routes to it. Its rules are read only when they are needed.
    """

    def __init__(self, active: GatewayModel, name: str) -> None:
        self.name = name
        self._active = active
        self._space = space = active.space
        addresses = defaultdict(list)
        for address, (owner, place) in active.traffic.gateways.items():
            if owner == name and active.site.has(place):
                addresses[place].append(address)
        self._direct = {
            place: active.network.entering(place) & space.addresses("destination", of_values(own))
            for place, own in addresses.items()
        }
        self.direct = space.union(self._direct.values())
        self._relayed = {
            place: active.run.state.addressed("destination", of_values(own))
            for place, own in addresses.items()
        }
        self.relayed = space.union(self._relayed.values()) & ~self.direct

    @cached_property
    def network(self) -> Network:
        """The BACKUP's interfaces, addresses and routes."""
        site = self._active.site
        own = GatewayView(site.policy, site.cluster, self.name)
        return Network(self._space, own, self._active.traffic)

    @cached_property
    def _ruleset(self) -> Ruleset:
        """The BACKUP's rules."""
        return _ruleset(self.network)

    @cached_property
    def direct_run(self) -> Run:
        """The way of the packets in `direct`."""
        return self._run(self.direct & self._active.network.first_packets, self._direct, {})

    @cached_property
    def relayed_run(self) -> Run:
        """The way of those packets in `relayed` that pass the ACTIVE gateway."""
        space = self._space
        headers = self._active.run.headers()
        mac = space.constant(int.from_bytes(SOME_MAC), 48)  # No policy names a gateway's MAC.
        headers["mac"] = Value("mac", [(space.all, mac)], space.none)
        return self._run(self.relayed & self._active.passed, self._relayed, headers)

    def _run(self, packets: Packets, places: dict[str, Packets], headers: dict[str, Value]) -> Run:
        """Return the way of some packets that arrive on the BACKUP's own interfaces."""
        devices = self.network.devices
        interfaces = {Entry(place, devices[place]): where for place, where in places.items()}
        arrival = Arrival(packets, interfaces, headers, is_active=False)
        return Run(self.network, self._ruleset, arrival)


def _ruleset(network: Network) -> Ruleset:
    """Return the rules of a gateway."""
    return Ruleset(network.site, read_nft_syntax(network.site), network.lines)


def gateway_models(
    policy: Policy, cluster: ClusterConfig, space: Space | None = None
) -> list[GatewayModel]:
    """Return a model of each kind of gateway. Raises OverBudgetError, within `within_budget`."""
    if len(policy.rules) > RULES_MAX:
        raise OverBudgetError(f"it has more than {RULES_MAX:,} rules")
    if sum(listed.count for listed in policy.addresses.values()) > ADDRESSES_MAX:
        raise OverBudgetError(f"its lists have more than {ADDRESSES_MAX:,} entries")
    space = space or Space()
    traffic = SiteTraffic(policy, cluster)
    return [GatewayModel(space, site, traffic) for site in distinct_gateways(policy, cluster)]
