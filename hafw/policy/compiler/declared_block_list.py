"""The rules that block the addresses which policy.yaml lists under the name `blocked`. Pure.

They join the built-in list of that name (`hafw.policy.compiler.state_table`), but belong to the
policy, so they are in table hafw_policy. An entry that covers a whole segment is left out: a list
of bogons would otherwise cut off the LAN.
"""

from __future__ import annotations

from collections.abc import Iterator

from hafw.config.model import ClusterConfig
from hafw.human import first_few
from hafw.policy.compiler.address_sets import add_address_set
from hafw.policy.compiler.expressions import DROP, TableWriter, count, jump, payload
from hafw.policy.compiler.gateway_view import GatewayView, Net
from hafw.policy.compiler.segment_networks import segment_networks
from hafw.policy.compiler.state_table import add_blocked_mac_chain
from hafw.policy.schema.addresses import (
    BLOCK_LIST_NAMES,
    MAC,
    SET_SUFFIXES,
    AddressList,
    Range,
    list_of,
    union_of,
)
from hafw.policy.schema.model import Policy
from hafw.policy.store.blocked_hosts import MAC_CHAIN
from hafw.policy.store.kernel_sets import unblockable_addresses

DECLARED_BLOCKED = "declared_blocked"
"""The name of the sets, without their family."""


def add_declared_block_rules(table: TableWriter, site: GatewayView) -> None:
    """Put the rules that drop packets from the listed addresses before all others."""
    declared = [found for _, found in _declared_lists(site.policy)]
    if not declared:
        return
    kept = [found.without(_entries_over_segments(found, site.cluster)) for found in declared]
    blocked = union_of(kept).without(unblockable_addresses(site.cluster))
    table.counter("blocked")
    for family, protocol in ((4, "ip"), (6, "ip6")):
        if ranges := blocked.of(family):
            name = f"{DECLARED_BLOCKED}{family}"
            add_address_set(table, name, ranges, family)
            listed = payload(protocol, "saddr", f"@{name}")
            table.prepend("raw_prerouting", listed, count("blocked"), DROP)
    if blocked.macs:
        name = DECLARED_BLOCKED + SET_SUFFIXES[MAC]
        add_address_set(table, name, blocked.macs, MAC)
        add_blocked_mac_chain(table, name)
        table.prepend("raw_prerouting", jump(MAC_CHAIN))


def block_list_warnings(policy: Policy, cluster: ClusterConfig) -> Iterator[str]:
    """Yield a warning for each declared block list with entries that are left out."""
    for name, found in _declared_lists(policy):
        if entries := _entries_over_segments(found, cluster).texts():
            yield (
                f"addresses.{name}: the built-in list does not block {first_few(entries)}, "
                "because that would cut off a whole segment. Put such networks into a list with "
                "another name, and drop it with a rule"
            )


def _declared_lists(policy: Policy) -> Iterator[tuple[str, AddressList]]:
    """Yield the lists that have entries in the policy, and the name of a built-in list."""
    for name in BLOCK_LIST_NAMES:
        if name in policy.addresses and policy.addresses[name].count:
            yield name, policy.addresses[name]


def _entries_over_segments(entries: AddressList, cluster: ClusterConfig) -> AddressList:
    """Return the entries that cover a whole network of a segment."""
    subnets: set[Net] = set()
    for node in cluster.nodes.values():
        for networks in segment_networks(cluster, node).values():
            subnets.update(network for network in networks if network.num_addresses > 1)
    found: dict[int, set[Range]] = {4: set(), 6: set()}
    for subnet in subnets:
        if subnet[0] not in entries:
            continue
        [(start, end)] = list_of([subnet]).of(subnet.version)
        for first, last in entries.of(subnet.version):
            if first <= start and end <= last:
                found[subnet.version].add((first, last))
    return AddressList(tuple(sorted(found[4])), tuple(sorted(found[6])))
