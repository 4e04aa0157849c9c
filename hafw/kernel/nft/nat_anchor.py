"""Keep established flows translated, and new flows out, while hafw's nftables tables are gone.

After ``nft flush ruleset`` it takes some milliseconds to close the gate. The kernel tracks and
translates connections only while some rule needs that, so a packet for a VIP would reach the
gateway's own TCP, which resets the connection. And a new flow would pass unfiltered, and would
count as established when the policy is back.

So a process holds a table that belongs to the socket that created it (NFT_TABLE_F_OWNER): a flush
by another process skips the table, and closing the socket deletes it. Its chains have the type
nat, which keeps NAT active and costs nothing for established flows. They drop the first packets
that the gate has let in and the policy has not seen:

- On a group's interface, the policy's chain first_packets would have set the ct mark.
- On other interfaces, the policy would have removed the gate's packet mark or dropped the packet.

nft lists the table as::

    table inet hafw_nat {
        flags owner
        chain anchor {
            type nat hook prerouting priority -189; policy accept;
            ct mark 0x00000000 ct state new iifname "hv*" meta iifkind "macvlan" drop
        }
        chain marked {
            type nat hook postrouting priority -199; policy accept;
            meta mark 0x00004843 ct state new drop
            meta mark 0x00004841 ct state new drop
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

from hafw.errors import KernelError
from hafw.flow import HANDOVER_MARK, OPEN_MARK
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import attribute, be32, pack_attributes, string
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    name_chain,
    nft_request,
    pack_comment,
    pack_expression,
    transaction,
)

ANCHOR_TABLE = "hafw_nat"
_TABLE = string(TABLE_ATTRIBUTE, ANCHOR_TABLE)
_CREATE = uapi.NLM_F_ACK | uapi.NLM_F_CREATE
_AFTER_FIRST_PACKETS, _BEFORE_ALL = -189, -199
_STATE_NEW = 1 << 3
"""NF_CT_STATE_BIT(IP_CT_NEW)."""
_COMMENT = "no new flow passes while the policy is flushed"


def create_nat_anchor() -> socket.socket:
    """Create the table that keeps NAT active, and return the socket that owns it.

    The table exists until the socket is closed. Raises KernelError."""
    owner = netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=1)
    try:
        requests = _requests()
        owner.send(transaction(b"".join(requests)))
        for _ in requests:
            _, acknowledgement = next(netlink.messages(owner.recv(65536)))
            netlink.raise_for_errno(acknowledgement)
    except OSError as error:
        owner.close()
        raise KernelError(
            error.errno or 0, "adding a table", f"inet {ANCHOR_TABLE}", "is nf_tables there?"
        ) from None
    return owner


def _requests() -> list[bytes]:
    """Build the messages that create the anchor's table, chains and rules."""
    is_new = _equals("ct", uapi.NFT_CT_STATE, struct.pack("=I", _STATE_NEW))
    ungrouped = _equals("ct", uapi.NFT_CT_MARK, bytes(4)) + is_new
    ungrouped += _equals("meta", uapi.NFT_META_IIFNAME, b"hv")
    ungrouped += _equals("meta", uapi.NFT_META_IIFKIND, b"macvlan".ljust(16, b"\0"))
    marked = [
        _equals("meta", uapi.NFT_META_MARK, struct.pack("=I", mark)) + is_new
        for mark in (OPEN_MARK, HANDOVER_MARK)
    ]
    owned = be32(uapi.NFTA_TABLE_FLAGS, uapi.NFT_TABLE_F_OWNER)
    return [
        nft_request(uapi.NFT_MSG_NEWTABLE, _TABLE + owned, _CREATE),
        *_dropping_chain("anchor", uapi.NF_INET_PRE_ROUTING, _AFTER_FIRST_PACKETS, [ungrouped]),
        *_dropping_chain("marked", uapi.NF_INET_POST_ROUTING, _BEFORE_ALL, marked),
    ]


def _equals(kind: str, key: int, value: bytes) -> bytes:
    """Encode the condition that a `ct` or `meta` key begins with these bytes."""
    # Both expressions number their attributes alike.
    load = {uapi.NFTA_CT_DREG: uapi.NFT_REG_1, uapi.NFTA_CT_KEY: key}
    compare = {uapi.NFTA_CMP_SREG: uapi.NFT_REG_1, uapi.NFTA_CMP_OP: uapi.NFT_CMP_EQ}
    data = {uapi.NFTA_CMP_DATA: attribute(uapi.NFTA_DATA_VALUE, value)}
    return pack_expression(kind, load) + pack_expression("cmp", {**compare, **data})


def _dropping_chain(name: str, hook: int, priority: int, rules: list[bytes]) -> Iterator[bytes]:
    """Yield the messages for a nat chain that drops the packets which meet one of `rules`."""
    place = {uapi.NFTA_HOOK_HOOKNUM: hook, uapi.NFTA_HOOK_PRIORITY: priority}
    chain = _TABLE + string(uapi.NFTA_CHAIN_NAME, name) + string(uapi.NFTA_CHAIN_TYPE, "nat")
    chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(place))
    yield nft_request(uapi.NFT_MSG_NEWCHAIN, chain, _CREATE)
    verdict = attribute(uapi.NFTA_DATA_VERDICT, be32(uapi.NFTA_VERDICT_CODE, uapi.NF_DROP))
    drop = {uapi.NFTA_IMMEDIATE_DREG: uapi.NFT_REG_VERDICT, uapi.NFTA_IMMEDIATE_DATA: verdict}
    for conditions in rules:
        expressions = conditions + pack_expression("immediate", drop)
        rule = name_chain(ANCHOR_TABLE, name) + attribute(uapi.NFTA_RULE_EXPRESSIONS, expressions)
        rule += attribute(uapi.NFTA_RULE_USERDATA, pack_comment(_COMMENT))
        yield nft_request(uapi.NFT_MSG_NEWRULE, rule, _CREATE | uapi.NLM_F_APPEND)
