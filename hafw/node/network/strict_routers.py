"""Resolve routers that answer ARP only to addresses in the VIP's network. Shell.

Where a provider gives one public address, the VIP has it, and the gateways' own addresses on the
segment are private. The kernel sends ARP requests from an own address, because a VIP must never
appear with a node's own MAC. A strict router does not answer an address that it has no route to.

So on such a segment the kernel asks user space first (`app_solicit`), and this module answers. A
request for a neighbour outside the node's own networks leaves by the virtual MAC device, from the
VIP and the virtual MAC. The gate lets only the ACTIVE node send it, so what the router learns from
it is true. The answer is stored for the physical interface, where the packets leave. Other
requests are sent as the kernel would send them. While hafwd does not run, the kernel asks by
itself after a second.
"""

from __future__ import annotations

import asyncio
import socket
import struct
from collections.abc import Iterator
from contextlib import suppress
from ipaddress import IPv4Address, IPv4Network

import msgspec

from hafw.attraction import node_methods
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.kernel import netlink, sysctl, uapi
from hafw.kernel.rtnetlink import neighbour_body, parse_neighbour
from hafw.node.runtime.component import (
    Component,
)

ANSWER_S = 0.5
AGAIN_S = 5.0
_ARP = 0x0806
_REQUEST = 1
_REPLY = 2
_BROADCAST = b"\xff" * 6


class StrictSegment(msgspec.Struct, frozen=True):
    """A segment on which a VIP is outside this node's own networks."""

    device: str
    own: IPv4Address
    networks: tuple[IPv4Network, ...]
    virtual: str
    virtual_mac: bytes
    vip: IPv4Address


def strict_ports(config: ClusterConfig, node: str) -> list[StrictSegment]:
    """Return a `StrictSegment` for each segment on which a VIP is outside the node's own networks.
    Pure."""
    methods = node_methods(config, node).values()
    interfaces = [
        interface for method in methods for interface in method.interfaces(config.nodes[node])
    ]
    found = []
    for segment, port in config.nodes[node].segments.items():
        own = [a for a in port.addresses if a.version == 4]
        for interface in interfaces:
            if interface.segment != segment or interface.routed or not own:
                continue
            off_subnet = [
                vip
                for vip in interface.vips
                if isinstance(vip, IPv4Address) and not any(vip in a.network for a in own)
            ]
            if off_subnet:
                mac = bytes.fromhex(interface.mac.replace(":", ""))
                networks = tuple(IPv4Network(str(a.network)) for a in own)
                first = IPv4Address(str(own[0].ip))
                virtual = interface.name
                found.append(
                    StrictSegment(port.device, first, networks, virtual, mac, off_subnet[0])
                )
                break
    return found


def arp_request(mac: bytes, own: IPv4Address, wanted: IPv4Address) -> bytes:
    """Build the 42-byte Ethernet frame of an ARP request for `wanted`, from `own` (RFC 826)."""
    head = _BROADCAST + mac + struct.pack("!HHHBBH", _ARP, 1, 0x0800, 6, 4, _REQUEST)
    return head + mac + own.packed + bytes(6) + wanted.packed


class ArpResolver(Component):
    """The component that resolves neighbours for the kernel where a VIP is off the own subnets."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._ports = strict_ports(config, node)

    async def run(self) -> None:
        """Serve the kernel's requests until cancelled, if the node has such a segment."""
        if self._ports:
            await resolve_neighbours(self._ports)


async def resolve_neighbours(ports: list[StrictSegment]) -> None:
    """Resolve the IPv4 neighbours that the kernel asks user space for, until cancelled."""
    with netlink.open_socket(uapi.NETLINK_ROUTE, [uapi.RTNLGRP_NEIGH], timeout_s=0) as questions:
        while True:
            _enable_app_solicit(ports)  # Repeated, because an interface may have been recreated.
            with suppress(OSError, TimeoutError):  # ENOBUFS means that requests were lost.
                async with asyncio.timeout(AGAIN_S):
                    datagram = await asyncio.get_running_loop().sock_recv(questions, 65536)
                for device, wanted in _solicitations(datagram):
                    for port in ports:
                        if port.device == device:
                            with suppress(OSError, TimeoutError):  # The kernel retries.
                                await _resolve(port, wanted)


def _enable_app_solicit(ports: list[StrictSegment]) -> None:
    """Make the kernel ask user space first when it resolves a neighbour on these segments."""
    for port in ports:
        with suppress(KernelError):
            key = f"net/ipv4/neigh/{port.device}/app_solicit"
            if sysctl.read(key) != "1":
                sysctl.write(key, "1")


def _solicitations(datagram: bytes) -> Iterator[tuple[str, IPv4Address]]:
    """Yield the interface and address of each neighbour to be resolved (neigh_app_ns)."""
    for kind, content in netlink.messages(datagram):
        if kind == uapi.RTM_GETNEIGH and (neighbour := parse_neighbour(content)):
            family, index, address = neighbour
            with suppress(OSError):  # The interface is gone.
                if family == socket.AF_INET:
                    yield socket.if_indextoname(index), IPv4Address(address)


async def _resolve(port: StrictSegment, wanted: IPv4Address) -> None:
    """Send an ARP request for a neighbour, from the VIP if it is outside the own networks.

    The reply to a request from the VIP is stored in the kernel. Raises OSError or TimeoutError if
    none comes.
    """
    ours = any(wanted in network for network in port.networks)
    device = port.device if ours else port.virtual
    with socket.socket(
        socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.htons(_ARP)
    ) as asking:
        asking.bind((device, _ARP))
        if ours:
            # The kernel takes the answer itself.
            asking.send(arp_request(asking.getsockname()[4], port.own, wanted))
            return
        asking.send(arp_request(port.virtual_mac, port.vip, wanted))
        async with asyncio.timeout(ANSWER_S):
            while True:
                frame = await asyncio.get_running_loop().sock_recv(asking, 2048)
                if frame[20:22] == struct.pack("!H", _REPLY) and frame[28:32] == wanted.packed:
                    break
    _add_neighbour(port.device, wanted, frame[22:28])


def _add_neighbour(device: str, address: IPv4Address, mac: bytes) -> None:
    """Add a reachable entry to the kernel's neighbour table, or replace it."""
    entry = neighbour_body(socket.if_nametoindex(device), address.packed, mac)
    flags = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
    netlink.try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWNEIGH, flags, entry)
