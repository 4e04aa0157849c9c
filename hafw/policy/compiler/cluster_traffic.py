"""The rules that admit hafw's own traffic between the nodes of a cluster. Pure.

====================== =================== ================================================
heartbeats              UDP `lease.port`    links and segments: sets `peers4`, `peers6`
deltas and beacons      UDP `sync.port`     between gateways: links (`links4`, `links6`),
                                            segments (`segments4`, `segments6`)
snapshots               TCP                 as deltas
Raft                    UDP `raft.port`     links: as heartbeats, to a link's address
policies, live lists    TCP `raft.port`     between gateways: links
requests to a witness   TCP `raft.port`     links; only the witness's replies come in
====================== =================== ================================================

Any host on a segment can spoof a peer's address. From a segment, only authenticated protocols are
therefore admitted: heartbeats, and replication from the fallback address used while the links are
down (`hafw.config.segments`; the snapshot port is open only then). A packet from the snapshot port
must not open a connection, or that source port would reach every local service.

A link may share its interface and address with segments (ADR 0032). Only the addresses of its
peers then tell its packets from those of the segments.
"""

from __future__ import annotations

from collections.abc import Sequence

from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    Expression,
    Ip,
    TableWriter,
    address_in,
    count,
    iifname,
    one_of,
    payload,
    peer,
    syn,
)
from hafw.policy.compiler.gateway_view import GatewayView, InterfacePeers

SNAPSHOT_LIMIT: Expression = {"limit": {"rate": 4, "per": "second", "burst": 16}}
"""The rate limit for new snapshot connections from one peer on one link. A gateway needs one at a
time, and each attempt holds a descriptor for ZeroMQ's handshake timeout of 30 s.
"""

MatchList = list[Expression]


def add_peer_sets(table: TableWriter, site: GatewayView) -> None:
    """Add the (interface, address) sets of peers: `peers` for heartbeats, `links` and `segments`
    for replication.
    """
    kinds = (
        ("peers", site.peers()),
        ("links", site.replicas()),
        ("segments", site.fallback_peers()),
    )
    for name, found in kinds:
        for family, address_type in ((4, "ipv4_addr"), (6, "ipv6_addr")):
            pairs = [
                {"concat": [peers.device, str(address)]}
                for peers in found
                for address in peers.others
                if address.version == family
            ]
            if name != "links" or family in (4, *site.link_families):
                table.set(f"{name}{family}", ["ifname", address_type], pairs)


def incoming_cluster_matches(site: GatewayView) -> list[MatchList]:
    """Return the conditions for each kind of cluster packet that peers send to this node.

    All require a destination on this node, so that forwarded packets are always tracked.
    """
    pairs = [*_snapshot_matches(site), *_policy_exchange_matches(site)]
    return [*_datagram_matches(site), *(matches for pair in pairs for matches in pair)]


def _policy_exchange_matches(site: GatewayView) -> list[tuple[MatchList, MatchList]]:
    """Return the conditions for incoming requests and replies on hafwd's policy exchange port.

    Requests come from gateways only, and replies from a witness too.
    """
    port = site.cluster.raft.port
    on_link = iifname(one_of(sorted({link.device for link in site.node.links.values()})))
    return [
        (
            [from_gateway, to_us, payload("tcp", "dport", port)],
            [on_link, peer(family, "in"), to_us, payload("tcp", "sport", port), syn("!=")],
        )
        for family, (from_gateway, to_us) in link_matches(site).items()
    ]


def _datagram_matches(site: GatewayView) -> list[MatchList]:
    """Return the conditions for incoming heartbeat, replication and Raft datagrams."""
    lease = site.cluster.lease
    sync = site.cluster.sync
    found: list[MatchList] = []
    for family in (4, 6):
        own = _own_addresses(site.peers())
        to_us = address_in("daddr", [*own, lease.multicast], family)
        if to_us is not None:
            heartbeat = payload("udp", "dport", lease.port)
            found.append([peer(family, "in"), to_us, heartbeat])
    delta = payload("udp", "dport", sync.port)
    ways = *link_matches(site, [sync.multicast]).values(), *_segment_matches(site)
    found += [[*way, delta] for way in ways]
    raft = payload("udp", "dport", site.cluster.raft.port)
    for link in site.node.links.values():  # No witness is in `links4`.
        family = link.address.version
        to_link = payload("ip" if family == 4 else "ip6", "daddr", str(link.address.ip))
        found.append([iifname(link.device), peer(family, "in"), to_link, raft])
    return found


def _snapshot_matches(site: GatewayView) -> list[tuple[MatchList, MatchList]]:
    """Return the conditions for incoming snapshot requests and replies, one pair per path."""
    port = site.cluster.sync.snapshot_port
    return [
        (
            [*way, payload("tcp", "dport", port)],
            [*way, payload("tcp", "sport", port), syn("!=")],
        )
        for way in (*link_matches(site).values(), *_segment_matches(site))
    ]


def _segment_matches(site: GatewayView) -> list[MatchList]:
    """Return the conditions for packets from a gateway on a fallback replication segment."""
    own = _own_addresses(site.fallback_peers())
    found = []
    for family in (4, 6):
        to_us = address_in("daddr", own, family)
        if to_us is not None:
            found.append([peer(family, "in", "segments"), to_us])
    return found


def outgoing_cluster_matches(site: GatewayView) -> list[MatchList]:
    """Return the conditions for each kind of cluster packet that this node sends to its peers."""
    lease = site.cluster.lease
    sync = site.cluster.sync
    heartbeat = payload("udp", "dport", lease.port)
    delta = payload("udp", "dport", sync.port)
    raft = payload("udp", "dport", site.cluster.raft.port)
    found: list[MatchList] = [
        [peer(4, "out"), heartbeat],
        [peer(6, "out"), heartbeat],
        [payload("ip", "daddr", str(lease.multicast)), heartbeat],
        [payload("ip", "daddr", str(sync.multicast)), delta],
    ]
    for family in site.link_families:
        found += [
            [peer(family, "out"), raft],
            [peer(family, "out"), payload("tcp", "dport", site.cluster.raft.port)],
            [peer(family, "out", "links"), payload("tcp", "sport", site.cluster.raft.port)],
        ]
    links = [(family, "links") for family in site.link_families]
    for family, network_kind in (*links, (4, "segments"), (6, "segments")):
        way = peer(family, "out", network_kind)
        found += [
            [way, delta],
            [way, payload("tcp", "dport", sync.snapshot_port)],
            [way, payload("tcp", "sport", sync.snapshot_port)],
        ]
    return found


def accept_cluster_traffic(table: TableWriter, site: GatewayView) -> None:
    """Add the input rules that accept cluster traffic from peers.

    New snapshot connections are rate-limited per peer; `protect_cluster_ports` drops the excess.
    """
    snapshots = _snapshot_matches(site)
    for matches in (
        *_datagram_matches(site),
        *(matches for pair in _policy_exchange_matches(site) for matches in pair),
        *(answers for _, answers in snapshots),
    ):
        table.rule("input", *matches, ACCEPT)
    for request, _ in snapshots:
        table.rule("input", *request, syn("!="), ACCEPT)
    port = payload("tcp", "dport", site.cluster.sync.snapshot_port)
    for way in (*site.replicas(), *site.fallback_peers()):
        for address in way.others:
            protocol = "ip" if address.version == 4 else "ip6"
            to_us = payload(protocol, "daddr", str(way.own[0]))
            source = [iifname(way.device), payload(protocol, "saddr", str(address))]
            table.rule("input", *source, to_us, port, syn(), SNAPSHOT_LIMIT, ACCEPT)


def protect_cluster_ports(table: TableWriter, site: GatewayView) -> None:
    """Add the input rules that close link addresses and hafw's TCP ports to everyone but peers.

    They follow `accept_cluster_traffic` and precede the policy's rules.

    Linux accepts a packet for any of its addresses on any device, so `from: lan, to: self` would
    otherwise open the link addresses. ZeroMQ parses a greeting before it authenticates, and idle
    connections take the places of peers, so the TCP ports stay closed to all but the gateways.
    """
    links = site.node.links.values()
    addresses = [link.address.ip for link in links]
    refuse = count("input_refused"), DROP
    # An address that is also used on a segment must stay reachable from that segment.
    shared = {address.ip for port in site.node.segments.values() for address in port.addresses}
    dedicated = site.dedicated_link_devices
    elsewhere = iifname(one_of(dedicated), "!=") if dedicated else None
    for family in site.link_families:
        if to_link := address_in(
            "daddr", [address for address in addresses if address not in shared], family
        ):
            why = "link addresses are for links"
            table.rule("input", to_link, elsewhere, *refuse, comment=why)
    ports = sorted({site.cluster.sync.snapshot_port, site.cluster.raft.port})
    for family in (4, 6):
        if to_us := address_in(
            "daddr", [*addresses, *_own_addresses(site.fallback_peers())], family
        ):
            for port in ports:
                own = payload("tcp", "dport", port)
                table.rule("input", to_us, own, *refuse, comment="hafw's ports are for gateways")
    cluster = site.cluster
    udp_ports = {cluster.lease.port, cluster.sync.port, cluster.raft.port}
    if cluster.runs_self_test:
        udp_ports.add(cluster.self_test.port)
    for name in sorted(site.node.links.keys() & cluster.segment_links):
        address = site.node.links[name].address.ip
        to_link = address_in("daddr", [address], address.version)
        own = payload("udp", "dport", one_of(sorted(udp_ports)))
        table.rule("input", to_link, own, *refuse, comment="hafw's ports are for nodes")


def _own_addresses(found: Sequence[InterfacePeers]) -> list[Ip]:
    """Return this node's own addresses on the given interfaces."""
    return [address for peers in found for address in peers.own]


def link_matches(site: GatewayView, groups: Sequence[Ip] = ()) -> dict[int, MatchList]:
    """Return, by IP version, the conditions for packets from a gateway's link address to ours or
    to one of the multicast `groups`.
    """
    return {
        family: [peer(family, "in", "links"), to_us]
        for family in site.link_families
        if (to_us := address_in("daddr", [*_own_addresses(site.replicas()), *groups], family))
    }
