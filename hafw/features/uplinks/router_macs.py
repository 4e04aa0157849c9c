"""Tell the ruleset the MACs of the routers that share an interface. Shell.

The source MAC of a flow's first packet then shows its uplink (`hafw.policy.compiler.marks`).
"""

from __future__ import annotations

import errno
from collections import Counter
from collections.abc import Collection
from contextlib import suppress
from ipaddress import ip_address

from hafw.base.errors import KernelError
from hafw.kernel import netlink, rtnetlink, uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.nft.batch import send_batch
from hafw.kernel.nft.messages import (
    element_key,
    name_set,
    nft_request,
    pack_element,
    read_elements,
)
from hafw.policy.compiler.names import POLICY_TABLE, router_mac_set
from hafw.policy.loader.uplink_routes import LoadedUplink


def replace_elements(name: str, wanted: set[bytes]) -> None:
    """Make these the keys of a set of the policy, if it has that set. Raises KernelError."""
    try:
        if wanted == set(map(element_key, read_elements(POLICY_TABLE, name))):
            return
        named = name_set(POLICY_TABLE, name)
        batch = nft_request(uapi.NFT_MSG_DELSETELEM, named)
        for key in wanted:
            element = netlink.attribute(uapi.NFTA_SET_ELEM_LIST_ELEMENTS, pack_element(key))
            batch += nft_request(uapi.NFT_MSG_NEWSETELEM, named + element, uapi.NLM_F_CREATE)
        send_batch(batch)
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise


def update_router_macs(uplinks: Collection[LoadedUplink]) -> None:
    """Write each router's MAC into its set. A silent router keeps its last. Raises KernelError."""
    ids = {(uplink.device, uplink.id) for uplink in uplinks}
    sharers = Counter(device for device, _ in ids)
    for uplink in uplinks:
        if uplink.router and sharers[uplink.device] > 1 and (mac := _resolve(uplink)):
            replace_elements(router_mac_set(uplink.id, uplink.family), {mac})


def _resolve(uplink: LoadedUplink) -> bytes | None:
    """Return the MAC that the kernel has for a router, and make it ask if that may be outdated.

    Nothing else is sent to a router that stands by, so the kernel would forget it.
    """
    index = index_of(uplink.device)
    address = ip_address(uplink.router).packed
    entry = b""
    with suppress(OSError), netlink.open_socket(uapi.NETLINK_ROUTE) as sock:
        entry = netlink.request(sock, uapi.RTM_GETNEIGH, rtnetlink.neighbour_query(index, address))
    # NTF_USE would end a permanent entry (neighbour.c: __neigh_update).
    if not (
        entry and rtnetlink.neighbour_state(entry) & (uapi.NUD_REACHABLE | uapi.NUD_PERMANENT)
    ):
        use = rtnetlink.neighbour_query(index, address, uapi.NTF_USE)
        netlink.try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWNEIGH, uapi.NLM_F_CREATE, use)
    return rtnetlink.neighbour_mac(entry) if entry else None
