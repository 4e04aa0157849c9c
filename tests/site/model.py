"""The promise for a given state of the site: if a gateway can forward, one does, and never two.

Pure, and independent of the product. The exceptions are in `tests.site.excuses`.
"""

from dataclasses import dataclass, replace
from functools import cache, cached_property
from itertools import combinations, product
from typing import NamedTuple

from tests.site import excuses
from tests.site.features import FEATURES, PROXY, REMOTE_WITNESS, SERVICE, TUNNELS, files_of
from tests.site.paths import (
    ALLOWED,
    DEVICE_MACS,
    DEVICE_NUMBERS,
    DHCP_PORT,
    FORBIDDEN,
    GUEST,
    LAN,
    LEASES,
    LINE,
    LINKS,
    PREFIX_ALLOWED,
    PREFIX_FORBIDDEN,
    UPLINK,
    UPLINKS,
    VIP,
    Lease,
    Place,
)

PROVIDER = "internet"
"""The host that has the providers' routers."""
FAULTS_MAX = 3
"""With so few faults, two running gateways that are not isolated still share a segment."""
ORDERS = ("drain", "maintenance")
"""The kinds of `Fault` that are an operator's orders, and break nothing."""
DISK = "disk"
DHCP = "dhcp"
ALL_LINKS = "links"
SECOND_SHARD = {*LAN.addresses, GUEST.address(6)}
"""The hosts that the hash gives to the second of two shards. No release may change that."""
_OPTIONAL = [path for each in FEATURES.values() for path in each.opens + each.closes + each.keeps]
PROBES = tuple(probe for path in (*ALLOWED, *FORBIDDEN, *_OPTIONAL) for probe in path.probes)
PREFIX_PROBES = tuple(probe for at in (*PREFIX_ALLOWED, *PREFIX_FORBIDDEN) for probe in at.probes)


class Fault(NamedTuple):
    """A fault that lasts until it is undone: on a node, on a network, or on a node's port."""

    kind: str
    node: str = ""
    network: str = ""


class Device(NamedTuple):
    """A device of the feature `devices`. It has the LAN's addresses with the host `number`."""

    name: str
    number: int
    is_awake: bool = True
    is_blocked: bool = False


@cache
def _cluster(features):
    """Return cluster.yaml. A provider's segment counts as a checked one without heartbeats."""
    cluster = files_of(features).cluster
    if "provider" in features:
        main = cluster["groups"]["main"]
        main["vips"][LINE.segment] = []
        main.setdefault("upstream", {})[LINE.segment] = {}
        cluster.setdefault("quiet_segments", []).append(LINE.segment)
    return cluster


@dataclass(frozen=True)
class State:
    """The features and faults of the site after some steps."""

    features: frozenset[str] = frozenset()
    faults: frozenset[Fault] = frozenset()
    earlier_policy: frozenset[str] | None = None
    """The features of the policy that a rollback restores, if the last change was an apply."""
    behind: frozenset[str] = frozenset()
    """The gateways that were away when the policy or a live list changed."""
    past: frozenset[str] = frozenset()
    """The kinds of the steps so far."""
    edition: int = 0
    """How often the service's file has been changed."""
    alone: str = ""
    """During the step `split`, the gateway that may forward without a majority."""
    lease: Lease = LEASES[0]
    devices: tuple[Device, ...] = tuple(map(Device, DEVICE_MACS, DEVICE_NUMBERS))
    """They exist only with the feature `devices`."""

    def device(self, name):
        return next(device for device in self.devices if device.name == name)

    def with_device(self, name, **changes):
        changed = self.device(name)._replace(**changes)
        return replace(self, devices=tuple(changed if d.name == name else d for d in self.devices))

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
    def first_group(self):
        """The group whose holder is given the pledges."""
        return min(self.groups, key=lambda group: self.groups[group]["index"])

    @property
    def falls_back(self):
        return "quorum-take-over" in self.features

    @property
    def decides_by_itself(self):
        """True if a gateway needs neither a majority nor a command to replace a silent holder."""
        return self.falls_back or excuses.has_no_third_vote(self)

    @property
    def segments(self):
        return list(_cluster(self.features)["nodes"]["gw1"]["segments"])

    @property
    def lease_ms(self):
        return _cluster(self.features)["lease"]["lease_ms"]

    @property
    def heartbeat_ms(self):
        return _cluster(self.features)["lease"]["heartbeat_ms"]

    @property
    def carriers(self):
        """The segment that carries each link without a network of its own."""
        if "remote-witness" in self.features:
            return dict.fromkeys(TUNNELS.values(), REMOTE_WITNESS.network)
        return {LINKS[1]: "lan"} if "lan-link" in self.features else {}

    @property
    def links(self):
        """The links that have their own switch."""
        return [link for link in LINKS if link not in self.carriers]

    def links_of(self, node):
        return _cluster(self.features)["nodes"][node]["links"].keys()

    @property
    def link_ports(self):
        """The node and the link of each port on a link's own switch."""
        ports = product(self.nodes, self.links)
        return [(node, link) for node, link in ports if link in self.links_of(node)]

    @property
    def routed_segments(self):
        return list(_cluster(self.features).get("routed", {}).get("segments", ()))

    @property
    def silent_segments(self):
        """The segments that carry no heartbeats."""
        return {*_cluster(self.features).get("quiet_segments", ()), *self.routed_segments}

    def group_of(self, probe):
        if "shards" in self.features and probe.path.server.segment == UPLINK:
            return "guests" if probe.path.client.address(probe.family) in SECOND_SHARD else "main"
        is_guest = probe.path.client.network == "guest" and "two-groups" in self.features
        return "guests" if is_guest else "main"

    @property
    def probes(self):
        """All probes that the hosts send."""
        return (*PROBES, *PREFIX_PROBES) if "provider-prefix" in self.features else PROBES

    @property
    def lacks_ipv6(self):
        """True if the first uplink has only IPv4."""
        return "provider" in self.features and "provider-prefix" not in self.features

    @property
    def has_pppoe(self):
        return "provider-pppoe" in self.features

    @property
    def line_families(self):
        """The IP versions that the first uplink carries."""
        return (4,) if self.lacks_ipv6 else (4, 6)

    @property
    def has_expired(self):
        """True if the lease of the address has run out."""
        return self.has("expire", PROVIDER, LINE.segment)

    def has_lost(self, address):
        """Return True if the provider has taken an address away, or has not yet given it."""
        if self.lease.covers(address):
            return self.has_expired and address == self.lease.address
        return any(lease.covers(address) for lease in LEASES)

    def _has_addresses(self, probe):
        """Return False for an IPv6 probe to an address that a provider's line does not carry."""
        if "provider" not in self.features or probe.family == 4:
            return True
        target = probe.path.target
        return target != LINE and not (self.lacks_ipv6 and target.network == "mapped")

    @cached_property
    def allowed(self):
        """The probes that the policy and the routes let through."""
        paths = {*ALLOWED, *PREFIX_ALLOWED}
        for each in FEATURES.values():
            paths |= {*each.keeps, *(each.opens if each.name in self.features else each.closes)}
        if "routed" in self.features:  # Broadcasts end at the router.
            paths = {path for path in paths if path.port != DHCP_PORT}
        return frozenset(
            probe for probe in self.probes if probe.path in paths and self._has_addresses(probe)
        )

    @cached_property
    def refused(self):
        """The probes that the policy's rules and lists refuse. Their old flows must end."""
        paths = set()
        for each in FEATURES.values():
            if each.changed_by in ("apply", "set") and not excuses.judges_only_new_flows(each):
                paths.update(each.closes if each.name in self.features else each.opens)
        return frozenset(probe for probe in self.probes if probe.path in paths) - self.allowed

    @cached_property
    def usable(self):
        """The allowed probes that are answered when there is no fault."""
        return frozenset(
            probe for probe in self.allowed if not excuses.has_no_way_back(self, probe)
        )

    # ---- the faults -----------------------------------------------------------------------------

    def has(self, kind, node="", network=""):
        return (kind, node, network) in self.faults

    def with_fault(self, *fault):
        return replace(self, faults=self.faults | {Fault(*fault)})

    @property
    def failures(self):
        """The faults that break something. While the leases last, a DHCP server is not needed."""
        return sorted(fault for fault in self.faults if fault.kind not in (*ORDERS, "halt"))

    @property
    def present(self):
        """The nodes that are running and not isolated."""
        absences = ("off", "isolate", "deaf", "apart", "unheard")
        return [node for node in self.nodes if not any(self.has(kind, node) for kind in absences)]

    @property
    def present_gateways(self):
        return [node for node in self.present if node in self.gateways]

    @property
    def apart(self):
        """The nodes in a rack without hosts, whose uplink is dead."""
        return frozenset(node for node in self.nodes if self.has("apart", node))

    def has_carrier(self, node, network):
        return not (
            self.has("cut", node, network)
            or self.has("remove", node, network)
            or self.has("dead", "", network)
        )

    def is_muted(self, node, network):
        """Return True if a port keeps its carrier, but drops all frames in some direction."""
        return self.has("mute", node, network) or self.has("deaf", node, network)

    def passes(self, node, network):
        """Return True if a node's port on a segment or link passes frames."""
        return self.has_carrier(node, network) and not self.is_muted(node, network)

    def works(self, gateway, segment):
        """Return True if a gateway reaches the hosts of a segment."""
        if self.has("expire", PROVIDER, segment):
            return False
        return self.passes(gateway, segment) and self.passes(PROVIDER, segment)

    def known_dead(self, gateway, group):
        """Return the segments of a group whose failure a gateway can detect."""
        checked = {
            *self.groups[group].get("upstream", ()),
            *self.groups[group].get("announce", ()),
        }
        return {
            segment
            for segment in self.groups[group]["vips"]
            if not self.has_carrier(gateway, segment)
            or (segment in checked and not self.works(gateway, segment))
        }

    def failing_upstreams(self, gateway, group):
        return self.known_dead(gateway, group).intersection(self.groups[group].get("upstream", ()))

    def unnoticed(self, gateway, group):
        """Return the segments whose failure neither a check nor a peer's heartbeats can show."""
        is_alone = self.present_gateways == [gateway]
        muted = {at for at in self.segments if is_alone and self.is_muted(gateway, at)}
        return muted - self.known_dead(gateway, group)

    def probed_segments(self, group):
        """Return the segments of a group that the self-test covers."""
        if "no-self-test" in self.features:
            return set()
        return set(self.groups[group]["vips"]).difference(
            self.silent_segments,
            self.groups[group].get("optional_segments", ()),
        )

    def muted_ports(self, gateway, group):
        """Return the probed segments on which a gateway's port drops all frames."""
        return {name for name in self.probed_segments(group) if self.is_muted(gateway, name)}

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
        settings = self.groups[group]
        required = settings["vips"].keys() - settings.get("optional_segments", ())
        dead = {
            segment
            for segment in required
            if not self.works(gateway, segment)
            and not excuses.has_no_evidence(self, gateway, group, segment)
        }
        if group == "main" and self.has("crash", gateway, PROXY):
            dead.add(PROXY)
        return dead | {SERVICE} if self.has("fail", gateway, SERVICE) else dead

    def is_better(self, gateway, other, group):
        """Return True if `gateway` has only some of the faults of `other`."""
        own = self.handicap(gateway, group)
        own |= self.muted_ports(gateway, group)  # An earlier step may have exposed them.
        others = self.handicap(other, group)
        if self.has("drain", gateway):  # A check or a service stops no traffic.
            return own - {SERVICE, PROXY} < others - {SERVICE, PROXY}
        return own < others

    def unplugged(self, gateway, group):
        """Return the part of a gateway's handicap that is worse than a failing check."""
        return {at for at in self.handicap(gateway, group) if not self.has_carrier(gateway, at)}

    def linked(self, one, other):
        """Return True if two present nodes share a working link."""
        for link in self.links_of(one) & self.links_of(other):
            network = self.carriers.get(link, link)
            if self.passes(one, network) and self.passes(other, network):
                return True
        return one == other

    def relays(self, gateway, other):
        """Return True if two present gateways share a working link that passes the relay."""
        links = (link for link in LINKS if not self.has("block", "", link))
        return any(self.passes(gateway, link) and self.passes(other, link) for link in links)

    def hears(self, one, other):
        """Return True if heartbeats pass between two present nodes."""
        return "wit" not in (one, other) or self.linked(one, other)

    def has_majority(self, gateway):
        needed = 1 if "two-node" in self.features else len(self.nodes) // 2 + 1
        return sum(self.hears(gateway, node) for node in self.present) >= needed

    @property
    def last_gateway(self):
        """The gateway that has to forward alone because the other two nodes are off, or None."""
        running = [node for node in self.nodes if not self.has("off", node)]
        if len(self.nodes) != 3 or len(running) != 1 or running != self.present_gateways:
            return None
        return None if excuses.is_forbidden_to_forward(self, running[0]) else running[0]

    @property
    def is_manageable(self):
        """True if the cluster can agree on a change, and every node can store it."""
        return self.is_connected and not any(fault.kind == "fill" for fault in self.faults)

    @property
    def is_connected(self):
        """True if a majority is present, and all present nodes share links."""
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
        if self.falls_back and self.last_gateway and any(fault.network for fault in self.faults):
            return False  # The model does not know which neighbours the gateway would ask.
        if any(fault.kind == "deaf" and fault.network in LINKS for fault in self.faults) and not (
            self.is_connected
        ):
            return False  # Two one-way links may add up to a working one.
        if self.has_expired and sum(fault.network == LINE.segment for fault in self.faults) > 1:
            return False  # The model does not know when a client that has waited asks again.
        if self.has("halt", PROVIDER, DHCP) and not self.is_connected:
            return False  # A gateway that boots gets the leases only from a peer.
        pairs = combinations(self.present_gateways if self.routed_segments else (), 2)
        if not all(self.relays(*pair) for pair in pairs):
            return False
        can_catch_up = self.is_manageable and not self.behind & {*self.present}
        return len(self.failures) <= FAULTS_MAX and (can_catch_up or not self.behind)

    @property
    def _depends_on_a_pledge(self):
        """True if no two of three nodes hear each other, so that only a sole voter could forward.

        Whether there is one depends on the time between the faults, which the model does not know.
        That does not matter for the last gateway, which the operator may tell to run alone.
        """
        if len(self.nodes) != 3 or "quorum-strict" in self.features or self.last_gateway:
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
        if self.alone:
            return self.present_gateways if self.alone in self.present else []
        return [
            gateway
            for gateway in self.present_gateways
            if not excuses.is_forbidden_to_forward(self, gateway)
            and (self.has_majority(gateway) or gateway == self.last_gateway)
        ]

    def holders(self, group):
        """Return the candidates that may hold a group: no other has only some of their faults."""
        candidates = [
            gateway
            for gateway in self.candidates
            if not excuses.may_miss_its_peer(self, gateway, group)
        ]
        return [
            gateway
            for gateway in candidates
            if not any(self.is_better(other, gateway, group) for other in candidates)
        ]

    def uplinks(self, holder, group, family):
        """Return the uplinks that a new flow may take."""
        if family == 6 and self.lacks_ipv6:
            return ["wan2"]
        if family == 6 and self.has_expired:
            return list(UPLINKS)  # The prefix is still valid.
        if "one-uplink" in self.features:
            return ["wan"]
        alive = [at for at in UPLINKS if at not in self.known_dead(holder, group)] or ["wan"]
        return alive if "both-uplinks" in self.features else alive[:1]

    def routes(self, probe, holder):
        """Return the segments that a new flow may cross, by the source that its server sees."""
        path, family, group = probe.path, probe.family, self.group_of(probe)
        segments = {path.client.segment, path.server.segment} - {UPLINK}
        own = self.lease.address_of(path.client, family)
        if path.client.segment == UPLINK:
            if path.target.network.endswith("-delegated"):
                segments.add(LINE.segment)  # Only this provider routes its prefix.
            return {own: segments | {path.target.segment}}
        if path.server.segment != UPLINK:
            return {own: segments}
        routes = {}
        for uplink in self.uplinks(holder, group, family):
            public = self.lease.address_of(Place(uplink, VIP[group]), family)
            routes[own if (uplink, family) == ("wan", 6) else public] = segments | {uplink}
        return routes

    def route_of_connection(self, probe, source):
        """Return the segments of an established flow. It keeps the uplink that it began on."""
        path = probe.path
        if path.server.segment != UPLINK:
            [segments] = self.routes(probe, "").values()
            return segments
        by_cable = source == Place("wan2", VIP[self.group_of(probe)]).address(probe.family)
        segments = {path.client.segment, "wan2" if by_cable else "wan"}
        if {"one-uplink", "provider"} <= self.features:
            # It may have begun before there was a lease, and follows the default route since.
            segments.update(self.uplinks("", "main", probe.family))
        return segments

    def backups_behind(self, holder):
        """Return the gateways whose own traffic must leave through the holder's PPPoE session."""
        if not (self.has_pppoe and holder and self.works(holder, LINE.segment)):
            return []
        return [
            gateway
            for gateway in self.present_gateways
            if gateway != holder
            and self.passes(gateway, LINE.segment)
            and self.linked(gateway, holder)
        ]

    def serves(self, holder, segments):
        return all(self.works(holder, segment) for segment in segments)
