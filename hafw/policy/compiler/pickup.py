"""The rules of table hafw_policy that pick up TCP connections after a takeover (ADR 0010). Pure.

While `nf_conntrack_tcp_loose` is on, the kernel treats an ACK without an entry as the first packet
of a flow. These rules drop such a packet as invalid, unless the window is open and the packet
comes from a client. The policy's rules then decide about it as about a SYN.

=========== ==================================================================================
pickup      A set that has an element while the window is open. The element expires by itself.
midstream   Lets a client's packet go on to the policy's rules, and drops all others.
stray       Records a server's packet, so that hafwd can probe the client (`hafw.features.pickup`).
=========== ==================================================================================

A packet does not say which side has opened its connection. Taking a server for a client would
apply the rules of the wrong direction, so the ports must show the roles.

Rules with `synproxy`, `inspect` or `ask` need a connection's start, and drop these packets. So do
rules with `sync: never`.
"""

from __future__ import annotations

import re

from hafw.policy.compiler.cluster_rules import UNKNOWN_TO_VIP, WITHOUT_FLOW
from hafw.policy.compiler.expressions import (
    DROP,
    RETURN,
    TableWriter,
    count,
    ct_state,
    ct_status_has,
    in_set,
    jump,
    midstream,
    payload,
    ports_in,
    set_add,
    tcp_flags,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import PICKUP_SET, STRAYS_SET
from hafw.policy.compiler.zones import to_gateway
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nat import Dnat

CLIENT_PORT_MIN = 32768
"""The first ephemeral port of Linux. Windows, macOS and iOS begin at 49152 (RFC 6335)."""
STRAYS_MAX = 4096
STRAY_S = 2
_ALL_PORTS = [(0, 65535)]
_MIDSTREAM = "midstream"
_STRAY = "stray"
_READS_HANDSHAKE = re.compile(r"\b(synproxy|queue|osf|tcp\W+(field\W+)?(flags|option))\b|@th\b")


def add_pickup_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the sets, chains and rules. Call it directly before `add_unknown_flow_rules`."""
    table.set(PICKUP_SET, "inet_proto", [], flags=["timeout"])
    # nft 1.1 refuses a match on a TCP field that follows this one in a rule.
    is_open = in_set({"meta": {"key": "l4proto"}}, PICKUP_SET)
    _add_stray_chain(table)
    table.chain(_MIDSTREAM)
    table.rule("forward", *midstream(), jump(_MIDSTREAM))
    for family in (4, 6):
        table.rule(_MIDSTREAM, to_gateway(family), RETURN)  # The rules decide about each packet.
    if not _reads_handshake(site.policy):
        to_service = payload("tcp", "dport", CLIENT_PORT_MIN, "<")
        # A client behind another NAT may have any port, but a port forward leads to a server.
        table.rule(_MIDSTREAM, to_service, is_open, ct_status_has("dnat"), RETURN)
        if inspected := _inspected_high_ports(site):
            # An inspected server must not pass for a client, whose rule may have no inspection.
            table.rule(_MIDSTREAM, ports_in("tcp", "sport", inspected), count("invalid"), DROP)
        from_client = payload("tcp", "sport", CLIENT_PORT_MIN, ">=")
        table.rule(_MIDSTREAM, to_service, from_client, is_open, RETURN)
    table.rule(_MIDSTREAM, jump(_STRAY))
    table.rule(_MIDSTREAM, count("invalid"), DROP)


def _add_stray_chain(table: TableWriter) -> None:
    """Add the chain that records the packets of servers whose connections have no entry.

    It does not wait for the window, which opens up to a second after the takeover.
    """
    table.chain(_STRAY)
    table.rule(WITHOUT_FLOW, ct_state("invalid"), jump(_STRAY))
    table.rule(UNKNOWN_TO_VIP, jump(_STRAY))
    from_server = [
        tcp_flags(("ack", "rst"), ("ack",)),
        payload("tcp", "sport", CLIENT_PORT_MIN, "<"),
    ]
    for family, protocol in ((4, "ip"), (6, "ip6")):
        name = STRAYS_SET.format(family)
        key_types = [f"ipv{family}_addr", f"ipv{family}_addr", "inet_service", "inet_service"]
        table.set(name, key_types, [], flags=["timeout"], size=STRAYS_MAX)
        fields = (protocol, "saddr"), (protocol, "daddr"), ("tcp", "sport"), ("tcp", "dport")
        key = [{"payload": {"protocol": header, "field": field}} for header, field in fields]
        record = set_add({"concat": key}, name, timeout_s=STRAY_S)
        table.rule(_STRAY, *from_server, record)


def _inspected_high_ports(site: GatewayView) -> list[tuple[int, int]]:
    """Return the ranges of ports that clients use, and that an inspected server may have too."""
    ports: list[tuple[int, int]] = []
    for rule in site.policy.enabled_rules:
        if not rule.inspect:
            continue
        if rule.all_services is None:
            ports += _ALL_PORTS
        for service in map(site.service, rule.all_services or ()):
            ports += _ALL_PORTS if "tcp" in service.protocols else service.tcp
    for _, dnat in site.policy.nat.destinations:
        if not isinstance(dnat, Dnat) or not dnat.inspect:
            continue
        for target in dnat.to:
            for protocol, target_ports in dnat.target_traffic(target):
                if protocol == "tcp":
                    ports += target_ports or _ALL_PORTS
    return [(max(low, CLIENT_PORT_MIN), high) for low, high in ports if high >= CLIENT_PORT_MIN]


def _reads_handshake(policy: Policy) -> bool:
    """Return True if a part in nft syntax may treat a SYN differently from a later packet."""
    conditions = [str(rule.nft) for rule in policy.enabled_rules if rule.nft]
    return any(map(_READS_HANDSHAKE.search, [policy.nft_text.code, *conditions]))
