"""Probes which links carry dispatched packets to which owner. Shell.

A probe has the dispatch MAC address and the size of the segments' largest frame, so a small MTU or
a switch that rejects the address is found before a flow depends on the link. The owner's kernel
returns the probe, so a busy owner does not appear dead. Missed probes are counted, not timed, so a
busy director does not make the owner appear dead either.

A link is *full* while it has a standing queue: in this node's queueing discipline, or further on,
where the queue delays even the fastest probe of a second. A link that fails repeatedly while it
carries flows also counts as full.
"""

from __future__ import annotations

import errno
import math
import secrets
import socket
import struct
import time
from collections.abc import Collection, Mapping, Sequence
from contextlib import suppress

import msgspec

from hafw.kernel import uapi
from hafw.kernel.device_list import index_of, mtu_of
from hafw.kernel.netlink import dump
from hafw.kernel.rtnetlink import DUMP_REQUESTS, parse_root_qdisc
from sync.handoff.programs import LANES, PROBE, PROBE_BACK, dispatch_address
from sync.handoff.settings import HandoffSettings
from sync.handoff.tables import mac_bytes
from sync.peers.transport import PRIORITY

MISSED_MAX = 3
ANSWERED_MIN = 10
"""The number of probes that must be answered before a link is used, or used again."""
QUEUE_S = 0.005
"""A round trip that is so much longer than the shortest one shows a queue (RFC 8289)."""
_TOKEN_AT = 28
_TOKEN_BYTES = 8
_SENT = struct.Struct("=d")
_TIMESPEC = struct.Struct("@ll")
_SO_TIMESTAMPNS = 35


class ProbedLink(msgspec.Struct):
    """The probe state of one link to one owner."""

    link: str
    token: bytes
    header: bytes = b""
    missed: int = 0
    answered: int = 0
    round_trip_s: float = math.inf
    """The shortest round trip since the last call of `LinkProber.full`."""
    shortest_s: float = math.inf
    failed: bool = False
    """True if the link has stopped working since the last call of `LinkProber.full`."""

    @property
    def works(self) -> bool:
        """Whether enough probes have been answered for the link to be used."""
        return self.answered >= ANSWERED_MIN


class LinkProber:
    """The director's prober, which finds the working and the congested links to each owner.

    The constructor raises OSError without permission to open a packet socket.
    """

    def __init__(self, site: HandoffSettings) -> None:
        self._site = site
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(PROBE_BACK))
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PRIORITY)
        self._socket.setsockopt(socket.SOL_SOCKET, _SO_TIMESTAMPNS, 1)
        self._drops: dict[int, int] = {}
        self.ways = {
            peer: [
                ProbedLink(n, secrets.token_bytes(_TOKEN_BYTES)) for n in names if n in site.links
            ]
            for peer, names in site.peers.items()
        }
        self._by_token = {way.token: way for ways in self.ways.values() for way in ways}
        self.refresh_devices()

    def refresh_devices(self) -> None:
        """Read the segments' largest MTU and the MAC addresses of this node's links."""
        self.mtu = max(mtu_of(segment.device) for segment in self._site.segments)
        self._own = {name: mac_bytes(device) for name, device in self._site.links.items()}

    @property
    def own_macs(self) -> list[bytes]:
        """The MAC addresses of this node's links, in the order of their names."""
        return [*self._own.values()]

    def probe(self, macs: Mapping[int, Sequence[bytes]]) -> None:
        """Read the returned probes and send a new one over each link. Called once per heartbeat.

        `macs` has the MAC addresses of each owner's links, as the owner reported them.
        """
        site = self._site
        with suppress(OSError):
            for _ in range(MISSED_MAX * len(self._by_token)):
                self._receive()
        for peer, ways in self.ways.items():
            peer_macs = dict(zip(site.peers[peer], macs.get(peer, ()), strict=False))
            for way in ways:
                if not self._send(way, peer_macs.get(way.link)) or way.missed >= MISSED_MAX:
                    way.failed |= way.works
                    way.answered = 0
                way.missed += 1

    def _receive(self) -> None:
        """Read one returned probe. The kernel timestamps it, so a busy process adds no delay."""
        end = _TOKEN_AT + _TOKEN_BYTES
        room = socket.CMSG_SPACE(_TIMESPEC.size)
        frame, ancillary, _, _ = self._socket.recvmsg(end + _SENT.size, room)
        way = self._by_token.get(frame[_TOKEN_AT:end])
        if way is None or len(frame) < end + _SENT.size:
            return
        way.missed = 0
        way.answered += 1
        for _, _, stamp in ancillary:
            seconds, nanoseconds = _TIMESPEC.unpack(stamp)
            round_trip_s = seconds + nanoseconds / 1e9 - _SENT.unpack_from(frame, end)[0]
            if round_trip_s > 0:  # The clock may have been set back.
                way.round_trip_s = min(way.round_trip_s, round_trip_s)

    def full(self, carrying: Collection[int]) -> dict[int, str]:
        """Return, for each owner, a link that was congested since the last call.

        Only the owners in `carrying` have had flows. For the others, the measured round trips
        become the new baseline. Raises KernelError.
        """
        queued = self._queued_devices()
        found = {}
        for peer, ways in self.ways.items():
            for way in ways:
                before_s = way.shortest_s if peer in carrying else math.inf
                way.shortest_s = min(before_s, way.round_trip_s)
                delayed = way.shortest_s + QUEUE_S < way.round_trip_s < math.inf
                if delayed or way.failed or index_of(self._site.links[way.link]) in queued:
                    found[peer] = way.link
                way.round_trip_s = math.inf
                way.failed = False
        return {peer: link for peer, link in found.items() if peer in carrying}

    def _queued_devices(self) -> set[int]:
        """Return the devices whose root queueing discipline holds packets, or has dropped some."""
        before = self._drops
        self._drops = {}
        found = set()
        query = DUMP_REQUESTS[uapi.RTM_GETQDISC]
        for _, body in dump(uapi.NETLINK_ROUTE, uapi.RTM_GETQDISC, query, "queueing disciplines"):
            if qdisc := parse_root_qdisc(body):
                ifindex, drops, packets = qdisc
                self._drops[ifindex] = drops
                if packets > 1 or drops > before.get(ifindex, drops):
                    found.add(ifindex)
        return found

    def _send(self, way: ProbedLink, mac: bytes | None) -> bool:
        """Send one probe to `mac`. Return False if the address is unknown or the link is
        unusable.
        """
        if mac is None:
            return False
        site = self._site
        place = list(site.links).index(way.link)
        way.header = mac + dispatch_address(site.tag, site.node, link=place)
        data = self._own[way.link] + mac + PROBE_BACK.to_bytes(2) + way.token
        data += _SENT.pack(time.time())
        frame = way.header + PROBE.to_bytes(2) + data.ljust(self.mtu, b"\0")
        try:
            self._socket.sendto(frame, (site.links[way.link], PROBE))
        except OSError as error:
            return error.errno in (errno.EAGAIN, errno.ENOBUFS)  # A full queue: one probe is lost.
        return True

    def lane_links(self, peer: int) -> list[int]:
        """Return the number of each lane's link, as the dispatch addresses of `lanes` have it."""
        return [header[6] >> 4 for header in self.lanes(peer)]

    def lanes(self, peer: int) -> list[bytes]:
        """Return the Ethernet addresses to use for each lane to a peer; empty if no link works.

        A lane stays on its own link as long as that link works.
        """
        ways = self.ways[peer]
        working = [way for way in ways if way.works]
        own = [ways[lane % len(ways)] for lane in range(LANES if working else 0)]
        return [
            (way if way.works else working[lane % len(working)]).header
            for lane, way in enumerate(own)
        ]
