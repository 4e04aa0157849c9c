"""Find the live flows that a change of the policy or of a list ends (ADR 0067). Shell."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property, partial
from ipaddress import ip_address, ip_network
from itertools import chain, product
from typing import TYPE_CHECKING, NamedTuple
from zoneinfo import ZoneInfo

from hafw.base import flow
from hafw.base.flow import FlowEntry
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.kernel.clock import system_ms
from hafw.ledger.files import SOURCES, PolicyStore
from hafw.ledger.pending_flows import AddressSpan
from hafw.lists.refreshes import (
    HostRecord,
    RefreshRecord,
    StoredRefreshes,
    host_ranges,
    set_names,
)
from hafw.lists.spans import FOREVER, FORMER, spans_of
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.rule_names import RuleNumbers
from hafw.policy.compiler.tunnels import has_lost_tunnel, tunnels_of
from hafw.policy.reader import load_policy
from hafw.policy.schema.addresses import AddressList, list_of, union_of
from hafw.policy.schema.model import Policy
from hafw.policy.sets.kernel_sets import BLOCKED_COPIES, live_sets, read_lists, refill
from hafw.policy.timetable import includes, time_of_week
from hafw.policy.trace.changed import (
    ChangedFlows,
    Control,
    GatewayCopy,
    PolicyVersion,
    changed_flows,
    neighbour_macs,
)
from hafw.policy.trace.marking_tables import marking_tables
from hafw.policy.trace.reach import looked_up_addresses
from hafw.policy.trace.sandbox import gateway_sandbox, live_elements
from hafw.policy.trace.stranded import Removals
from hafw.policy.trace.suspects import (
    EVERYBODY,
    Suspects,
    has_address,
    span_addresses,
    suspects_of_edit,
    suspects_of_hours,
)
from hafw.runtime.clients.namespace import node_namespace
from sync.conntrack.selection import Filter, address_pattern, entry_of, find, messages_matching

if TYPE_CHECKING:
    from hafw.features.operations.gateways import AnyTable, GatewayTables

PATTERN_RANGES_MAX = 64
"""With more ranges, parsing every entry of a dump is quicker than searching it for them."""
_TUNNEL_REMOVED = "its tunnel is removed"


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


def _addresses_of(hosts: Iterable[HostRecord]) -> AddressList:
    """Return the present and the former addresses of some host names."""
    found = (chain(dict(host.addresses), host.former) for host in hosts)
    return list_of(map(ip_network, chain.from_iterable(found)))


def _nft_code(policy: Policy) -> str:
    """Return all parts of a policy that are written in nft syntax."""
    return policy.nft_text.code + str([rule.nft for rule in policy.rules if rule.nft])


@dataclass(frozen=True)
class Change:
    """A step from `earlier` policies to a `new` one, and of `addresses` into or out of live sets.

    The ssh `sessions` are spared. Without `any_translation`, the change ends all flows that it
    translates differently. `was_unfiltered` says that flows without a group may have got in past
    all rules. `hours_changed` says that the hours of some rules may have begun or ended. All
    methods raise HafwError.
    """

    earlier: Sequence[PolicyVersion]
    new: PolicyVersion
    addresses: Mapping[str, list[AddressSpan]] = field(default_factory=dict)
    sessions: Collection[str] = ()
    any_translation: bool = True
    was_unfiltered: bool = False
    hours_changed: bool = False

    @cached_property
    def _policy(self) -> Policy:
        """The new policy."""
        return load_policy(self.new.file, self.new.cluster)

    @cached_property
    def _earlier_policies(self) -> list[tuple[Policy, ClusterConfig]]:
        """The earlier policies, each with its cluster.yaml."""
        return [(load_policy(old.file, old.cluster), old.cluster) for old in self.earlier]

    @cached_property
    def _listed(self) -> AddressList:
        """The addresses that have entered or left any live set."""
        return span_addresses(chain.from_iterable(self.addresses.values()))

    @cached_property
    def _kinds_of_suspects(self) -> list[Suspects]:
        """Kinds of flows that include all which the change ends."""
        cluster = self.new.cluster
        if self.was_unfiltered or any(old.cluster != cluster for old in self.earlier):
            return [Suspects(EVERYBODY)]
        found = [Suspects(self._listed)] if self._listed.count else []
        for old, _ in self._earlier_policies:
            found += suspects_of_edit(old, self._policy, cluster)
        if self.hours_changed:
            found += suspects_of_hours(self._policy, self._time_of_week(), cluster)
        return found

    @cached_property
    def suspects(self) -> AddressList:
        """The addresses, of which each flow that the change ends has at least one."""
        return union_of(kind.addresses for kind in self._kinds_of_suspects)

    def _time_of_week(self) -> int:
        """Return the present time of the week in the new policy's time zone."""
        zone = self._policy.time_zone
        return time_of_week(ZoneInfo(zone), system_ms() // 1000) if zone else 0

    def present_hours(self) -> list[bool]:
        """Return for each of the new policy's rules with hours whether it applies now."""
        second = self._time_of_week()
        return [includes(rule.times, second) for rule in self._policy.timed_rules]

    def suspect_flows(self, source: FlowSource) -> Iterator[FlowEntry]:
        """Yield the open flows that need a test."""
        suspects = self.suspects
        if not suspects.count:
            return
        patterns = []
        if suspects != EVERYBODY and suspects.count <= PATTERN_RANGES_MAX:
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
            if any(kind.has(entry) for kind in self._kinds_of_suspects):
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
        gateway = self._copy_of(cluster, local, source)
        former = self._former_addresses(local)
        controls = self._controls()
        controls += [Control(old, *members) for old in self.earlier for members in former]
        chances = [Control(self.new, *members) for members in former]
        if mark_of := self._foreign_marks():
            chances.append(Control(self.new, (), lambda entry: mark_of(entry) != 0, mark_of))
        found = changed_flows(
            gateway, self._with_related(source), self.new, controls,
            any_translation=self.any_translation, names_rules=names_rules,
            was_unfiltered=self.was_unfiltered, second_chances=chances,
        )  # fmt: skip
        found.changed.update(dict.fromkeys(self._without_tunnel(source), _TUNNEL_REMOVED))
        return found

    def stranded(self, cluster: ClusterConfig, source: FlowSource) -> dict[FlowEntry, str]:
        """Return the flows of one gateway that lose an address or a way, each with the reason.

        The entries of TCP and SCTP are not deleted for that, because a rollback can save them.
        """
        if source.node not in self.new.cluster.nodes:
            return {}
        new = GatewayView(self._policy, self.new.cluster, source.node)
        removals = [
            Removals(GatewayView(policy, old, source.node), new)
            for policy, old in self._earlier_policies
            if source.node in old.nodes
        ]
        if not any(removals):
            return {}
        found = {}
        flows = list(self.suspect_flows(source))
        with gateway_sandbox(cluster, source.node, list(source.table.network())) as sandbox:
            for entry, removed in product(flows, removals):
                if reason := removed.reason(entry, sandbox.route_to):
                    found[entry] = reason
        return found

    def of_removed_names(
        self, cluster: ClusterConfig, local: NodePaths, source: FlowSource
    ) -> dict[FlowEntry, str]:
        """Return the flows that will end once the lists have lost the removed host names.

        hafwd needs no such test, because it sees the lists change.
        """
        records = (PolicyStore(local).read(SOURCES, StoredRefreshes) or StoredRefreshes()).records
        refills = []
        controls = []
        chances = []
        for name, listed in self._policy.list_sources.items():
            hosts = records.get(name, RefreshRecord()).hosts
            kept = {host: record for host, record in hosts.items() if host in listed.hosts}
            if not listed.hosts or len(kept) == len(hosts):
                continue
            sets = set_names(name)
            for family, ranges in host_ranges(kept).items():
                refills.append(refill(sets[family], spans_of(ranges, family, (0, FOREVER)), 0))
            was_listed = partial(has_address, _addresses_of(hosts.values()))
            controls += [Control(old, sets.values(), was_listed) for old in self.earlier]
            stays = partial(has_address, _addresses_of(kept.values()))
            chances.append(Control(self.new, sets.values(), stays))
        if not controls:
            return {}
        gateway = self._copy_of(cluster, local, source)
        gateway = gateway._replace(lists=[*gateway.lists, *refills])
        flows = self._with_related(source)
        return changed_flows(
            gateway, flows, self.new, controls, names_rules=True, second_chances=chances
        ).changed

    def _copy_of(
        self, cluster: ClusterConfig, local: NodePaths, source: FlowSource
    ) -> GatewayCopy:
        """Return a gateway's network, with the lists and the marking tables of `local`."""
        network = list(source.table.network())
        with node_namespace(local.node, local):
            lists = live_elements(lambda: self._looked_up(source, network))
            return GatewayCopy(cluster, source.node, network, lists, live_sets(), marking_tables())

    def _without_tunnel(self, source: FlowSource) -> Iterator[FlowEntry]:
        """Yield the flows that are bound to a tunnel which the change removes."""
        tunnels = tunnels_of(self.new.cluster, source.node)
        kept = {tunnel.identity for tunnel in tunnels}
        before = (
            tunnel for old in self.earlier for tunnel in tunnels_of(old.cluster, source.node)
        )
        if any(tunnel.identity not in kept for tunnel in before):
            for entry in self.suspect_flows(source):
                if has_lost_tunnel(entry.labels, tunnels):
                    yield entry

    def _former_addresses(
        self, local: NodePaths
    ) -> list[tuple[set[str], Callable[[FlowEntry], bool]]]:
        """Return the sets of each list of host names, and a test for the flows with an address
        that has only aged out of it. Such a flow is judged as if the address might be listed.
        """
        policies = self._policy, *(policy for policy, _ in self._earlier_policies)
        names = {
            name
            for policy in policies
            for name, source in policy.list_sources.items()
            if source.hosts
        }
        stored = read_lists(PolicyStore(local)) if names else {}
        found: list[tuple[set[str], Callable[[FlowEntry], bool]]] = []
        for name in sorted(names):
            sets = set(set_names(name).values())
            spans = chain.from_iterable(stored.get(set_name, ()) for set_name in sets)
            former = span_addresses(span[:2] for span in spans if span[2][1] == FORMER)
            if former.count:
                found.append((sets, partial(has_address, former)))
        return found

    def _foreign_marks(self) -> Callable[[FlowEntry], int] | None:
        """Return a function that gives a flow's ct mark unless a policy may have set it.

        Return None if the new policy reads no such mark, or if nft syntax may have set any.
        """
        versions = [(self._policy, self.new.cluster), *self._earlier_policies]
        if any(re.search(r"\bct\s+mark\s+set\b", _nft_code(policy)) for policy, _ in versions):
            return None
        rules = self._policy.enabled_rules
        if not (any(rule.mark for rule in rules) or "mark" in _nft_code(self._policy)):
            return None
        own = {item.mark for policy, _ in versions for item in policy.marks}
        mask = flow.USER_MARK_MASK
        for policy, cluster in versions:
            mask &= RuleNumbers(policy, cluster).mark_mask
        return lambda entry: 0 if entry.mark & mask in own else entry.mark & mask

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
        if self.hours_changed:
            controls.append(Control(self.new))
        if self.addresses:
            copies = (copy for copy, name in BLOCKED_COPIES.items() if name in self.addresses)
            sets = {*self.addresses, *copies}
            applies = partial(has_address, self._listed)
            controls += [Control(policy, sets, applies) for policy in (self.new, *self.earlier)]
        return controls


def _source_of(cluster: GatewayTables, node: str) -> FlowSource:
    """Return the flows for which a gateway's table is authoritative."""
    is_own = partial(cluster.speaks_for, node)
    ungrouped = not any(is_own(index << flow.GROUP_SHIFT) for index in cluster.groups)
    return FlowSource(node, cluster.table(node), is_own, ungrouped)


def _judge_gateway(
    cluster: GatewayTables, node: str, change: Change, *, names_rules: bool = False
) -> ChangedFlows:
    """Judge the flows of one gateway."""
    local = NodePaths(cluster.local[0])
    return change.judge(cluster.config, local, _source_of(cluster, node), names_rules=names_rules)


def preview_change(cluster: GatewayTables, change: Change) -> dict[FlowEntry, str]:
    """Return the flows of all gateways that a change would end, with the reasons.

    Raises HafwError.
    """
    found: dict[FlowEntry, str] = {}
    for node in cluster.reached:
        found |= _judge_gateway(cluster, node, change, names_rules=True).changed
    return found


def preview_losses(cluster: GatewayTables, change: Change) -> dict[FlowEntry, str]:
    """Return the flows of `preview_change`, and those that the change breaks otherwise.

    Raises HafwError.
    """
    found = preview_change(cluster, change)
    for node in cluster.reached:
        source = _source_of(cluster, node)
        found |= change.of_removed_names(cluster.config, NodePaths(cluster.local[0]), source)
        found |= change.stranded(cluster.config, source)
    return once_per_flow(found)


def once_per_flow(found: dict[FlowEntry, str]) -> dict[FlowEntry, str]:
    """Keep the last reason of each flow. Its entries differ between gateways and between dumps."""
    last = {entry.key: entry for entry in found}
    return {entry: found[entry] for entry in last.values()}


def end_changed_flows(cluster: GatewayTables, change: Change) -> int:
    """End the flows of a change on all gateways, and return how many. Raises HafwError."""
    from hafw.features.operations.gateways import end_flows  # The flush worker does not need it.

    return end_flows(
        cluster,
        lambda tables, node: _judge_gateway(tables, node, change).changed,
        are_refused=True,
    )
