"""Find the live flows that a change of the policy or of a list ends (ADR 0067). Shell."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from ipaddress import ip_address
from itertools import chain
from typing import TYPE_CHECKING, NamedTuple

from hafw.base import flow
from hafw.base.flow import FlowEntry
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.policy.reader import load_policy
from hafw.policy.schema.addresses import AddressList, union_of
from hafw.policy.schema.model import Policy
from hafw.policy.store.kernel_sets import BLOCKED_COPIES, live_sets
from hafw.policy.store.pending_flows import AddressSpan
from hafw.policy.trace.changed import (
    ChangedFlows,
    Control,
    GatewayCopy,
    PolicyVersion,
    changed_flows,
    neighbour_macs,
)
from hafw.policy.trace.reach import looked_up_addresses
from hafw.policy.trace.sandbox import live_elements
from hafw.policy.trace.suspects import EVERYBODY, span_addresses, suspect_addresses
from hafw.runtime.clients.namespace import node_namespace
from sync.conntrack.selection import Filter, address_pattern, entry_of, find, messages_matching

if TYPE_CHECKING:
    from hafw.features.operations.gateways import AnyTable, GatewayTables

PATTERN_RANGES_MAX = 64
"""With more ranges, parsing every entry of a dump is quicker than searching it for them."""


class FlowSource(NamedTuple):
    """A gateway's table, and a test of the ct mark that selects the flows to judge there.

    `ungrouped` says that no flow of a group can pass the test.
    """

    node: str
    table: AnyTable
    is_own: Callable[[int], bool]
    ungrouped: bool = False


def session_of(entry: FlowEntry) -> str:
    """Return a TCP flow's client and client port, as the server sees them and ssh names them."""
    return f"{ip_address(entry.reply.dst)} {entry.reply.dport}"


def _has_address(addresses: AddressList, entry: FlowEntry) -> bool:
    """Return True if a flow has one of these addresses, before or after NAT."""
    ends = {entry.key.orig.src, entry.key.orig.dst, entry.reply.src, entry.reply.dst}
    return any(ip_address(end) in addresses for end in ends)


@dataclass(frozen=True)
class Change:
    """A step from `earlier` policies to a `new` one, and of `addresses` into or out of live sets.

    The ssh `sessions` are spared. Without `any_translation`, the change ends all flows that it
    translates differently. `was_unfiltered` says that flows without a group may have got in past
    all rules. All methods raise HafwError.
    """

    earlier: Sequence[PolicyVersion]
    new: PolicyVersion
    addresses: Mapping[str, list[AddressSpan]] = field(default_factory=dict)
    sessions: Collection[str] = ()
    any_translation: bool = True
    was_unfiltered: bool = False

    @cached_property
    def _policy(self) -> Policy:
        """The new policy."""
        return load_policy(self.new.file, self.new.cluster)

    @cached_property
    def _listed(self) -> AddressList:
        """The addresses that have entered or left any live set."""
        return span_addresses(chain.from_iterable(self.addresses.values()))

    @cached_property
    def suspects(self) -> AddressList:
        """The addresses, of which each flow that the change ends has at least one."""
        if self.was_unfiltered:
            return EVERYBODY
        found = [self._listed]
        for old in self.earlier:
            if old.cluster != self.new.cluster:
                return EVERYBODY
            found.append(suspect_addresses(load_policy(old.file, old.cluster), self._policy))
        return union_of(found)

    def suspect_flows(self, source: FlowSource) -> Iterator[FlowEntry]:
        """Yield the open flows that need a test."""
        suspects = self.suspects
        if not suspects.count:
            return
        patterns = []
        is_everybody = suspects == EVERYBODY
        if not is_everybody and suspects.count <= PATTERN_RANGES_MAX:
            ranges = [(4, *ends) for ends in suspects.ipv4] + [
                (16, *ends) for ends in suspects.ipv6
            ]
            parts = (address_pattern(a.to_bytes(size), b.to_bytes(size)) for size, a, b in ranges)
            patterns.append(b"|".join(parts))
        any_flow = Filter()
        [dump] = any_flow.for_kernel(ungrouped=source.ungrouped)
        for entry in map(entry_of, messages_matching(source.table, dump, patterns)):
            if not (source.is_own(entry.mark) and any_flow.matches(entry)):
                continue
            if entry.tcp and (entry.tcp.state in flow.TCP_OVER or self._is_spared(entry)):
                continue
            if is_everybody or _has_address(suspects, entry):
                yield entry

    def _is_spared(self, entry: FlowEntry) -> bool:
        """Return True if a TCP flow is one of the ssh sessions."""
        return bool(self.sessions) and session_of(entry) in self.sessions

    def judge(
        self, cluster: ClusterConfig, local: NodePaths, source: FlowSource,
        *, names_rules: bool = False,
    ) -> ChangedFlows:  # fmt: skip
        """Return the flows of one gateway that the change ends.

        They are tested with that gateway's interfaces and routes, and with the lists of `local`.
        """
        if not self.suspects.count:
            return ChangedFlows({}, 0)
        network = list(source.table.network())
        with node_namespace(local.node, local):
            lists = live_elements(lambda: self._looked_up(source, network))
            gateway = GatewayCopy(cluster, source.node, network, lists, live_sets())
        return changed_flows(
            gateway, self._with_related(source), self.new, self._controls(),
            any_translation=self.any_translation, names_rules=names_rules,
            was_unfiltered=self.was_unfiltered,
        )  # fmt: skip

    def _with_related(self, source: FlowSource) -> Iterator[FlowEntry]:
        """Yield the suspects, and all related flows, which may have quite other addresses."""
        has_helpers = False
        for entry in self.suspect_flows(source):
            has_helpers |= entry.helper is not None
            yield entry
        if has_helpers:
            related = find(source.table, Filter(status=("EXPECTED",)), ungrouped=source.ungrouped)
            yield from (entry for entry in related if source.is_own(entry.mark))

    def _looked_up(self, source: FlowSource, network: list[bytes]) -> set[bytes] | None:
        """Return the entries that the sandboxes need of a long list, or None for all."""
        servers = set[bytes]()

        def first_packets() -> Iterator[flow.Tuple]:
            """Yield the suspects' original tuples, and collect their destinations after DNAT."""
            for entry in self.suspect_flows(source):
                servers.add(entry.reply.src)
                yield entry.key.orig

        found = looked_up_addresses(self._policy, first_packets())
        return None if found is None else found.union(servers, neighbour_macs(network).values())

    def _controls(self) -> list[Control]:
        """Return the policies, each with the lists of its time, that may have let a flow in."""
        controls = [Control(policy) for policy in self.earlier]
        if self.addresses:
            copies = (copy for copy, name in BLOCKED_COPIES.items() if name in self.addresses)
            sets = {*self.addresses, *copies}
            applies = partial(_has_address, self._listed)
            controls += [Control(policy, sets, applies) for policy in (self.new, *self.earlier)]
        return controls


def _judge_gateway(
    cluster: GatewayTables, node: str, change: Change, *, names_rules: bool = False
) -> ChangedFlows:
    """Judge the flows for which a gateway's table is authoritative."""
    is_own = partial(cluster.speaks_for, node)
    ungrouped = not any(is_own(index << flow.GROUP_SHIFT) for index in cluster.groups)
    source = FlowSource(node, cluster.table(node), is_own, ungrouped)
    local = NodePaths(cluster.local[0])
    return change.judge(cluster.config, local, source, names_rules=names_rules)


def preview_change(cluster: GatewayTables, change: Change) -> dict[FlowEntry, str]:
    """Return the flows of all gateways that a change would end, with the reasons.

    Raises HafwError.
    """
    found: dict[FlowEntry, str] = {}
    for node in cluster.reached:
        found |= _judge_gateway(cluster, node, change, names_rules=True).changed
    return found


def end_changed_flows(cluster: GatewayTables, change: Change) -> int:
    """End the flows of a change on all gateways, and return how many. Raises HafwError."""
    from hafw.features.operations.gateways import end_flows  # The flush worker does not need it.

    return end_flows(cluster, lambda tables, node: _judge_gateway(tables, node, change).changed)
