"""Which links bring dispatched packets to which owner: found by probes that go their way. Shell.

A probe has the dispatch address and the size of the segments' largest frame, so a small MTU and a
switch that refuses the address show before a flow depends on them. The owner's kernel sends it
back, so a busy owner is not taken for dead; and probes are counted, not timed, so neither does a
busy director take it for dead.
"""

from __future__ import annotations

import errno
import secrets
import socket
from collections.abc import Mapping, Sequence
from contextlib import suppress

import msgspec

from hafw.kernel.device_list import mtu_of
from sync.handoff.programs import LANES, PROBE, PROBE_BACK, dispatch_address
from sync.handoff.site import Site
from sync.handoff.tables import mac_bytes
from sync.peers.transport import PRIORITY

MISSED_MAX = 3
ANSWERED_MIN = 10
"""Before a link is used, or used again."""
_TOKEN_AT, _TOKEN_BYTES = 28, 8


class Way(msgspec.Struct):
    """One link to one owner."""

    link: str
    token: bytes
    header: bytes = b""
    missed: int = 0
    answered: int = 0

    @property
    def works(self) -> bool:
        return self.answered >= ANSWERED_MIN


class Links:
    """Of a director. Raises OSError without the right to send frames."""

    def __init__(self, site: Site) -> None:
        self._site = site
        self._socket = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(PROBE_BACK))
        self._socket.setblocking(False)
        self._socket.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, PRIORITY)
        self.ways = {
            peer: [Way(n, secrets.token_bytes(_TOKEN_BYTES)) for n in names if n in site.links]
            for peer, names in site.peers.items()
        }
        self._by_token = {way.token: way for ways in self.ways.values() for way in ways}
        self.look_at_devices()

    def look_at_devices(self) -> None:
        self.mtu = max(mtu_of(segment.device) for segment in self._site.segments)
        self._own = {name: mac_bytes(device) for name, device in self._site.links.items()}

    def probe(self, macs: Mapping[int, Sequence[bytes]]) -> None:
        """Each heartbeat. `macs`: of each owner's links, as it said them."""
        site = self._site
        with suppress(OSError):
            for _ in range(MISSED_MAX * len(self._by_token)):
                token = self._socket.recv(_TOKEN_AT + _TOKEN_BYTES)[_TOKEN_AT:]
                if (answered := self._by_token.get(token)) is not None:
                    answered.missed = 0
                    answered.answered += 1
        for peer, ways in self.ways.items():
            theirs = dict(zip(site.peers[peer], macs.get(peer, ()), strict=False))
            for way in ways:
                if not self._send(way, theirs.get(way.link)) or way.missed >= MISSED_MAX:
                    way.answered = 0
                way.missed += 1

    def _send(self, way: Way, mac: bytes | None) -> bool:
        if mac is None:
            return False
        site = self._site
        place = list(site.links).index(way.link)
        way.header = mac + dispatch_address(site.tag, site.node, link=place)
        data = self._own[way.link] + mac + PROBE_BACK.to_bytes(2) + way.token
        frame = way.header + PROBE.to_bytes(2) + data.ljust(self.mtu, b"\0")
        try:
            self._socket.sendto(frame, (site.links[way.link], PROBE))
        except OSError as error:
            return error.errno in (errno.EAGAIN, errno.ENOBUFS)  # A full queue: one probe is lost.
        return True

    def lanes(self, peer: int) -> list[bytes]:
        """Empty if no link works. Flows whose link works stay on it."""
        ways = self.ways[peer]
        working = [way for way in ways if way.works]
        own = [ways[lane % len(ways)] for lane in range(LANES if working else 0)]
        return [
            (way if way.works else working[lane % len(working)]).header
            for lane, way in enumerate(own)
        ]
