"""The frame checker's process: inject numbered frames and record which gateways forward them.

Run as `python -m hafw.lab.checkers.forwarding --config FILE --switch hafw-sw --server V4 ...`.
Every millisecond it sends one frame with the same sequence number to each gateway, addressed to
the virtual MAC (`hafw.lab.checkers.injection`). A capture at the WAN ports shows who forwarded it.
The numbers alternate between IPv4 and IPv6.

On a routed LAN the frames go to each gateway's own MAC. A gateway may relay its frame, which then
counts as forwarded by the gateway that it comes out of.

Every tenth tick, each gateway also sends a numbered datagram of its own with the WAN VIP as
source, as a VPN daemon would. Only one gateway's copy may get out.

The payload has 32 bytes: magic 4, run 4, gateway 4, zero 4, seq 8, CLOCK_BOOTTIME ns 8.
"""

from __future__ import annotations

import argparse
import secrets
import socket
import struct
from contextlib import suppress
from functools import cache, partial
from ipaddress import ip_address
from pathlib import Path

from hafw.base.checksum import checksum
from hafw.config.daemon_main import load_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel.socket_filter import Op, assemble
from hafw.lab.checkers.injection import SequenceInjector
from hafw.lab.checkers.overlap import VIP_SEQ_OFFSET
from hafw.lab.namespaces import call_in
from hafw.lab.probes.loop import Loop
from hafw.lab.probes.stream import MARKED_PORT

SPORT = 40009
VIP_SEND_TICKS = 10
_FAMILY = {4: socket.AF_INET, 6: socket.AF_INET6}
TEST_MAC = bytes.fromhex("026861667701")
_MAGIC = b"hfdj"
_PAYLOAD = struct.Struct("!4sIIIQQ")
_ETH_P_IP = 0x0800
_ETH_P_IPV6 = 0x86DD

_FILTER = assemble(
    [
        (Op.LOAD_HALF, "", "", 12),
        (Op.IF_EQUAL, "", "not v4", _ETH_P_IP),
        (Op.LOAD_BYTE, "", "", 14 + 9),
        (Op.IF_EQUAL, "", "drop", socket.IPPROTO_UDP),
        (Op.LOAD_HALF, "", "", 14 + 20 + 2),
        (Op.IF_EQUAL, "pass", "drop", MARKED_PORT),
        "not v4",
        (Op.IF_EQUAL, "", "drop", _ETH_P_IPV6),
        (Op.LOAD_BYTE, "", "", 14 + 6),
        (Op.IF_EQUAL, "", "drop", socket.IPPROTO_UDP),
        (Op.LOAD_HALF, "", "", 14 + 40 + 2),
        (Op.IF_EQUAL, "pass", "drop", MARKED_PORT),
    ]
)


def build_frame(
    virtual_mac: bytes, source: str, server: str, payload: bytes, sport: int = SPORT
) -> bytes:
    """Build an Ethernet frame with an IPv4 or IPv6 UDP datagram from a LAN host to the server."""
    begin, covered = _frame_header(virtual_mac, source, server, len(payload), sport)
    return begin + (checksum(covered + payload) or 0xFFFF).to_bytes(2) + payload


@cache
def _frame_header(
    virtual_mac: bytes, source: str, server: str, payload_bytes: int, sport: int
) -> tuple[bytes, bytes]:
    """Return the frame's headers up to the UDP checksum, and their partial checksum."""
    src = ip_address(source).packed
    dst = ip_address(server).packed
    length = 8 + payload_bytes
    udp = struct.pack("!HHH", sport, MARKED_PORT, length)
    pseudo = src + dst + struct.pack("!HH", socket.IPPROTO_UDP, length)
    covered = (0xFFFF ^ checksum(pseudo + udp)).to_bytes(2)
    if len(src) == 4:
        header = struct.pack("!BBHHHBBH", 0x45, 0, 20 + length, 0, 0x4000, 64, 17, 0) + src + dst
        header = header[:10] + struct.pack("!H", checksum(header)) + header[12:]
        ethertype = _ETH_P_IP
    else:
        header = struct.pack("!IHBB", 0x60000000, length, 17, 64) + src + dst
        ethertype = _ETH_P_IPV6
    return virtual_mac + TEST_MAC + struct.pack("!H", ethertype) + header + udp, covered


def parse_frame(frame: bytes, run: int) -> tuple[int, int, int] | None:
    """Return (gateway number, seq, send time) of a test frame of this run, or else None."""
    start = 14 + (20 if frame[12:14] == b"\x08\x00" else 40) + 8
    if len(frame) < start + _PAYLOAD.size:
        return None
    magic, found, gateway, _, seq, sent_ns = _PAYLOAD.unpack_from(frame, start)
    return (gateway, seq, sent_ns) if magic == _MAGIC and found == run else None


class UdpInjector(SequenceInjector):
    """An injector that sends each gateway a numbered frame per tick and records who forwards
    it.
    """

    def __init__(
        self,
        loop: Loop,
        config: ClusterConfig,
        switch: str,
        clients: list[str],
        servers: list[str],
    ) -> None:
        self._run = secrets.randbits(32)
        group = next(iter(config.groups.values()))
        self._is_routed = "lan" in config.routed.segments
        self._routes = list(zip(clients, servers, strict=True))
        super().__init__(loop, config, switch, "wan", _FILTER)
        home = switch.removesuffix("sw")
        self._macs = [
            call_in(home + name, partial(_mac_of, config.nodes[name].segments["lan"].device))
            if self._is_routed
            else bytes.fromhex(group.virtual_mac.replace(":", ""))
            for name in self.gateways
        ]
        self._vip_targets = [
            (_FAMILY[vip.version], from_vip(str(vip)), (server, MARKED_PORT))
            for server in servers
            for vip in group.vips["wan"]
            if vip.version == ip_address(server).version
        ]
        self._vip_sockets = [call_in(home + name, _vip_sockets) for name in self.gateways]

    def tick(self, now: int) -> None:
        """Inject the next frames, and periodically send a datagram from each gateway's VIP."""
        super().tick(now)
        if self.seq % VIP_SEND_TICKS == 0:
            self._send_from_vip(self.seq // VIP_SEND_TICKS, now)

    def frames(self, seq: int, now: int) -> list[bytes]:
        """Return one UDP frame with this sequence number for each gateway."""
        source, server = self._routes[seq % len(self._routes)]
        return [
            build_frame(mac, source, server, self._payload(number, seq, now))
            for number, mac in enumerate(self._macs)
        ]

    def _payload(self, number: int, seq: int, now: int) -> bytes:
        """Pack the payload of a test frame for gateway `number`."""
        return _PAYLOAD.pack(_MAGIC, self._run, number, 0, seq, now)

    def _send_from_vip(self, turn: int, now: int) -> None:
        """Try to send the same numbered datagram from every gateway, with the WAN VIP as
        source.
        """
        family, source, server = self._vip_targets[turn % len(self._vip_targets)]
        for number, sockets in enumerate(self._vip_sockets):
            payload = self._payload(number, VIP_SEQ_OFFSET + turn, now)
            with suppress(OSError):  # The gate drops it, or the node does not have the VIP.
                sockets[family].sendmsg([payload], source, 0, server)

    def on_frame(self, frame: bytes, number: int, stamp_ns: int) -> None:
        """Record a test frame that came out of gateway `number`; count it if it was sent
        elsewhere.
        """
        found = parse_frame(frame, self._run)
        if found is None:
            return
        gateway, seq, sent_ns = found
        if gateway == number:
            self.note(seq, sent_ns, number, stamp_ns, counts=seq < VIP_SEQ_OFFSET)
        elif self._is_routed:
            self.note(seq, sent_ns, number, stamp_ns, counts=False)
        else:
            self.strayed += 1


def _mac_of(device: str) -> bytes:
    """Return the MAC of an interface in the current namespace."""
    with socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0) as sock:
        sock.bind((device, 0))
        return bytes(sock.getsockname()[4])


def _vip_sockets() -> dict[int, socket.socket]:
    """Open a non-blocking UDP socket for each address family in the current namespace."""
    sockets = {int(f): socket.socket(f, socket.SOCK_DGRAM) for f in _FAMILY.values()}
    for sock in sockets.values():
        sock.setblocking(False)
    return sockets


def from_vip(vip: str) -> list[tuple[int, int, bytes]]:
    """Return the `sendmsg` ancillary data (PKTINFO) that sets a datagram's source to the VIP."""
    octets = ip_address(vip).packed
    if len(octets) == 4:
        return [(socket.IPPROTO_IP, 8, bytes(4) + octets + bytes(4))]  # IP_PKTINFO
    return [(socket.IPPROTO_IPV6, socket.IPV6_PKTINFO, octets + bytes(4))]


def main() -> None:
    """Run the frame checker, answering each line on stdin with its record."""
    parser = argparse.ArgumentParser(prog="probe_frames")
    parser.add_argument("--config", type=Path, required=True)
    parser.add_argument("--switch", required=True)
    parser.add_argument("--client", action="append", required=True)
    parser.add_argument("--server", action="append", required=True)
    arguments = parser.parse_args()
    loop = Loop()
    config = load_cluster(arguments.config)
    UdpInjector(loop, config, arguments.switch, arguments.client, arguments.server).serve()


if __name__ == "__main__":
    main()
