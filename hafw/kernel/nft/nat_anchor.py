"""Keep established flows translated, and new flows out, while hafw's nftables tables are gone.

After ``nft flush ruleset`` it takes some milliseconds to close the gate. The kernel tracks and
translates connections only while some rule needs that, so a packet for a VIP would reach the
gateway's own TCP, which resets the connection. And a new flow would pass unfiltered, and would
count as established when the policy is back.

So a process holds a table that belongs to the socket that created it (NFT_TABLE_F_OWNER): a flush
by another process skips the table, and closing the socket deletes it. Its chain has the type
nat, which keeps NAT active and costs nothing for established flows. It drops the forwarded first
packets that the gate has let in and the policy has not seen:

- On a group's interface, the policy's chain first_packets would have set the ct mark.
- On other interfaces, the policy would have removed the gate's packet mark or dropped the packet.

A packet from one of the gateway's own addresses is never dropped. The outer packet of an IPsec
tunnel is a new flow of the gateway, but keeps the inner packet's input interface and mark.

nft lists the table as follows. Each rule also needs an unconfirmed entry and a foreign source::

    table inet hafw_nat {
        flags owner
        chain anchor {
            type nat hook postrouting priority -199; policy accept;
            ct mark 0x00000000 ct zone 0 iifname "hv*" meta iifkind "macvlan" ct state new drop
            meta mark 0x00004843 ct state new drop
            meta mark 0x00004841 ct state new drop
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterator

from hafw.base.errors import KernelError
from hafw.base.flow import HANDOVER_MARK, IPS_CONFIRMED, OPEN_MARK
from hafw.kernel import netlink, uapi
from hafw.kernel.netlink import attribute, be32, pack_attributes, string
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    name_chain,
    nft_request,
    pack_comment,
    pack_equals,
    pack_expression,
    pack_verdict,
    transaction,
)

ANCHOR_TABLE = "hafw_nat"
_TABLE = string(TABLE_ATTRIBUTE, ANCHOR_TABLE)
_CREATE = uapi.NLM_F_ACK | uapi.NLM_F_CREATE
_FIRST = -199
"""The earliest priority that a nat chain can have."""
_STATE_NEW = 1 << 3
"""NF_CT_STATE_BIT(IP_CT_NEW)."""
_COMMENT = "no new flow passes while the policy is flushed"


def create_nat_anchor() -> socket.socket:
    """Create the table that keeps NAT active, and return the socket that owns it.

    The table exists until the socket is closed. Raises KernelError."""
    owner = netlink.open_socket(uapi.NETLINK_NETFILTER, timeout_s=1)
    try:
        requests = list(_requests())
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


def _pack_foreign_source() -> bytes:
    """Encode the condition ``fib saddr type != local``."""
    lookup = {
        uapi.NFTA_FIB_DREG: uapi.NFT_REG_1,
        uapi.NFTA_FIB_RESULT: uapi.NFT_FIB_RESULT_ADDRTYPE,
        uapi.NFTA_FIB_FLAGS: uapi.NFTA_FIB_F_SADDR,
    }
    compare: dict[int, bytes | int] = {
        uapi.NFTA_CMP_SREG: uapi.NFT_REG_1,
        uapi.NFTA_CMP_OP: uapi.NFT_CMP_NEQ,
        uapi.NFTA_CMP_DATA: attribute(uapi.NFTA_DATA_VALUE, struct.pack("=I", uapi.RTN_LOCAL)),
    }
    return pack_expression("fib", lookup) + pack_expression("cmp", compare)


def _requests() -> Iterator[bytes]:
    """Yield the messages that create the anchor's table, chain and rules."""
    owned = be32(uapi.NFTA_TABLE_FLAGS, uapi.NFT_TABLE_F_OWNER)
    yield nft_request(uapi.NFT_MSG_NEWTABLE, _TABLE + owned, _CREATE)
    hook = {uapi.NFTA_HOOK_HOOKNUM: uapi.NF_INET_POST_ROUTING, uapi.NFTA_HOOK_PRIORITY: _FIRST}
    chain = _TABLE + string(uapi.NFTA_CHAIN_NAME, "anchor") + string(uapi.NFTA_CHAIN_TYPE, "nat")
    chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(hook))
    yield nft_request(uapi.NFT_MSG_NEWCHAIN, chain, _CREATE)
    ungrouped = pack_equals("ct", uapi.NFT_CT_MARK, bytes(4))
    ungrouped += pack_equals(
        "ct", uapi.NFT_CT_ZONE, bytes(2)
    )  # The self-test's probes have no mark.
    ungrouped += pack_equals("meta", uapi.NFT_META_IIFNAME, b"hv")
    ungrouped += pack_equals("meta", uapi.NFT_META_IIFKIND, b"macvlan".ljust(16, b"\0"))
    marked = [
        pack_equals("meta", uapi.NFT_META_MARK, struct.pack("=I", mark))
        for mark in (OPEN_MARK, HANDOVER_MARK)
    ]
    drop_if_new = pack_equals("ct", uapi.NFT_CT_STATE, struct.pack("=I", _STATE_NEW))
    # The replica of a one-way flow is `new` too, but it is confirmed.
    drop_if_new += pack_equals(
        "ct", uapi.NFT_CT_STATUS, bytes(4), struct.pack("=I", IPS_CONFIRMED)
    )
    drop_if_new += _pack_foreign_source() + pack_verdict(uapi.NF_DROP)
    for conditions in (ungrouped, *marked):
        rule = name_chain(ANCHOR_TABLE, "anchor")
        rule += attribute(uapi.NFTA_RULE_EXPRESSIONS, conditions + drop_if_new)
        rule += attribute(uapi.NFTA_RULE_USERDATA, pack_comment(_COMMENT))
        yield nft_request(uapi.NFT_MSG_NEWRULE, rule, _CREATE | uapi.NLM_F_APPEND)
