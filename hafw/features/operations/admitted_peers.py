"""Find the peers that were shut out, and that the policy accepts again (ADR 0067). Shell."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address

from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.ended.files import read_record, shut_out_file
from hafw.features.operations.flush import Change, FlowSource
from hafw.policy.reader import load_policy
from hafw.policy.sets.ended_flows import EndedFlow
from hafw.policy.sets.kernel_sets import live_sets
from hafw.policy.trace.changed import GatewayCopy, PolicyVersion, neighbour_macs, refused_flows
from hafw.policy.trace.marking_tables import marking_tables
from hafw.policy.trace.reach import looked_up_addresses
from hafw.policy.trace.sandbox import live_elements


def concerned_peers(
    paths: NodePaths, source: FlowSource, change: Change, *, has_new_rules: bool
) -> list[EndedFlow]:
    """Return the shut-out flows of a source that a change may admit. Raises HafwError."""

    def is_concerned(flow: EndedFlow) -> bool:
        """Return True if the change is one of lists that have one of the flow's addresses."""
        entry = flow.entry()
        ends = entry.key.orig.src, entry.key.orig.dst, entry.reply.src, entry.reply.dst
        return any(ip_address(end) in change.suspects for end in ends)

    own = [flow for flow in read_record(shut_out_file(paths)).flows if source.is_own(flow.mark)]
    return own if has_new_rules else list(filter(is_concerned, own))


def admitted_peers(
    cluster: ClusterConfig, source: FlowSource, policy: PolicyVersion, flows: Sequence[EndedFlow]
) -> list[EndedFlow]:
    """Return the flows that a policy would let begin as before. Raises HafwError."""
    if not flows:
        return []
    entries = {flow.entry(): flow for flow in flows}
    network = list(source.table.network())

    def looked_up() -> set[bytes] | None:
        """Return the entries that the sandbox needs of a long list, or None for all."""
        rules = load_policy(policy.file, policy.cluster)
        found = looked_up_addresses(rules, (entry.key.orig for entry in entries))
        servers = (entry.reply.src for entry in entries)
        return None if found is None else found.union(servers, neighbour_macs(network).values())

    lists = live_elements(looked_up)
    gateway = GatewayCopy(cluster, source.node, network, lists, live_sets(), marking_tables())
    refused = set(refused_flows(gateway, entries, policy))
    return [flow for entry, flow in entries.items() if entry not in refused]
