"""The rules of table hafw_policy that run before conntrack: anti-spoofing and notrack. Pure.

Every forwarded packet passes here. The checks are ordered to finish most packets early, and their
number does not grow with the number of segments. One lookup finds the segment whose network
contains the source address. The incoming interface then decides:

    the segment's virtual MAC interface    accept: this is forwarded traffic
    the segment's physical interface       accept, and check for cluster traffic
    another, to our own address there      chain input decides (`hafw.policy.compiler.peer_access`)
    any other configured interface         drop as spoofed
    an undeclared interface                drop, unless the source is routed there

A source outside all segments (the Internet) continues after the one lookup. `fib saddr . iif`
cannot do this job, because routes use the physical interface while packets arrive on the virtual
one. Conntrack must never see spoofed packets: a spoofed RST would end an established flow.

Cluster traffic is not tracked (`hafw.policy.compiler.cluster_traffic`), so that a full table
cannot stop heartbeats. Neither are the probes that syncd sends in a host's name
(`sync.groups.host_probe`).
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from ipaddress import ip_network
from itertools import groupby

from hafw.base.flow import HOST_PROBE_MARK, WINDOW_PROBE_ACK
from hafw.policy.compiler.cluster_traffic import incoming_cluster_matches, outgoing_cluster_matches
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    Expression,
    TableWriter,
    address_in,
    arrives_at,
    count,
    goto,
    iifname,
    meta,
    one_of,
    payload,
    tcp_flags,
    verdict_by_network,
)
from hafw.policy.compiler.gate_marks import (
    add_gate_mark_rules,
    add_reverse_path_check,
    add_tunnel_source_rules,
)
from hafw.policy.compiler.gateway_view import GatewayView, Ip, Net
from hafw.policy.compiler.line_sets import add_delegated_dispatch
from hafw.policy.compiler.providers import drop_beside_lines
from hafw.policy.compiler.self_test import add_probe_raw_rules
from hafw.policy.sets.line_addresses import PREFIX_SET

COUNTERS = {"spoofed": "packets whose source belongs to another segment"}

_NOTRACK: Expression = {"notrack": None}
_PEERS = "from_peers"
_ELSEWHERE = "from_elsewhere"
_PREFIX = "from_prefix"
_SOURCE_HAS_NO_ROUTE: Expression = {
    "match": {"op": "==", "left": {"fib": {"result": "oif", "flags": ["saddr"]}}, "right": False}
}
_LINK_SCOPE = ip_network("fe80::/10"), ip_network("ff02::/16")
_NETWORKS_FEW = 2
"""Up to this many networks are compared one by one, which is faster than a lookup."""
_LENGTHS_FEW = 2
"""Up to this many prefix lengths get one hash lookup each. With more, intervals are faster."""


def add_raw_chains(table: TableWriter, site: GatewayView) -> None:
    """Add the raw chains, which drop spoofed packets and exempt cluster traffic from conntrack."""
    for name in COUNTERS:
        table.counter(name)
    table.base_chain("raw_prerouting", "prerouting", -300)
    table.base_chain("raw_output", "output", -300)
    table.chain(_PEERS)
    table.set("ways", "ifname", _known_devices(site))
    for family, address_type in ((4, "ipv4_addr"), (6, "ipv6_addr")):
        table.set(f"own{family}", ["ifname", address_type], _own_address_elements(site, family))
    drop_beside_lines(table, site)
    add_gate_mark_rules(table, site)
    refusal = payload("tcp", "sequence", WINDOW_PROBE_ACK), tcp_flags(("rst",), ("rst",))
    table.rule("raw_prerouting", *refusal, DROP, comment="answers to window probes")
    add_probe_raw_rules(table, site)
    add_tunnel_source_rules(table, site)
    _add_elsewhere_rules(table)
    networks: dict[Net, str] = {}
    for segment in site.segments:
        table.chain(_chain_name(segment))
        _add_segment_rules(table, site, segment)
        networks |= dict.fromkeys(site.networks(segment), _chain_name(segment))
    add_network_dispatch(table, "raw_prerouting", "saddr", networks)
    for family in (4, 6):
        if peers := _peers_outside(site, list(networks), family):
            name = f"linked{family}"
            address_type = {4: "ipv4_addr", 6: "ipv6_addr"}[family]
            table.set(name, address_type, [str(address) for address in peers])
            protocol = "ip" if family == 4 else "ip6"
            is_peer = payload(protocol, "saddr", f"@{name}")
            table.rule("raw_prerouting", _shares_prefix(peers), is_peer, goto(_PEERS))
    if site.delegated:
        _add_prefix_rules(table, site)
    for matches in incoming_cluster_matches(site):
        table.rule(_PEERS, *matches, _NOTRACK)
    table.rule("raw_output", meta("mark", HOST_PROBE_MARK), _NOTRACK)
    for matches in outgoing_cluster_matches(site):
        table.rule("raw_output", *matches, _NOTRACK)


def _add_prefix_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the anti-spoofing rules for packets with a source in the delegated prefix.

    The rest of the prefix is unreachable, unless the user has routed a part to an inner router.
    """
    table.chain(_PREFIX)
    table.rule("raw_prerouting", payload("ip6", "saddr", f"@{PREFIX_SET}"), goto(_PREFIX))
    targets = {segment: _chain_name(segment) for segment in site.delegated}
    add_delegated_dispatch(table, site, _PREFIX, "saddr", targets)
    if site.line_interfaces:
        table.rule(_PREFIX, iifname(one_of(sorted(site.line_interfaces))), count("spoofed"), DROP)
    table.rule(_PREFIX, iifname("lo", "!="), _SOURCE_HAS_NO_ROUTE, count("spoofed"), DROP)


def _chain_name(segment: str) -> str:
    """Return the name of the chain that checks packets with a source in a segment's networks."""
    return f"from_{segment}_network"


def _known_devices(site: GatewayView) -> list[str]:
    """Return the names of all interfaces of this node's segments, links and providers."""
    devices = {config.device for config in site.node.links.values()}
    devices.update(site.line_interfaces)
    for segment in site.segments:
        devices.update(_segment_devices(site, segment))
    return sorted(devices)


def _own_address_elements(site: GatewayView, family: int) -> list[Expression]:
    """Return (interface, address) set elements for this node's own segment addresses."""
    return [
        {"concat": [port.device, str(address.ip)]}
        for port in site.node.segments.values()
        for address in port.addresses
        if address.version == family
    ]


def _segment_devices(site: GatewayView, segment: str) -> list[str]:
    """Return the physical and virtual MAC interfaces of a segment."""
    return [site.device(segment), *site.virtual_devices(segment)]


def _add_segment_rules(table: TableWriter, site: GatewayView, segment: str) -> None:
    """Add the anti-spoofing rules for packets with a source in one segment's networks."""
    chain = _chain_name(segment)
    if virtual := sorted(site.virtual_devices(segment)):
        table.rule(chain, iifname(one_of(virtual)), ACCEPT)
    table.rule(chain, iifname(site.device(segment)), goto(_PEERS))
    if site.cluster.routed.links or segment in site.cluster.routed.segments:
        _admit_link_and_neighbour_traffic(table, site, chain)
    table.rule(chain, goto(_ELSEWHERE))


def _add_elsewhere_rules(table: TableWriter) -> None:
    """Add the rules for packets that have a segment's source but arrive on another interface."""
    table.chain(_ELSEWHERE)
    for family in (4, 6):
        table.rule(_ELSEWHERE, arrives_at(family, f"own{family}"), ACCEPT)
    table.rule(_ELSEWHERE, iifname("@ways"), count("spoofed"), DROP)
    add_reverse_path_check(table, _ELSEWHERE)


def _admit_link_and_neighbour_traffic(table: TableWriter, site: GatewayView, chain: str) -> None:
    """Add the exceptions for a segment whose networks may contain the peers and routers of other
    interfaces. None of these packets can be forwarded.
    """
    groups = site.cluster.lease.multicast, site.cluster.sync.multicast
    for link in site.node.links.values():
        to_us = address_in("daddr", [link.address.ip, *groups], link.address.version)
        table.rule(chain, iifname(link.device), to_us, goto(_PEERS))
    discovery = payload("icmpv6", "type", one_of(["nd-neighbor-solicit", "nd-neighbor-advert"]))
    table.rule(chain, address_in("daddr", _LINK_SCOPE, 6), discovery, ACCEPT)


def add_network_dispatch(
    table: TableWriter, chain: str, field: str, targets: Mapping[Net, str]
) -> None:
    """Add the rules that send a packet to the target chain for the network of its `field`.

    They use comparisons, hash lookups or an interval map, whichever is fastest.
    """
    for family in (4, 6):
        networks = [network for network in targets if network.version == family]
        if len(networks) <= _NETWORKS_FEW:
            for network in networks:
                table.rule(chain, address_in(field, [network], family), goto(targets[network]))
            continue
        networks.sort(key=lambda net: (net.prefixlen, int(net.network_address)))
        by_length = [list(nets) for _, nets in groupby(networks, key=lambda net: net.prefixlen)]
        for nets in by_length if len(by_length) <= _LENGTHS_FEW else [networks]:
            table.rule(chain, verdict_by_network(field, {net: targets[net] for net in nets}))


def _shares_prefix(peers: Sequence[Ip]) -> Expression | None:
    """Return a match for sources with the common prefix of the sorted peers, if they have one.

    The comparison saves packets from the Internet a lookup in the set of peers.
    """
    first = peers[0]
    length = first.max_prefixlen - (int(first) ^ int(peers[-1])).bit_length()
    prefix = ip_network(f"{first}/{length}", strict=False)
    return address_in("saddr", [prefix], first.version) if length else None


def _peers_outside(site: GatewayView, networks: Sequence[Net], family: int) -> list[Ip]:
    """Return the peer addresses that lie outside the given segment networks, that is, on links."""
    found = {a for peers in site.peers() for a in peers.others if a.version == family}
    return sorted((a for a in found if not any(a in net for net in networks)), key=int)
