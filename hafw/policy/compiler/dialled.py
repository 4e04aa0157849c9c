"""The rules of table hafw_policy that answer a tunnel's peer from the VIP that it dialled. Pure.

A WireGuard peer adopts the source of each packet as its endpoint, and a peer behind NAT receives
nothing from another address. For a device with `vip_port`, one set for each VIP therefore holds
the addresses and ports that last sent to that VIP (ADR 0062). hafwd copies the sets to the other
gateways (`hafw.features.tunnels.dialled`).

A provider that is an uplink has one such set for IPv4. Its address changes, so hafwd keeps that in
a map. While the map is empty, as during a dial, the members get no packets.
"""

from __future__ import annotations

from hafw.policy.compiler.dialled_sets import REMEMBERED_S, DialledSet, dialled_sets
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    Expression,
    TableWriter,
    family_is,
    iifname,
    in_set,
    payload,
    payload_set,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.zones import leaves_by

SENDERS_MAX = 8192
"""The size of a set. While it is full, a new peer is answered from the VIP of its route."""
_RECORD = "record_dialled"


def _tunnel_sets(site: GatewayView) -> list[tuple[int, DialledSet]]:
    """Return all sets of a gateway, each with its tunnel's port."""
    uplink_segments = {uplink.segment for uplink in site.policy.uplinks.values()}
    found = []
    for device, config in site.cluster.devices.items():
        if config.vip_port is not None and config.group in site.groups:
            of_device = dialled_sets(site.cluster, device, uplink_segments)
            found += [(config.vip_port, dialled) for dialled in of_device]
    return found


def add_dialled_rules(table: TableWriter, site: GatewayView, output_chain: str) -> None:
    """Add the sets, a chain that fills them, and the rules of `output_chain` that read them."""
    uplink_segments = {uplink.segment for uplink in site.policy.uplinks.values()}
    sets = _tunnel_sets(site)
    if sets:
        # After chain input, so that only packets which the policy accepts are recorded.
        table.base_chain(_RECORD, "input", 10)
    for port, dialled in sets:
        name, segment, vip = dialled
        protocol = "ip" if dialled.family == 4 else "ip6"
        key_types = [f"ipv{dialled.family}_addr", "inet_service"]
        table.set(name, key_types, [], flags=["timeout"], size=SENDERS_MAX)

        to_port = payload("udp", "dport", port)
        sender = _endpoint(protocol, "saddr", "sport")
        renewed = {"elem": {"val": sender, "timeout": REMEMBERED_S}}
        remember = {"set": {"op": "update", "elem": renewed, "set": f"@{name}"}}
        forget = {"set": {"op": "delete", "elem": sender, "set": f"@{name}"}}
        if vip is None:
            line = site.egress_device(segment)
            table.rule(_RECORD, to_port, family_is(4), iifname(line), remember)
            table.rule(_RECORD, to_port, family_is(4), iifname(line, "!="), forget)
            _answer_from_line(table, output_chain, dialled, port)
            continue
        table.rule(_RECORD, to_port, payload(protocol, "daddr", str(vip)), remember)
        table.rule(_RECORD, to_port, payload(protocol, "daddr", str(vip), "!="), forget)

        way = [] if segment in uplink_segments else leaves_by(site, segment, vip.version)
        table.rule(
            output_chain,
            payload("udp", "sport", port),
            *way,
            in_set(_endpoint(protocol, "daddr", "dport"), name),
            payload_set(protocol, "saddr", str(vip)),
            ACCEPT,
        )


def _answer_from_line(table: TableWriter, chain: str, dialled: DialledSet, port: int) -> None:
    """Add the map with a provider's address, and the rules that send from that address."""
    table.changing_map(dialled.source_map, "inet_service", "ipv4_addr")
    own_port = {"payload": {"protocol": "udp", "field": "sport"}}
    address = {"map": {"key": own_port, "data": f"@{dialled.source_map}"}}
    receiver = _endpoint("ip", "daddr", "dport")
    to_members = [payload("udp", "sport", port), in_set(receiver, dialled.name)]
    table.rule(chain, *to_members, payload_set("ip", "saddr", address), ACCEPT)
    table.rule(chain, *to_members, DROP)


def _endpoint(protocol: str, address: str, port: str) -> Expression:
    """Return the concatenation of an address field and a port field of a datagram."""
    fields = (protocol, address), ("udp", port)
    return {"concat": [{"payload": {"protocol": header, "field": key}} for header, key in fields]}
