"""The interface through which BPF programs pass packets to an inspection engine (ADR 0025).

A program cannot queue a packet, so it lets the packet arrive on this interface. The policy's first
prerouting chain queues it. The next chain sends it out of the interface again, to another program.
It thus meets no conntrack, no routing by its addresses, and no rule for forwarded packets. There
is a table for each IP version, because the family inet has no `dup`::

    table ip hafw_inspection {
        chain accepted {
            type filter hook prerouting priority -2147483646; policy accept;
            iif "hafw-inspect" dup to 192.0.0.8 device "hafw-inspect" drop

All functions may raise KernelError or OSError.
"""

from __future__ import annotations

import errno
import socket
import sys
from ipaddress import ip_address
from pathlib import Path

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.device_list import index_of, is_up
from hafw.kernel.links import LinkEditor
from hafw.kernel.netlink import attribute, be32, pack_attributes, string, try_request, u32
from hafw.kernel.nft.batch import delete_tables_batch, send_batch
from hafw.kernel.nft.dump import read_tables
from hafw.kernel.nft.messages import (
    TABLE_ATTRIBUTE,
    name_chain,
    nft_request,
    pack_comment,
    pack_equals,
    pack_expression,
)
from hafw.kernel.nft.tables import INSPECTION_TABLE
from hafw.kernel.rtnetlink import route_header

DEVICE = "hafw-inspect"
QUEUE_PRIORITY = -(2**31) + 1
"""The priority of the policy's chain that queues what arrives on the interface."""
_MTU = 65535
_ROUTES = {socket.AF_INET: ("192.0.0.8", "192.0.0.8"), socket.AF_INET6: ("100::8", "fe80::1")}
"""The target of `dup` and its router. Without a router, each host would get a neighbour entry.
The targets are the dummy address of RFC 7600 and one of the discard prefix of RFC 6666.
"""
_IPV6_SETTINGS = Path(f"/proc/sys/net/ipv6/conf/{DEVICE}")


def ensure_device() -> int:
    """Create or repair the interface, its routes and its tables, and return its index."""
    if not is_up(DEVICE):
        with LinkEditor() as links:
            if not index_of(DEVICE):
                links.create_standalone(DEVICE, "ifb", u32(uapi.IFLA_MTU, _MTU))
            if _IPV6_SETTINGS.exists():
                (_IPV6_SETTINGS / "addr_gen_mode").write_text("1")  # No link-local address.
                (_IPV6_SETTINGS / "disable_ipv6").write_text("0")
            links.set_up(DEVICE, up=True)
    index = index_of(DEVICE)
    comment = pack_comment(f"accepted by the inspection engine, for interface {index}")
    for family in _ROUTES if _IPV6_SETTINGS.exists() else [socket.AF_INET]:
        target, router = (ip_address(text).packed for text in _ROUTES[family])
        _add_route(family, target, router, index)
        # The families ip and ip6 of nftables have the numbers of the address families.
        if [comment in rule for rule in read_tables([INSPECTION_TABLE], family).rules] != [True]:
            send_batch(_table_batch(family, target, index, comment))
    return index


def remove_device() -> None:
    """Delete the interface with its routes, and then its tables."""
    with LinkEditor() as links:
        links.delete(DEVICE)
    send_batch(delete_tables_batch((family, INSPECTION_TABLE) for family in _ROUTES))


def _add_route(family: int, target: bytes, router: bytes, index: int) -> None:
    """Add a route unless it exists. It is in the table local, which comes before any `ip rule`."""
    body = route_header(
        family, 8 * len(target), protocol=uapi.RTPROT_KERNEL, kind=uapi.RTN_UNICAST,
        flags=uapi.RTNH_F_ONLINK,
    )  # fmt: skip
    body += attribute(uapi.RTA_DST, target) + attribute(uapi.RTA_GATEWAY, router)
    body += u32(uapi.RTA_OIF, index) + u32(uapi.RTA_TABLE, uapi.RT_TABLE_LOCAL)
    code = try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWROUTE, uapi.NLM_F_CREATE, body)
    if code not in (0, errno.EEXIST):
        raise KernelError(code, f"a route to {ip_address(target)}", DEVICE)


def _table_batch(family: int, target: bytes, index: int, comment: bytes) -> bytes:
    """Build the messages that replace the table of one family."""
    device = index.to_bytes(4, sys.byteorder)
    registers = {uapi.NFTA_DUP_SREG_ADDR: uapi.NFT_REG_1, uapi.NFTA_DUP_SREG_DEV: uapi.NFT_REG_2}
    drop = be32(uapi.NFTA_VERDICT_CODE, uapi.NF_DROP)
    steps = (
        pack_equals("meta", uapi.NFT_META_IIF, device)
        + _load(uapi.NFT_REG_1, attribute(uapi.NFTA_DATA_VALUE, target))
        + _load(uapi.NFT_REG_2, attribute(uapi.NFTA_DATA_VALUE, device))
        + pack_expression("dup", registers)
        + _load(uapi.NFT_REG_VERDICT, attribute(uapi.NFTA_DATA_VERDICT, drop))
    )
    rule = name_chain(INSPECTION_TABLE, "accepted")
    rule += pack_attributes({uapi.NFTA_RULE_EXPRESSIONS: steps, uapi.NFTA_RULE_USERDATA: comment})

    table = string(TABLE_ATTRIBUTE, INSPECTION_TABLE)
    hook = be32(uapi.NFTA_HOOK_HOOKNUM, uapi.NF_INET_PRE_ROUTING)
    hook += be32(uapi.NFTA_HOOK_PRIORITY, QUEUE_PRIORITY + 1)
    chain = (
        table + string(uapi.NFTA_CHAIN_NAME, "accepted") + attribute(uapi.NFTA_CHAIN_HOOK, hook)
    )
    added = {
        uapi.NFT_MSG_NEWTABLE: table,
        uapi.NFT_MSG_NEWCHAIN: chain,
        uapi.NFT_MSG_NEWRULE: rule,
    }
    return delete_tables_batch([(family, INSPECTION_TABLE)]) + b"".join(
        nft_request(kind, content, uapi.NLM_F_CREATE, family) for kind, content in added.items()
    )


def _load(register: int, data: bytes) -> bytes:
    """Encode the expression that writes a constant or a verdict into a register."""
    fields: dict[int, bytes | int] = {
        uapi.NFTA_IMMEDIATE_DREG: register,
        uapi.NFTA_IMMEDIATE_DATA: data,
    }
    return pack_expression("immediate", fields)
