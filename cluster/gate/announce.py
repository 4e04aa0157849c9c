"""Gratuitous ARP, unsolicited neighbour advertisements and MLD reports for VIPs. Shell.

These frames tell switches which port has the virtual MAC and wants its neighbour solicitations
(`cluster.gate.mld`), and they tell hosts which MAC each VIP has. The frames are built once, and
sending one takes about 10 us. The gate drops them after the announce deadline, so a late
announcement from a node that has lost its lease does no harm.
"""

from __future__ import annotations

import errno
import socket
import struct
from ipaddress import IPv4Address, IPv6Address

import msgspec

from cluster.checksum import checksum
from cluster.gate.mld import report_frames
from cluster.lease.group import AnnounceQueue
from hafw.config.model import ClusterConfig
from hafw.config.virtual_devices import virtual_link_local
from hafw.kernel.device_list import index_of

_BROADCAST = b"\xff" * 6
_ALL_NODES = IPv6Address("ff02::1")
_ALL_NODES_MAC = bytes.fromhex("333300000001")
_ETH_ARP, _ETH_IPV6 = 0x0806, 0x86DD
_ICMPV6, _NA_TYPE, _TARGET_LINK_LAYER = 58, 136, 2
_NA_ROUTER, _NA_OVERRIDE = 0x8000_0000, 0x2000_0000


class AnnouncedPort(msgspec.Struct, frozen=True):
    """A virtual MAC device and the VIPs that are announced on it."""

    ifname: str
    mac: str
    vips: tuple[IPv4Address | IPv6Address, ...]


def announced_ports(
    config: ClusterConfig, group_name: str, node_name: str | None = None
) -> list[AnnouncedPort]:
    """Return the virtual MAC devices of a group, with their VIPs.

    If `node_name` is given and that node is not a candidate for the group, return none.
    """
    group = config.groups[group_name]
    if node_name is not None and node_name not in group.order:
        return []
    return [
        AnnouncedPort(group.device(segment), group.virtual_mac, tuple(vips))
        for segment, vips in sorted(group.vips.items())
    ]


def arp_frames(mac: str, vip: IPv4Address) -> list[bytes]:
    """Build a gratuitous ARP request and a gratuitous ARP reply for a VIP (RFC 5944, 4.6).

    Both are sent because some hosts accept only one kind.
    """
    own = _mac_bytes(mac)
    frames = []
    for operation, target in ((1, bytes(6)), (2, own)):
        arp = struct.pack("!HHBBH", 1, 0x0800, 6, 4, operation)
        arp += own + vip.packed + target + vip.packed
        frames.append(_BROADCAST + own + struct.pack("!H", _ETH_ARP) + arp)
    return frames


def na_frame(mac: str, target: IPv6Address) -> bytes:
    """Build an unsolicited neighbour advertisement for `target` (RFC 4861, 4.4 and 7.2.6).

    It goes from `target` to all nodes, has the router and override flags, and gives `mac` as the
    target link-layer address.
    """
    own = _mac_bytes(mac)
    body = struct.pack("!BBHI", _NA_TYPE, 0, 0, _NA_ROUTER | _NA_OVERRIDE) + target.packed
    body += struct.pack("!BB", _TARGET_LINK_LAYER, 1) + own
    pseudo = target.packed + _ALL_NODES.packed + struct.pack("!II", len(body), _ICMPV6)
    body = body[:2] + struct.pack("!H", checksum(pseudo + body)) + body[4:]
    header = struct.pack("!IHBB", 6 << 28, len(body), _ICMPV6, 255)
    header += target.packed + _ALL_NODES.packed
    return _ALL_NODES_MAC + own + struct.pack("!H", _ETH_IPV6) + header + body


def port_frames(port: AnnouncedPort) -> list[bytes]:
    """Build all announcement frames of one device: ARP, neighbour advertisements, MLD reports."""
    frames: list[bytes] = []
    for vip in port.vips:
        match vip:
            case IPv4Address():
                frames += arp_frames(port.mac, vip)
            case IPv6Address():
                frames.append(na_frame(port.mac, vip))
    own = [vip for vip in port.vips if isinstance(vip, IPv6Address)]
    if own:
        link_local = virtual_link_local(port.mac)
        frames.append(na_frame(port.mac, link_local))
        frames += report_frames(port.mac, link_local, [*own, link_local])
    return frames


def _mac_bytes(mac: str) -> bytes:
    return bytes.fromhex(mac.replace(":", ""))


class Announcer:
    """A sender of one group's announcements on its virtual MAC devices, in batches."""

    def __init__(self, ports: list[AnnouncedPort]) -> None:
        self._queue = AnnounceQueue({port.ifname: port_frames(port) for port in ports})
        self._sockets: dict[str, socket.socket] = {}
        self._bound: set[str] = set()
        self.refused = 0
        """The number of frames that the kernel refused, because of a closed gate or a missing
        device.
        """

    @property
    def pending(self) -> bool:
        """Whether some frames of the current announcement have not been sent yet."""
        return self._queue.pending

    def announce(self) -> int:
        """Start an announcement of all frames, and send its first batch unless one is in progress.

        Return the number of frames that were sent. This never blocks and never raises.
        """
        begun = self.pending
        self._queue.start()
        return 0 if begun else self.go_on()

    def go_on(self) -> int:
        """Send the next batch of frames, and return how many of them the kernel accepted."""
        sent = 0
        for ifname, frame in self._queue.take():
            try:
                self._socket(ifname).send(frame)
                sent += 1
            except OSError as error:
                self.refused += 1
                if error.errno not in (errno.ENOBUFS, errno.EAGAIN, errno.ENETDOWN):
                    # The device was recreated, so bind again. Closing the socket would wait for an
                    # RCU grace period.
                    self._bound.discard(ifname)
        return sent

    def close(self) -> None:
        """Close the packet sockets."""
        self._bound.clear()
        while self._sockets:
            self._sockets.popitem()[1].close()

    def _socket(self, ifname: str) -> socket.socket:
        """Return the packet socket for a device, after creating and binding it if necessary."""
        if ifname not in self._bound:
            if not index_of(ifname):
                raise OSError(errno.ENODEV, ifname)
            if ifname not in self._sockets:
                kind = socket.SOCK_RAW | socket.SOCK_NONBLOCK
                self._sockets[ifname] = socket.socket(socket.AF_PACKET, kind, 0)
            self._sockets[ifname].bind((ifname, 0))  # With protocol 0 it never receives.
            self._bound.add(ifname)
        return self._sockets[ifname]
