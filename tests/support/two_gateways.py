"""An ACTIVE gateway and a BACKUP between four segments, with real packets and without daemons.

On each segment gw1 has host number 1, gw2 has 2, the VIP has 254, and a provider's router has 100.
The far ends of all interfaces are in one namespace, where `TwoGateways` acts as the switches.
"""

import json
import os
import select
import socket
import time
from contextlib import ExitStack, closing, contextmanager
from ipaddress import ip_network
from itertools import count, product
from typing import NamedTuple

from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.features.operations.gateways import GatewayTables
from hafw.kernel import sysctl
from hafw.kernel.netns import entered
from hafw.policy.loader.install import prepare
from hafw.policy.loader.kernel_state import send_ruleset
from hafw.policy.loader.uplink_routes import loaded_uplinks, update_uplink_routes
from hafw.policy.trace.packets import build, tuple_of
from sync.conntrack.table import LocalConntrackTable
from tests.support.network import Port, add_addresses, batch, cable, namespaces, wait_up
from tests.support.policy_namespaces import VIRTUAL_MAC

NETWORKS = {
    "lan": {4: "10.0.1.0/24", 6: "fd00:0:0:1::/64"},
    "dmz": {4: "10.0.2.0/24", 6: "fd00:0:0:2::/64"},
    "wan": {4: "198.51.100.0/24", 6: "2001:db8:2::/64"},
    "wan2": {4: "198.18.3.0/24", 6: "2001:db8:3::/64"},
}
GATEWAYS = {"gw1": 1, "gw2": 2}
VIP = 254
ROUTER = 100
FENCE_RULE = {"from": "lan", "to": ["dmz", "self"], "udp": 9, "action": "accept"}
"""Every policy must begin with this rule. Its packets show that earlier ones are processed."""
WAIT_S = 20.0
_OWN_MAC = "02:00:00:00:00:09"
_MARK = b"probe:"


def host(segment, number, family):
    """Return the address with a host number on a segment."""
    return ip_network(NETWORKS[segment][family])[number]


def _with_length(segment, number):
    return [f"{host(segment, number, 4)}/24", f"{host(segment, number, 6)}/64"]


def _cluster():
    nodes = {}
    for name, number in GATEWAYS.items():
        segments = {s: {"device": s, "addresses": _with_length(s, number)} for s in NETWORKS}
        links = {"sync0": {"device": "sync0", "address": f"10.99.0.{number}/24"}}
        nodes[name] = {"id": number, "segments": segments, "links": links}
    vips = {s: [str(host(s, VIP, 4)), str(host(s, VIP, 6))] for s in NETWORKS}
    group = {"index": 1, "vrid": 1, "order": list(GATEWAYS), "vips": vips}
    cluster = {"name": "pair", "nodes": nodes, "groups": {"main": group}}
    text = json.dumps(cluster | {"fast_path": {"enabled": False}})
    return validate(parse_document("cluster.yaml", text), ClusterConfig)


CLUSTER = _cluster()


class Probe(NamedTuple):
    """A first packet that a host sends into a segment. A ping has no port."""

    segment: str
    source: object
    destination: object
    protocol: str
    port: int

    def packet(self, number):
        """Return the packet's tuple, with a source port or identifier that makes it a new flow."""
        is_ipv4 = self.source.version == 4
        family = AF_INET if is_ipv4 else AF_INET6
        ends = self.source.packed, self.destination.packed
        if self.protocol == "ping":
            protocol, kind = (1, 8) if is_ipv4 else (58, 128)
            return Tuple(family, protocol, *ends, number, kind << 8)
        return Tuple(family, socket.getprotobyname(self.protocol), *ends, number, self.port)


class TablesOn(GatewayTables):
    """What hafwctl on one gateway would learn from the daemons: gw1 is ACTIVE."""

    def __init__(self, node, tables):
        self.config = CLUSTER
        self.groups = {1: "main"}
        self.holders = {"main": "gw1"}
        self.local = [node]
        self.reached = list(tables)
        self.table = tables.__getitem__


class TwoGateways:
    """The gateways' namespaces, and sockets that see where packets arrive."""

    def __init__(self, stack):
        prefix = f"hafw-t-two-{os.getpid()}"
        self.spaces = {name: f"{prefix}-{name}" for name in (*GATEWAYS, "far")}
        self.tables = {}
        self._numbers = count()
        self._wires = {}
        self._places = {}
        stack.enter_context(namespaces(*self.spaces.values()))
        for node in GATEWAYS:
            self._build(node)
            self._listen(node, stack)

    def _build(self, node):
        with entered(self.spaces[node]):
            sysctl.apply(sysctl.GATEWAY)
            sysctl.enable_forwarding()
            for device in ("all", "default"):
                sysctl.write(f"net/ipv4/conf/{device}/rp_filter", "0")
        space = self.spaces[node]
        for segment in NETWORKS:
            addresses = _with_length(segment, GATEWAYS[node])
            own = Port(space, segment, addresses, f"address {_OWN_MAC} arp off")
            cable(own, Port(self.spaces["far"], f"{node}-{segment}"))
            virtual = f"hv1-{segment}"
            batch(
                space,
                f"link add {virtual} link {segment} address {VIRTUAL_MAC.hex(':')} type macvlan",
                f"link set {virtual} arp off up",
            )
            add_addresses(space, virtual, host(segment, VIP, 4), host(segment, VIP, 6))
            wait_up(space, virtual)

    def _listen(self, node, stack):
        with entered(self.spaces["far"]):
            for segment in NETWORKS:
                wire = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
                wire.bind((f"{node}-{segment}", 3))  # ETH_P_ALL
                self._wires[node, segment] = wire
                if node == "gw1":
                    self._places[wire] = segment
        with entered(self.spaces[node]):
            self.tables[node] = stack.enter_context(closing(LocalConntrackTable()))
            for family, icmp in ((AF_INET, 1), (AF_INET6, 58)):
                for protocol in (socket.IPPROTO_TCP, socket.IPPROTO_UDP, icmp):
                    raw = socket.socket(family, socket.SOCK_RAW, protocol)
                    self._places[stack.enter_context(raw)] = node

    def load(self, file):
        """Load a policy file on both gateways."""
        for node in GATEWAYS:
            with entered(self.spaces[node]):
                send_ruleset(prepare(CLUSTER, node, file, logged=False).batch)

    def route(self, default, *, down=()):
        """Set the machines' default routes to a segment, and install the uplinks' routes."""
        routers = [host(default, ROUTER, family) for family in (4, 6)]
        for node in GATEWAYS:
            batch(
                self.spaces[node], *[f"route replace default via {router}" for router in routers]
            )
            with entered(self.spaces[node]):
                assert not update_uplink_routes(loaded_uplinks(), down).refusals

    def destinations(self, probes):
        """Send probes. Return for each the segment or gateway where it arrives, or None."""
        cpus = os.sched_getaffinity(0)
        os.sched_setaffinity(0, {max(cpus)})  # Each CPU has its own queue of received packets.
        try:
            found = []
            for start in range(0, len(probes), 40):  # The sockets' buffers hold so many.
                numbers = [self._send(probe) for probe in probes[start : start + 40]]
                arrivals = {}
                self._fence(host("dmz", 10, 4), arrivals)
                self._fence(host("lan", GATEWAYS["gw2"], 4), arrivals)
                found += map(arrivals.get, numbers)
            return found
        finally:
            os.sched_setaffinity(0, cpus)

    def _send(self, probe):
        number = 1024 + next(self._numbers) % 60_000
        packet = build(probe.packet(number), tail=_MARK + number.to_bytes(2))
        self._switch(probe.segment, packet, by_host=True)
        return number

    def _switch(self, segment, packet, *, by_host):
        """Pass a packet to the gateway that it is for. Return False if it is for a host."""
        destination = tuple_of(packet).dst
        kind = b"\x08\x00" if len(destination) == 4 else b"\x86\xdd"
        rest = bytes.fromhex("020000000001") + kind + packet
        for (node, number), family in product(GATEWAYS.items(), (4, 6)):
            if destination == host(segment, number, family).packed:
                self._wires[node, segment].send(bytes.fromhex(_OWN_MAC.replace(":", "")) + rest)
                return True
        if by_host:
            self._wires["gw1", segment].send(VIRTUAL_MAC + rest)
        return by_host

    def _fence(self, destination, arrivals):
        """Record arrivals until a packet that is sent now has arrived, and nothing waits."""
        fence = self._send(Probe("lan", host("lan", 10, 4), destination, "udp", 9))
        ends_at = time.monotonic() + WAIT_S
        while True:
            ready = select.select(list(self._places), [], [], 0 if fence in arrivals else 0.1)[0]
            if fence in arrivals and not ready:
                return
            assert time.monotonic() < ends_at, f"the fence to {destination} did not arrive"
            for listener in ready:
                self._receive(listener, arrivals)

    def _receive(self, listener, arrivals):
        data = listener.recv(2048)
        place = self._places[listener]
        if not data[:-2].endswith(_MARK):
            return
        if place in NETWORKS:
            seen = tuple_of(data[14:])
            is_answer = seen.proto in (1, 58) and seen.dport >> 8 not in (8, 128)
            if is_answer or self._switch(place, data[14:], by_host=False):
                return
        arrivals[int.from_bytes(data[-2:])] = place


@contextmanager
def two_gateways():
    """Build the gateways, and remove them afterwards."""
    with ExitStack() as stack:
        yield TwoGateways(stack)
