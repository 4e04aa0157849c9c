"""Tells the inspection programs about one group's other gateways (ADR 0025). Shell."""

from __future__ import annotations

import sys
from collections.abc import Sequence

from hafw.base.ipc.messages import EngineStatus
from hafw.kernel.bpf_inspection import SLOTS, InspectionPage
from hafw.kernel.device_list import index_of
from sync.handoff.director import Director
from sync.handoff.engines import NO_ENGINE, EngineShares, assign_slots
from sync.handoff.links import LinkProber
from sync.handoff.settings import HandoffSettings
from sync.handoff.tables import mac_bytes
from sync.wire.control import BACKLOG_MAX


class EnginesShell:
    """The part of the inspection page that belongs to one balanced group."""

    def __init__(self, site: HandoffSettings, page: InspectionPage, director: Director) -> None:
        self._site = site
        self._page = page
        self._director = director
        self._group = page.groups[site.group]
        self._core = EngineShares(director, site.node)
        self._shares: dict[int, float] = {}
        self._bytes: dict[int, int] = {}
        self._known_directors: set[int] = set()

    def refresh_devices(self) -> None:
        """Write the indexes and MAC addresses of this node's links."""
        devices = self._site.links.values()
        for number, device in enumerate(devices):
            self._page.link_ifindex[number] = index_of(device)
        self._set_macs(self._site.node, [mac_bytes(device) for device in devices])

    def on_order(self, director: int, macs: Sequence[bytes], *, now: float) -> int | None:
        """Learn the way back to a director. Return the backlog if this node can inspect for it."""
        self._group.director = director
        if macs:
            self._set_macs(director, macs)
            self._known_directors.add(director)
        return self._backlog(now) if director in self._known_directors else None

    def direct(self, links: LinkProber, *, now: float) -> None:
        """Renew or end each owner's deadline, and write the slots. Called once per heartbeat."""
        self._group.director = self._site.node
        if not self._page.queue_ifindex:
            return
        shares = self._core.shares(self._core.backlogs(self._backlog(now), now))
        if shares != self._shares:
            slots = assign_slots(shares, SLOTS)
            self._shares = shares
            self._group.slots[:] = slots
        for node, peer in self._director.peers.items():
            owner = self._group.owners[node]
            until = self._core.deadline(peer, now)
            if until and peer.answer is not None:
                self._set_macs(node, peer.answer.macs)
                owner.links[:] = links.lane_links(node)
            owner.deadline_ns = int(until * 1e9)

    def take_carrying(self) -> set[int]:
        """Return the owners that have had packets since the last call."""
        before = self._bytes
        self._bytes = {node: self._group.owners[node].bytes for node in self._director.peers}
        return {node for node, count in before.items() if self._bytes[node] != count}

    def status(self, *, now: float) -> dict[int, EngineStatus]:
        """Return the director's view of each gateway's engine, if inspection is shared."""
        if not self._page.queue_ifindex:
            return {}
        backlogs = self._core.backlogs(self._backlog(now), now)
        owners = self._group.owners
        reasons = {self._site.node: "" if self._site.node in backlogs else NO_ENGINE}
        for node, peer in self._director.peers.items():
            # A drain ends when it sees a reason, so the kernel must have stopped sending by then.
            gets_packets = now * 1e9 < owners[node].deadline_ns
            reasons[node] = "" if gets_packets else self._core.why_not(peer, now)
        return {
            node: EngineStatus(
                round(self._shares.get(node, 0.0), 3), owners[node].flows, owners[node].bytes,
                backlogs.get(node, 0), why_not,
            )
            for node, why_not in reasons.items()
        }  # fmt: skip

    def _backlog(self, now: float) -> int | None:
        """Return the packets that wait for the local engine, or None unless it works."""
        works = now * 1e9 < self._page.engine_until_ns
        return min(int(self._page.backlog), BACKLOG_MAX) if works else None

    def _set_macs(self, node: int, macs: Sequence[bytes]) -> None:
        """Write the addresses of a node's links, which are given in the order of their names."""
        by_name = dict(zip(self._site.peers.get(node, self._site.links), macs, strict=False))
        for number, name in enumerate(self._site.links):
            padded = by_name.get(name, b"").ljust(8, b"\0")
            self._page.macs[node][number] = int.from_bytes(padded, sys.byteorder)
