"""Sends link probes and applies their results. Shell.

`sync.peers.link_state` and `sync.peers.detour` decide. This module then reduces the datagram size,
falls back to unicast or to a segment, and raises alarms.
"""

from __future__ import annotations

from itertools import groupby

from hafw.base.conditions import Condition, syncd
from hafw.config.model import ClusterConfig
from hafw.kernel.neighbours.budget import TakeFrames, unlimited
from sync.event_reader import EventReader
from sync.peers.detour import is_segment, segment_of
from sync.peers.link_state import BRIEF, HEADERS_BYTES, SIZES, ProbeOver
from sync.peers.outbox import Outbox
from sync.peers.reachability import PeerReachability
from sync.peers.segment_turns import SegmentTurns
from sync.peers.transport import Transport
from sync.snapshots.server import SnapshotServer
from sync.wire.control import PathProbe, padded
from sync.wire.datagram import HEADER_BYTES, TAG_BYTES
from sync.wire.socket_options import is_ipv6, segment_bytes

_IPV6_EXTRA_BYTES = 20


class PathProber:
    """Probes the links and segments to each peer, and adapts the transport to the results."""

    def __init__(
        self,
        config: ClusterConfig,
        reach: PeerReachability,
        transport: Transport,
        outbox: Outbox,
        reader: EventReader,
        server: SnapshotServer,
        take_arp: TakeFrames = unlimited,
    ) -> None:
        self._config = config
        self._paths = reach.paths
        self._detour = reach.detour
        self._turns = SegmentTurns(reach.paths, take_arp)
        self._transport = transport
        self._outbox = outbox
        self._reader = reader
        self._server = server
        self._datagram_bytes = SIZES[0]
        self._transport.set_unicast_peers(self._paths.by_unicast)

    def work(self, *, now: float) -> None:
        """Send the probes that are due, and apply new results. Called before each beacon."""
        probes = self._paths.due(now=now)
        if probes:
            self._transport.pace_segments(*self._turns.choose(self._transport.segments, now=now))
        self.detour(now=now)
        self._send(probes, now)
        if self._paths.probed:
            self.apply_results()

    def apply_results(self) -> None:
        """Use unicast and smaller datagrams where the peers' last probes call for them."""
        self._paths.probed = False
        self._transport.set_unicast_peers(self._paths.by_unicast)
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
            segments = self._transport.segments[peer_id]
            self._send([ProbeOver(peer_id, segment, BRIEF) for segment in segments], now)
        self._transport.set_detours(self._detour.away)
        self._server.listen_on_segments(self._transport.addresses_on(self._detour.asked_over))

    def _send(self, probes: list[ProbeOver], now: float) -> None:
        """Send probes, each padded to the size under test."""
        for peer_id, to_peer in groupby(probes, lambda probe: probe.peer_id):
            heard = self._paths.hears(peer_id, now=now)
            age_ms = self._paths.full_age_ms(peer_id, now=now)
            for probe in to_peer:
                message = PathProbe(peer_id, heard, b"", age_ms, is_brief=probe.bytes == BRIEF)
                if not message.is_brief:
                    message = padded(message, probe.bytes - HEADER_BYTES - TAG_BYTES)
                self._transport.send_over(peer_id, probe.link, self._outbox.seal(message))

    def _headers_bytes(self, path: str) -> int:
        """Return the size of the IP and UDP headers on a link or segment."""
        has_ipv6 = any(map(is_ipv6, self._transport.addresses_on([path])))
        return HEADERS_BYTES + (_IPV6_EXTRA_BYTES if has_ipv6 else 0)

    def alarms(self, *, now: float) -> list[Condition]:
        """Return alarms about network faults that replication works around: a small MTU, missing
        multicast, cut links.
        """
        name = self._config.node_name
        device = self._transport.device
        found = [
            syncd.SYNC_PATH_MTU(
                link="" if is_segment(path) else path,
                segment=segment_of(path) if is_segment(path) else "",
                interface=device(path),
                size=size,
                peer=name(peer),
                mtu=min(s for s in SIZES if s > size) + self._headers_bytes(path),
            )
            for peer, path, size in self._paths.small(now=now)
        ]
        found += [
            syncd.SYNC_MULTICAST_LOST(
                link=link,
                interface=device(link),
                address=str(self._config.sync.multicast),
                peer=name(peer),
            )
            for peer, link in self._paths.unheard(now=now)
        ]
        for peer, path in self._detour.away.items():
            if path and self._detour.is_proven(peer):
                half_dead = peer in self._detour.multicast_alone
                kind = syncd.SYNC_UNICAST_LOST if half_dead else syncd.SYNC_LINKS_CUT
                found.append(
                    kind(peer=name(peer), segment=segment_of(path), interface=device(path))
                )
        return found
