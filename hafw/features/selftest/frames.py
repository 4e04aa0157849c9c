"""The packet sockets for `hafw.features.selftest.reach`. Shell.

The tap sees a frame before a macvlan or the gate takes it. It costs every incoming packet a
little, and is therefore open only during a round.
"""

from __future__ import annotations

import socket
from collections.abc import Collection, Iterator
from contextlib import suppress

from hafw.base.frames import mac_octets, request_frame
from hafw.config.probe_paths import Marker
from hafw.features.selftest.reach import AnswerTapped, MarkerTapped, ResolveAddress, SendMarker
from hafw.features.selftest.sockets import READS_MAX
from hafw.features.selftest.wire import parse_marker
from hafw.kernel.claims import FRAME_BYTES, AddressClaim, parse_claim
from hafw.kernel.device_list import index_of
from hafw.kernel.socket_filter import Op, assemble
from hafw.kernel.tap import accept_unicast, count_drops, open_global_tap

_ETH_BYTES = 14
_IPV4 = 0x0800
_ARP = 0x0806
_IPV6 = 0x86DD
_ARP_REPLY = 2
_ADVERTISEMENT = 136


def _frame_filter(probe_port: int) -> bytes:
    """Return a socket filter for markers, ARP replies and neighbour advertisements."""
    return assemble(
        [
            (Op.LOAD_HALF, "", "", 12),
            (Op.IF_EQUAL, "ipv4", "", _IPV4),
            (Op.IF_EQUAL, "ipv6", "", _IPV6),
            (Op.IF_EQUAL, "", "drop", _ARP),
            (Op.LOAD_HALF, "", "", _ETH_BYTES + 6),
            (Op.IF_EQUAL, "pass", "drop", _ARP_REPLY),
            "ipv4",
            (Op.SET_X, "", "", _ETH_BYTES + 20),
            (Op.LOAD_BYTE, "", "", _ETH_BYTES + 9),
            (Op.IF_EQUAL, "udp", "drop", socket.IPPROTO_UDP),
            "ipv6",
            (Op.SET_X, "", "", _ETH_BYTES + 40),
            (Op.LOAD_BYTE, "", "", _ETH_BYTES + 6),
            (Op.IF_EQUAL, "udp", "", socket.IPPROTO_UDP),
            (Op.IF_EQUAL, "", "drop", socket.IPPROTO_ICMPV6),
            (Op.LOAD_BYTE, "", "", _ETH_BYTES + 40),
            (Op.IF_EQUAL, "pass", "drop", _ADVERTISEMENT),
            "udp",
            (Op.LOAD_HALF_AT_X, "", "", 2),
            (Op.IF_EQUAL, "", "drop", probe_port),
            (Op.LOAD_HALF_AT_X, "", "", 0),
            (Op.IF_GREATER, "drop", "pass", max(Marker)),
        ]
    )


class FrameSockets:
    """A socket that sends whole frames, and the tap. The constructor raises OSError."""

    def __init__(self, probe_port: int) -> None:
        self._filter = _frame_filter(probe_port)
        self._sender = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        self._tap: socket.socket | None = None
        self._accepted: set[tuple[int, str]] = set()
        self._is_behind = False

    def listen(self, extra_macs: Collection[tuple[str, str]]) -> bool:
        """Open the tap, and have these interfaces accept these MACs. Return False on an error."""
        wanted = {(index, mac) for device, mac in extra_macs if (index := index_of(device))}
        try:
            for index, mac in self._accepted - wanted:
                self._accepted.remove((index, mac))
                accept_unicast(self._sender, index, mac_octets(mac), accepted=False)
            for index, mac in wanted - self._accepted:
                accept_unicast(self._sender, index, mac_octets(mac), accepted=True)
                self._accepted.add((index, mac))
            if self._tap is None:
                self._tap = open_global_tap(self._filter)
                list(self.read())  # Discard what came before the filter.
                self.has_missed_frames()
        except OSError:
            return False
        return True

    def close_tap(self) -> None:
        """Close the tap if it is open."""
        if self._tap is not None:
            self._tap.close()
            self._tap = None

    def send(self, effect: SendMarker | ResolveAddress) -> bool:
        """Send a marker or a request. Return False if it has not left this node."""
        source = mac_octets(effect.from_mac)
        if isinstance(effect, ResolveAddress):
            frame = request_frame(source, effect.source, effect.address)
        else:
            ethertype = _IPV4 if effect.packet[0] >> 4 == 4 else _IPV6
            frame = mac_octets(effect.to_mac) + source + ethertype.to_bytes(2) + effect.packet
        try:
            self._sender.sendto(frame, (effect.interface, int.from_bytes(frame[12:_ETH_BYTES])))
        except OSError:
            return False
        return True

    def read(self) -> Iterator[MarkerTapped | AnswerTapped]:
        """Yield an event for each marker and each answer that waits."""
        self._is_behind = False
        if self._tap is None:
            return
        with suppress(OSError):
            for _ in range(READS_MAX):
                frame, (interface, *_) = self._tap.recvfrom(FRAME_BYTES)
                if isinstance(claim := parse_claim(frame), AddressClaim):
                    yield AnswerTapped(interface, frame[:6].hex(":"), claim.address, claim.mac)
                elif marker := parse_marker(frame[_ETH_BYTES:]):
                    yield MarkerTapped(interface, *marker)
            self._is_behind = True

    def has_missed_frames(self) -> bool:
        """Return True if the tap has lost frames since the last call, or `read` has left some."""
        return self._tap is not None and (count_drops(self._tap) > 0 or self._is_behind)
