"""Find the providers' addresses in the copy of a gateway's network. Pure.

A sandbox fills its sets from these, so that they agree with its addresses and routes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv4Interface, IPv6Interface, IPv6Network, ip_interface

from hafw.config.model import ClusterConfig
from hafw.kernel import rtnetlink, uapi
from hafw.kernel.device_list import DeviceState
from hafw.kernel.routes import MAIN_TABLE
from hafw.kernel.rules import UPLINK_PROTOCOL
from hafw.policy.store.line_addresses import LineAddresses, gateway_address


def copied_lines(
    cluster: ClusterConfig, node: str, devices: Mapping[str, DeviceState], routes: Iterable[bytes]
) -> LineAddresses:
    """Return the lines' addresses that a gateway's interfaces and route messages show."""
    if not cluster.providers:
        return LineAddresses()
    prefix = _delegated_prefix(routes)
    public = {}
    current = {}
    for name, provider in cluster.providers.items():
        addresses = _addresses(devices.get(cluster.devices[name].on(node)))
        public[name] = tuple(address.packed for address in addresses)
        for segment, number in provider.delegate.items():
            if prefix and number << 64 < prefix.num_addresses:
                current[segment] = IPv6Network((prefix[number << 64], 64))
    retired = []
    own = cluster.nodes[node]
    for port in own.segments.values():
        # A gateway keeps a deprecated address in each network that it has lost.
        for address in _addresses(devices.get(port.device)):
            if isinstance(address, IPv6Interface) and address.network.prefixlen == 64:
                is_delegated = address.ip == gateway_address(address.network, own.id)
                if is_delegated and address.network not in current.values():
                    retired.append(address.network)
    return LineAddresses(public, prefix, current, tuple(retired))


def _addresses(device: DeviceState | None) -> list[IPv4Interface | IPv6Interface]:
    """Return the addresses of an interface, except link-local ones."""
    addresses = [ip_interface(address.text) for address in device.addresses] if device else []
    return [address for address in addresses if not address.is_link_local]


def _delegated_prefix(routes: Iterable[bytes]) -> IPv6Network | None:
    """Return the destination of hafwd's unreachable route in the main table, if there is one."""
    wanted = UPLINK_PROTOCOL, MAIN_TABLE, uapi.RTN_UNREACHABLE
    for route in filter(None, map(rtnetlink.parse_route, routes)):
        destination = route.attributes.get(uapi.RTA_DST, b"")
        if (route.protocol, route.table, route.kind) == wanted and len(destination) == 16:
            return IPv6Network((destination, route.prefix_length))
    return None
