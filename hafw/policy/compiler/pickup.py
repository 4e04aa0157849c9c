"""The rules of table hafw_policy that pick up TCP connections after a takeover (ADR 0010). Pure.

While `nf_conntrack_tcp_loose` is on, the kernel treats an ACK without an entry as the first packet
of a flow. These rules drop such a packet as invalid, unless the window is open and the packet
comes from a client. The policy's rules then decide about it as about a SYN.

=========== ==================================================================================
pickup      A set with the ct mark of each group whose window is open. An element expires by
            itself.
midstream   Lets a client's packet go on to the policy's rules, and drops all others.
stray       Records a server's packet, so that hafwd can probe the client (`hafw.features.pickup`).
numbers     Records the sequence and acknowledgement number of a server's packet.
translated  Drops a client's packet after NAT, unless the server has used one of its two numbers
            with the translated addresses. Records the packet, so that hafwd can probe the server.
=========== ==================================================================================

NAT may have given the connection another port or server than it would now. Without the numbers,
the client could get the place of another client, and that client's data.

A packet does not say which side has opened its connection. Taking a server for a client would
apply the rules of the wrong direction, so the ports must show the roles.

Rules with `synproxy`, `inspect` or `ask` need a connection's start, and drop these packets. So do
rules with `sync: never`.
"""

from __future__ import annotations

import re

from hafw.base.flow import GROUP_MASK
from hafw.policy.compiler.cluster_rules import FIRST_PACKETS, UNKNOWN_TO_VIP, WITHOUT_FLOW
from hafw.policy.compiler.expressions import (
    ACCEPT,
    DROP,
    RETURN,
    Expression,
    TableWriter,
    count,
    ct,
    ct_state,
    ct_status_has,
    in_set,
    jump,
    meta_set,
    midstream,
    oifname,
    payload,
    ports_in,
    set_add,
    tcp_flags,
)
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.compiler.names import CLIENT_PORT_MIN, PICKUP_SET, STRAYS_SET, UNVERIFIED_SET
from hafw.policy.compiler.zones import to_gateway
from hafw.policy.schema.model import Policy
from hafw.policy.schema.nat import Dnat

STRAYS_MAX = 4096
STRAY_S = 2
NUMBERS_MAX = 65_536
NUMBERS_S = 15
"""Long enough for the next retransmission of a client that began at the takeover."""
_ALL_PORTS = [(0, 65535)]
_MIDSTREAM = "midstream"
_STRAY = "stray"
_NUMBERS = "numbers"
_TRANSLATED = "pickup_translated"
_HASHES = 2**31 - 1
_FAMILIES = (4, "ip"), (6, "ip6")
_READS_HANDSHAKE = re.compile(r"\b(synproxy|queue|osf|tcp\W+(field\W+)?(flags|option))\b|@th\b")


def add_pickup_rules(table: TableWriter, site: GatewayView) -> None:
    """Add the sets, chains and rules. Call it directly before `add_unknown_flow_rules`."""
    table.set(PICKUP_SET, "mark", [], flags=["timeout"])
    is_open = in_set({"&": [{"ct": {"key": "mark"}}, GROUP_MASK]}, PICKUP_SET)
    # The gateway's own connections have no replica to miss. The peer's packets would be replies.
    table.rule("output", *midstream(), oifname("lo", "!="), count("invalid"), DROP)
    _add_stray_chain(table)
    _add_numbers(table, site)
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
    for family, protocol in _FAMILIES:
        name = STRAYS_SET.format(family)
        table.set(name, _key_types(family), [], flags=["timeout"], size=STRAYS_MAX)
        record = set_add({"concat": _key(protocol)}, name, timeout_s=STRAY_S)
        table.rule(_STRAY, *_from_server(), record)


def _add_numbers(table: TableWriter, site: GatewayView) -> None:
    """Add the chains that pick up a translated connection only if its server confirms it.

    nft's JSON has no type for a sequence number, so the packet's priority carries it into the key.
    nft 1.1 assigns a hash to the priority, but not the number itself.
    """
    for family, _ in _FAMILIES:
        name = UNVERIFIED_SET.format(family)
        table.set(name, _key_types(family), [], flags=["timeout"], size=STRAYS_MAX)
    if not _has_nat(site.policy):
        return  # A base chain costs every packet.
    table.chain(_NUMBERS)
    table.chain(_TRANSLATED)
    table.rule(FIRST_PACKETS, *midstream(), *_from_server(), jump(_NUMBERS))
    # A SYN-ACK is invalid. So is any other packet before the window opens.
    for chain in (WITHOUT_FLOW, UNKNOWN_TO_VIP, "input"):
        table.rule(chain, ct_state("invalid"), *_from_server(), jump(_NUMBERS))
    table.base_chain("after_nat", "postrouting", 105)
    is_translated = ct("status", ["snat", "dnat"], "in")
    table.rule("after_nat", ct_state("new"), is_translated, *midstream(), jump(_TRANSLATED))
    carried: Expression = {"meta": {"key": "priority"}}
    reset = meta_set("priority", 0)
    for family, protocol in _FAMILIES:
        name = f"{_NUMBERS}{family}"
        table.set(name, [*_key_types(family), "classid"], [], flags=["timeout"], size=NUMBERS_MAX)
        record = set_add({"concat": [*_key(protocol), carried]}, name, timeout_s=NUMBERS_S)
        is_recorded = in_set({"concat": [*_key(protocol, reverse=True), carried]}, name)
        for field in ("sequence", "ackseq"):
            number = {"payload": {"protocol": "tcp", "field": field}}
            hashed = {"jhash": {"mod": _HASHES, "seed": 1, "expr": number}}
            carry = {"mangle": {"key": carried, "value": hashed}}
            table.rule(_NUMBERS, carry, record)
            table.rule(_TRANSLATED, carry, is_recorded, reset, ACCEPT)
        awaited = {"concat": _key(protocol, reverse=True)}
        table.rule(_TRANSLATED, set_add(awaited, UNVERIFIED_SET.format(family), timeout_s=STRAY_S))
    table.rule(_NUMBERS, reset)
    table.rule(_TRANSLATED, count("invalid"), DROP)


def _from_server() -> list[Expression]:
    """Return the matches for a packet that a server may have sent on an open connection."""
    return [tcp_flags(("ack", "rst"), ("ack",)), payload("tcp", "sport", CLIENT_PORT_MIN, "<")]


def _key_types(family: int) -> list[str]:
    """Return the types of `_key`."""
    return [f"ipv{family}_addr", f"ipv{family}_addr", "inet_service", "inet_service"]


def _key(protocol: str, *, reverse: bool = False) -> list[Expression]:
    """Return the addresses and ports of a packet, or with `reverse` those of its answer."""
    addresses = ("daddr", "saddr") if reverse else ("saddr", "daddr")
    ports = ("dport", "sport") if reverse else ("sport", "dport")
    fields = [(protocol, field) for field in addresses] + [("tcp", field) for field in ports]
    return [{"payload": {"protocol": header, "field": field}} for header, field in fields]


def _has_nat(policy: Policy) -> bool:
    """Return True if the policy may translate a forwarded connection."""
    nat = policy.nat
    if any((*nat.sources, *nat.destinations, *nat.maps)):
        return True
    return policy.nft_text.says("snat|dnat|redirect|masquerade")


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
