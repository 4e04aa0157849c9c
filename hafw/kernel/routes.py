"""Read the configured routes, and set the routes of uplinks, in the calling thread's namespace.

With NETLINK_GET_STRICT_CHK the kernel filters a dump by table, protocol and interface
(ip_valid_fib_dump_req), so a routing daemon's full Internet table costs nothing in this process.
"""

from __future__ import annotations

import errno
import socket
from collections.abc import Iterable
from dataclasses import dataclass, field
from ipaddress import ip_address

from hafw.base.errors import KernelError
from hafw.kernel import uapi
from hafw.kernel.netlink import (
    attribute,
    change_routing,
    dump_datagrams,
    host_number,
    open_socket,
    u32,
)
from hafw.kernel.rtnetlink import IP_VERSIONS, parse_route, route_header
from hafw.kernel.rules import FAMILIES, UPLINK_PROTOCOL

_RTPROT_ZSTATIC = 196
"""The protocol of FRR's static routes."""
STATIC_PROTOCOL = 143
"""The protocol of the `routes` in cluster.yaml."""
CONFIGURED_PROTOCOLS = {
    STATIC_PROTOCOL: "hafw",
    uapi.RTPROT_BOOT: "boot",
    uapi.RTPROT_STATIC: "static",
    uapi.RTPROT_RA: "ra",
    uapi.RTPROT_DHCP: "dhcp",
    _RTPROT_ZSTATIC: "zstatic",
}
"""The protocols of configured routes. All others belong to the kernel or to a routing daemon."""
ROUTES_MAX = 4096
"""Reading stops after this many routes of one family and protocol."""
MAIN_TABLE = uapi.RT_TABLE_MAIN
_KINDS = {
    uapi.RTN_UNICAST: "",
    uapi.RTN_BLACKHOLE: "blackhole",
    uapi.RTN_UNREACHABLE: "unreachable",
    uapi.RTN_PROHIBIT: "prohibit",
    uapi.RTN_THROW: "throw",
}
"""The types of route that apply to forwarded packets, as `ip route` prints them."""


@dataclass(frozen=True, slots=True)
class KernelRoute:
    """A route in a form that gateways can compare, even if their interfaces have other names."""

    family: int
    """The IP version, 4 or 6."""
    to: str
    via: tuple[str, ...]
    """The sorted addresses of the routers, or the interface names if `on_link`."""
    set_by: str
    kind: str = ""
    """Empty for a unicast route, or a type such as ``blackhole``."""
    on_link: bool = False
    """Whether the destination is reached without a router."""
    table: int = MAIN_TABLE
    ifindex: int = field(default=0, compare=False)
    """The interface of the first next hop."""
    metric: int = field(default=0, compare=False)
    source: str = field(default="", compare=False)
    """The preferred source address, if the route has one."""

    @property
    def is_host_route(self) -> bool:
        """Whether the destination is a single address."""
        return self.to.endswith("/32" if self.family == 4 else "/128")

    @property
    def default(self) -> bool:
        """Whether this is a unicast default route of the main table."""
        return self.to in ("0.0.0.0/0", "::/0") and not self.kind and self.table == MAIN_TABLE


def read_routes(others: Iterable[int] = ()) -> list[KernelRoute]:
    """Return the configured routes of the main table and `others`, sorted. Raises KernelError."""
    try:
        names = dict(socket.if_nameindex())
    except OSError as error:
        raise KernelError(error.errno or errno.EIO, "a list of the devices", "rtnetlink") from None
    found: list[KernelRoute] = []
    for table in (MAIN_TABLE, *others):
        for family in (socket.AF_INET, socket.AF_INET6):
            for protocol in CONFIGURED_PROTOCOLS:
                found += _dump(family, table, protocol, names)
    return sorted(
        found, key=lambda r: (r.table != MAIN_TABLE, r.table, r.family, not r.default, r.to, r.via)
    )


def read_local_routes() -> list[KernelRoute]:
    """List the routes of all tables, except those of routing daemons. Raises KernelError."""
    return [
        route
        for family in (socket.AF_INET, socket.AF_INET6)
        for protocol in (uapi.RTPROT_KERNEL, *CONFIGURED_PROTOCOLS, UPLINK_PROTOCOL)
        for route in _dump(family, uapi.RT_TABLE_UNSPEC, protocol, {})
    ]


def own_routes(table: int) -> list[KernelRoute]:
    """Return the routes with hafw's protocol number in a table. Raises KernelError."""
    return routes_of_protocol(table, UPLINK_PROTOCOL)


def routes_of_protocol(table: int, protocol: int) -> list[KernelRoute]:
    """Return the routes of both families with a protocol number in a table. Raises KernelError."""
    return [route for family in FAMILIES.values() for route in _dump(family, table, protocol, {})]


def routes_by_interface(ifindex: int) -> list[KernelRoute]:
    """Return the routes of all tables and protocols that use an interface. Raises KernelError."""
    return [
        route
        for family in FAMILIES.values()
        for route in _dump(family, uapi.RT_TABLE_UNSPEC, uapi.RTPROT_UNSPEC, {}, ifindex)
    ]


def uplink_route(family: int, table: int) -> tuple[int, str] | None:
    """Return the interface index and router of an uplink table's route. Raises KernelError."""
    for route in _dump(FAMILIES[family], table, UPLINK_PROTOCOL, {}):
        return route.ifindex, "" if route.on_link else ",".join(route.via)
    return None


def set_uplink_route(
    family: int, table: int, way: tuple[int, str] | None, source: str = ""
) -> None:
    """Set the default route of an uplink's table, or delete it if `way` is None.

    `way` is an interface index and a router, or "" for no router. The router need not be in a
    network of the interface. `source` is the preferred source address. Raises KernelError."""
    ifindex, router = way or (0, "")
    body = route_header(
        FAMILIES[family],
        protocol=UPLINK_PROTOCOL,
        scope=uapi.RT_SCOPE_UNIVERSE if way else uapi.RT_SCOPE_NOWHERE,
        kind=uapi.RTN_UNICAST,
        flags=uapi.RTNH_F_ONLINK if router else 0,
    )
    body += u32(uapi.RTA_TABLE, table) + u32(uapi.RTA_OIF, ifindex)
    body += attribute(uapi.RTA_GATEWAY, ip_address(router).packed) if router else b""
    body += attribute(uapi.RTA_PREFSRC, ip_address(source).packed) if source else b""
    replace = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
    kind, flags = (uapi.RTM_NEWROUTE, replace) if way else (uapi.RTM_DELROUTE, 0)
    change_routing(kind, flags, body, f"the IPv{family} default route of table {table}")


def _dump(
    family: int, table: int, protocol: int, names: dict[int, str], ifindex: int = 0
) -> list[KernelRoute]:
    """Read the routes of one address family, table, protocol and interface. Raises KernelError."""
    query = route_header(family, protocol=protocol) + u32(uapi.RTA_TABLE, table)
    query += u32(uapi.RTA_OIF, ifindex) if ifindex else b""
    found: list[KernelRoute] = []
    try:
        with open_socket(uapi.NETLINK_ROUTE, timeout_s=1) as sock:
            sock.setsockopt(uapi.SOL_NETLINK, uapi.NETLINK_GET_STRICT_CHK, 1)
            for received in dump_datagrams(sock, uapi.RTM_GETROUTE, query):
                found += routes_in(received, family, names)
                if len(found) >= ROUTES_MAX:
                    break
    except OSError as error:
        # ENOENT means that the table has never had a route, and ENODEV that the interface is gone.
        if error.errno not in (errno.ENOENT, errno.ENODEV, errno.EAFNOSUPPORT):
            code = error.errno or errno.EIO
            raise KernelError(code, "a list of the routes", f"table {table}") from None
    return found


def routes_in(
    received: Iterable[tuple[int, bytes]], family: int, names: dict[int, str]
) -> list[KernelRoute]:
    """Convert rtnetlink messages to routes, skipping local and multicast routes.

    Other families are skipped too: a kernel without IPv6 answers an IPv6 dump with all of them.
    `names` maps interface indexes to names."""
    routes = []
    for kind, body in received:
        route = parse_route(body) if kind == uapi.RTM_NEWROUTE else None
        if route is None or route.family != family or route.kind not in _KINDS:
            continue
        hops = route.next_hops()
        unicast = route.kind == uapi.RTN_UNICAST
        via = [str(ip_address(router)) if router else "" for _, router in hops]
        if on_link := not any(via):
            via = [names.get(index, f"device {index}") for index, _ in hops]
        destination = route.attributes.get(
            uapi.RTA_DST, bytes(4 if family == socket.AF_INET else 16)
        )
        source = route.attributes.get(uapi.RTA_PREFSRC)
        routes.append(
            KernelRoute(
                family=IP_VERSIONS[family],
                to=f"{ip_address(destination)}/{route.prefix_length}",
                via=tuple(sorted(via)) if unicast else (),
                set_by=CONFIGURED_PROTOCOLS.get(route.protocol, str(route.protocol)),
                kind=_KINDS[route.kind],
                on_link=on_link and unicast,
                table=route.table,
                ifindex=hops[0][0] if hops else 0,
                metric=host_number(route.attributes.get(uapi.RTA_PRIORITY)),
                source=str(ip_address(source)) if source else "",
            )
        )
    return routes
