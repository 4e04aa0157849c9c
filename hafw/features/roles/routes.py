"""Add and remove the addresses and routes that follow a group's role (rtnetlink(7)). Shell."""

from __future__ import annotations

import errno
from ipaddress import ip_address, ip_network

import msgspec

from hafw.config.model import ClusterConfig
from hafw.config.roles import Route
from hafw.config.sections import device_of
from hafw.kernel import uapi
from hafw.kernel.device_list import index_of
from hafw.kernel.netlink import attribute, try_request, u32
from hafw.kernel.rtnetlink import address_body, route_header
from hafw.kernel.rules import FAMILIES

PROTOCOL = 104
"""The protocol number of these routes (`ip route show proto 104`). No routing daemon takes them
for its own, and the status does not compare them between the gateways.
"""
_METRICS = {4: 0, 6: 512}
_DELETE = {uapi.RTM_NEWADDR: uapi.RTM_DELADDR, uapi.RTM_NEWROUTE: uapi.RTM_DELROUTE}
_NOT_THERE = (errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO)


class GroupAddress(msgspec.Struct, frozen=True, tag="Address"):
    """An IP address with its prefix length that the ACTIVE node has on an interface."""

    address: str
    device: str

    def __str__(self) -> str:
        return f"the address {self.address} on {self.device}"

    def request(self, ifindex: int) -> tuple[int, bytes]:
        """Return the type and body of the netlink message that adds this address."""
        return uapi.RTM_NEWADDR, address_body(ifindex, self.address)


class ConfiguredRoute(msgspec.Struct, frozen=True, tag="Route"):
    """A route of cluster.yaml on one node. An empty string is a field that is not set."""

    to: str
    via: str
    device: str
    source: str
    metric: int
    table: int
    protocol: int = PROTOCOL

    def __str__(self) -> str:
        parts = {"to": self.to, "via": self.via, "on": self.device, "from": self.source}
        return "the route " + " ".join(f"{word} {what}" for word, what in parts.items() if what)

    def request(self, ifindex: int) -> tuple[int, bytes]:
        """Return the type and body of the netlink message that adds this route."""
        destination = ip_network(self.to)
        body = route_header(
            FAMILIES[destination.version],
            destination.prefixlen,
            protocol=self.protocol,
            scope=uapi.RT_SCOPE_LINK if self.device and not self.via else uapi.RT_SCOPE_UNIVERSE,
            kind=uapi.RTN_UNICAST if self.via or self.device else uapi.RTN_BLACKHOLE,
        )
        body += attribute(uapi.RTA_DST, destination.network_address.packed)
        for key, address in ((uapi.RTA_GATEWAY, self.via), (uapi.RTA_PREFSRC, self.source)):
            body += attribute(key, ip_address(address).packed) if address else b""
        numbers = {
            uapi.RTA_OIF: ifindex,
            uapi.RTA_PRIORITY: self.metric,
            uapi.RTA_TABLE: self.table,
        }
        return uapi.RTM_NEWROUTE, body + b"".join(u32(k, n) for k, n in numbers.items() if n)


def group_routes(
    config: ClusterConfig, node: str, name: str
) -> dict[str, GroupAddress | ConfiguredRoute]:
    """Return a group's addresses and routes on a node, by configuration path, in the order to
    add.
    """
    group = config.groups[name]
    found: dict[str, GroupAddress | ConfiguredRoute] = {}
    for place, entry in enumerate(group.addresses):
        device = device_of(config, node, entry.device)
        found[f"groups.{name}.addresses.{place}"] = GroupAddress(str(entry.address), device)
    for place, route in enumerate(group.routes):
        found[f"groups.{name}.routes.{place}"] = configured_route(config, node, route, PROTOCOL)
    return found


def configured_route(
    config: ClusterConfig, node: str, route: Route, protocol: int
) -> ConfiguredRoute:
    """Return a route of cluster.yaml with a node's interface and the default metric."""
    return ConfiguredRoute(
        str(route.to),
        str(route.via or ""),
        device_of(config, node, route.device or ""),
        str(route.source or ""),
        _METRICS[route.to.version] if route.metric is None else route.metric,
        route.table,
        protocol,
    )


def set_in_kernel(one: GroupAddress | ConfiguredRoute, *, there: bool) -> int:
    """Add an address or route, or remove it if `there` is False; return 0 or the errno.

    If the kernel is in that state already, the result is 0 and no netlink event is caused.
    """
    ifindex = index_of(one.device) if one.device else 0
    if one.device and not ifindex:
        return errno.ENODEV if there else 0
    kind, body = one.request(ifindex)
    # Without NLM_F_REPLACE, a route of the system to the same network stays behind ours.
    kind, flags = (kind, uapi.NLM_F_CREATE) if there else (_DELETE[kind], 0)
    code = try_request(uapi.NETLINK_ROUTE, kind, flags, body)
    return 0 if code in ((errno.EEXIST,) if there else _NOT_THERE) else code
