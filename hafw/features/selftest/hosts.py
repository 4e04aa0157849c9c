"""Ask the hosts of a segment for their MAC addresses, for `hafw.features.selftest.ports`. Shell.

Hosts answer ARP and neighbour discovery even if they ignore pings. Packet sockets keep the result
independent of this node's rules and routes. They are open only while hosts are being asked.
"""

from __future__ import annotations

import random
import socket
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from ipaddress import ip_address

from hafw.base.errors import KernelError
from hafw.base.frames import ARP_REPLY, ETH_ARP, is_arp
from hafw.base.process.logs import log_listener_error
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import Ip, probe_address
from hafw.features.selftest.ports import LISTEN_S, HostAnswered, SolicitHosts
from hafw.features.selftest.sockets import READS_MAX
from hafw.features.selftest.wire import HOSTS_MAX
from hafw.kernel.device_list import index_of, mac_of
from hafw.kernel.neighbours.asking import (
    NeighbourAsker,
    Routers,
    SegmentNetwork,
    find_routers,
    read_neighbours,
    segment_network,
)
from hafw.kernel.neighbours.budget import ArpBudget, Share
from hafw.kernel.socket_filter import Op, assemble, attach_filter

NEIGHBOURS_S = 2.0
"""How long the kernel's neighbours and routers are remembered."""
_ALL = 3
_IPV6 = 0x86DD
_ADVERTISEMENT = 136
_ANSWERER = {ETH_ARP: slice(14, 18), _IPV6: slice(48, 64)}
"""Where an answer has the address that was asked for."""
_PROTOCOL, _PACKET_TYPE, _VLAN_TAG = 0xFFFFF000, 0xFFFFF004, 0xFFFFF030
"""SKF_AD_OFF plus SKF_AD_PROTOCOL, SKF_AD_PKTTYPE and SKF_AD_VLAN_TAG_PRESENT."""
_ANSWERS = assemble(
    [
        (Op.LOAD_WORD, "", "", _PACKET_TYPE),
        (Op.IF_EQUAL, "", "drop", socket.PACKET_HOST),
        (Op.LOAD_WORD, "", "", _VLAN_TAG),
        (Op.IF_EQUAL, "", "drop", 0),
        (Op.LOAD_WORD, "", "", _PROTOCOL),
        (Op.IF_EQUAL, "arp", "", ETH_ARP),
        (Op.IF_EQUAL, "", "drop", _IPV6),
        (Op.LOAD_BYTE, "", "", 6),
        (Op.IF_EQUAL, "", "drop", socket.IPPROTO_ICMPV6),
        (Op.LOAD_BYTE, "", "", 40),
        (Op.IF_EQUAL, "pass", "drop", _ADVERTISEMENT),
        "arp",
        (Op.LOAD_HALF, "", "", 6),
        (Op.IF_EQUAL, "pass", "drop", ARP_REPLY),
    ]
)
"""A filter for answers to the interface's own MAC, without those for a VLAN on top of it."""


class SegmentHosts:
    """The neighbours on a gateway's segments, and the sockets that ask them."""

    def __init__(self, cluster: ClusterConfig, node: str, budget: ArpBudget) -> None:
        self._budget = budget
        self._cluster = cluster
        self._node = node
        self._ports = cluster.nodes[node].segments
        self._virtual = group_interfaces(cluster, node)
        self._sockets: dict[str, socket.socket] = {}
        self._close_at: dict[str, float] = {}
        self._networks = {name: segment_network(cluster, node, name) for name in self._ports}
        self._askers = {name: NeighbourAsker(network) for name, network in self._networks.items()}
        self._neighbours: dict[int, dict[Ip, bool]] = {}
        self._routers: dict[SegmentNetwork, Routers] = {}
        self._dump_at = 0.0

    def draw(self, segment: str) -> list[Ip]:
        """Return a segment's routers, and then a random sample of its neighbours.

        It has unresolved ones too, because behind a dead port the busiest hosts fail first.
        """
        routers = self._routers_on(segment)
        device = self._ports[segment].device
        names = [device, *(virtual.name for virtual in self._virtual if virtual.parent == device)]
        hosts = [host for name in names for host in self._neighbours.get(index_of(name), ())]
        sample = random.sample(hosts, min(len(hosts), 2 * HOSTS_MAX))
        return list(dict.fromkeys(routers + sample))

    def solicit(self, effect: SolicitHosts) -> bool:
        """Send the requests. Return False if this node could not receive the answers."""
        device = self._ports[effect.segment].device
        try:
            sock = self._listen(effect.segment, device)
        except OSError as error:
            log_listener_error("answers of hosts", device, error)
            return False
        segment = effect.segment
        hosts = [
            host
            for host in effect.hosts
            if probe_address(self._cluster, self._node, segment, host.version)
        ]
        routers = [router for router in self._routers_on(segment) if router in hosts]
        mac = mac_of(device)
        if mac is None:
            return False
        asker = self._askers[segment]
        now = time.monotonic()
        frames = asker.requests(mac, routers, hosts, answering=effect.answering, now=now)
        # The core has counted one request for each host. A router may get a probe as well.
        probes = sum(map(is_arp, frames)) - sum(host.version == 4 for host in hosts)
        self._budget.take(Share.TAKEOVER, max(0, probes))
        for frame in frames:
            ethertype = int.from_bytes(frame[12:14])
            with suppress(OSError):  # An interface that cannot send gets no answer.
                sock.sendto(frame[14:], (device, ethertype, 0, 0, frame[:6]))
        return True

    def read_answers(self) -> Iterator[HostAnswered]:
        """Yield the answers that wait, and close the sockets that are no longer needed."""
        for segment, sock in list(self._sockets.items()):
            for _ in range(READS_MAX):
                try:
                    packet, sender = sock.recvfrom(_ANSWERER[_IPV6].stop)
                except OSError:
                    break
                place = _ANSWERER[sender[1]]
                if len(packet) >= place.stop:
                    yield HostAnswered(segment, ip_address(packet[place]))
            if time.monotonic() >= self._close_at[segment]:
                self._sockets.pop(segment).close()
                self._askers[segment].close()

    def _routers_on(self, segment: str) -> list[Ip]:
        """Return a segment's routers, after reading the kernel's tables again if that is due."""
        if time.monotonic() >= self._dump_at:
            self._dump_at = time.monotonic() + NEIGHBOURS_S
            self._routers = {}
            with suppress(KernelError):  # The previous dump is good enough.
                self._neighbours = read_neighbours()
        network = self._networks[segment]
        if network not in self._routers:
            self._routers |= find_routers([network])
        return self._routers[network].all

    def _listen(self, segment: str, device: str) -> socket.socket:
        """Return a socket that receives a segment's answers for a while. Raises OSError."""
        self._close_at[segment] = time.monotonic() + LISTEN_S
        if segment not in self._sockets:
            with ExitStack() as opened:
                kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
                sock = opened.enter_context(socket.socket(socket.AF_PACKET, kind))
                attach_filter(sock, _ANSWERS)
                opened.pop_all()
            self._sockets[segment] = sock
        self._sockets[segment].bind((device, _ALL))  # The interface may have been created again.
        return self._sockets[segment]
