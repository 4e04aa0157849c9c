"""The model of one gateway with one policy, and the words for its packets. Shell."""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from functools import cached_property
from ipaddress import ip_network

from hafw.config.model import ClusterConfig
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.model.interpreter import Run
from hafw.policy.model.network import Network
from hafw.policy.model.nft_syntax import read_nft_syntax
from hafw.policy.model.ruleset import Ruleset
from hafw.policy.model.space import OverBudgetError, Packets, Space, joined_pairs
from hafw.policy.schema.model import Policy
from hafw.policy.testing.ranges import of_ports, of_values
from hafw.policy.testing.samples import SOURCE_PORT, Sample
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
        self.packets = {origin: space.union(found) for origin, found in parts.items()}
        self._origins = list(parts)

    @cached_property
    def _levels(self) -> list[list[Packets]]:
        """The rules' packets, then the unions of each two of them, and so on."""
        levels = [list(self.packets.values()) or [self._space.none]]
        while len(levels[-1]) > 1:
            levels.append(joined_pairs(levels[-1]))
        return levels

    def of(self, origin: str) -> Packets:
        """Return the packets that one rule decides about."""
        return self.packets.get(origin, self._space.none)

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
        self.run = Run(self.network, Ruleset(site, read_nft_syntax(site), self.network.lines))
        self.passed = self.run.passed
        self.accepted = Deciders(space, self.run.accepted_by)
        self.refused = Deciders(space, self.run.refused_by)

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
        return preferences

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
        )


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
