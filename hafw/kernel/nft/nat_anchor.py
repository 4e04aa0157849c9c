"""Keep the kernel translating established flows while hafw's nftables tables are gone.

The kernel tracks and translates connections only while some rule needs that. After
``nft flush ruleset`` a packet for a VIP would reach the gateway's own TCP, which resets the
connection before the gate can be closed. So a process holds a table with one rule that has no
effect but needs both. The table belongs to the socket that created it (NFT_TABLE_F_OWNER): a flush
by another process skips the table, and closing the socket deletes it.

nft lists the table as::

    table inet hafw_nat {
        flags owner
        chain anchor {
            type nat hook prerouting priority dstnat + 1; policy accept;
            ct mark 0x00000000 comment "established flows stay translated if tables are flushed"
"""

from __future__ import annotations

import socket

from hafw.errors import KernelError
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
_AFTER_DSTNAT = -99
_COMMENT = "established flows stay translated if tables are flushed"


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
    """Build the three messages that create the anchor's table, chain and rule."""
    table = string(TABLE_ATTRIBUTE, ANCHOR_TABLE)
    hook = {
        uapi.NFTA_HOOK_HOOKNUM: uapi.NF_INET_PRE_ROUTING,
        uapi.NFTA_HOOK_PRIORITY: _AFTER_DSTNAT,
    }
    chain = table + string(uapi.NFTA_CHAIN_NAME, "anchor") + string(uapi.NFTA_CHAIN_TYPE, "nat")
    chain += attribute(uapi.NFTA_CHAIN_HOOK, pack_attributes(hook))
    load = {uapi.NFTA_CT_DREG: uapi.NFT_REG_1, uapi.NFTA_CT_KEY: uapi.NFT_CT_MARK}
    compare = {uapi.NFTA_CMP_SREG: uapi.NFT_REG_1, uapi.NFTA_CMP_OP: uapi.NFT_CMP_EQ}
    expressions = pack_expression("ct", load)
    expressions += pack_expression(
        "cmp", {**compare, uapi.NFTA_CMP_DATA: be32(uapi.NFTA_DATA_VALUE, 0)}
    )
    rule = name_chain(ANCHOR_TABLE, "anchor") + attribute(uapi.NFTA_RULE_EXPRESSIONS, expressions)
    rule += attribute(uapi.NFTA_RULE_USERDATA, pack_comment(_COMMENT))
    owned = be32(uapi.NFTA_TABLE_FLAGS, uapi.NFT_TABLE_F_OWNER)
    flags = uapi.NLM_F_ACK | uapi.NLM_F_CREATE
    return [
        nft_request(uapi.NFT_MSG_NEWTABLE, table + owned, flags),
        nft_request(uapi.NFT_MSG_NEWCHAIN, chain, flags),
        nft_request(uapi.NFT_MSG_NEWRULE, rule, flags | uapi.NLM_F_APPEND),
    ]
