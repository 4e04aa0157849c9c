"""Find what a gateway lacks for the hosts in its groups' `proxy_arp`. Shell.

Every gateway on a host's segment has a host route, and every candidate of the group has a proxy
entry on the group's interface. Nothing changes in a failover: the gate on that interface lets only
the ACTIVE node answer.

The sysctl `proxy_arp` cannot be used. It answers for every address that is routed through another
interface, and the hosts of a segment are routed through its own interface, not the group's.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from typing import Literal, NamedTuple

from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import sysctl
from hafw.kernel.device_list import DeviceState
from hafw.kernel.proxy_arp import ProxyObject, read_proxy_objects, set_proxy_object
from hafw.kernel.routes import MAIN_TABLE

_AT_ONCE = "the kernel would delay its replies by up to 0.8 s"
_SYSCTLS = {
    4: (sysctl.Sysctl("net/ipv4/neigh/{}/proxy_delay", "0", _AT_ONCE),),
    6: (
        sysctl.Sysctl("net/ipv6/neigh/{}/proxy_delay", "0", _AT_ONCE),
        # ip6_forward reads only `all`, for solicitations that are sent to the host's address.
        sysctl.Sysctl("net/ipv6/conf/all/proxy_ndp", "1", "a group has IPv6 hosts in proxy_arp"),
    ),
}


class WantedProxy(NamedTuple):
    """A host route or proxy entry that a gateway needs on an interface."""

    kind: Literal["route", "proxy entry"]
    address: IPv4Address | IPv6Address
    interface: str


def wanted_proxies(config: ClusterConfig, node_name: str) -> list[WantedProxy]:
    """Return the host routes and proxy entries of one node. Pure."""
    ports = config.nodes[node_name].segments
    found = [
        WantedProxy("route", address, ports[segment].device)
        for address, segment in config.proxied_hosts.items()
        if segment in ports
    ]
    return found + [
        WantedProxy("proxy entry", address, interface.name)
        for interface in group_interfaces(config, node_name)
        for address in config.groups[interface.group].proxied_on(interface.segment)
    ]


def proxy_repairs(
    wanted: Sequence[WantedProxy], devices: Sequence[DeviceState]
) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield each fault with its repair, so that exactly the wanted objects are left.

    Interfaces that are down get none. Raises KernelError.
    """
    up = {device.name: device.ifindex for device in devices if device.up}
    names = {device.ifindex: device.name for device in devices}
    vrfs = {device.name: device.vrf_table for device in devices if device.vrf_table}
    needed = {
        ProxyObject(entry.kind, entry.address, up[entry.interface], table): entry
        for entry in wanted
        if entry.interface in up
        for table in [
            vrfs.get(entry.interface, MAIN_TABLE) if entry.kind == "route" else MAIN_TABLE
        ]
    }
    found = read_proxy_objects(set(vrfs.values()))
    configured = set(wanted)
    for stale in sorted(found, key=str):
        name = names.get(stale.ifindex)
        if name and WantedProxy(stale.kind, stale.address, name) not in configured:
            fault = f"{name} has a {stale.kind} for {stale.address}, which is not configured"
            yield fault, partial(set_proxy_object, stale, present=False)
    settings: set[sysctl.Sysctl] = set()
    for key, entry in needed.items():
        if key not in found:
            fault = f"{entry.interface} lacks the {entry.kind} for {entry.address}"
            yield fault, partial(set_proxy_object, key, present=True)
        if entry.kind == "proxy entry":
            settings.update(
                sysctl.device_sysctls(_SYSCTLS[entry.address.version], entry.interface)
            )
    for setting in sysctl.differences(sorted(settings, key=str)):
        fault = f"{setting.key} must be {setting.value}: {setting.why}"
        yield fault, partial(sysctl.write, setting.key, setting.value)
