"""hafwd's part in sharing inspection among the gateways of a balanced group (ADR 0025). Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Collection
from contextlib import suppress

from hafw.base.errors import HafwError, RefusedError
from hafw.base.flow import Tuple
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.inspection.path import InspectionPath
from hafw.kernel.bpf_inspection import InspectionPage
from hafw.kernel.bpf_tuple import PADDED_TUPLE_BYTES, pack_tuple, unpack_tuple
from hafw.runtime.channel import PolicyChannel
from hafw.runtime.component import NextPass, Reconciler

TOPIC = "blocked"
"""A request lists blocked connections. An empty one is answered once all those have ended."""
REPORT_S = 2.0
TRUSTED_S = 5.0
"""How long an engine keeps its flows without hafwd, which reads its log. A restart is shorter."""
BACKLOG_SAMPLES = 4
REST_S = 0.1
CHECK_S = 5.0


class EngineSharing(Reconciler):
    """Maintains the way to the engines, and speaks for the local one to the directors."""

    def __init__(self, config: ClusterConfig, paths: NodePaths, channel: PolicyChannel) -> None:
        super().__init__()
        self._config = config
        self._name = paths.node
        self._channel = channel
        self._path = InspectionPath(config, paths)
        self._page: InspectionPage | None = None
        self._inspects: bool | None = None
        self._backlog = 0.0
        self.error = ""

    def follow(self, *, inspects: bool) -> None:
        """Follow a change of the policy in the kernel."""
        if inspects or self._inspects is not False:
            self.wake()
        self._inspects = inspects

    def recheck(self) -> None:
        """Check the way soon, if there is one, because interfaces or rules have changed."""
        if self._page is not None:
            self.wake()

    async def reconcile(self) -> NextPass:
        """Set the way up, repair it or remove it."""
        if self._inspects is not None:
            try:
                page = await asyncio.to_thread(self._path.reconcile, inspects=self._inspects)
                self.error = ""
            except (HafwError, OSError) as error:
                page = None
                self.error = str(error)
            if page is None and self._page is not None:
                self._page.engine_until_ns = 0
            self._page = page
        return NextPass(REST_S, CHECK_S if self.error or self._page is not None else None)

    def advertise(self, waiting: int | None) -> None:
        """Tell hafw-syncd how many packets wait for the engine, or with None that it failed."""
        if self._page is not None:
            self._backlog += ((waiting or 0) - self._backlog) / BACKLOG_SAMPLES
            until = 0.0 if waiting is None else time.monotonic() + TRUSTED_S
            self._page.backlog = round(self._backlog)
            self._page.engine_until_ns = int(until * 1e9)

    async def report(self, packets: Collection[Tuple]) -> None:
        """Send blocked connections to the directors for which this node inspects.

        A lost report is not repeated, because the engine also reports each retransmission.
        """
        if self._page is None:
            return
        ids = {self._page.groups[group.index].director for group in self._config.groups.values()}
        names = {name for name, node in self._config.nodes.items() if node.id in ids}
        request = b"".join(
            pack_tuple(packet).ljust(PADDED_TUPLE_BYTES, b"\0") for packet in packets
        )
        for name in names - {self._name}:
            with suppress(RefusedError):  # Such a release sends no packets either.
                await self._channel.ask_about(name, TOPIC, request, REPORT_S)


def reported_connections(request: bytes) -> set[Tuple]:
    """Decode a request of `EngineSharing.report`, and skip what is malformed."""
    starts = range(0, len(request), PADDED_TUPLE_BYTES)
    return set(filter(None, (unpack_tuple(request[n : n + PADDED_TUPLE_BYTES]) for n in starts)))
