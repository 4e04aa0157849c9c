"""Find and end flows in the conntrack tables of all gateways, from any one of them.

A flow is deleted by its tuple on the group's ACTIVE node. hafw-syncd treats that as deliberate
(`sync.groups.flush_guard`), tells the peers, and takes the flow back from its owner. A deleted
replica would only be restored.
"""

from __future__ import annotations

import re
import time
from collections.abc import Callable, Iterable, Iterator
from contextlib import AbstractContextManager, closing
from functools import cached_property
from itertools import islice, takewhile

from hafw.base import flow
from hafw.base.crypto.keyring import read_keyring
from hafw.base.errors import PeerError, RefusedError, StateError
from hafw.base.flow import FlowEntry, FlowKey
from hafw.base.paths import NodePaths
from hafw.config.cpus import off_the_lease_cpu
from hafw.config.replicas import replicating_gateways
from hafw.features.ended.files import submit
from hafw.features.operations.flow_query import FlowQuery
from hafw.features.operations.scope import Scope, Tell
from hafw.features.operations.status import collect
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.clock import system_ms
from hafw.policy.sets.ended_flows import record_of
from hafw.runtime.clients.namespace import node_namespace
from hafw.status.flood import lag_warnings
from hafw.status.verdict import newest_reports
from sync.conntrack import attributes as nl
from sync.conntrack.replies import attributes
from sync.conntrack.selection import Filter, entry_of, find, messages_matching
from sync.conntrack.table import DumpFilter, LocalConntrackTable
from sync.groups.publisher import publishable
from sync.native.loader import gather
from sync.snapshots.table_client import KEYS_PER_ASK, PeerTable

AnyTable = LocalConntrackTable | PeerTable
DELETE_BATCH_SIZE = 10_000
"""The batch size for deleting flows: hafw-syncd's socket can hold the events of this many."""
REPLICAS_S_MAX = 15.0
MOVES_MAX = 3


class GatewayTables:
    """Access to all gateways' conntrack tables, with a snapshot of who holds each group.

    `local` lists the gateways on this machine, ACTIVE ones first. `keep` enters a context until
    the operation ends, like `ExitStack.enter_context`.
    """

    def __init__(
        self, scope: Scope, keep: Callable[[AbstractContextManager[object]], object], warn: Tell
    ) -> None:
        self._keep = keep
        self._warn = warn
        self.scope = scope
        self.config = scope.config()
        self.groups = {group.index: name for name, group in self.config.groups.items()}
        self._tables: dict[str, AnyTable] = {}
        document = collect(scope)
        self.reports = {row["of"]: row for row in newest_reports(document)}
        self._lagging = {node: lag_warnings(document, node) for node in self.reports}
        reachable = {row["peer"] for row in document["peers"] if row["alive"]}
        self.silent = {row["peer"] for row in document["peers"]} - reachable
        self.holders: dict[str, str] = {
            row["group"]: row["holder"]
            for row in sorted(document["groups"], key=lambda row: row["epoch_number"] or 0)
            if row["holder"] not in (None, "-")
        }
        self.gateways = [
            name for name, node in self.config.nodes.items() if node.role == "gateway"
        ]
        self.local = [name for name in scope.nodes if name in self.gateways]
        self.local.sort(key=lambda name: name not in self.holders.values())
        if not self.local:
            gateway_names = " or ".join(self.gateways)
            raise StateError(
                f"{scope.nodes[0]} is a witness and has no flows: ask on {gateway_names}"
            )

    def refreshed(self) -> GatewayTables:
        """Return the tables with a new snapshot of the holders."""
        return GatewayTables(self.scope, self._keep, self._warn)

    def group_index(self, name: str | None) -> int | None:
        """Return the index of a group, or None for no name. Raises RefusedError if it is
        unknown.
        """
        groups = self.config.groups
        if name is not None and name not in groups:
            raise RefusedError(f"no group is named {name}; there are {', '.join(groups)}")
        return None if name is None else groups[name].index

    def is_synced(self, node: str, group: str) -> bool:
        """Return True if the node is reachable, is synced for the group, and does not lag."""
        report = self.reports.get(node)
        if report is None or report["synced"] is None or node in self.silent:
            return False
        if group in self._lagging[node]:
            return False
        return group in report["roles"] and group not in report["not_synced"]

    def source(self, group: str) -> str:
        """Return the gateway from which to read a group's flows; warn if it is unsynced.

        Another machine is asked if the group is replicated to no local gateway.
        """
        storing = replicating_gateways(self.config, group)
        nodes = [name for name in self.local if name in storing]
        nodes = nodes or [name for name in storing if name in self.reached] or self.local
        if self.holders.get(group) in nodes:
            return self.holders[group]
        node = max(nodes, key=lambda name: self.is_synced(name, group))
        if not self.is_synced(node, group):
            ask = f"; ask on {self.holders[group]}" if group in self.holders else ""
            text = f"{node} is not synced for group {group}: flows may be missing or stale{ask}"
            self._warn(text)
        return node

    @cached_property
    def searched(self) -> list[str]:
        """The local gateways, and one other for each group that none of them stores."""
        storing = {name: replicating_gateways(self.config, name) for name in self.config.groups}
        elsewhere = (name for name, nodes in storing.items() if set(nodes).isdisjoint(self.local))
        return list(dict.fromkeys([*self.local, *map(self.source, elsewhere)]))

    def owner(self, group: str, mark: int) -> str:
        """Return the gateway that forwards a flow with this ct mark.

        In an unbalanced group that is the holder, even for flows that it has not adopted yet.
        """
        if group in self.holders and not self.config.groups[group].is_balanced:
            return self.holders[group]
        return self.config.node_name(flow.mark_owner(mark))

    def table(self, node: str) -> AnyTable:
        """Return a gateway's conntrack table, open until the operation ends. Raises PeerError."""
        if not self._tables:
            self._keep(off_the_lease_cpu(self.config.cpus))
        if node not in self._tables:
            local_node = node if node in self.local else self.local[0]
            paths = NodePaths(local_node)
            with node_namespace(local_node, paths):
                self._tables[node] = (
                    LocalConntrackTable(gather())
                    if node == local_node
                    else PeerTable(self.config, local_node, node, read_keyring(paths.sync_key))
                )
            self._keep(closing(self._tables[node]))
        return self._tables[node]

    @cached_property
    def reached(self) -> list[str]:
        """The gateways whose tables can be read, ACTIVE ones first. The others cause a warning."""
        for node in self.gateways:
            try:
                if node in self.silent and node not in self.local:
                    raise PeerError(f"{node} is unreachable")
                self.table(node)
            except PeerError as error:
                self._warn(f"{error}; its table is left out")
        return sorted(self._tables, key=lambda node: node not in self.holders.values())

    @cached_property
    def _sources(self) -> dict[int, str]:
        """The gateway whose entries are authoritative, by group index."""
        return {
            index: holder
            if (holder := self.holders.get(name, "")) in self.reached
            else self.source(name)
            for index, name in self.groups.items()
        }

    def speaks_for(self, node: str, mark: int) -> bool:
        """Return True if this node's entry is the authoritative one, so that a flow is listed
        once.
        """
        return self._sources.get(flow.mark_group(mark), node) == node

    def find(self, node: str, wanted: Filter) -> Iterator[FlowEntry]:
        """Yield the matching flows for which this node's table is authoritative."""
        ungrouped = node not in self._sources.values()
        for entry in find(self.table(node), wanted, ungrouped=ungrouped):
            if self.speaks_for(node, entry.mark):
                yield entry

    def addresses(self) -> Iterator[bytes]:
        """Yield the current IP addresses of all reachable gateways, packed."""
        for node in self.reached:
            messages = (m for chunk in self.table(node).network() for m in netlink.messages(chunk))
            for kind, body in takewhile(lambda message: message[0] <= uapi.RTM_NEWADDR, messages):
                if kind == uapi.RTM_NEWADDR and (address := rtnetlink.parse_address(body)):
                    yield address.octets

    def record_ended(self, entries: list[FlowEntry], *, are_refused: bool) -> None:
        """Tell all gateways that flows must not return. Raises HafwError."""
        record = record_of(entries, are_refused=are_refused, now_ms=system_ms())
        if not submit(NodePaths(self.local[0]), record):
            text = "a failover may bring them back; see hafwctl status"
            self._warn(f"hafwd on {self.local[0]} has not recorded the ended flows: {text}")

    def require_holders(self, only: int | None = None) -> None:
        """Raise StateError unless the holder of each group, or of group index `only`, is
        reachable.
        """
        for index, name in self.groups.items():
            holder = self.holders.get(name)
            if only in (None, index) and holder not in self.reached:
                what = f"run this on {holder}" if holder else "there is none; see hafwctl status"
                raise StateError(f"only the ACTIVE node of group {name} can end its flows: {what}")


def end_flows(
    cluster: GatewayTables,
    choose: Callable[[GatewayTables, str], Iterable[FlowEntry]],
    only: int | None = None,
    *,
    are_refused: bool = False,
) -> int:
    """Delete the flows that `choose` selects on each gateway, and return how many.

    Waits for the replicas to disappear, and repeats if a group has moved meanwhile.
    `are_refused` says that the policy ends the flows. Raises StateError.
    """
    ended = 0
    for _ in range(MOVES_MAX):
        cluster.require_holders(only)
        late: list[str] = []
        for node in cluster.reached:
            chosen = iter(choose(cluster, node))
            while some := list(islice(chosen, DELETE_BATCH_SIZE)):
                cluster.record_ended(some, are_refused=are_refused)
                ended += cluster.table(node).delete([entry.key for entry in some])
                copied = [e.key for e in some if flow.mark_group(e.mark) and publishable(e)]
                late = late or _await_replicas(cluster, node, copied[-KEYS_PER_ASK:])
        before = cluster
        cluster = cluster.refreshed()
        if cluster.holders == before.holders:
            if late:
                text = f"{ended} flows were ended, but replicas are left on {', '.join(late)}"
                raise StateError(f"{text}: see hafwctl sync status")
            return ended
    raise StateError(f"{ended} flows were ended, but groups keep moving: see hafwctl status")


def _await_replicas(cluster: GatewayTables, holder: str, last: list[FlowKey]) -> list[str]:
    """Wait for the replicas of deleted flows to go, and return the nodes that still have some.

    Deletions are replicated in order, so checking the `last` ones is enough.
    """
    until = time.monotonic() + REPLICAS_S_MAX
    while True:
        has = {node: {e.key for e in cluster.table(node).get(last)} for node in cluster.reached}
        # A flow that the holder has again was recreated by new packets.
        late = [node for node in has if has[node] - has[holder] and node not in cluster.silent]
        if not late or time.monotonic() > until:
            return late
        time.sleep(0.02)


def scan(table: AnyTable, wanted: FlowQuery, only: DumpFilter | None = None) -> Iterator[bytes]:
    """Yield the netlink message of each flow in a conntrack table that matches the search."""
    found = messages_matching(
        table, only or DumpFilter(), [re.escape(part) for part in wanted.needles()]
    )
    return found if wanted == FlowQuery() else (m for m in found if wanted.matches(entry_of(m)))


def mark_of(message: bytes) -> int:
    """Return the ct mark in a conntrack netlink message, or 0 if it has none."""
    for kind, start, end in attributes(message, nl.HEADER_BYTES, len(message)):
        if kind == nl.CTA_MARK:
            return int.from_bytes(message[start:end], "big")
    return 0


def find_flows(
    cluster: GatewayTables, groups: list[str], only: str | None, wanted: FlowQuery
) -> Iterator[tuple[str, str, bytes]]:
    """Yield the group, owner and netlink message of each matching flow; `only` selects an
    owner.
    """
    for group in groups:
        mark = cluster.config.groups[group].index << flow.GROUP_SHIFT
        owners = [cluster.owner(group, node_id << flow.OWNER_SHIFT) for node_id in range(64)]
        table = cluster.table(cluster.source(group))
        for message in scan(table, wanted, DumpFilter(mark=mark, mask=flow.GROUP_MASK)):
            owner = owners[flow.mark_owner(mark_of(message))]
            if only in (None, owner):
                yield group, owner, message
