"""Keep a starting gateway's own ports closed until it has the cluster's newest policy.

A gateway loads its stored policy at once, because it may be alone. That policy may open ports that
were closed in its absence. This table drops new incoming connections meanwhile, whatever the
policy says. Untracked packets pass, which includes the cluster's own traffic.

The table has no owner, because hafwd replaces itself to take a newer cluster.yaml. The elements of
its set expire instead, so a hafwd that hangs or dies cannot lock the operator out::

    table inet hafw_start {
        set closed { type nf_proto; elements = { ipv4 timeout 2m, ipv6 timeout 2m } }
        chain input {
            type filter hook input priority filter; policy accept;
            iifname "lo" accept
            meta l4proto { icmp, igmp, ipv6-icmp } accept
            udp dport { 68, 546 } accept
            tcp dport 7413 accept
            tcp flags ! syn accept
            ct state new meta nfproto @closed drop
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, pack_attributes, string
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    name_chain,
    name_set,
    nft_request,
    pack_comparison,
    pack_element,
    pack_equals,
    pack_expression,
    pack_verdict,
)
from hafw.kernel.nft.tables import START_TABLE, inet_table_exists

CLOSED_S_MAX = 120.0
_TABLE = string(TABLE_ATTRIBUTE, START_TABLE)
_CHAIN = "input"
_SET = "closed"
_NF_PROTO = 2
"""TYPE_NFPROTO in nft's datatype.h. Only nft reads it, to list the set."""
_STATE_NEW = 1 << 3
"""NF_CT_STATE_BIT(IP_CT_NEW)."""
_DHCP_CLIENT_PORTS = 68, 546
_DPORT_AT = 2
_TCP_FLAGS_AT = 13
_SYN = b"\x02"


def close_ports(channel_port: int, closed_s: float = CLOSED_S_MAX) -> None:
    """Drop new connections, except to the TCP port on which gateways exchange their policies.

    An existing table keeps its time, so that a hafwd that keeps failing does not extend it. Raises
    KernelError.
    """
    if not inet_table_exists(START_TABLE):
        send_batch(b"".join(_requests(channel_port, closed_s)))


def open_ports() -> None:
    """Remove the table if it exists. Raises KernelError."""
    if inet_table_exists(START_TABLE):
        send_batch(nft_request(uapi.NFT_MSG_DELTABLE, _TABLE))


def _requests(channel_port: int, closed_s: float) -> Iterator[bytes]:
    """Yield the messages that create the table with its set, chain and rules."""
    create = uapi.NLM_F_CREATE
    yield nft_request(uapi.NFT_MSG_NEWTABLE, _TABLE, create)
    properties = {
        uapi.NFTA_SET_FLAGS: uapi.NFT_SET_TIMEOUT,
        uapi.NFTA_SET_KEY_TYPE: _NF_PROTO,
        uapi.NFTA_SET_KEY_LEN: 1,
        uapi.NFTA_SET_ID: 1,
    }
    named = _TABLE + string(uapi.NFTA_SET_NAME, _SET)
    yield nft_request(uapi.NFT_MSG_NEWSET, named + pack_attributes(properties), create)
    timeout = attribute(uapi.NFTA_SET_ELEM_TIMEOUT, round(closed_s * 1000).to_bytes(8))
    for family in (uapi.NFPROTO_IPV4, uapi.NFPROTO_IPV6):
        listed = attribute(
            uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(bytes([family]), timeout)
        )
        yield nft_request(uapi.NFT_MSG_NEWSETELEM, name_set(START_TABLE, _SET) + listed, create)
    hook = {uapi.NFTA_HOOK_HOOKNUM: uapi.NF_INET_LOCAL_IN, uapi.NFTA_HOOK_PRIORITY: 0}
    chain = _TABLE + string(uapi.NFTA_CHAIN_NAME, _CHAIN) + string(uapi.NFTA_CHAIN_TYPE, "filter")
    chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(hook))
    yield nft_request(uapi.NFT_MSG_NEWCHAIN, chain, create)
    rules = [match + pack_verdict(uapi.NF_ACCEPT) for match in _exemptions(channel_port)]
    rules.append(_new_while_closed() + pack_verdict(uapi.NF_DROP))
    for expressions in rules:
        rule = name_chain(START_TABLE, _CHAIN) + attribute(uapi.NFTA_RULE_EXPRESSIONS, expressions)
        yield nft_request(uapi.NFT_MSG_NEWRULE, rule, create | uapi.NLM_F_APPEND)


def _exemptions(channel_port: int) -> Iterator[bytes]:
    """Yield the conditions for the packets that are left to the policy."""
    yield pack_equals("meta", uapi.NFT_META_IIFNAME, b"lo\0")
    for protocol in (socket.IPPROTO_ICMP, socket.IPPROTO_IGMP, socket.IPPROTO_ICMPV6):
        yield _protocol_is(protocol)
    for port in _DHCP_CLIENT_PORTS:
        yield _header_is(socket.IPPROTO_UDP, _DPORT_AT, port.to_bytes(2))
    yield _header_is(socket.IPPROTO_TCP, _DPORT_AT, channel_port.to_bytes(2))
    # An ssh session from before conntrack was active is `new` until tcp_loose is switched off.
    yield _header_is(socket.IPPROTO_TCP, _TCP_FLAGS_AT, b"\0", mask=_SYN)


def _protocol_is(protocol: int) -> bytes:
    """Encode the condition ``meta l4proto PROTOCOL``."""
    return pack_equals("meta", uapi.NFT_META_L4PROTO, bytes([protocol]))


def _header_is(protocol: int, offset: int, value: bytes, mask: bytes = b"") -> bytes:
    """Encode the condition that a field of a protocol's header, after any mask, has a value."""
    load = {
        uapi.NFTA_PAYLOAD_DREG: uapi.NFT_REG_1,
        uapi.NFTA_PAYLOAD_BASE: uapi.NFT_PAYLOAD_TRANSPORT_HEADER,
        uapi.NFTA_PAYLOAD_OFFSET: offset,
        uapi.NFTA_PAYLOAD_LEN: len(value),
    }
    return _protocol_is(protocol) + pack_expression("payload", load) + pack_comparison(value, mask)


def _new_while_closed() -> bytes:
    """Encode the condition ``ct state new meta nfproto @closed``."""
    is_new = pack_equals("ct", uapi.NFT_CT_STATE, struct.pack("=I", _STATE_NEW))
    load = {uapi.NFTA_META_DREG: uapi.NFT_REG_1, uapi.NFTA_META_KEY: uapi.NFT_META_NFPROTO}
    lookup: dict[int, bytes | int] = {
        uapi.NFTA_LOOKUP_SREG: uapi.NFT_REG_1,
        uapi.NFTA_LOOKUP_SET: _SET.encode() + b"\0",
    }
    return is_new + pack_expression("meta", load) + pack_expression("lookup", lookup)
