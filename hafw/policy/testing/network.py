"""A sandbox with the network that cluster.yaml describes for a gateway. Shell.

The machine's own routes are not used. A test thus has the same result on every machine, and can
run before its cluster.yaml is in force.
"""

from __future__ import annotations

import errno
import time  # noqa: TID251 - a shell
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from ipaddress import ip_address, ip_interface, ip_network
from socket import if_nametoindex  # noqa: TID251 - a shell

from hafw.base.errors import KernelError
from hafw.base.flow import AF_INET, AF_INET6, Tuple
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import rtnetlink, sysctl, uapi
from hafw.kernel.netlink import attribute, message, open_socket, string, u32
from hafw.kernel.routes import MAIN_TABLE
from hafw.kernel.rules import UPLINK_PROTOCOL
from hafw.policy.compiler.expressions import Net
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.sets.line_addresses import LineAddresses
from hafw.policy.testing.samples import Sample
from hafw.policy.testing.traffic import example_lines
from hafw.policy.trace.sandbox import WAIT_S_MAX, Sandbox, ask, gateway_sandbox

_LOCAL_TABLE = 255
_STATIC_PROTOCOL = 4
_LAST_METRIC = 4096
"""A delegated /64 may be the whole prefix, and its route must win over the unreachable one."""
_HALVES = tuple(map(ip_network, ("0.0.0.0/1", "128.0.0.0/1", "::/1", "8000::/1")))
"""Unlike a default route, these routes take precedence over the policy's choice of an uplink."""
_DEFAULTS = tuple(map(ip_network, ("0.0.0.0/0", "::/0")))


@contextmanager
def described_sandbox(
    site: GatewayView, other_devices: Iterable[str], lines: LineAddresses | None = None
) -> Iterator[Sandbox]:
    """Run the calling thread in a sandbox of a gateway. Raises KernelError.

    Without `lines`, the providers assign example addresses.
    """
    lines = lines or example_lines(site.cluster)
    with gateway_sandbox(site.cluster, site.name, _dump(site, other_devices, lines)) as sandbox:
        if sandbox.left_out:
            raise KernelError(
                errno.EINVAL, "adding addresses", "a copy of the gateway", "is IPv6 disabled?"
            )
        for name in ("all", *sandbox.devices):  # A new namespace inherits the machine's setting.
            sysctl.write(f"net/ipv4/conf/{name}/rp_filter", "0")
        for segment in site.segments:
            _route(site.networks(segment), site.device(segment))
            if segment in lines.networks:
                _route([lines.networks[segment]], site.device(segment))
        _wait_for_local_routes(sandbox)
        yield sandbox


def _wait_for_local_routes(sandbox: Sandbox) -> None:
    """Wait until the addresses work: IPv6 adds their routes later, in addrconf_dad_work."""
    deadline = time.monotonic() + WAIT_S_MAX
    waiting = [own for own in sandbox.own if not ip_address(own).is_link_local]
    with open_socket(uapi.NETLINK_ROUTE) as netlink:
        while waiting:
            with suppress(OSError):
                if rtnetlink.lookup_route(netlink, waiting[-1]).kind != uapi.RTN_UNICAST:
                    waiting.pop()
                    continue
            if time.monotonic() > deadline:
                raise KernelError(errno.ETIMEDOUT, "adding addresses", "a copy of the gateway")
            time.sleep(0.001)


def route_remote_addresses(site: GatewayView, place: str) -> None:
    """Route all addresses outside the segments' networks to one place. Raises KernelError."""
    _route(_usable(_HALVES), _device(site, place))


def route_by_default(site: GatewayView, place: str) -> None:
    """Route remote addresses to a place, unless `marks` chooses an uplink. Raises KernelError."""
    route_remote_addresses(site, place)
    _route(_usable(_HALVES), _device(site, place), uapi.RTM_DELROUTE)
    _route(_usable(_DEFAULTS), _device(site, place))


def _usable(networks: Iterable[Net]) -> list[Net]:
    """Return the networks of the families that this machine has."""
    return [network for network in networks if network.version == 4 or sysctl.has_ipv6()]


def gateway_at(
    cluster: ClusterConfig, address: bytes, lines: LineAddresses | None = None
) -> tuple[str, str] | None:
    """Return the gateway and the segment that have an address as their own, or None."""
    for delegated, owner in lines.gateways(cluster).items() if lines else ():
        if delegated.packed == address:
            return owner
    for name, node in cluster.nodes.items():
        for segment, port in node.segments.items():
            own = [own.packed for own in port.addresses if not own.is_link_local]
            if node.role == "gateway" and address in own:
                return name, segment
    return None


def ways_in(sandbox: Sandbox, site: GatewayView, sample: Sample, packet: Tuple) -> list[str]:
    """Return the interfaces on which a sample can arrive."""
    return sandbox.ways_on(_device(site, sample.from_place), packet, None)


def _device(site: GatewayView, place: str) -> str:
    """Return the name of a place's interface in the sandbox."""
    return site.egress_device(place).replace("*", "0")


def _route(networks: Iterable[Net], device: str, kind: int = uapi.RTM_NEWROUTE) -> None:
    """Add, replace or delete the routes of some networks. Raises KernelError."""
    with open_socket(uapi.NETLINK_ROUTE) as netlink:
        for network in networks:
            family = AF_INET if network.version == 4 else AF_INET6
            body = rtnetlink.route_header(
                family, network.prefixlen, protocol=_STATIC_PROTOCOL, kind=uapi.RTN_UNICAST
            )
            body += attribute(uapi.RTA_DST, network[0].packed)
            body += u32(uapi.RTA_TABLE, MAIN_TABLE) + u32(uapi.RTA_OIF, if_nametoindex(device))
            flags = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE if kind == uapi.RTM_NEWROUTE else 0
            if code := ask(netlink, kind, body, flags):
                raise KernelError(code, f"a route to {network}", "a copy of the gateway")


def _dump(
    site: GatewayView, other_devices: Iterable[str], lines: LineAddresses
) -> Iterator[bytes]:
    """Yield the rtnetlink messages of a gateway's interfaces, addresses and routing rules."""
    names = ["lo", *(_device(site, place) for place in (*site.segments, *site.cluster.devices))]
    names += [link.device for link in site.node.links.values()]
    addresses: dict[str, set[str]] = {name: set() for name in (*names, *other_devices)}
    for port in site.node.segments.values():
        addresses[port.device].update(map(str, port.addresses))
    for provider, public in lines.public.items():
        addresses[_device(site, provider)].update(str(ip_interface(own)) for own in public)
    for delegated, (owner, segment) in lines.gateways(site.cluster).items():
        if owner == site.name:
            addresses[site.device(segment)].add(f"{delegated}/64")
    parents = {}
    for interface in group_interfaces(site.cluster, site.name):
        addresses[interface.name] = set(interface.addresses)
        parents[interface.name] = interface.parent
    indexes = {name: index for index, name in enumerate(addresses, 1)}
    for name, index in indexes.items():
        link = rtnetlink.link_header(index, uapi.IFF_UP) + string(uapi.IFLA_IFNAME, name)
        if name in parents:
            link += u32(uapi.IFLA_LINK, indexes[parents[name]])
        yield message(uapi.RTM_NEWLINK, 0, link)
        for address in sorted(addresses[name]):
            yield message(uapi.RTM_NEWADDR, 0, rtnetlink.address_body(index, address))
    for family in (AF_INET, AF_INET6) if sysctl.has_ipv6() else (AF_INET,):
        for priority, table in ((0, _LOCAL_TABLE), (32766, MAIN_TABLE)):
            rule = rtnetlink.FIB_RULE_HDR.pack(family, 0, 0, table, uapi.FR_ACT_TO_TBL, 0)
            yield message(uapi.RTM_NEWRULE, 0, rule + u32(uapi.FRA_PRIORITY, priority))
    if lines.prefix:
        route = rtnetlink.route_header(
            AF_INET6, lines.prefix.prefixlen, protocol=UPLINK_PROTOCOL, kind=uapi.RTN_UNREACHABLE
        )
        route += attribute(uapi.RTA_DST, lines.prefix[0].packed) + u32(uapi.RTA_TABLE, MAIN_TABLE)
        yield message(uapi.RTM_NEWROUTE, 0, route + u32(uapi.RTA_PRIORITY, _LAST_METRIC))
