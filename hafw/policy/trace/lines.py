"""Find the providers' addresses in the copy of a gateway's network. Pure.

A sandbox fills its sets from these, so that they agree with its addresses and routes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from ipaddress import IPv6Interface, IPv6Network, ip_interface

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
    own = cluster.nodes[node]
    public = {}
    networks = {}
    for name, provider in cluster.providers.items():
        line = devices.get(cluster.devices[name].on(node))
        addresses = [ip_interface(address.text) for address in line.addresses] if line else []
        public[name] = tuple(address.packed for address in addresses if not address.is_link_local)
        for segment in provider.delegate.keys() & own.segments.keys():
            if network := _delegated_network(devices.get(own.segments[segment].device), own.id):
                networks[segment] = network
    prefix = None
    retired = []
    for route in filter(None, map(rtnetlink.parse_route, routes if cluster.providers else ())):
        destination = route.attributes.get(uapi.RTA_DST, b"")
        if (route.protocol, route.table, len(destination)) == (UPLINK_PROTOCOL, MAIN_TABLE, 16):
            network = IPv6Network((destination, route.prefix_length))
            if route.kind == uapi.RTN_UNREACHABLE:
                prefix = network
            else:
                retired.append(network)
    return LineAddresses(public, prefix, networks, tuple(retired))


def _delegated_network(device: DeviceState | None, node_id: int) -> IPv6Network | None:
    """Return the network in which an interface has a gateway's delegated address, if any."""
    for state in device.addresses if device else ():
        address = ip_interface(state.text)
        is_subnet = isinstance(address, IPv6Interface) and address.network.prefixlen == 64
        if is_subnet and not address.is_link_local:
            network = IPv6Network(address.network)
            if address.ip == gateway_address(network, node_id):
                return network
    return None
