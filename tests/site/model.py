"""What the manual promises for the site in a given state. Pure, and independent of the product."""

from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import combinations
from typing import NamedTuple

from tests.site.features import FEATURES, SERVICE, files_of
from tests.site.paths import (
    ALLOWED,
    DHCP_PORT,
    FORBIDDEN,
    GUEST,
    LAN,
    LINKS,
    UPLINK,
    UPLINKS,
    VIP,
    Place,
)

PROVIDER = "internet"
"""The host that has the providers' routers."""
FAULTS_MAX = 3
"""With so few faults, two running gateways that are not isolated still share a segment."""
ORDERS = ("drain", "maintenance")
"""The kinds of `Fault` that are an operator's orders, and break nothing."""
SECOND_SHARD = {LAN.address(6), *GUEST.addresses}
"""The hosts that the hash gives to the second of two shards. No release may change that."""
_OPTIONAL = [path for each in FEATURES.values() for path in each.opens + each.closes + each.keeps]
PROBES = tuple(probe for path in (*ALLOWED, *FORBIDDEN, *_OPTIONAL) for probe in path.probes)


class Fault(NamedTuple):
    """A fault that lasts until it is undone: on a node, on a network, or on a node's port."""

    kind: str
    node: str = ""
    network: str = ""


@cache
def _cluster(features):
    return files_of(features).cluster


@dataclass(frozen=True)
class State:
    """The features and faults of the site after some steps."""

    features: frozenset[str] = frozenset()
    faults: frozenset[Fault] = frozenset()
    earlier_policy: frozenset[str] | None = None
    """The features of the policy that a rollback restores, if the last change was an apply."""
    behind: frozenset[str] = frozenset()
    """The gateways that were away when the policy or a live list changed."""
    has_swallowed: bool = False
    """True after the step `swallow`, from which a gateway recovers more slowly each time."""
    is_new: bool = True
    """True before the first step."""

    # ---- the configuration ----------------------------------------------------------------------

    @property
    def nodes(self):
        return list(_cluster(self.features)["nodes"])

    @property
    def gateways(self):
        return [node for node in self.nodes if node != "wit"]

    @property
    def groups(self):
        return _cluster(self.features)["groups"]

    @property
    def segments(self):
        return list(_cluster(self.features)["nodes"]["gw1"]["segments"])

    @property
    def routed_segments(self):
        return list(_cluster(self.features).get("routed", {}).get("segments", ()))

    def group_of(self, probe):
        if "shards" in self.features and probe.path.server.segment == UPLINK:
            return "guests" if probe.path.client.address(probe.family) in SECOND_SHARD else "main"
        is_guest = probe.path.client.network == "guest" and "two-groups" in self.features
        return "guests" if is_guest else "main"

    @cached_property
    def allowed(self):
        """The probes that the policy and the routes let through."""
        paths = set(ALLOWED)
        for each in FEATURES.values():
            paths |= {*each.keeps, *(each.opens if each.name in self.features else each.closes)}
        if "routed" in self.features:  # Broadcasts end at the router.
            paths = {path for path in paths if path.port != DHCP_PORT}
        return frozenset(probe for probe in PROBES if probe.path in paths)

    @cached_property
    def usable(self):
        """The allowed probes that are answered when there is no fault.

        Without `uplinks`, a request that arrives on wan2 is answered through the other provider.
        """
        lost = "wan2" if "one-uplink" in self.features else ""
        return frozenset(probe for probe in self.allowed if probe.path.target.network != lost)

    # ---- the faults -----------------------------------------------------------------------------

    def has(self, kind, node="", network=""):
        return Fault(kind, node, network) in self.faults

    def with_fault(self, *fault):
        return replace(self, faults=self.faults | {Fault(*fault)})

    @property
    def failures(self):
        return sorted(fault for fault in self.faults if fault.kind not in ORDERS)

    @property
    def present(self):
        """The nodes that are running and not isolated."""
        return [n for n in self.nodes if not (self.has("off", n) or self.has("isolate", n))]

    @property
    def present_gateways(self):
        return [node for node in self.present if node in self.gateways]

    def has_carrier(self, node, network):
        return not (
            self.has("cut", node, network)
            or self.has("remove", node, network)
            or self.has("dead", "", network)
        )

    def passes(self, node, network):
        """Return True if a node's port on a segment or link passes frames."""
        return self.has_carrier(node, network) and not self.has("mute", node, network)

    def works(self, gateway, segment):
        """Return True if a gateway reaches the hosts of a segment."""
        return self.passes(gateway, segment) and self.passes(PROVIDER, segment)

    def known_dead(self, gateway, group):
        """Return the segments of a group whose failure a gateway can detect."""
        checked = self.groups[group].get("upstream", ())
        return {
            segment
            for segment in self.groups[group]["vips"]
            if not self.has_carrier(gateway, segment)
            or (segment in checked and not self.works(gateway, segment))
        }

    def unnoticed(self, gateway, group):
        """Return the segments whose failure neither a check nor a peer's heartbeats can show."""
        is_alone = self.present_gateways == [gateway]
        muted = {at for at in self.segments if is_alone and self.has("mute", gateway, at)}
        return muted - self.known_dead(gateway, group)

    def probed_segments(self, group):
        """Return the segments of a group that the self-test covers."""
        if "self-test" not in self.features:
            return set()
        return set(self.groups[group]["vips"]).difference(
            self.routed_segments,
            _cluster(self.features).get("quiet_segments", ()),
            self.groups[group].get("optional_segments", ()),
        )

    def muted_ports(self, gateway, group):
        """Return the probed segments on which a gateway's port drops all frames."""
        return {name for name in self.probed_segments(group) if self.has("mute", gateway, name)}

    def exposed_ports(self, gateway, group):
        """Return the muted ports whose hosts answer a peer, so that the self-test must find them.

        Probes pair a segment with its two neighbours in a ring, and one of these must work.
        """
        probed = self.probed_segments(group)
        exposed = set()
        for peer in self.present_gateways:
            reached = {name for name in probed if self.works(peer, name)}
            shared = {name for name in reached if self.passes(gateway, name)}
            if self.linked(gateway, peer) and shared and len(probed - shared) <= 2:
                exposed |= reached & self.muted_ports(gateway, group)
        return exposed

    def handicap(self, gateway, group):
        """Return the dead segments and failing checks that count against a gateway in a group."""
        dead = self.known_dead(gateway, group) - {*self.groups[group].get("optional_segments", ())}
        dead |= self.exposed_ports(gateway, group)
        return dead | {SERVICE} if self.has("fail", gateway, SERVICE) else dead

    def is_better(self, one, other, group):
        """Return True if `one` has only some of the faults of `other`.

        No check, not even an upstream check, moves a group to a drained gateway.
        """
        own, others = self.handicap(one, group), self.handicap(other, group)
        own |= self.muted_ports(one, group)  # An earlier step may have exposed them.
        if not self.has("drain", one):
            return own < others
        has_more_carriers = self.unplugged(one, group) < self.unplugged(other, group)
        return has_more_carriers and own - {SERVICE} < others - {SERVICE}

    def unplugged(self, gateway, group):
        """Return the part of a gateway's handicap that is worse than a failing check."""
        return {at for at in self.handicap(gateway, group) if not self.has_carrier(gateway, at)}

    def linked(self, one, other):
        """Return True if two present nodes share a working link."""
        return one == other or any(self.passes(one, at) and self.passes(other, at) for at in LINKS)

    def hears(self, one, other):
        """Return True if heartbeats pass between two present nodes."""
        return "wit" not in (one, other) or self.linked(one, other)

    @property
    def is_manageable(self):
        """True if Raft has a majority, and reaches every present node."""
        present = self.present
        return 2 * len(present) > len(self.nodes) and all(
            self.linked(one, other) for one in present for other in present
        )

    @property
    def is_covered(self):
        """True if the model can predict this state.

        It cannot if a gateway returns with an old policy and finds no peer that has the new one.
        Nor can it if routed gateways have no link between them, over which they relay and vote.
        """
        if self._depends_on_a_pledge:
            return False
        pairs = combinations(self.present_gateways if self.routed_segments else (), 2)
        if not all(self.linked(*pair) for pair in pairs):
            return False
        can_catch_up = self.is_manageable and not self.behind & {*self.present}
        return len(self.failures) <= FAULTS_MAX and (can_catch_up or not self.behind)

    @property
    def _depends_on_a_pledge(self):
        """True if no two of three nodes hear each other, so that only a sole voter could forward.

        Whether there is one depends on the time between the faults, which the model does not know.
        """
        if len(self.nodes) != 3 or "lease.strict_majority" in self.features:
            return False
        return not any(self.hears(*pair) for pair in combinations(self.present, 2))

    def caught_up(self):
        """Return the state after the gateways that have returned have fetched the policy."""
        informed = set(self.present_gateways) - self.behind
        if not (informed and self.is_manageable):
            return self
        return replace(self, behind=self.behind - set(self.present))

    # ---- the promises ---------------------------------------------------------------------------

    @property
    def candidates(self):
        """The gateways that can get a lease."""
        needed = 1 if "two-node" in self.features else len(self.nodes) // 2 + 1
        return [
            gateway
            for gateway in self.present_gateways
            if not self.has("maintenance", gateway)
            and sum(self.hears(gateway, node) for node in self.present) >= needed
        ]

    def holders(self, group):
        """Return the candidates that may hold a group: no other has only some of their faults."""
        candidates = [one for one in self.candidates if not self._lacks_carrier_alone(one, group)]
        return [
            one
            for one in candidates
            if not any(self.is_better(other, one, group) for other in candidates)
        ]

    def _lacks_carrier_alone(self, gateway, group):
        """Return True if a lone gateway's unplugged segments could hide a running peer from it."""
        segments = self.groups[group]["vips"].keys()
        required = segments - self.groups[group].get("optional_segments", ())
        live = {segment for segment in segments if self.has_carrier(gateway, segment)}
        if self.present != [gateway] or required <= live:
            return False
        silent = {*_cluster(self.features).get("quiet_segments", ()), *self.routed_segments}
        if live and not live & silent:
            return False
        audible = required - silent
        return len(audible & live) <= len(audible - live)

    def uplinks(self, holder, group):
        """Return the uplinks that a new flow may take."""
        if "one-uplink" in self.features:
            return ["wan"]
        alive = [at for at in UPLINKS if at not in self.known_dead(holder, group)] or ["wan"]
        return alive if "both-uplinks" in self.features else alive[:1]

    def routes(self, probe, holder):
        """Return the segments that a new flow may cross, by the source that its server sees."""
        path, family, group = probe.path, probe.family, self.group_of(probe)
        segments = {path.client.segment, path.server.segment} - {UPLINK}
        own = path.client.address(family)
        if path.client.segment == UPLINK:
            return {own: segments | {path.target.segment}}
        if path.server.segment != UPLINK:
            return {own: segments}
        return {
            own if (at, family) == ("wan", 6) else Place(at, VIP[group]).address(family): (
                segments | {at}
            )
            for at in self.uplinks(holder, group)
        }

    def route_of_connection(self, probe, source):
        """Return the segments of an established flow. It keeps the uplink that it began on."""
        path = probe.path
        if path.server.segment != UPLINK:
            return self.routes(probe, "")[path.client.address(probe.family)]
        by_cable = source == Place("wan2", VIP[self.group_of(probe)]).address(probe.family)
        return {path.client.segment, "wan2" if by_cable else "wan"}

    def serves(self, holder, segments):
        return all(self.works(holder, segment) for segment in segments)

    def keeps_connections(self, holder):
        """Return True if the flows of a group that `holder` had must outlive this state."""
        return holder in self.present or bool(self.candidates)
