"""Poll the status and the flows for `hafwctl top`. Shell; each poll may run in its own thread.

Flows are read directly from this machine's kernel, so they cost the daemons nothing. The dump
pauses so that it uses `SHARE` of a core, and a large table therefore takes longer. The kernel
dumps in the order of a keyed hash, so the first entries are a random sample.
"""

from __future__ import annotations

import time
from contextlib import closing, nullcontext, suppress
from functools import cache, partial

from hafw.base import flow
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.cli.live.flow_stats import FlowCounter, TopFilter, parse_top_filter
from hafw.cli.live.hosts import KnownHost, known_hosts, with_declared_names
from hafw.cli.live.screen import TopData
from hafw.cli.scope import Scope
from hafw.cli.status import collect
from hafw.features.hosts.sightings import read_neighbours
from hafw.features.operations.host_names import read_names
from hafw.features.services.current_leases import read_leases
from hafw.kernel.fast_flows import FastFlows
from hafw.runtime.clients.namespace import node_namespace
from sync.conntrack import attributes as nl
from sync.conntrack.replies import messages
from sync.conntrack.table import DumpFilter, LocalConntrackTable

SHARE = 0.25
SAMPLE_S = 3.0
"""How long a dump may take before the entries read so far are shown as a sample."""
SAMPLE_ENTRIES_MIN = 1000
HOSTS_FRESH_S = 5.0
"""How long the names and addresses of hosts are reused."""


class TopPoller:
    """The poller that keeps the data of `hafwctl top` up to date in `seen`.

    The constructor raises HafwError if the status is unavailable. Later errors are stored in
    `seen`.
    """

    def __init__(self, scope: Scope, interval_s: float) -> None:
        self._scope = scope
        self.config = scope.config()
        self.interval_s = interval_s
        self.seen = TopData(
            {name: node.role for name, node in self.config.nodes.items()}, collect(scope)
        )
        self._gateways = [name for name, role in self.seen.nodes.items() if role == "gateway"]
        self._local = [name for name in self._gateways if name in scope.nodes]
        self._choice = TopFilter()
        self._last: tuple[object, FlowCounter] | None = None
        self._hosts: dict[bytes, KnownHost] = {}
        self._hosts_due = 0.0
        self._names = read_names(scope)

    def set_filter(self, words: str) -> None:
        """Set the flow filter from the words that were typed. Raises ValueError."""
        self._choice = parse_top_filter(words, self._gateways, self._names)
        self.seen.words = words.strip()
        self.seen.counted = None

    def poll_status(self) -> None:
        """Fetch the cluster's status into `seen`."""
        try:
            self.seen.update(collect(self._scope))
        except HafwError as error:
            self.seen.error = str(error)
        self.seen.clock = time.strftime("%H:%M:%S")

    def poll_flows(self, *, stop_at_sample: bool = False) -> None:
        """Dump the local conntrack tables, and store the flow statistics in `seen`.

        The dump is abandoned if the filter changes or a group moves. A slow dump stores a sample
        if there is nothing to show yet. With `stop_at_sample`, a slow dump ends with its sample.
        """
        seen = self.seen
        choice = self._choice
        begun = time.monotonic()
        if not self._local:
            seen.hint = f"a witness has no flows: hafwctl top on {' or '.join(self._gateways)}"
            return
        held = seen.held
        forwarding = {*held.values(), *(row["owner"] for row in seen.document["balance"])}
        read = [name for name in self._local if name in forwarding] or self._local[:1]
        if begun >= self._hosts_due:
            self._hosts = self._read_hosts(read)
            begun = time.monotonic()
            self._hosts_due = begun + HOSTS_FRESH_S
        before = self._last[1] if self._last and self._last[0] == (choice, held) else None
        self._last = None
        seen.walked = 0
        census = FlowCounter(choice, before, self._hosts, now=begun)
        others = [name for name in self._gateways if name in forwarding and name not in read]
        hint = (
            f"rates are known where flows pass: hafwctl top on {', '.join(others)}"
            if others
            else ""
        )
        try:
            for node in read:
                with node_namespace(node, NodePaths(node)):
                    table = LocalConntrackTable()
                owner_of = cache(partial(self._owner, node, read, held))
                fast = FastFlows.open(NodePaths(node))
                with closing(table), closing(fast) if fast else nullcontext():
                    worked = time.thread_time()
                    for chunk in table.dump(DumpFilter()):
                        for kind, _, _, start, end in messages(chunk):
                            if kind == nl.CT_NEW:
                                census.add(chunk[start - nl.HEADER_BYTES : end], owner_of, fast)
                                seen.walked += 1
                        time.sleep((time.thread_time() - worked) * (1 / SHARE - 1))
                        worked = time.thread_time()
                        if choice is not self._choice or held != seen.held:
                            return
                        if (stop_at_sample or seen.counted is None) and self._has_sample(begun):
                            seen.counted = census.sample(seen.walked)
                            seen.hint = hint
                            seen.walk_s = 0.0
                            if stop_at_sample:
                                return
        except (HafwError, OSError) as error:
            seen.counted = None
            seen.hint = f"flows cannot be read: {error}"
            return
        seen.counted = census.result()
        seen.hint = hint
        seen.walk_s = time.monotonic() - begun
        self._last = (choice, held), census

    def _read_hosts(self, nodes: list[str]) -> dict[bytes, KnownHost]:
        """Return what these gateways know about hosts. A failure only leaves addresses bare."""
        leases: list[str] = []
        neighbours: list[tuple[bytes, bytes, bool]] = []
        for node in nodes:
            with suppress(HafwError, OSError):
                leases += read_leases(self.config, node)
            with suppress(HafwError, OSError), node_namespace(node, NodePaths(node)):
                neighbours += read_neighbours()
        self._names = read_names(self._scope)
        return with_declared_names(known_hosts(leases, neighbours), self._names)

    def _has_sample(self, begun: float) -> bool:
        """Return True if the dump that started at `begun` is slow, and has read enough to show."""
        return self.seen.walked >= SAMPLE_ENTRIES_MIN and time.monotonic() - begun >= SAMPLE_S

    def _owner(
        self, node: str, read: list[str], held: dict[str, str | None], mark: int
    ) -> tuple[str, bool] | None:
        """Return the owner of a flow with this mark and whether it is `node`; None to skip the
        flow.

        Each flow counts once: in its owner's table if that is read, or else in the first table.
        """
        if not mark & flow.MARK_MASK:
            return None  # The node's own connection.
        owner = node
        for name, group in self.config.groups.items():
            if group.index == flow.mark_group(mark):
                marked = self.config.node_name(flow.mark_owner(mark))
                owner = marked if group.is_balanced else held.get(name) or marked
        return (owner, owner == node) if node == (owner if owner in read else read[0]) else None
