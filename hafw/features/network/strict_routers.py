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

No request waits for the answer to another, because most addresses of a scanned network are absent.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from ipaddress import IPv4Address

from hafw.base.errors import KernelError
from hafw.base.frames import (
    ARP_END,
    ARP_MARK,
    ARP_OPERATION,
    ARP_REPLY,
    ARP_SENDER,
    ARP_SENDER_MAC,
    ETH_ARP,
    Address,
    mac_octets,
    request_frame,
)
from hafw.config.model import ClusterConfig
from hafw.kernel import netlink, sysctl, uapi
from hafw.kernel.device_list import index_of, mac_of
from hafw.kernel.neighbours.asking import GroupSender, find_routers, group_senders, read_neighbours
from hafw.kernel.rtnetlink import neighbour_body, parse_neighbour
from hafw.kernel.socket_filter import Op, assemble, attach_filter
from hafw.runtime.component import Component

ANSWER_S = 0.5
"""The time after which a router is asked again."""
PATIENCE_S = 4.0
"""How long an answer is accepted. By default, the kernel gives a neighbour up after this time."""
AGAIN_S = 5.0
REPLIES_MAX = 256
"""The most replies that are read in one pass."""
_QUEUE_BYTES = 1 << 20
_MESSAGE_BYTES = 1024
_REPLIES = assemble(
    [(Op.LOAD_HALF, "", "", ARP_OPERATION), (Op.IF_EQUAL, "pass", "drop", ARP_REPLY)]
)
_KERNEL_REQUESTS = assemble(
    [(Op.LOAD_HALF, "", "", 4), (Op.IF_EQUAL, "pass", "drop", socket.htons(uapi.RTM_GETNEIGH))]
)
"""A netlink filter on the type of a message, which drops the reports of changed neighbours."""


def strict_senders(config: ClusterConfig, node: str) -> list[GroupSender]:
    """Return the senders that have an IPv4 VIP outside the node's own networks. Pure."""
    found = []
    for sender in group_senders(config, node):
        vips = [IPv4Address(vip) for vip in sender.vips if len(vip) == 4]
        if not all(map(sender.network.own_address, vips)):
            found.append(sender)
    return found


class ArpResolver(Component):
    """The component that resolves neighbours for the kernel where a VIP is off the own subnets."""

    gateway_only = True

    def __init__(self, config: ClusterConfig, node: str) -> None:
        self._senders = strict_senders(config, node)

    async def run(self) -> None:
        """Serve the kernel's requests until cancelled, if the node has such a segment."""
        if self._senders:
            await resolve_neighbours(self._senders)


class _Resolver:
    """The open requests of one group on one segment. `sock` is a packet socket for the replies."""

    def __init__(self, sender: GroupSender, sock: socket.socket) -> None:
        self._sender = sender
        self._socket = sock
        self._device = sender.network.device
        self._open_until: dict[Address, float] = {}
        self._routers: list[Address] = []
        self._routers_until = 0.0
        self._repeat_at = 0.0

    @property
    def is_waiting(self) -> bool:
        """True while some request has neither been answered nor given up."""
        return bool(self._open_until)

    def enable(self) -> None:
        """Make the kernel ask user space first when it resolves a neighbour on the segment."""
        with suppress(KernelError):
            key = f"net/ipv4/neigh/{self._device}/app_solicit"
            if sysctl.read(key) != "1":
                sysctl.write(key, "1")

    def ask(self, requests: Sequence[tuple[int, Address] | None], now: float) -> None:
        """Send the kernel's requests for this segment, routers first. None means lost ones."""
        index = index_of(self._device)
        wanted = [request[1] for request in requests if request and request[0] == index]
        has_lost = None in requests
        if (wanted or has_lost) and now >= self._routers_until:
            self._routers_until = now + AGAIN_S
            network = self._sender.network
            routers = find_routers([network])[network].all
            self._routers = [router for router in routers if router.version == 4]
        if has_lost:
            with suppress(KernelError):  # The kernel asks again.
                table = read_neighbours().get(index, {})
                wanted += [router for router in self._routers if not table.get(router)]
        wanted.sort(key=lambda neighbour: neighbour not in self._routers)
        for neighbour in wanted:
            if self._sender.network.own_address(neighbour) is None:
                self._open_until[neighbour] = now + PATIENCE_S
            if neighbour in self._routers:
                self._repeat_at = now + ANSWER_S
            self._send(neighbour)

    def store_replies(self) -> None:
        """Give the kernel the MAC of each neighbour that has answered an open request."""
        with suppress(OSError):  # No more replies wait, or the interface has been down.
            for _ in range(REPLIES_MAX):
                frame = self._socket.recv(ARP_END)
                if len(frame) < ARP_END:
                    continue
                neighbour = IPv4Address(frame[ARP_SENDER:ARP_MARK])
                if self._open_until.pop(neighbour, None):
                    _add_neighbour(self._device, neighbour, frame[ARP_SENDER_MAC:ARP_SENDER])

    def repeat(self, now: float) -> None:
        """Give up the old requests, and ask the routers again that have not answered."""
        if now < self._repeat_at:
            return
        self._repeat_at = now + ANSWER_S
        self._open_until = {host: until for host, until in self._open_until.items() if now < until}
        for router in self._routers:
            if router in self._open_until:
                self._send(router)

    def _send(self, neighbour: Address) -> None:
        """Send a request, from a VIP if the neighbour is outside the own networks."""
        with suppress(OSError):  # The gate is closed, or the interface is down.
            own = self._sender.network.own_address(neighbour)
            if own is None:
                # The interface may have been created again.
                self._socket.bind((self._sender.interface, ETH_ARP))
                self._socket.send(self._sender.request(neighbour))
            elif mac := mac_of(self._device):  # The kernel takes the answer itself.
                frame = request_frame(mac_octets(mac), own, neighbour)
                self._socket.sendto(frame, (self._device, ETH_ARP))


async def resolve_neighbours(senders: Sequence[GroupSender]) -> None:
    """Resolve the IPv4 neighbours that the kernel asks user space for, until cancelled."""
    loop = asyncio.get_running_loop()
    woken = asyncio.Event()
    with ExitStack() as opened:

        def watch(sock: socket.socket) -> socket.socket:
            opened.enter_context(sock)
            loop.add_reader(sock, woken.set)
            opened.callback(loop.remove_reader, sock)
            return sock

        kernel = watch(
            netlink.open_socket(
                uapi.NETLINK_ROUTE,
                [uapi.RTNLGRP_NEIGH],
                timeout_s=0,
                receive_bytes=_QUEUE_BYTES,
                filter_program=_KERNEL_REQUESTS,
            )
        )
        resolvers = []
        for sender in senders:
            sock = watch(
                socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
            )
            attach_filter(sock, _REPLIES)
            resolvers.append(_Resolver(sender, sock))
        enable_at = 0.0
        while True:
            woken.clear()
            now = time.monotonic()
            if now >= enable_at:  # Repeated, because an interface may have been recreated.
                enable_at = now + AGAIN_S
                for resolver in resolvers:
                    resolver.enable()
            requests = list(_kernel_requests(kernel))
            for resolver in resolvers:
                resolver.store_replies()
                resolver.ask(requests, now)
                resolver.repeat(now)
            is_waiting = any(resolver.is_waiting for resolver in resolvers)
            with suppress(TimeoutError):
                async with asyncio.timeout(ANSWER_S if is_waiting else AGAIN_S):
                    await woken.wait()


def _kernel_requests(sock: socket.socket) -> Iterator[tuple[int, Address] | None]:
    """Yield the interface index and address of each neighbour to be resolved (neigh_app_ns).

    None stands for requests that were lost.
    """
    for datagram in netlink.notifications(sock, _MESSAGE_BYTES):
        if not datagram:
            yield None
        for _, content in netlink.messages(datagram):
            family, index, address = parse_neighbour(content) or (0, 0, b"")
            if family == socket.AF_INET:
                yield index, IPv4Address(address)


def _add_neighbour(device: str, address: IPv4Address, mac: bytes) -> None:
    """Add a reachable entry to the kernel's neighbour table, or replace it."""
    entry = neighbour_body(index_of(device), address.packed, mac)
    flags = uapi.NLM_F_CREATE | uapi.NLM_F_REPLACE
    netlink.try_request(uapi.NETLINK_ROUTE, uapi.RTM_NEWNEIGH, flags, entry)
