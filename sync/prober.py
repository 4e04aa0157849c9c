"""Sends link probes and applies their results. Shell.

`sync.peers.link_state` and `sync.peers.detour` decide. This module then reduces the datagram size,
falls back to unicast or to a segment, and raises alarms.
"""

from __future__ import annotations

from hafw.config.model import ClusterConfig
from sync.event_reader import EventReader
from sync.peers.detour import is_segment
from sync.peers.link_state import HEADERS_BYTES, SIZES, ProbeOver
from sync.peers.outbox import Outbox
from sync.peers.reach import Reach
from sync.peers.transport import Transport
from sync.snapshots.server import SnapshotServer
from sync.wire.control import Probe, padded
from sync.wire.datagram import HEADER_BYTES, TAG_BYTES
from sync.wire.socket_options import TCP_HEADERS_BYTES as TCP_HEADERS_BYTES  # A released name.
from sync.wire.socket_options import segment_bytes


class Prober:
    """Probes the links and segments to each peer, and adapts the transport to the results."""

    def __init__(
        self,
        config: ClusterConfig,
        reach: Reach,
        transport: Transport,
        outbox: Outbox,
        reader: EventReader,
        server: SnapshotServer,
    ) -> None:
        self._config = config
        self._paths = reach.paths
        self._detour = reach.detour
        self._transport = transport
        self._outbox = outbox
        self._reader = reader
        self._server = server
        self._datagram_bytes = SIZES[0]
        self._transport.direct(self._paths.by_unicast)

    def work(self, *, now: float) -> None:
        """Send the probes that are due, and apply new results. Called before each beacon."""
        self.detour(now=now)
        for probe in self._paths.due(now=now):
            self._probe(probe, now)
        if not self._paths.probed:
            return
        self._paths.probed = False
        self._transport.direct(self._paths.by_unicast)
        fits = self._paths.datagram_bytes
        if fits != self._datagram_bytes:
            self._datagram_bytes = fits
            self._reader.fit(fits)
            self._server.use_segments(segment_bytes(fits))

    def detour(self, *, now: float) -> None:
        """Move the replication to a segment for peers that no link reaches, or back to the
        links.
        """
        self._detour.work(now=now)
        for peer_id in self._detour.doubted:
            for segment in self._transport.segments[peer_id]:
                self._probe(ProbeOver(peer_id, segment, SIZES[-1]), now)
        self._transport.detour(self._detour.away)
        self._server.stand_in(self._transport.addresses_on(self._detour.asked_over))

    def _probe(self, probe: ProbeOver, now: float) -> None:
        """Send one probe, padded to the size under test."""
        message = Probe(probe.peer_id, self._paths.hears(probe.peer_id, now=now))
        payload = padded(message, probe.bytes - HEADER_BYTES - TAG_BYTES)
        self._transport.over(probe.peer_id, probe.link, self._outbox.seal(payload))

    def alarms(self, *, now: float) -> list[str]:
        """Return alarms about network faults that replication works around: a small MTU, missing
        multicast, cut links.
        """
        name, device = self._config.node_name, self._transport.device
        small = [
            f"{_display_name(link)} ({device(link)}): datagrams of more than {size} bytes do not "
            f"reach {name(peer)}; what lies between carries an MTU of less than "
            f"{min(s for s in SIZES if s > size) + HEADERS_BYTES}. All datagrams are made smaller "
            "meanwhile"
            for peer, link, size in self._paths.small(now=now)
        ]
        unheard = [
            f"sync link {link} ({device(link)}): multicast to {self._config.sync.multicast} does "
            f"not reach {name(peer)}, unicast does, so all is sent to it by unicast. Does a "
            "switch snoop IGMP without a querier? Or set sync.transport to unicast"
            for peer, link in self._paths.unheard(now=now)
        ]
        half_dead = self._detour.multicast_alone
        cut = [
            (
                f"the sync links from {name(peer)} pass multicast and no unicast"
                if peer in half_dead
                else f"all sync links to {name(peer)} are cut"
            )
            + f": replication goes over {over} ({device(over)})"
            for peer, over in self._detour.away.items()
            if over
        ]
        return small + unheard + cut


def _display_name(way: str) -> str:
    """Return the name of a link or segment as alarms show it."""
    return way if is_segment(way) else f"sync link {way}"
