"""Find a segment's routers and hosts, and ask them for their MAC addresses (ADR 0073). Shell.

A router that ignores foreign addresses answers only a sender in its own network, or 0.0.0.0.
Where a provider gives one address, a gateway therefore has two ways to ask:

- *As the holder* (`GroupSender`), from a VIP. The request leaves by the group's interface, so the
  gate drops it on every other gateway, and what the router learns from it is true.
- *In any role* (`NeighbourAsker`), from the gateway's own address, and with an ARP probe if
  `ProbeSchedule` allows one. Neither request says anything about a VIP.

Routers are read from the kernel when they are needed, so they may be learnt at run time.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterable, Sequence
from contextlib import suppress
from ipaddress import IPv4Address, ip_address, ip_interface
from itertools import islice
from typing import NamedTuple

import msgspec

from hafw.base.errors import KernelError
from hafw.base.frames import (
    ARP_END,
    ARP_MARK,
    ARP_OPERATION,
    ARP_REPLY,
    ARP_SENDER,
    ARP_TARGET,
    ETH_ARP,
    MAGIC,
    NO_ADDRESS,
    Address,
    mac_octets,
    request_frame,
)
from hafw.base.process.logs import log_listener_error
from hafw.config.attraction import group_interfaces
from hafw.config.attraction.model import eui64_link_local
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.socket_filter import Op, assemble
from hafw.kernel.tap import count_drops, open_tap

QUIET_S = 2.5
"""A host that tests its address is never silent for longer than 2 s (RFC 5227, section 1.1)."""
RETRY_S = 10.0
"""The pause after a probe that has not been answered."""
READS_MAX = 64
"""More frames than fit into a tap."""

_PROBES_AND_REPLIES = assemble(
    [
        (Op.LOAD_HALF, "", "", ARP_OPERATION),
        (Op.IF_EQUAL, "pass", "", ARP_REPLY),
        (Op.LOAD_WORD, "", "", ARP_SENDER),
        (Op.IF_EQUAL, "", "drop", 0),
        (Op.LOAD_HALF, "", "", ARP_MARK),
        (Op.IF_EQUAL, "drop", "pass", int.from_bytes(MAGIC)),
    ]
)
"""A filter for ARP replies, and for the ARP probes of others than gateways."""


# ---- what cluster.yaml says ---------------------------------------------------------------------


class SegmentNetwork(msgspec.Struct, frozen=True):
    """One gateway's place on a segment. Addresses are packed, so that the struct can be sent."""

    device: str
    own: tuple[str, ...] = ()
    """The gateway's own addresses, with their prefix lengths."""
    named: tuple[bytes, ...] = ()
    """The next hops and checked hosts in cluster.yaml that may be on the segment."""
    gateways: frozenset[bytes] = frozenset()
    """The own addresses of all gateways."""

    def own_address(self, neighbour: Address) -> Address | None:
        """Return the gateway's address in a neighbour's network, or None if it has none there."""
        for own in map(ip_interface, self.own):
            if neighbour in own.network:
                return own.ip
        return None

    def own_sender(self, neighbour: Address, mac: str) -> Address | None:
        """Return the best own address from which to ask a neighbour, if the gateway has any."""
        if sender := self.own_address(neighbour):
            return sender
        if neighbour.version == 6:
            return eui64_link_local(mac)
        return next((own.ip for own in map(ip_interface, self.own) if own.version == 4), None)


class GroupSender(msgspec.Struct, frozen=True):
    """The means by which a group's holder asks on one segment. Addresses are packed."""

    group: int
    network: SegmentNetwork
    interface: str
    """The group's interface, which has the gate."""
    mac: bytes
    vips: tuple[bytes, ...]
    announced: tuple[bytes, ...]
    """The VIPs, and the other addresses for which the holder answers."""
    own_mac: bool

    def request(self, neighbour: Address) -> bytes:
        """Build a request from the VIP that shares the longest prefix with a neighbour."""
        vips = [vip for vip in map(ip_address, self.vips) if vip.version == neighbour.version]
        nearest = min(vips, key=lambda vip: (int(vip) ^ int(neighbour)).bit_length())
        return request_frame(self.mac, nearest, neighbour)

    def updates(self, router: Address) -> list[bytes]:
        """Build a request from each announced address.

        A router that ignores announcements still learns the sender of a request for its own
        address (RFC 826, "Packet Reception"; RFC 4861, section 7.2.3).
        """
        if router.packed in self.announced:
            return []
        senders = [own for own in map(ip_address, self.announced) if own.version == router.version]
        return [request_frame(self.mac, sender, router) for sender in senders]


def segment_network(config: ClusterConfig, node: str, segment: str) -> SegmentNetwork:
    """Return what cluster.yaml says about a gateway's segment. Pure."""
    port = config.nodes[node].segments[segment]
    named = []
    for group in config.groups.values():
        if check := group.upstream.get(segment):
            named.append(check.address.packed)
        routes = [route for route in group.routes if route.device in (None, segment, port.device)]
        named += [route.via.packed for route in routes if route.via]
    gateways: set[bytes] = set()
    for member in config.nodes.values():
        if segment in member.segments:
            gateways.update(address.ip.packed for address in member.segments[segment].addresses)
    own = tuple(map(str, port.addresses))
    return SegmentNetwork(port.device, own, tuple(dict.fromkeys(named)), frozenset(gateways))


def group_senders(config: ClusterConfig, node: str) -> list[GroupSender]:
    """Return a sender for each of a node's groups and each Ethernet segment with VIPs. Pure."""
    senders = []
    for interface in group_interfaces(config, node):
        if interface.routed:
            continue
        announced = [ip_interface(text).ip for text in sorted(interface.addresses)]
        announced += config.groups[interface.group].proxied_on(interface.segment)
        senders.append(
            GroupSender(
                interface.group_index,
                segment_network(config, node, interface.segment),
                interface.name,
                mac_octets(interface.mac),
                vips=tuple(vip.packed for vip in interface.vips),
                announced=tuple(address.packed for address in announced),
                own_mac=interface.own_mac,
            )
        )
    return senders


# ---- what the kernel knows ----------------------------------------------------------------------


class Routers(NamedTuple):
    """The routers on one segment. No gateway's own address is among them."""

    default: list[Address]
    """The next hops of default routes, in the main table or in that of an uplink."""
    all: list[Address]
    """The default routers, and then the neighbours that cluster.yaml names."""


def find_routers(networks: Collection[SegmentNetwork]) -> dict[SegmentNetwork, Routers]:
    """Return the routers on each segment, as far as the kernel can be asked.

    Single routes are looked up, because a dump of a full BGP table takes seconds.
    """
    found = {network: Routers([], []) for network in networks}
    with suppress(OSError), netlink.open_socket(uapi.NETLINK_ROUTE) as sock:
        marked_hops = []
        for mark in _routing_marks():
            marked_hops += _default_hops(sock, netlink.u32(uapi.RTA_MARK, mark))
        for network in networks:
            index = index_of(network.device)
            if not index:
                continue
            hops = _default_hops(sock, netlink.u32(uapi.RTA_OIF, index)) + marked_hops
            default = [router for hop_index, router in hops if router and hop_index == index]
            named = [address for address in network.named if _is_on_link(sock, index, address)]
            found[network] = Routers(_others(network, default), _others(network, default + named))
    return found


def _others(network: SegmentNetwork, addresses: Iterable[bytes]) -> list[Address]:
    """Return each address once, unless it is a gateway's."""
    distinct = dict.fromkeys(addresses)
    return [ip_address(address) for address in distinct if address not in network.gateways]


def _routing_marks() -> list[int]:
    """Return the packet marks by which routing rules choose a table, as those of uplinks do."""
    marks = set()
    query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETRULE]
    with suppress(KernelError):
        for _, body in netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETRULE, query, "routing rules"):
            rule = rtnetlink.parse_rule(body)
            if rule and rule.mark:
                marks.add(rule.mark)
    return sorted(marks)


def _default_hops(sock: socket.socket, selector: bytes) -> list[tuple[int, bytes]]:
    """Return the interface index and the router of the default routes that a selector chooses."""
    hops = []
    for version in (4, 6):
        with suppress(OSError):  # There is no such route.
            far = rtnetlink.unassigned_address(version)
            hops += rtnetlink.lookup_route(sock, far, selector).next_hops()
    return hops


def _is_on_link(sock: socket.socket, index: int, address: bytes) -> bool:
    """Return True if a route leads to an address through an interface, and through no router."""
    selector = netlink.u32(uapi.RTA_OIF, index)
    try:
        route = rtnetlink.lookup_route(sock, address, selector, flags=uapi.RTM_F_FIB_MATCH)
    except OSError:
        return False
    return (index, b"") in route.next_hops()


def read_neighbours(entries_max: int | None = None) -> dict[int, dict[Address, bool]]:
    """Return the unicast neighbours by interface index, and whether the kernel knows each MAC.

    Raises KernelError.
    """
    found: dict[int, dict[Address, bool]] = {}
    query = rtnetlink.DUMP_REQUESTS[uapi.RTM_GETNEIGH]
    entries = netlink.dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGH, query, "neighbours")
    for _, body in islice(entries, entries_max):
        family, index, packed = rtnetlink.parse_neighbour(body) or (0, 0, b"")
        if family not in rtnetlink.IP_VERSIONS:
            continue
        address = ip_address(packed)
        mac = rtnetlink.neighbour_mac(body)
        is_group = address.is_multicast or bool(mac and mac[0] & 1)
        if not (is_group or address.is_unspecified or address.is_reserved):
            found.setdefault(index, {})[address] = bool(mac)
    return found


# ---- asking in any role -------------------------------------------------------------------------


class ProbeSchedule:
    """The times at which ARP probes do no harm. It has no clock, and `now` starts its listening.

    A host that sees a probe for its address while it tests that address gives the address up
    (RFC 5227, section 2.1.1). Such a host sends probes itself, so a gateway listens first.
    """

    def __init__(self, *, now: float) -> None:
        self._listening_since = now
        self._allowed_at: dict[Address, float] = {}

    def take_turn(self, neighbour: Address, *, now: float) -> bool:
        """Return True if a neighbour may be probed now, and note that it is."""
        if neighbour not in self._allowed_at:
            self._allowed_at[neighbour] = now + QUIET_S
        if now < max(self._allowed_at[neighbour], self._listening_since + QUIET_S):
            return False
        self._allowed_at[neighbour] = now + RETRY_S
        return True

    def postpone(self, neighbour: Address, *, now: float) -> None:
        """Wait again, because a neighbour tests its address, or answers without a probe."""
        if neighbour in self._allowed_at:
            self._allowed_at[neighbour] = now + QUIET_S

    def allow(self, neighbour: Address, *, now: float) -> None:
        """Allow the next probe at once, because a neighbour has just answered one."""
        if neighbour in self._allowed_at:
            self._allowed_at[neighbour] = now

    def on_frames_lost(self, *, now: float) -> None:
        """Start listening again, because any neighbour's probe may have been missed."""
        self._listening_since = now


class NeighbourAsker:
    """A source of the requests that a gateway may send on its own interface, in any role.

    It opens a socket only for a router that may need a probe. Close it after the last round.
    """

    def __init__(self, network: SegmentNetwork) -> None:
        self._network = network
        self._tap: socket.socket | None = None
        self._tap_index = 0
        self._schedule = ProbeSchedule(now=0.0)

    def requests(
        self,
        mac: str,
        routers: Sequence[Address],
        hosts: Iterable[Address],
        *,
        answering: Collection[Address] = (),
        now: float,
    ) -> list[bytes]:
        """Return the frames of one round, those for routers first.

        `answering` has the neighbours that have just answered another gateway.
        """
        octets = mac_octets(mac)
        frames = []
        for neighbour in dict.fromkeys((*routers, *hosts)):
            sender = self._network.own_sender(neighbour, mac)
            if sender:
                frames.append(request_frame(octets, sender, neighbour))
            is_needed = neighbour in routers or neighbour in answering
            may_be_ignored = is_needed and not self._network.own_address(neighbour)
            if neighbour.version == 6 or (sender and not may_be_ignored):
                continue
            if self._may_probe(neighbour, is_answering=neighbour in answering, now=now):
                frames.append(request_frame(octets, NO_ADDRESS, neighbour, MAGIC))
        return frames

    def close(self) -> None:
        """Close the socket, which waits for an RCU grace period."""
        if self._tap is not None:
            self._tap.close()
            self._tap = None
            self._tap_index = 0
            self._schedule = ProbeSchedule(now=0.0)

    def _may_probe(self, neighbour: Address, *, is_answering: bool, now: float) -> bool:
        """Return True if a probe cannot meet a neighbour that tests its address."""
        try:
            self._listen(now)
        except OSError as error:
            log_listener_error("address probes", self._network.device, error)
            self._schedule.on_frames_lost(now=now)
        # The turn is taken in any case, so that the schedule knows the neighbour.
        return self._schedule.take_turn(neighbour, now=now) or is_answering

    def _listen(self, now: float) -> None:
        """Tell the schedule what has arrived since the last call. Raises OSError."""
        device = self._network.device
        if self._tap is None:
            self._tap = open_tap(_PROBES_AND_REPLIES)
        index = index_of(device)
        if not index or index != self._tap_index:
            self._schedule.on_frames_lost(now=now)
            self._tap.bind((device, ETH_ARP))
            self._tap_index = index
        with suppress(BlockingIOError):
            for _ in range(READS_MAX):
                frame, (receiver, _, kind, *_) = self._tap.recvfrom(ARP_END)
                # The socket also gets the frames of VLANs and macvlans on top of the interface.
                if len(frame) == ARP_END and receiver == device:
                    self._on_frame(frame, is_to_node=kind == socket.PACKET_HOST, now=now)
        if count_drops(self._tap):
            self._schedule.on_frames_lost(now=now)

    def _on_frame(self, frame: bytes, *, is_to_node: bool, now: float) -> None:
        """Note a host's probe, or a reply to this gateway."""
        sender = IPv4Address(frame[ARP_SENDER:ARP_MARK])
        target = IPv4Address(frame[ARP_TARGET:ARP_END])
        if sender == NO_ADDRESS:
            self._schedule.postpone(target, now=now)
        elif is_to_node and target == NO_ADDRESS:
            self._schedule.allow(sender, now=now)
        elif is_to_node:
            self._schedule.postpone(sender, now=now)


# ---- asking as the holder -----------------------------------------------------------------------


def router_updates(senders: Collection[GroupSender]) -> list[tuple[str, bytes]]:
    """Return the frames that tell routers the VIPs' MAC, each after its interface. May block."""
    routers = find_routers({sender.network for sender in senders})
    return [
        (sender.interface, frame)
        for sender in senders
        for router in routers[sender.network].all
        for frame in sender.updates(router)
    ]
