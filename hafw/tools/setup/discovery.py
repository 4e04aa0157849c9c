"""Discover this machine's devices, stable addresses, default route and ssh logins."""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network, ip_interface
from pathlib import Path

from hafw.kernel.device_list import DeviceState, has_carrier, read_devices, read_link
from hafw.kernel.hypervisor import detect_hypervisor
from hafw.kernel.logins import read_logins, ssh_clients
from hafw.kernel.routes import read_routes
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.tools.setup.plan import Address, FoundDevice, FoundPort, Interface, MachineInventory

_NO_SEGMENT = ("docker", "virbr", "lxcbr", "lxdbr", "br-", "hv", "hp-", "hb-", "hq-", "veth")
"""Name prefixes of devices that hafw or other programs create."""
_NOT_ETHERNET = frozenset(("wireguard", "tun", "ppp", "ipip", "gre", "sit", "ip6tnl", "dummy"))
_MAC_LENGTH = len("00:00:00:00:00:00")
_STATIC_HOST_MAX = 1 << 16
"""An IPv6 address with a larger host part is probably autoconfigured, and may change."""


def read_machine() -> MachineInventory:
    """Inspect this machine's devices, default route and ssh logins. Raises KernelError."""
    states = list(read_devices())
    devices = usable_devices(states)
    configured = tuple(
        FoundDevice(state.name, tuple(ip_interface(address.text) for address in state.addresses))
        for state in states
    )
    routes = _lines("/proc/net/route")
    wan, routers = default_route(routes)
    connection = ssh_connection()
    ports = sshd_ports(connection)
    ssh = ssh_clients(connection, read_logins(*ports))
    routable = usable_devices(states, routed=True)
    known = wan if any(found.device == wan for found in routable) else None
    return MachineInventory(
        devices,
        known,
        frozenset(routers),
        ssh,
        ports[0],
        ports[1:],
        configured,
        routable,
        on_link_networks(routes, known),
        detect_hypervisor(),
        tuple(_ports(states)),
        any(state.kind == "ppp" for state in states),
    )


def _ports(devices: Iterable[DeviceState]) -> Iterator[FoundPort]:
    """Yield the Ethernet interfaces that are not part of a bridge or a bond, in ifindex order."""
    dhcp_routed = {
        route.ifindex
        for route in read_routes()
        if route.default and route.family == 4 and route.set_by == "dhcp"
    }
    for device in sorted(devices, key=lambda device: device.ifindex):
        if not _could_be_segment(device) or len(device.mac) != _MAC_LENGTH:
            continue
        link = read_link(device.name)
        if link is None or link.master_index:
            continue
        has_lease = any(address.expires and "." in address.text for address in device.addresses)
        uses_dhcp = has_lease or device.ifindex in dhcp_routed
        yield FoundPort(device.name, device.mac, uses_dhcp, has_carrier(device.name))


def _could_be_segment(device: DeviceState) -> bool:
    """Return False for tunnels, and for the devices of hafw and of other programs."""
    if device.name == "lo" or device.kind in _NOT_ETHERNET:
        return False
    return not device.name.startswith(_NO_SEGMENT)


def _lines(file: str) -> list[str]:
    """Return the lines of a /proc table without its header; empty if it cannot be read."""
    with suppress(OSError):
        return Path(file).read_text().splitlines()[1:]
    return []


def usable_devices(
    devices: Iterable[DeviceState], *, routed: bool = False
) -> tuple[FoundDevice, ...]:
    """Return the devices that have an address and could be a segment or link, in ifindex order."""
    found = []
    for device in sorted(devices, key=lambda device: device.ifindex):
        if not _could_be_segment(device):
            continue
        if addresses := tuple((_routed_addresses if routed else _stable_addresses)(device)):
            found.append(FoundDevice(device.name, addresses))
    return tuple(found)


def _stable_addresses(device: DeviceState) -> Iterator[Interface]:
    """Yield a device's addresses except link-local, host-only and autoconfigured IPv6 ones."""
    for state in device.addresses:
        address = ip_interface(state.text)
        if address.ip.is_link_local or address.network.prefixlen == address.max_prefixlen:
            continue
        if (
            address.version == 4
            or int(address.ip) - int(address.network.network_address) < _STATIC_HOST_MAX
        ):
            yield address


def _routed_addresses(device: DeviceState) -> Iterator[Interface]:
    """Yield one address of each family. It may be a /32 or a /128, as clouds assign them."""
    every = [
        address
        for address in (ip_interface(state.text) for state in device.addresses)
        if not address.is_link_local
    ]
    hosts = [address for address in every if address.network.prefixlen == address.max_prefixlen]
    usable = [*_stable_addresses(device), *hosts] or every
    for family in (4, 6):
        yield from [address for address in usable if address.version == family][:1]


def default_route(lines: Iterable[str]) -> tuple[str | None, list[Address]]:
    """Parse /proc/net/route, and return the best default route's device and all default
    routers.
    """
    found: list[tuple[int, str]] = []
    routers: list[Address] = []
    for line in lines:
        device, destination, gateway, _, _, _, metric, mask = line.split()[:8]
        if (destination, mask) == ("00000000", "00000000"):
            found.append((int(metric), device))
            if int(gateway, 16):
                routers.append(_route_address(gateway))
    return (min(found)[1] if found else None), routers


def on_link_networks(lines: Iterable[str], wanted: str | None) -> tuple[IPv4Network, ...]:
    """Parse /proc/net/route, and return the networks that a device reaches without a router."""
    found = []
    for line in lines:
        device, destination, gateway, _, _, _, _, mask = line.split()[:8]
        if device == wanted and int(mask, 16) and not int(gateway, 16):
            found.append(IPv4Network(f"{_route_address(destination)}/{_route_address(mask)}"))
    return tuple(found)


def _route_address(text: str) -> IPv4Address:
    """Parse an address of /proc/net/route, which is a number in the machine's byte order."""
    return IPv4Address(struct.pack("=I", int(text, 16)))
