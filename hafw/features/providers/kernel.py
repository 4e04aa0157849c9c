"""Give the kernel the addresses and routes of the providers' lines. Shell.

All of them stay when hafwd exits. The addresses have the lifetimes of their leases, so the kernel
ends them, and the routes that depend on them, even while hafwd is down.
"""

from __future__ import annotations

import errno
import math
import os
import struct
from collections.abc import Collection, Iterable
from ipaddress import IPv6Interface, ip_address, ip_interface, ip_network

from hafw.config.attraction.provider_line import is_line_interface
from hafw.features.providers.plan import LineAddress, LineRoute, is_own_address
from hafw.kernel import uapi
from hafw.kernel.device_list import DeviceState, index_of, read_devices
from hafw.kernel.links import LinkEditor
from hafw.kernel.netlink import attribute, try_request, u32
from hafw.kernel.routes import MAIN_TABLE, own_routes
from hafw.kernel.rtnetlink import address_body, route_header
from hafw.kernel.rules import FAMILIES, UPLINK_PROTOCOL

_FOR_EVER = 0xFFFFFFFF
_REPLACE = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
_GONE = (0, errno.ESRCH, errno.EADDRNOTAVAIL, errno.ENODEV, errno.ENXIO)


class LineInstaller:
    """The writer of all lines' addresses and routes."""

    def __init__(self) -> None:
        self._written: set[LineAddress] = set()
        """The addresses whose lifetimes in the kernel are known to be right."""

    def install(
        self,
        addresses: Collection[LineAddress],
        routes: Collection[LineRoute],
        present: Collection[tuple[str, str]],
        *,
        now: float,
    ) -> dict[LineAddress | LineRoute, str]:
        """Make these the only addresses and routes of lines, and return why any was refused.

        `present` has the interface and the address of those that the kernel has. Old ones go
        first, or they would take a new one in the same subnet with them. Raises KernelError.
        """
        errors: dict[LineAddress | LineRoute, str] = {}
        for device, text in set(present) - {address[:2] for address in addresses}:
            body = address_body(index_of(device), text)
            if (code := try_request(uapi.NETLINK_ROUTE, uapi.RTM_DELADDR, 0, body)) not in _GONE:
                errors[LineAddress(device, text)] = f"{text} stays: {os.strerror(code)}"
        for address in addresses:
            is_right = address in self._written and address[:2] in present
            if not is_right and (code := _add_address(address, now)):
                errors[address] = f"{address.address} cannot be added: {os.strerror(code)}"
        self._written = set(addresses) - errors.keys()
        errors.update(_set_routes(routes).items())
        return errors


def _is_line_address(device: str, address: str, node_id: int) -> bool:
    """Return True if an interface has an address for a line, and not from somebody else."""
    parsed = ip_interface(address)
    if is_line_interface(device, "macvlan"):
        return not parsed.is_link_local
    return isinstance(parsed, IPv6Interface) and is_own_address(parsed, node_id)


def line_addresses(devices: Iterable[DeviceState], node_id: int) -> list[tuple[str, str]]:
    """Return the interface and the address of each address that a gateway has for a line."""
    found = []
    for device in devices:
        pairs = ((device.name, address.text) for address in device.addresses)
        found += [pair for pair in pairs if _is_line_address(*pair, node_id)]
    return found


def remove_lines(node_id: int) -> None:
    """Remove the addresses and routes of all lines. Raises KernelError."""
    LineInstaller().install([], [], line_addresses(read_devices(), node_id), now=0.0)


def set_mtu(interface: str, mtu: int) -> None:
    """Change the MTU of a line's interface. Raises KernelError."""
    with LinkEditor() as links:
        links.set_mtu(interface, mtu)


def _add_address(address: LineAddress, now: float) -> int:
    """Add an address or set its lifetimes. Return 0 or the errno."""
    valid_s = max(1, _left_s(address.valid_until, now))
    preferred_s = min(valid_s, _left_s(address.preferred_until, now))
    body = address_body(index_of(address.device), address.address)
    body += attribute(uapi.IFA_CACHEINFO, struct.pack("=II8x", preferred_s, valid_s))
    if not address.is_on_link:
        body += u32(uapi.IFA_FLAGS, uapi.IFA_F_NOPREFIXROUTE)
    code = try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWADDR, _REPLACE, body)
    return 0 if code == errno.ENODEV else code  # A missing interface is reported elsewhere.


def _left_s(until: float, now: float) -> int:
    """Return a lifetime as the kernel takes it."""
    return _FOR_EVER if until == math.inf else min(_FOR_EVER - 1, max(0, int(until - now)))


def _set_routes(routes: Collection[LineRoute]) -> dict[LineRoute, str]:
    """Make these the main table's only routes of lines. Raises KernelError."""
    found = {}
    for known in own_routes(MAIN_TABLE):
        if known.is_host_route:
            continue  # It belongs to `proxy_arp`.
        router = "" if known.on_link or known.kind else known.via[0]
        index = 0 if known.kind else known.ifindex
        found[known.to, known.metric, index, router, known.source] = known
    errors = {}
    for route in routes:
        key = route.to, route.metric, index_of(route.device), route.router, route.source
        if found.pop(key, None) or (route.device and not key[2]):
            continue
        if route.peer:
            body = _route_body(route.peer, 0, key[2], "", "", protocol=uapi.RTPROT_KERNEL)
            try_request(uapi.NETLINK_ROUTE, uapi.RTM_DELROUTE, 0, body)
        code = try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWROUTE, _REPLACE, _route_body(*key))
        if code not in (0, errno.ENETDOWN, errno.ENODEV):
            errors[route] = f"the route to {route.to} cannot be added: {os.strerror(code)}"
    for key in found:
        try_request(uapi.NETLINK_ROUTE, uapi.RTM_DELROUTE, 0, _route_body(*key))
    return errors


def _route_body(
    to: str, metric: int, index: int, router: str, source: str, *, protocol: int = UPLINK_PROTOCOL
) -> bytes:
    """Build the body of the request that adds or deletes a route."""
    destination = ip_network(to)
    body = route_header(
        FAMILIES[destination.version],
        destination.prefixlen,
        protocol=protocol,
        scope=uapi.RT_SCOPE_LINK if index and not router else uapi.RT_SCOPE_UNIVERSE,
        kind=uapi.RTN_UNICAST if index else uapi.RTN_UNREACHABLE,
        flags=uapi.RTNH_F_ONLINK if router and destination.version == 4 else 0,
    )
    body += attribute(uapi.RTA_DST, destination.network_address.packed)
    body += u32(uapi.RTA_TABLE, MAIN_TABLE) + u32(uapi.RTA_PRIORITY, metric)
    if index:
        body += u32(uapi.RTA_OIF, index)
    for kind, address in ((uapi.RTA_GATEWAY, router), (uapi.RTA_PREFSRC, source)):
        if address:
            body += attribute(kind, ip_address(address).packed)
    return body
