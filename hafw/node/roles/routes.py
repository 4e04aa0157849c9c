"""Put an address or a route into the kernel, or take it out (rtnetlink(7)). Shell."""

from __future__ import annotations

import errno
import socket
import struct
from ipaddress import ip_address, ip_interface, ip_network

import msgspec

from hafw.config.model import ClusterConfig, device_of
from hafw.kernel.device_list import index_of
from hafw.kernel.netlink import attribute, message

PROTOCOL = 104
"""`ip route show proto 104`. No routing daemon takes it for its own, and status does not compare
such routes between the gateways."""
_METRICS = {4: 0, 6: 512}
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}
_NEWADDR, _NEWROUTE = 20, 24
"""The next number deletes."""
_REQUEST_ACK, _CREATE = 0x5, 0x400
"""Without NLM_F_REPLACE: a route of the system to the same network stays, behind ours."""
_IFA_ADDRESS, _IFA_LOCAL, _IFA_F_NODAD = 1, 2, 2
_DST, _OIF, _GATEWAY, _PRIORITY, _PREFSRC, _TABLE = 1, 4, 5, 6, 7, 15
_UNICAST, _BLACKHOLE, _SCOPE_LINK = 1, 6, 253
_NOT_THERE = (errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO)


class Address(msgspec.Struct, frozen=True, tag=True):
    address: str
    device: str

    def __str__(self) -> str:
        return f"the address {self.address} on {self.device}"

    def request(self, ifindex: int) -> tuple[int, bytes]:
        own = ip_interface(self.address)
        flags = _IFA_F_NODAD if own.version == 6 else 0
        head = (_FAMILIES[own.version], own.network.prefixlen, flags, 0, ifindex)
        ends = attribute(_IFA_LOCAL, own.ip.packed) + attribute(_IFA_ADDRESS, own.ip.packed)
        return _NEWADDR, struct.pack("=BBBBI", *head) + ends


class Route(msgspec.Struct, frozen=True, tag=True):
    """Empty: not said."""

    to: str
    via: str
    device: str
    source: str
    metric: int
    table: int

    def __str__(self) -> str:
        said = {"to": self.to, "via": self.via, "on": self.device, "from": self.source}
        return "the route " + " ".join(f"{word} {what}" for word, what in said.items() if what)

    def request(self, ifindex: int) -> tuple[int, bytes]:
        to = ip_network(self.to)
        kind = _UNICAST if self.via or self.device else _BLACKHOLE
        scope = _SCOPE_LINK if self.device and not self.via else 0
        head = (_FAMILIES[to.version], to.prefixlen, 0, 0, 0, PROTOCOL, scope, kind, 0)
        body = struct.pack("=8BI", *head) + attribute(_DST, to.network_address.packed)
        for key, address in ((_GATEWAY, self.via), (_PREFSRC, self.source)):
            body += attribute(key, ip_address(address).packed) if address else b""
        for key, number in ((_OIF, ifindex), (_PRIORITY, self.metric), (_TABLE, self.table)):
            body += attribute(key, struct.pack("=I", number)) if number else b""
        return _NEWROUTE, body


def of_group(config: ClusterConfig, node: str, name: str) -> dict[str, Address | Route]:
    """By their paths in cluster.yaml, in the order to put them in."""
    group = config.groups[name]
    found: dict[str, Address | Route] = {}
    for place, one in enumerate(group.addresses):
        device = device_of(config, node, one.device)
        found[f"groups.{name}.addresses.{place}"] = Address(str(one.address), device)
    for place, route in enumerate(group.routes):
        found[f"groups.{name}.routes.{place}"] = Route(
            str(route.to),
            str(route.via or ""),
            device_of(config, node, route.device or ""),
            str(route.source or ""),
            _METRICS[route.to.version] if route.metric is None else route.metric,
            route.table,
        )
    return found


def put(one: Address | Route, *, there: bool) -> int:
    """The errno; 0 also if it was so already, and then the kernel tells nobody of a change."""
    ifindex = index_of(one.device) if one.device else 0
    if one.device and not ifindex:
        return errno.ENODEV if there else 0
    kind, body = one.request(ifindex)
    kind, flags = (kind, _REQUEST_ACK | _CREATE) if there else (kind + 1, _REQUEST_ACK)
    try:
        with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as netlink:
            netlink.send(message(kind, flags, body))
            code: int = -struct.unpack_from("=i", netlink.recv(4096), 16)[0]
    except OSError as error:
        return error.errno or errno.EIO
    return 0 if code in ((errno.EEXIST,) if there else _NOT_THERE) else code
