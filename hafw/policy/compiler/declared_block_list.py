"""The rules that block the addresses which policy.yaml lists under the name `blocked`. Pure.

They join the built-in list of that name (`hafw.policy.compiler.compile`), but belong to the
policy, so they are in table hafw_policy. An entry that covers a whole segment is left out: a list
of bogons would otherwise cut off the LAN.

The MACs of the built-in list are compared in hafw_policy too, so that table hafw_state, which
outlasts a change of the release, stays as it is.
"""

from __future__ import annotations

from collections.abc import Iterator

from hafw.base.human import first_few
from hafw.config.model import ClusterConfig
from hafw.policy.compiler.address_sets import add_address_set
from hafw.policy.compiler.expressions import DROP, RETURN, TableWriter, count, goto, jump, payload
from hafw.policy.compiler.gateway_view import GatewayView, Net
from hafw.policy.compiler.segment_networks import segment_networks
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
from hafw.policy.sets.blocked_hosts import MAC_CHAIN, MAC_SET
from hafw.policy.sets.kernel_sets import unblockable_addresses

DECLARED_BLOCKED = "declared_blocked"
"""The name of the sets, without their family."""
_FROM_BLOCKED_MAC = "from_blocked_mac"


def declared_blocked(policy: Policy, cluster: ClusterConfig) -> AddressList:
    """Return the addresses that the policy adds to the built-in list."""
    declared = [found for _, found in _declared_lists(policy)]
    if not declared:
        return AddressList()
    kept = [found.without(_entries_over_segments(found, cluster)) for found in declared]
    return union_of(kept).without(unblockable_addresses(cluster))


def add_declared_block_rules(table: TableWriter, site: GatewayView) -> None:
    """Put the rules that drop packets from the listed addresses before all others."""
    _add_mac_chains(table)
    blocked = declared_blocked(site.policy, site.cluster)
    for family, protocol in ((4, "ip"), (6, "ip6")):
        if ranges := blocked.of(family):
            name = f"{DECLARED_BLOCKED}{family}"
            add_address_set(table, name, ranges, family)
            listed = payload(protocol, "saddr", f"@{name}")
            table.prepend("raw_prerouting", listed, count("blocked"), DROP)
    if blocked.macs:
        name = DECLARED_BLOCKED + SET_SUFFIXES[MAC]
        add_address_set(table, name, blocked.macs, MAC)
        listed = payload("ether", "saddr", f"@{name}")
        table.prepend("raw_prerouting", listed, jump(_FROM_BLOCKED_MAC))


def _add_mac_chains(table: TableWriter) -> None:
    """Add the chains that drop the packets from blocked MACs.

    Nothing leads to `MAC_CHAIN`, so it costs no time until hafwd hooks it in. A blocked host can
    still get an address, and can still be asked which addresses it has.
    """
    table.counter("blocked")
    table.set(MAC_SET, "ether_addr", [], flags=["interval", "timeout"])
    table.chain(MAC_CHAIN)
    table.chain(_FROM_BLOCKED_MAC)
    table.rule(MAC_CHAIN, payload("ether", "saddr", f"@{MAC_SET}"), goto(_FROM_BLOCKED_MAC))
    for discovery in ("nd-neighbor-solicit", "nd-neighbor-advert"):
        on_link = payload("ip6", "hoplimit", 255)
        table.rule(_FROM_BLOCKED_MAC, on_link, payload("icmpv6", "type", discovery), RETURN)
    table.rule(_FROM_BLOCKED_MAC, payload("ip", "saddr", "0.0.0.0"), RETURN)
    table.rule(_FROM_BLOCKED_MAC, count("blocked"), DROP)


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
