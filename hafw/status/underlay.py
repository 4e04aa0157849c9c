"""Find what carries a gateway's links and segments: a VLAN's parent, or a tunnel's route. Shell.

Links and segments that end up on one interface are lost together (`hafw.status.connectivity`).
"""

from __future__ import annotations

import socket
from contextlib import suppress
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from hafw.config.sections import NodeConfig
from hafw.kernel import uapi
from hafw.kernel.device_list import interface_name
from hafw.kernel.netlink import (
    Attributes,
    attributes,
    host_number,
    open_socket,
    request,
    string,
    text,
)
from hafw.kernel.rtnetlink import IFINFOMSG, link_header, lookup_route, unassigned_address
from hafw.process.runner import ProcessSpec, run_process
from hafw.status.report import TUNNELS_MAX, LinkEnds

DEPTH_MAX = 4
"""The most interfaces that are followed downwards. A tunnel may be routed into itself."""
WG_S_MAX = 1.0
_STACKED = ("vlan", "macvlan", "ipvlan", "macsec")
_TUNNELS = (
    "vxlan", "wireguard", "tun", "geneve", "gre", "gretap", "ip6gre", "ip6gretap", "ipip", "sit",
    "ip6tnl", "vti", "vti6", "xfrm", "ovpn",
)  # fmt: skip


class _Endpoint(NamedTuple):
    """The packed outer addresses of a tunnel, and its ports. `local` is empty if it is unbound."""

    local: bytes
    local_port: int
    remote: bytes
    remote_port: int


def read_underlay(node: NodeConfig) -> tuple[dict[str, str], list[LinkEnds]]:
    """Return the lowest interface under each stacked one, and the ends of the links' tunnels."""
    links = {link.device: name for name, link in node.links.items()}
    lowest = {}
    tunnels = []
    with suppress(OSError), open_socket(uapi.NETLINK_ROUTE) as sock:
        for device in sorted({*links, *(port.device for port in node.segments.values())}):
            current = device
            with suppress(OSError):  # The interface or the route is missing, so the path is dead.
                for _ in range(DEPTH_MAX):
                    index, ends = _below(sock, current, links.get(device, ""))
                    tunnels += ends
                    if not index:
                        break
                    current = interface_name(index, sock)
                    lowest[device] = current
    return lowest, tunnels[:TUNNELS_MAX]


def _below(sock: socket.socket, device: str, link: str) -> tuple[int, list[LinkEnds]]:
    """Return the index of the interface that carries `device` or else 0, and a tunnel's ends.

    A tunnel whose far end is unknown is taken to follow the default route. Raises OSError.
    """
    reply = request(sock, uapi.RTM_GETLINK, link_header() + string(uapi.IFLA_IFNAME, device))
    found = attributes(reply[IFINFOMSG.size :])
    info = attributes(found.get(uapi.IFLA_LINKINFO, b""))
    kind = text(info.get(uapi.IFLA_INFO_KIND, b""))
    if uapi.IFLA_LINK_NETNSID in found:
        return 0, []
    if kind in _STACKED:
        return host_number(found.get(uapi.IFLA_LINK)), []
    if not link or kind not in _TUNNELS:
        return 0, []
    index = 0
    endpoints: list[_Endpoint] = []
    if kind == "vxlan":
        settings = attributes(info[uapi.IFLA_INFO_DATA])
        index = host_number(settings.get(uapi.IFLA_VXLAN_LINK))
        endpoints = _vxlan_endpoints(settings)
    elif kind == "wireguard" or Path(f"/run/wireguard/{device}.sock").exists():
        endpoints = _wireguard_endpoints(device)
    ends = []
    for endpoint in endpoints[:TUNNELS_MAX]:
        route = lookup_route(sock, endpoint.remote, source=endpoint.local)
        index = index or route.ifindex
        if source := endpoint.local or route.attributes.get(uapi.RTA_PREFSRC):
            local = str(ip_address(source))
            remote = str(ip_address(endpoint.remote))
            ends.append(LinkEnds(link, local, endpoint.local_port, remote, endpoint.remote_port))
    return index or lookup_route(sock, unassigned_address(4)).ifindex, ends


def _vxlan_endpoints(settings: Attributes) -> list[_Endpoint]:
    """Return the default destination of a VXLAN interface, if it has one."""
    remote = settings.get(uapi.IFLA_VXLAN_GROUP) or settings.get(uapi.IFLA_VXLAN_GROUP6)
    local = settings.get(uapi.IFLA_VXLAN_LOCAL) or settings.get(uapi.IFLA_VXLAN_LOCAL6, b"")
    port = int.from_bytes(settings[uapi.IFLA_VXLAN_PORT])
    return [_Endpoint(local, port, remote, port)] if remote else []


def _wireguard_endpoints(device: str) -> list[_Endpoint]:
    """Return the current endpoints of a WireGuard interface's peers; none if `wg` fails."""
    own_port = run_process(ProcessSpec(["wg", "show", device, "listen-port"], WG_S_MAX))
    peers = run_process(ProcessSpec(["wg", "show", device, "endpoints"], WG_S_MAX))
    found = []
    for line in peers.text.splitlines():
        host, _, port = line.partition("\t")[2].rpartition(":")
        with suppress(ValueError):  # The peer has no endpoint yet.
            remote = ip_address(host.strip("[]")).packed
            found.append(_Endpoint(b"", int(own_port.text), remote, int(port)))
    return found
