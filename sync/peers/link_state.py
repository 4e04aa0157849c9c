"""Discovers, for each path to a peer, whether multicast works and the datagram size limit. Pure.

A switch may drop multicast (IGMP snooping without a querier), and a switch or tunnel may have a
smaller MTU than the devices at both ends. Neither fault is reported: beacons pass and full
datagrams do not, or the reverse. So every link shared with a peer is probed by unicast, with the
smallest and the largest datagram. Each node's probes report what it receives from the peer on each
link.

A node that learns that a link delivers its unicast but not its multicast also sends by unicast to
that peer. A node that learns that only smaller datagrams arrive reduces its datagram size on all
links, because each datagram goes over all of them.

While the peer confirms that a probe of the full size has arrived within `FULL_S`, a path gets only
brief probes without padding. Then it gets one full probe. If the peer does not confirm that one,
the omitted probes are made up for before a smaller size is tried. So a smaller MTU is still found
after `OBSERVE_S`, and only after eight lost probes.

A path is reported only after it has been observed for `OBSERVE_S`. The last report stays in force
until the peer has listed other paths, but not this one, for `FORGET_S`. The path then counts as
dead, and no longer limits the others.

Segments carry nothing else until all links are cut (`sync.peers.detour`), but are probed in the
same way, without multicast. So it is known in advance whether they work, and their MTU always
applies.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from sync.wire.datagram import DATAGRAM_BYTES_MAX

SIZES = (DATAGRAM_BYTES_MAX, 1280, 1024, 768, 548)
"""The datagram sizes to try. Every IPv4 host must accept the last (RFC 791: 576 with headers)."""
HEADERS_BYTES = 28
"""The size of the IPv4 and UDP headers, which count towards the MTU."""
PROBE_S = 0.5
OBSERVE_S = 4.0
"""A size or multicast counts as failed if it is missing this long (eight probes) while others
arrive.
"""
BRIEF = 0
"""Stands for the size of a probe without padding, which shows only that its path is alive."""
FULL_S = 2.4
"""The age at which a full probe is renewed. It leaves time for two repeats within `OBSERVE_S`."""
_OMITTED_PROBES = round(OBSERVE_S / PROBE_S) - 1
FORGET_S = 30.0
"""When a path that the peer no longer reports is forgotten. Longer than a peer or switch
restart.
"""
ALARM_S = 30.0
"""An older report raises no alarm. The peer is then gone, which hafw-leased reports."""

ArrivalPath = tuple[str, bool]
"""The path on which a datagram arrived: the link or segment, and whether by multicast."""
PathReport = tuple[int, bool]
"""What arrives from a peer on one link: its largest probe, and whether its multicast does."""


class ProbeOver(msgspec.Struct, frozen=True):
    """Effect: send a probe of this size to a peer over this link."""

    peer_id: int
    link: str
    bytes: int


class _PathState(msgspec.Struct):
    """The probe results of one link to one peer, in both directions."""

    first_at: float | None = None
    """Since when the peer's unicast has arrived without interruption."""
    heard_at: float = 0.0
    sizes: dict[int, float] = msgspec.field(default_factory=dict)
    """When a probe of each size last arrived."""
    multicast_at: float | None = None
    told: PathReport | None = None
    """What the peer reports receiving from this node."""
    reported_at: float = 0.0
    unreported_s: float = 0.0
    """For how long the peer has reported other paths but not this one."""
    confirmed_at: float | None = None
    """When this node's last full probe arrived, if the peer reports that."""
    padded_rounds: int | None = None
    """The rounds of probes since the last brief one, or None if there was none."""

    @property
    def whole(self) -> bool:
        """Whether the peer reports that datagrams of the full size arrive."""
        return self.told is not None and self.told[0] >= SIZES[0]

    def next_sizes(self, now: float) -> tuple[int, ...]:
        """Begin a round of probes, and return their sizes."""
        if not self.whole:
            return SIZES
        if self.confirmed_at is not None and now - self.confirmed_at < FULL_S:
            self.padded_rounds = 0
            return (BRIEF,)
        if self.padded_rounds is not None:
            self.padded_rounds += 1
        if self.padded_rounds == 1:
            return (SIZES[0],)
        return (SIZES[0],) * (_OMITTED_PROBES if self.padded_rounds == 2 else 1) + (SIZES[-1],)


class PeerPaths:
    """Tracks, for each link and segment to each peer, the usable datagram size and multicast."""

    def __init__(
        self,
        links: Mapping[int, Iterable[str]],
        *,
        unicast: bool,
        segments: Mapping[int, Iterable[str]] | None = None,
        unicast_links: Iterable[str] = (),
    ) -> None:
        """`links` and `segments` have the path names shared with each peer. `unicast` is True if
        multicast is not used at all, and `unicast_links` names single links without it.
        """
        self._segments = {
            (peer_id, name) for peer_id, names in (segments or {}).items() for name in names
        }
        of_links = {(peer_id, name) for peer_id, names in links.items() for name in names}
        self._ways = {where: _PathState() for where in sorted(of_links | self._segments)}
        self._unicast = {name for _, name in of_links} if unicast else set(unicast_links)
        self._probe_at = 0.0
        self.probed = False
        """True if a probe has arrived, so that the results may have changed. The reader resets
        it.
        """
        self._named_at: dict[int, float] = {}
        """When each peer last reported any path."""

    def use_links(self, links: Mapping[int, Iterable[str]]) -> None:
        """Change the peers whose links are probed, and keep what is known of those that stay."""
        wanted = self._segments | {(peer, name) for peer, names in links.items() for name in names}
        self._ways = {where: self._ways.get(where) or _PathState() for where in sorted(wanted)}
        self.probed = True

    def use_segments(self, segments: Mapping[int, Iterable[str]]) -> None:
        """Change the segments shared with each peer, and keep what is known of other paths."""
        links = self._ways.keys() - self._segments
        self._segments = {(peer, name) for peer, names in segments.items() for name in names}
        wanted = sorted(links | self._segments)
        self._ways = {where: self._ways.get(where) or _PathState() for where in wanted}
        self.probed = True

    # -- input

    def on_multicast(self, peer_id: int, link: str, *, now: float) -> None:
        """Record that an authentic beacon, or a copy of one, arrived by multicast on a link."""
        way = self._ways.get((peer_id, link))
        if way is not None:
            way.multicast_at = now

    def on_probe(
        self,
        peer_id: int,
        link: str,
        size: int,
        heard: Mapping[str, PathReport],
        *,
        now: float,
        full_age_ms: int | None = None,
    ) -> None:
        """Record an authentic probe of this size, and the peer's report `heard` of what it
        receives. `full_age_ms` is the result of the peer's method of that name.
        """
        self.probed = True
        way = self._ways.get((peer_id, link))
        if way is not None:
            if way.first_at is None or now - way.heard_at > OBSERVE_S:
                way.first_at = now
                way.sizes.clear()
            way.heard_at = now
            if size != BRIEF:
                way.sizes[
                    min((candidate for candidate in SIZES if candidate >= size), default=SIZES[0])
                ] = now
        if not heard:
            return  # The peer has just started, or receives nothing from this node.
        passed_s = min(now - self._named_at.get(peer_id, now), 2 * PROBE_S)
        self._named_at[peer_id] = now
        for (peer, link), way in self._ways.items():
            if peer != peer_id:
                continue
            report = heard.get(link)
            if report is not None:
                way.told = (max(report[0], SIZES[-1]), report[1])
                way.reported_at = now
                way.unreported_s = 0.0
                way.confirmed_at = None if full_age_ms is None else now - full_age_ms / 1e3
            else:
                way.unreported_s += passed_s
                if way.unreported_s >= FORGET_S:
                    way.told = None

    # -- output

    def hears(self, peer_id: int, *, now: float) -> dict[str, PathReport]:
        """Return what this node receives from a peer on each path, to be reported in a probe."""
        return {
            link: (
                max(size for size, seen_at in way.sizes.items() if now - seen_at <= OBSERVE_S),
                way.multicast_at is not None and now - way.multicast_at <= OBSERVE_S,
            )
            for (peer, link), way in self._ways.items()
            if peer == peer_id and self._is_reportable(way, now)
        }

    def full_age_ms(self, peer_id: int, *, now: float) -> int | None:
        """Return the greatest age of a peer's last full probe, of the paths that carry them."""
        ages_s = [
            now - way.sizes[SIZES[0]]
            for (peer, _), way in self._ways.items()
            if peer == peer_id and SIZES[0] in way.sizes
        ]
        return max((round(max(age, 0) * 1e3) for age in ages_s if age <= OBSERVE_S), default=None)

    @staticmethod
    def _is_reportable(way: _PathState, now: float) -> bool:
        """Return True if the path currently delivers probes, and has for long enough to report."""
        return (
            way.first_at is not None
            and now - way.first_at >= OBSERVE_S
            and any(now - seen_at <= OBSERVE_S for seen_at in way.sizes.values())
        )

    def due(self, *, now: float) -> list[ProbeOver]:
        """Return the probes to send now."""
        if now < self._probe_at:
            return []
        self._probe_at = now + PROBE_S
        return [
            ProbeOver(peer_id, link, size)
            for (peer_id, link), way in self._ways.items()
            for size in way.next_sizes(now)
        ]

    # -- results

    def is_silent(self, peer_id: int, link: str, *, now: float) -> bool:
        """Return True for a probed path on which nothing has arrived for `OBSERVE_S`."""
        way = self._ways.get((peer_id, link))
        return way is not None and (way.first_at is None or now - way.heard_at > OBSERVE_S)

    def is_forgotten(self, peer_id: int, link: str) -> bool:
        """Return True if a peer has reported other paths, but not this one, for `FORGET_S`."""
        way = self._ways.get((peer_id, link))
        return way is not None and way.unreported_s >= FORGET_S

    @property
    def datagram_bytes(self) -> int:
        """The largest datagram size that all working paths carry."""
        return min(
            (w.told[0] for w in self._ways.values() if w.told is not None), default=SIZES[0]
        )

    @property
    def by_unicast(self) -> frozenset[tuple[int, str]]:
        """The (peer, link) pairs on which everything must be sent by unicast."""
        return frozenset(
            where
            for where, way in self._ways.items()
            if where not in self._segments
            and (where[1] in self._unicast or (way.told is not None and not way.told[1]))
        )

    def small(self, *, now: float) -> list[tuple[int, str, int]]:
        """Return (peer, link, size limit) for each path recently reported to drop large
        datagrams.
        """
        return [
            (*where, way.told[0])
            for where, way in self._ways.items()
            if way.told is not None and not way.whole and now - way.reported_at <= ALARM_S
        ]

    def unheard(self, *, now: float) -> list[tuple[int, str]]:
        """Return the (peer, link) pairs recently reported not to deliver this node's multicast."""
        return [
            where
            for where, way in self._ways.items()
            if where[1] not in self._unicast
            and where not in self._segments
            and way.told is not None
            and not way.told[1]
            and now - way.reported_at <= ALARM_S
        ]
