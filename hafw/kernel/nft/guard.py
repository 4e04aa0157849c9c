"""The tables that close a gateway while it has no policy, or an outdated one (ADR 0067).

================ ================================================================================
hafw_boot        No policy is loaded. Nothing is forwarded. Of the incoming flows, only TCP
                 connections go on, because one datagram that was let in would establish a flow.
hafw_start       The policy may be outdated. A packet must pass both this table and the policy.
hafw_removed     hafw was removed. Forwarding is left to the sysctls.
================ ================================================================================

They have neither an owner nor a timeout, so they stay until hafw deletes them. They are built
without libnftables, which crashes on some foreign sets. nft lists one as follows::

    table inet hafw_boot {
        chain input {
            type filter hook input priority filter; policy drop;
            iifname "lo" accept
            meta l4proto icmp accept
            udp dport 68 accept
            ct direction reply accept
            ct state established meta l4proto tcp accept
            tcp dport 22 jump ssh
            udp dport 7410 jump nodes
        }
        chain ssh {
            ip saddr 192.0.2.0-192.0.2.255 accept
        }
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator, Mapping
from ipaddress import ip_address

import msgspec

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, be32, pack_attributes, string
from hafw.kernel.nft.batch import delete_tables_batch, send_batch
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    name_chain,
    nft_request,
    pack_comparison,
    pack_equals,
    pack_expression,
    pack_verdict,
)
from hafw.kernel.nft.tables import BOOT_TABLE, START_TABLE, inet_table_exists

_ESTABLISHED = 1 << 1
_RELATED = 1 << 2
_UNTRACKED = 1 << 6
"""The bits of ``ct state`` (NF_CT_STATE_BIT)."""
_REPLY = b"\x01"
_DHCP_CLIENT_PORTS = 68, 546
_SOURCE_AT = {4: (uapi.NFPROTO_IPV4, 12), 6: (uapi.NFPROTO_IPV6, 8)}
"""The family of each IP version, and the offset of the source address in its header."""
_ARPHRD_ETHER = 1
_SOURCE_MAC_AT = 6
_DPORT_AT = 2
_TCP_FLAGS_AT = 13
_SYN = b"\x02"


class Opening(msgspec.Struct, frozen=True):
    """Ports that stay open to some sources. A source is a first and a last address."""

    sources: tuple[tuple[str, str], ...] = ()
    tcp: tuple[int, ...] = ()
    udp: tuple[int, ...] = ()
    macs: tuple[tuple[int, int], ...] = ()
    """Further sources, as ranges of MAC addresses."""


def close_ports(table: str, openings: Mapping[str, Opening]) -> None:
    """Load or replace one of the tables. The openings' names become chains. Raises KernelError."""
    batch = [
        delete_tables_batch([(uapi.NFPROTO_INET, table)]),
        nft_request(uapi.NFT_MSG_NEWTABLE, string(TABLE_ATTRIBUTE, table), uapi.NLM_F_CREATE),
        _chain(table, "input", uapi.NF_INET_LOCAL_IN),
    ]
    if table == BOOT_TABLE:
        batch.append(_chain(table, "forward", uapi.NF_INET_FORWARD))
    accept = pack_verdict(uapi.NF_ACCEPT)
    batch += [_rule(table, "input", match + accept) for match in _exemptions(table)]
    for name, opening in openings.items():
        batch.append(_chain(table, name))
        batch += [_rule(table, name, _source_in(*source) + accept) for source in opening.sources]
        batch += [_rule(table, name, _source_mac_in(*macs) + accept) for macs in opening.macs]
        matches = [_port_is(socket.IPPROTO_TCP, port) for port in opening.tcp]
        matches += [_port_is(socket.IPPROTO_UDP, port) for port in opening.udp]
        jump = pack_verdict(uapi.NFT_JUMP, name)
        batch += [_rule(table, "input", match + jump) for match in matches]
    send_batch(b"".join(batch))


def open_ports(*tables: str) -> None:
    """Delete those of the tables that exist. Raises KernelError."""
    if found := [(uapi.NFPROTO_INET, table) for table in tables if inet_table_exists(table)]:
        send_batch(delete_tables_batch(found))


def _chain(table: str, name: str, hook: int | None = None) -> bytes:
    """Encode the message that adds a chain. With a `hook`, the chain has the policy drop."""
    chain = string(TABLE_ATTRIBUTE, table) + string(uapi.NFTA_CHAIN_NAME, name)
    if hook is not None:
        place = {uapi.NFTA_HOOK_HOOKNUM: hook, uapi.NFTA_HOOK_PRIORITY: 0}
        chain += string(uapi.NFTA_CHAIN_TYPE, "filter")
        chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(place))
        chain += be32(uapi.NFTA_CHAIN_POLICY, uapi.NF_DROP)
    return nft_request(uapi.NFT_MSG_NEWCHAIN, chain, uapi.NLM_F_CREATE)


def _rule(table: str, chain: str, expressions: bytes) -> bytes:
    """Encode the message that appends a rule."""
    rule = name_chain(table, chain) + attribute(uapi.NFTA_RULE_EXPRESSIONS, expressions)
    return nft_request(uapi.NFT_MSG_NEWRULE, rule, uapi.NLM_F_CREATE | uapi.NLM_F_APPEND)


def _exemptions(table: str) -> Iterator[bytes]:
    """Yield the conditions for the packets that a table accepts from any source."""
    yield pack_equals("meta", uapi.NFT_META_IIFNAME, b"lo\0")
    # ICMP carries neighbour discovery and path MTU discovery.
    for protocol in (socket.IPPROTO_ICMP, socket.IPPROTO_IGMP, socket.IPPROTO_ICMPV6):
        yield _protocol_is(protocol)
    for port in _DHCP_CLIENT_PORTS:
        yield _port_is(socket.IPPROTO_UDP, port)
    yield _state_is(_RELATED)
    if table == BOOT_TABLE:
        yield pack_equals("ct", uapi.NFT_CT_DIRECTION, _REPLY)
        yield _state_is(_ESTABLISHED) + _protocol_is(socket.IPPROTO_TCP)
    else:
        yield _state_is(_ESTABLISHED)
    if table == START_TABLE:
        yield _state_is(_UNTRACKED)  # The policy exempts the cluster's own traffic.
        # An ssh session from before conntrack was active is `new` until tcp_loose is switched off.
        flags = _load(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, _TCP_FLAGS_AT, 1)
        yield _protocol_is(socket.IPPROTO_TCP) + flags + pack_comparison(b"\0", _SYN)


def _state_is(state: int) -> bytes:
    """Encode the condition ``ct state STATE``."""
    return pack_equals("ct", uapi.NFT_CT_STATE, struct.pack("=I", state))


def _protocol_is(protocol: int) -> bytes:
    """Encode the condition ``meta l4proto PROTOCOL``."""
    return pack_equals("meta", uapi.NFT_META_L4PROTO, bytes([protocol]))


def _port_is(protocol: int, port: int) -> bytes:
    """Encode the condition ``PROTOCOL dport PORT``."""
    load = _load(uapi.NFT_PAYLOAD_TRANSPORT_HEADER, _DPORT_AT, 2)
    return _protocol_is(protocol) + load + pack_comparison(port.to_bytes(2))


def _source_in(first: str, last: str) -> bytes:
    """Encode the condition ``ip saddr FIRST-LAST``, or that of IPv6."""
    low = ip_address(first)
    high = ip_address(last)
    family, offset = _SOURCE_AT[low.version]
    match = pack_equals("meta", uapi.NFT_META_NFPROTO, bytes([family]))
    return match + _field_in(uapi.NFT_PAYLOAD_NETWORK_HEADER, offset, low.packed, high.packed)


def _source_mac_in(first: int, last: int) -> bytes:
    """Encode the condition ``ether saddr FIRST-LAST``."""
    match = pack_equals("meta", uapi.NFT_META_IIFTYPE, struct.pack("=H", _ARPHRD_ETHER))
    return match + _field_in(
        uapi.NFT_PAYLOAD_LL_HEADER, _SOURCE_MAC_AT, first.to_bytes(6), last.to_bytes(6)
    )


def _field_in(header: int, offset: int, first: bytes, last: bytes) -> bytes:
    """Encode the condition that a field of a header is within a range."""
    match = _load(header, offset, len(first))
    match += pack_comparison(first, operator=uapi.NFT_CMP_GTE)
    return match + pack_comparison(last, operator=uapi.NFT_CMP_LTE)


def _load(header: int, offset: int, length: int) -> bytes:
    """Encode the expression that loads a field of a header into the first register."""
    load = {
        uapi.NFTA_PAYLOAD_DREG: uapi.NFT_REG_1,
        uapi.NFTA_PAYLOAD_BASE: header,
        uapi.NFTA_PAYLOAD_OFFSET: offset,
        uapi.NFTA_PAYLOAD_LEN: length,
    }
    return pack_expression("payload", load)
