"""The routes that somebody set, of the main table and of others: not the kernel's own for
addresses, nor a routing daemon's, which come and go. In the calling thread's network namespace.

`RTM_GETROUTE` (rtnetlink(7)) with NETLINK_GET_STRICT_CHK: the kernel picks the table and the
protocol (net/ipv4/fib_frontend.c, ip_valid_fib_dump_req), so a table with all routes of the
Internet costs a walk in the kernel and nothing here.
"""

from __future__ import annotations

import errno
import socket
import struct
from collections.abc import Iterable, Iterator
from dataclasses import dataclass, field
from ipaddress import ip_address

from hafw.errors import KernelError
from hafw.kernel.netlink import attribute, change_routing
from hafw.kernel.rules import FAMILIES, OF_UPLINKS

SET_BY = {3: "boot", 4: "static", 9: "ra", 16: "dhcp", 196: "zstatic"}
"""rtnetlink.h, RTPROT_*: by hand, by the system's network files, by an advertisement, by DHCP, and
FRR's static ones. All other numbers are the kernel's or a routing daemon's."""
ROUTES_MAX = 4096
"""Of one family and protocol. Who has more of them does not set them by hand."""

_HEADER = struct.Struct("=IHHII")
_ROUTE = struct.Struct("=8BI")
_ATTRIBUTE = struct.Struct("=HH")
_NEXT_HOP = struct.Struct("=HBBi")
_NLMSG_ERROR, _NLMSG_DONE = 2, 3
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_GETROUTE = 24, 25, 26
_CREATE_OR_REPLACE, _RTN_UNICAST, _RTNH_F_ONLINK, _ANY_SCOPE = 0x500, 1, 4, 255
_NLM_F_REQUEST_DUMP = 0x1 | 0x300
_SOL_NETLINK, _NETLINK_GET_STRICT_CHK = 270, 12
MAIN = 254
_ALL_TABLES, _RTPROT_KERNEL = 0, 2
_DST, _OIF, _GATEWAY, _MULTIPATH, _TABLE, _VIA = 1, 4, 5, 9, 15, 18
_RECEIVE_BYTES = 1 << 17
_ANSWER_S = 1.0
_KINDS = {1: "", 6: "blackhole", 7: "unreachable", 8: "prohibit", 9: "throw"}
"""RTN_*, of those that are set by hand; unicast is not said."""


@dataclass(frozen=True, slots=True)
class Route:
    """`via`: the routers, which are the same for all gateways where the devices have other names;
    sorted. `kind`: empty, or ``blackhole`` and the like."""

    family: int
    """4 or 6."""
    to: str
    via: tuple[str, ...]
    set_by: str
    kind: str = ""

    on_link: bool = False
    """`via` are devices: what is there needs no router."""
    table: int = MAIN
    ifindex: int = field(default=0, compare=False)
    """Of the first next hop."""

    @property
    def default(self) -> bool:
        return self.to in ("0.0.0.0/0", "::/0") and not self.kind and self.table == MAIN


def read_routes(others: Iterable[int] = ()) -> list[Route]:
    """Of the main table and `others`, in a stable order. Raises KernelError."""
    try:
        names = dict(socket.if_nameindex())
    except OSError as error:
        raise KernelError(error.errno or errno.EIO, "a list of the devices", "rtnetlink") from None
    found: list[Route] = []
    for table in (MAIN, *others):
        for family in (socket.AF_INET, socket.AF_INET6):
            for protocol in SET_BY:
                found += _dump(family, table, protocol, names)
    return sorted(
        found, key=lambda r: (r.table != MAIN, r.table, r.family, not r.default, r.to, r.via)
    )


def read_local_routes() -> list[Route]:
    """List the routes of all tables, except those of routing daemons. Raises KernelError."""
    return [
        route
        for family in (socket.AF_INET, socket.AF_INET6)
        for protocol in (_RTPROT_KERNEL, *SET_BY, OF_UPLINKS)
        for route in _dump(family, _ALL_TABLES, protocol, {})
    ]


def uplink_route(family: int, table: int) -> tuple[int, str] | None:
    """Device and router of what `set_uplink_route` wrote. Raises KernelError."""
    for route in _dump(FAMILIES[family], table, OF_UPLINKS, {}):
        return route.ifindex, "" if route.on_link else ",".join(route.via)
    return None


def set_uplink_route(family: int, table: int, way: tuple[int, str] | None) -> None:
    """The default route of a table: by a device and a router ("" for none), which need not be in a
    network of that device. None removes it. Raises KernelError."""
    ifindex, router = way or (0, "")
    scope, flags = 0 if way else _ANY_SCOPE, _RTNH_F_ONLINK if router else 0
    body = _ROUTE.pack(FAMILIES[family], 0, 0, 0, 0, OF_UPLINKS, scope, _RTN_UNICAST, flags)
    body += attribute(_TABLE, struct.pack("=I", table))
    body += attribute(_OIF, struct.pack("=I", ifindex))
    body += attribute(_GATEWAY, ip_address(router).packed) if router else b""
    request = (_RTM_NEWROUTE, _CREATE_OR_REPLACE) if way else (_RTM_DELROUTE, 0)
    change_routing(*request, body, f"the IPv{family} default route of table {table}")


def _dump(family: int, table: int, protocol: int, names: dict[int, str]) -> list[Route]:
    body = _ROUTE.pack(family, 0, 0, 0, 0, protocol, 0, 0, 0)
    body += _ATTRIBUTE.pack(8, _TABLE) + struct.pack("=I", table)
    request = (
        _HEADER.pack(_HEADER.size + len(body), _RTM_GETROUTE, _NLM_F_REQUEST_DUMP, 1, 0) + body
    )
    found: list[Route] = []
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as asking:
            asking.setsockopt(_SOL_NETLINK, _NETLINK_GET_STRICT_CHK, 1)
            asking.settimeout(_ANSWER_S)
            asking.send(request)
            while len(found) < ROUTES_MAX:
                routes, error = parse_routes(asking.recv(_RECEIVE_BYTES), family, names)
                found += routes
                if error is not None:
                    # ENOENT: nothing was ever written into the table.
                    if error not in (0, errno.ENOENT, errno.EAFNOSUPPORT):
                        raise KernelError(error, "a list of the routes", f"table {table}")
                    break
    except OSError as error:
        raise KernelError(
            error.errno or errno.EIO, "a list of the routes", f"table {table}"
        ) from None
    return found


def parse_routes(
    buffer: bytes, family: int, names: dict[int, str]
) -> tuple[list[Route], int | None]:
    """Of one datagram; the errno if the dump ends in it, 0 for a good end."""
    found: list[Route] = []
    at = 0
    while at + _HEADER.size <= len(buffer):
        length, kind, _, _, _ = _HEADER.unpack_from(buffer, at)
        if length < _HEADER.size or at + length > len(buffer):
            break
        body = buffer[at + _HEADER.size : at + length]
        if kind in (_NLMSG_DONE, _NLMSG_ERROR):
            code = struct.unpack_from("=i", body)[0] if len(body) >= 4 else 0
            return found, -code
        if kind == _RTM_NEWROUTE and len(body) >= _ROUTE.size:
            route = _route(body, family, names)
            if route is not None:
                found.append(route)
        at += (length + 3) & ~3
    return found, None


def _route(body: bytes, family: int, names: dict[int, str]) -> Route | None:
    """None: of another family (without IPv6 the kernel answers for all), or no route for packets
    that are passed on (local, multicast)."""
    of, bits, _, _, table, protocol, _, kind, _ = _ROUTE.unpack_from(body)
    if of != family or kind not in _KINDS:
        return None
    said = dict(_attributes(body[_ROUTE.size :]))
    if _MULTIPATH in said:
        hops = list(_next_hops(said[_MULTIPATH]))
    else:
        hops = [(struct.unpack("=I", said[_OIF])[0] if _OIF in said else 0, said)]
    routers = [_router(more) for _, more in hops]
    on_link = not any(routers)
    via = [names.get(index, f"device {index}") for index, _ in hops] if on_link else routers
    bare = bytes(4 if family == socket.AF_INET else 16)
    return Route(
        4 if family == socket.AF_INET else 6,
        f"{ip_address(said.get(_DST, bare))}/{bits}",
        () if _KINDS[kind] else tuple(sorted(via)),
        SET_BY.get(protocol, str(protocol)),
        _KINDS[kind],
        on_link and not _KINDS[kind],
        struct.unpack("=I", said[_TABLE])[0] if _TABLE in said else table,
        hops[0][0] if hops else 0,
    )


def _router(said: dict[int, bytes]) -> str:
    """RTA_VIA is one of the other family, after the number of that."""
    address = said.get(_GATEWAY) or said.get(_VIA, b"")[2:]
    return str(ip_address(address)) if address else ""


def _next_hops(buffer: bytes) -> Iterator[tuple[int, dict[int, bytes]]]:
    """``struct rtnexthop``, each with its attributes."""
    at = 0
    while at + _NEXT_HOP.size <= len(buffer):
        length, _, _, index = _NEXT_HOP.unpack_from(buffer, at)
        if length < _NEXT_HOP.size:
            return
        yield index, dict(_attributes(buffer[at + _NEXT_HOP.size : at + length]))
        at += (length + 3) & ~3


def _attributes(buffer: bytes) -> Iterator[tuple[int, bytes]]:
    at = 0
    while at + _ATTRIBUTE.size <= len(buffer):
        length, kind = _ATTRIBUTE.unpack_from(buffer, at)
        if length < _ATTRIBUTE.size:
            return
        yield kind & 0x3FFF, buffer[at + _ATTRIBUTE.size : at + length]
        at += (length + 3) & ~3
