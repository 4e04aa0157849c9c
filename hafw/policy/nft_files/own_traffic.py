"""The nft matches for hafw's own packets, which pass every base chain of an nft file. Pure.

A policy may leave all filtering to its files, so each match is as narrow as the rule that admits
the packet in hafw's own table. The packets must still pass that table.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Literal

from hafw.base.flow import HOST_PROBE_MARK, PROBE_ZONE
from hafw.config.fields import Address
from hafw.config.probe_paths import HOP_LIMIT, ROUTED_HOP_LIMIT_MIN
from hafw.config.sections import JOIN_PORT
from hafw.config.transit import transit_interface, transit_providers
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.providers import dhcp_interfaces
from hafw.policy.nft_files.variables import as_set

Direction = Literal["in", "out", "forward"]
_IP = {4: "ip", 6: "ip6"}
_ICMP = {4: "icmp", 6: "icmpv6"}
_HOP_LIMIT = {4: "ip ttl", 6: "ip6 hoplimit"}
_TOO_BIG = {4: "icmp type destination-unreachable", 6: "icmpv6 type packet-too-big"}
_NEIGHBOURS = "icmpv6 type { nd-neighbor-solicit, nd-neighbor-advert } ip6 hoplimit 255"
_MLD = "icmpv6 type { mld-listener-query, mld-listener-report, mld2-listener-report }"
_NO_SYN = "tcp flags & (syn | ack) != syn"
_PROBED_SERVICES = "{ 53, 67 }"
"""The ports of DNS and DHCP, at which `hafw.features.services.probe` asks."""
_RARP = "0x8035"


def own_packets(site: GatewayView, family: str, direction: Direction) -> Iterator[str]:
    """Yield the matches for a filter chain in a table of this nft family."""
    sees_frames = family in ("netdev", "bridge")
    if direction != "forward" and (sees_frames or family == "arp"):
        yield from _arp(site, direction)
    if direction == "out" and sees_frames:
        yield f"ether type {_RARP}"
    if family == "arp":
        return
    for version, ip in _IP.items():
        if family not in (ip, "inet", "netdev", "bridge"):
            continue
        yield from _probes(site, version)
        if direction != "forward":
            yield from _between_nodes(site, version, direction)
            yield from _control(site, version, direction, sees_frames=sees_frames)
            yield from _upstream_checks(site, version, direction)
            yield from _provider_clients(site, version, direction)
    if not sees_frames:
        yield from _by_interface(site, direction)
    if direction == "out":
        yield f"meta mark {HOST_PROBE_MARK}"


def untranslated_packets(site: GatewayView) -> Iterator[str]:
    """Yield the matches for a NAT chain. Conntrack never shows it the packets between nodes."""
    if site.cluster.runs_self_test:
        yield f"ct zone {PROBE_ZONE}"
    if interfaces := dhcp_interfaces(site, 4):
        yield f"udp sport 67 udp dport 68 iifname {_names(interfaces)}"


def _names(interfaces: Iterable[str]) -> str:
    """Format the names of interfaces."""
    return as_set(f'"{name}"' for name in interfaces)


def _node_addresses(site: GatewayView, version: int) -> tuple[list[Address], list[Address]]:
    """Return the addresses with which this node talks to the others, and theirs."""
    own = [address for peers in site.peers() for address in peers.own]
    others = [address for peers in site.peers() for address in peers.others]
    return _of_version(own, version), _of_version(others, version)


def _segment_addresses(site: GatewayView, version: int) -> list[Address]:
    """Return this gateway's own addresses on all segments."""
    ports = site.node.segments.values()
    return _of_version([address.ip for port in ports for address in port.addresses], version)


def _of_version(addresses: Iterable[Address], version: int) -> list[Address]:
    """Return the addresses of one IP version."""
    return [address for address in addresses if address.version == version]


def _arp(site: GatewayView, direction: Direction) -> Iterator[str]:
    """Yield the matches for ARP from the other nodes, or for this node's own."""
    own, others = _node_addresses(site, 4)
    if direction == "out":
        senders = [*own, *_segment_addresses(site, 4), *site.all_vips(4), "0.0.0.0"]
        yield f"arp saddr ip {as_set(senders)}"
    elif own and others:
        yield f"arp saddr ip {as_set(others)} arp daddr ip {as_set(own)}"


def _between_nodes(site: GatewayView, version: int, direction: Direction) -> Iterator[str]:
    """Yield the matches for the protocols between the nodes."""
    cluster = site.cluster
    own, others = _node_addresses(site, version)
    if not (own and others):
        return
    senders, receivers = (others, own) if direction == "in" else (own, others)
    groups = [cluster.lease.multicast, cluster.sync.multicast] if version == 4 else []
    ip = _IP[version]
    ends = f"{ip} saddr {as_set(senders)} {ip} daddr {as_set([*receivers, *groups])}"
    ports = [cluster.lease.port, cluster.sync.port, cluster.raft.port]
    if cluster.runs_self_test:
        ports.append(cluster.self_test.port)
    if cluster.routed.segments:
        ports.append(cluster.routed.relay_port)
    streams = as_set([cluster.sync.snapshot_port, cluster.raft.port])
    yield f"udp dport {as_set(ports)} {ends}"
    yield f"tcp dport {streams} {ends}"
    yield f"tcp sport {streams} {_NO_SYN} {ends}"
    joining = f"tcp sport {JOIN_PORT} {_NO_SYN}" if direction == "in" else f"tcp dport {JOIN_PORT}"
    yield f"{joining} {ends}"
    if direction == "in":
        yield f"{_TOO_BIG[version]} {ip} daddr {as_set(own)}"


def _control(
    site: GatewayView, version: int, direction: Direction, *, sees_frames: bool
) -> Iterator[str]:
    """Yield the matches for the protocols by which multicast and neighbours are found."""
    if version == 4:
        yield "ip protocol igmp"
        return
    yield _MLD
    own, others = _node_addresses(site, 6)
    if not sees_frames or direction == "out":
        yield _NEIGHBOURS
    elif own and others:  # A file may inspect the neighbour discovery of hosts.
        yield f"{_NEIGHBOURS} ip6 saddr {as_set(others)}"


def _probes(site: GatewayView, version: int) -> Iterator[str]:
    """Yield the match for the self-test's probes. Their hop limit shows that they are local."""
    config = site.cluster.self_test
    gateways = [*_segment_addresses(site, version), *site.other_gateways(version)]
    if site.cluster.runs_self_test and gateways:
        least = ROUTED_HOP_LIMIT_MIN if config.routed else HOP_LIMIT - 1
        to_gateway = f"{_IP[version]} daddr {as_set(gateways)}"
        yield f"udp dport {config.probe_port} {_HOP_LIMIT[version]} >= {least} {to_gateway}"


def _upstream_checks(site: GatewayView, version: int, direction: Direction) -> Iterator[str]:
    """Yield the match for the pings of upstream checks, or for their replies."""
    checks = [check for group in site.groups.values() for check in group.upstream.values()]
    targets = _of_version([check.address for check in checks], version)
    own = _segment_addresses(site, version)
    if not (targets and own):
        return
    kind = "echo-reply" if direction == "in" else "echo-request"
    senders, receivers = (targets, own) if direction == "in" else (own, targets)
    ip = _IP[version]
    ends = f"{ip} saddr {as_set(senders)} {ip} daddr {as_set(receivers)}"
    yield f"{_ICMP[version]} type {kind} {ends}"


def _provider_clients(site: GatewayView, version: int, direction: Direction) -> Iterator[str]:
    """Yield the matches for DHCP and router discovery on the providers' lines."""
    if not (interfaces := dhcp_interfaces(site, version)):
        return
    if direction == "out":
        line = f"oifname {_names(site.line_interfaces)}"
        if version == 4:
            yield f"udp sport 68 udp dport 67 {line}"
        else:
            yield f"udp sport 546 udp dport 547 {line}"
            yield f"icmpv6 type nd-router-solicit {line}"
        return
    line = f"iifname {_names(interfaces)}"
    if version == 4:
        yield f"udp sport 67 udp dport 68 {line}"
    else:
        yield f"udp dport 546 ip6 daddr fe80::/10 {line}"
        yield f"icmpv6 type nd-router-advert ip6 hoplimit 255 {line}"


def _by_interface(site: GatewayView, direction: Direction) -> Iterator[str]:
    """Yield the matches for packets of both IP versions that their interface identifies."""
    cluster = site.cluster
    if direction == "forward":
        transit = [transit_interface(name) for name in transit_providers(cluster, site.name)]
        if transit:  # A BACKUP's own connections have passed its output chains.
            yield f"iifname {_names(transit)}"
            yield f"oifname {_names(transit)}"
        return
    loopback = 'iifname "lo"' if direction == "in" else 'oifname "lo"'
    if cluster.runs_self_test:
        yield f"{loopback} udp dport {cluster.self_test.port}"  # It carries a ticket.
    if any(service.preset.probing for service in cluster.services.values()):
        by_root = "" if direction == "in" else " meta skuid 0"
        yield f"{loopback} udp dport {_PROBED_SERVICES}{by_root}"
        yield f"{loopback} udp sport {_PROBED_SERVICES}"
    ports = [group.health_port for group in site.groups.values() if group.health_port]
    routed = [segment for segment in site.segments if segment in cluster.routed.segments]
    if ports and routed:
        if direction == "in":
            devices = [*map(site.device, routed), *site.ingress_devices(routed)]
            yield f"tcp dport {as_set(ports)} iifname {_names(devices)}"
        else:
            yield f"tcp sport {as_set(ports)} {_NO_SYN}"
