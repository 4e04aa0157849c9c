"""Read and set the two kernel objects of proxy ARP and ND: host routes and proxy entries.

Both carry hafw's routing protocol number, so those of other programs are never touched. All
functions work in the calling thread's network namespace and raise KernelError.
"""

from __future__ import annotations

import socket
import struct
from collections.abc import Iterable
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from typing import Literal, NamedTuple

from hafw.kernel import uapi
from hafw.kernel.netlink import attribute, attributes, change_routing, dump, u32
from hafw.kernel.routes import MAIN_TABLE, own_routes
from hafw.kernel.rtnetlink import route_header
from hafw.kernel.rules import FAMILIES, UPLINK_PROTOCOL

METRIC = 141
"""The metric of the host routes. IPv6 refuses a route that equals another but for its protocol."""
_NDMSG = struct.Struct("=BxxxiHBx")
_PROTOCOL = bytes([UPLINK_PROTOCOL])


class ProxyObject(NamedTuple):
    """A host route to an address, or a proxy entry (`ip neigh show proxy`) for it."""

    kind: Literal["route", "proxy entry"]
    address: IPv4Address | IPv6Address
    ifindex: int
    table: int = MAIN_TABLE
    """The routing table of a host route."""


def read_proxy_objects(vrf_tables: Iterable[int] = ()) -> set[ProxyObject]:
    """Return the host routes and proxy entries that hafw has added."""
    found = {
        ProxyObject("route", ip_interface(route.to).ip, route.ifindex, table)
        for table in (MAIN_TABLE, *vrf_tables)
        for route in own_routes(table)
        if route.is_host_route  # The others belong to providers.
    }
    query = _NDMSG.pack(socket.AF_UNSPEC, 0, 0, uapi.NTF_PROXY)
    for _, body in dump(uapi.NETLINK_ROUTE, uapi.RTM_GETNEIGH, query, "proxy entries"):
        entry = attributes(body[_NDMSG.size :])
        if entry.get(uapi.NDA_PROTOCOL) == _PROTOCOL:
            _, ifindex, _, _ = _NDMSG.unpack_from(body)
            found.add(ProxyObject("proxy entry", ip_address(entry[uapi.NDA_DST]), ifindex))
    return found


def set_proxy_object(one: ProxyObject, *, present: bool) -> None:
    """Add a host route or a proxy entry, or delete it."""
    family = FAMILIES[one.address.version]
    octets = one.address.packed
    if one.kind == "route":
        add = uapi.RTM_NEWROUTE
        delete = uapi.RTM_DELROUTE
        body = route_header(
            family,
            one.address.max_prefixlen,
            protocol=UPLINK_PROTOCOL,
            scope=uapi.RT_SCOPE_LINK,
            kind=uapi.RTN_UNICAST,
        )
        body += attribute(uapi.RTA_DST, octets) + u32(uapi.RTA_OIF, one.ifindex)
        body += u32(uapi.RTA_PRIORITY, METRIC) + u32(uapi.RTA_TABLE, one.table)
    else:
        add = uapi.RTM_NEWNEIGH
        delete = uapi.RTM_DELNEIGH
        # The host may be a router, and its neighbours drop one that stops saying so (RFC 4861,
        # section 7.2.5). The flag does no harm for other hosts.
        body = _NDMSG.pack(family, one.ifindex, 0, uapi.NTF_PROXY | uapi.NTF_ROUTER)
        body += attribute(uapi.NDA_DST, octets) + attribute(uapi.NDA_PROTOCOL, _PROTOCOL)
    kind, flags = (add, uapi.NLM_F_CREATE) if present else (delete, 0)
    change_routing(kind, flags, body, f"the {one.kind} for {one.address}")
