"""Write the first dnsmasq file of a site, and find the DHCP servers that the site already has."""

from __future__ import annotations

import secrets
import select
import socket
import time
from collections.abc import Collection, Iterable
from contextlib import ExitStack
from ipaddress import IPv4Address, IPv4Network
from itertools import pairwise
from pathlib import Path

from hafw.config.model import ClusterConfig
from hafw.features.services.dnsmasq_file import RESOLV_CONF, RESOLVCONF_PROGRAM
from hafw.features.services.probe_wire import DHCP_AT, DHCP_SERVER_PORT, discover_frame
from hafw.kernel.socket_filter import Op, assemble
from hafw.kernel.tap import bind_tap, open_tap
from hafw.tools.setup.plan import Address

ANSWER_S = 5.0
"""Before it offers an address, dnsmasq pings it for 3 s."""
REPEAT_S = 1.0
RANGE_MAX = 1000
"""By default, dnsmasq gives out no more DHCP leases."""
_SOURCE = slice(26, 30)
"""Where a frame has its IPv4 source address."""


def find_dhcp_servers(devices: Iterable[str], seconds: float = ANSWER_S) -> dict[str, IPv4Address]:
    """Return a server that offers an address, for each interface that has one. Raises OSError.

    The request has the card's own MAC, and takes no DHCP lease. Packet sockets get the answers
    whatever the machine's firewall does.
    """
    xid = secrets.randbits(32)
    program = assemble(
        [
            (Op.LOAD_HALF, "", "", DHCP_AT - 8),
            (Op.IF_EQUAL, "", "drop", DHCP_SERVER_PORT),
            (Op.LOAD_BYTE, "", "", DHCP_AT),
            (Op.IF_EQUAL, "", "drop", 2),  # BOOTREPLY; a relay's requests have that port too.
            (Op.LOAD_WORD, "", "", DHCP_AT + 4),
            (Op.IF_EQUAL, "pass", "drop", xid),
        ]
    )
    servers = {}
    with ExitStack() as stack:
        waiting: dict[socket.socket, str] = {}
        for device in devices:
            tap = stack.enter_context(open_tap(program))
            if not bind_tap(tap, device, ()):
                raise OSError(f"{device} is down")
            waiting[tap] = device
        until = time.monotonic() + seconds
        while waiting and (left_s := until - time.monotonic()) > 0:
            for tap in waiting:
                tap.send(discover_frame(xid, tap.getsockname()[4]))
            for tap in select.select(list(waiting), [], [], min(left_s, REPEAT_S))[0]:
                servers[waiting.pop(tap)] = IPv4Address(tap.recv(DHCP_AT)[_SOURCE])
    return servers


def propose_range(
    network: IPv4Network, taken: Collection[Address]
) -> tuple[IPv4Address, IPv4Address] | None:
    """Return the first and last address for DHCP, or None if the network has no room.

    That is the same part of any network as .100 to .199 of a /24, or the longest piece of that
    part without a `taken` address.
    """
    start = int(network.network_address)
    first = start + max(1, network.num_addresses * 100 // 256)
    end = start + min(network.num_addresses - 1, network.num_addresses * 200 // 256)
    end = min(end, first + RANGE_MAX)
    inside = [int(used) for used in taken if used.version == 4 and first <= int(used) < end]
    gaps = pairwise([first - 1, *sorted(inside), end])
    below, above = max(gaps, key=lambda gap: gap[1] - gap[0])
    return (IPv4Address(below + 1), IPv4Address(above - 1)) if above - below > 1 else None


def dhcp_range(config: ClusterConfig, segment: str, routers: Collection[Address] = ()) -> str:
    """Return the value of `dhcp-range` for a segment, or "" if it has no IPv4 VIP or no room."""
    ports = [node.segments[segment] for node in config.nodes.values() if segment in node.segments]
    links = [link.address for node in config.nodes.values() for link in node.links.values()]
    own = [address for port in ports for address in port.addresses]
    vips = _vips(config, segment)
    taken = {*vips, *routers, *(address.ip for address in (*own, *links))}
    for network in (address.network for address in own):
        if isinstance(network, IPv4Network) and any(vip in network for vip in vips):
            ends = propose_range(network, taken)
            return f"{ends[0]},{ends[1]},{network.netmask},12h" if ends else ""
    return ""


def dnsmasq_text(
    config: ClusterConfig, segments: list[str], routers: Collection[Address] = ()
) -> str:
    """Return the file of the guide to DHCP and DNS, with the addresses of these segments."""
    ranges = [dhcp_range(config, segment, routers) for segment in segments]
    vips = {
        vip.version: vip for vip in reversed(_vips(config, segments[0])) if not vip.is_link_local
    }
    lines = [
        "# The interfaces that have the VIPs. The policy decides which networks may ask.",
        "interface=hv*",
        "bind-dynamic",
        "",
        *(f"dhcp-range={value}" for value in ranges if value),
        "dhcp-authoritative",
        "",
        "domain=home.arpa",
        "local=/home.arpa/",
        f"host-record=gateway.home.arpa,{','.join(str(vips[key]) for key in sorted(vips))}",
    ]
    if _has_systemd_resolvconf():
        lines += [
            "",
            "# Debian's unit names a file of resolvconf, which systemd-resolved does not write.",
            f"resolv-file={RESOLV_CONF}",
        ]
    return "\n".join(lines) + "\n"


def _has_systemd_resolvconf() -> bool:
    """Return True if this machine's resolvconf is the stand-in of systemd-resolved."""
    return Path(RESOLVCONF_PROGRAM).resolve().name == "resolvectl"


def _vips(config: ClusterConfig, segment: str) -> list[Address]:
    """Return the VIPs on a segment."""
    return [vip for group in config.groups.values() for vip in group.vips.get(segment, ())]
