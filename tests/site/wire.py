"""Watch the wire: which gateways answer for the VIPs, how much ARP they send, and what
reaches the providers.

The requests for the VIPs must not help the product. They are ARP probes without a sender's address
(RFC 5227), so no gateway learns a neighbour. The switches drop the answers before they
learn from them.

The observer asks every 80 ms, on the LAN and on the first uplink.
"""

import socket
import struct
from collections import defaultdict
from contextlib import suppress
from ipaddress import ip_address

from hafw.kernel.netns import entered
from hafw.kernel.socket_filter import assemble, attach_filter
from tests.site.network import OBSERVER_MAC, PROGRAMS, SWITCH, namespace_of
from tests.site.paths import BRANCH, LEASES, LINKS, VIP, Place
from tests.support.arp_meter import ArpMeter, busiest_second

SEGMENTS = ("lan", "wan")
_OBSERVER = bytes.fromhex(OBSERVER_MAC.replace(":", ""))
_ETH_P_ALL, _ETH_P_IP, _ETH_P_ARP = 0x0003, 0x0800, 0x0806
_SOL_PACKET, _PACKET_IGNORE_OUTGOING = 263, 23
_LOAD_WORD, _IF_EQUAL = 0x20, 0x15
_TO_THE_OBSERVER = assemble(
    [(_LOAD_WORD, "", "", 0), (_IF_EQUAL, "pass", "drop", int.from_bytes(_OBSERVER[:4]))]
)
_SENDER_ADDRESS = slice(28, 32)
_DESTINATION = {_ETH_P_IP: slice(16, 20), 0x86DD: slice(24, 40)}


class Wire:
    """An observer on each of `SEGMENTS` that is not routed."""

    def __init__(self, state):
        self._places = {}
        """The group and the segment of each VIP."""
        self._askers = {}
        self._leases = LEASES if "provider-dhcp" in state.features else LEASES[:1]
        with entered(namespace_of(SWITCH)):
            self._tap = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(_ETH_P_ALL))
        attach_filter(self._tap, _TO_THE_OBSERVER)
        self._tap.setsockopt(_SOL_PACKET, _PACKET_IGNORE_OUTGOING, 1)
        self._tap.setblocking(False)
        # PPPoE has no ARP. There the rule `session` shows who uses the line.
        segments = SEGMENTS[:1] if state.has_pppoe else SEGMENTS
        for group, settings in state.groups.items():
            for segment in segments:
                if segment in settings["vips"] and segment not in state.routed_segments:
                    self._add_asker(group, Place(segment, VIP[group]))

    def _add_asker(self, group, place):
        for address in {lease.address_of(place, 4) for lease in self._leases}:
            vip = socket.inet_aton(address)
            self._places[vip] = group, place.segment
            with entered(namespace_of(place.host)):
                self._askers[vip] = socket.socket(socket.AF_PACKET, socket.SOCK_DGRAM)

    def poll(self):
        """Return who has answered since the last call, by group and segment, and ask again."""
        answers = {place: set() for place in self._places.values()}
        with suppress(BlockingIOError):
            while True:
                frame, (port, *_) = self._tap.recvfrom(64)
                place = self._places.get(frame[_SENDER_ADDRESS])
                if place and port:  # A port that has been deleted since has no name.
                    answers[place].add(port.partition("-")[0])
        for vip, (_, segment) in self._places.items():
            request = struct.pack("!HHBBH6s10x4s", 1, _ETH_P_IP, 6, 4, 1, _OBSERVER, vip)
            with suppress(OSError):  # The segment may be dead.
                self._askers[vip].sendto(request, (segment, _ETH_P_ARP, 0, 0, b"\xff" * 6))
        return answers

    def close(self):
        for each in (self._tap, *self._askers.values()):
            each.close()


class ArpInspection:
    """The switch's count of ARP, as if all segments of a gateway were on one trunk."""

    def __init__(self, gateways):
        self._gateways = gateways
        self._meter = ArpMeter(
            namespace_of(SWITCH),
            lambda network, frame: network not in LINKS and not frame.startswith(_OBSERVER),
        )
        self._had_earlier_release = self._has_earlier_release()
        self.close = self._meter.close

    def busiest(self):
        """Return the frames of each gateway's busiest second."""
        names = [machine.name for machine in self._gateways]
        if self._had_earlier_release:  # Its requests cause the other gateways' answers too.
            for name in names:
                self._meter.forget(name)
            self._had_earlier_release = self._has_earlier_release()
        return {name: _busiest(self._meter.frames(name)) for name in names}

    def _has_earlier_release(self):
        return any(machine.programs != PROGRAMS for machine in self._gateways)


def _busiest(frames):
    """Return the busiest second of one network's frames, or of the trunk's without the hosts'."""
    by_network = defaultdict(list)
    for time, frame in frames:
        by_network[frame[38:41]].append((time, frame))
    own = [(time, frame) for time, frame in frames if not _may_be_ordinary(frame)]
    return max(map(busiest_second, (own, *by_network.values())), key=len)


def _may_be_ordinary(frame):
    """Return True for ARP that any router exchanges with hosts, whose numbers are 10 to 100."""
    is_request_from_vip = frame[21] == 1 and frame[31] > 100
    return 10 <= frame[41] <= 100 and not is_request_from_vip


class CleartextTap:
    """An observer on the providers' router, of packets for the branch outside the tunnel."""

    def __init__(self):
        self._found = set()
        with entered(namespace_of("internet")):
            self._tap = socket.socket(
                socket.AF_PACKET, socket.SOCK_DGRAM, socket.htons(_ETH_P_ALL)
            )
        ipv4 = int(ip_address(BRANCH.address(4)))
        ipv6_network = int.from_bytes(ip_address(BRANCH.address(6)).packed[4:8])
        lines = [
            (_LOAD_WORD, "", "", 16),
            (_IF_EQUAL, "pass", "", ipv4),
            (_LOAD_WORD, "", "", 28),
            (_IF_EQUAL, "pass", "drop", ipv6_network),
        ]
        attach_filter(self._tap, assemble(lines))
        self._tap.setblocking(False)

    def destinations(self):
        """Return the branch's addresses to which a packet has ever been seen."""
        with suppress(BlockingIOError):
            while True:
                packet, (_, protocol, *_) = self._tap.recvfrom(40)
                if field := _DESTINATION.get(protocol):
                    self._found.add(str(ip_address(packet[field])))
        return frozenset(self._found.intersection(BRANCH.addresses))

    def close(self):
        self._tap.close()
