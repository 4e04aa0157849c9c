"""The released functions that resolve a strict router, on top of `hafw.neighbours`."""

from __future__ import annotations

from ipaddress import IPv4Address, IPv4Interface, IPv4Network

import msgspec

from hafw.config.model import ClusterConfig
from hafw.neighbours.asking import GroupSender, SegmentNetwork
from hafw.neighbours.frames import request_frame
from hafw.node.network.strict_routers import resolve_neighbours, strict_senders


class StrictSegment(msgspec.Struct, frozen=True):
    """A segment on which a VIP is outside this node's own networks."""

    device: str
    own: IPv4Address
    networks: tuple[IPv4Network, ...]
    virtual: str
    virtual_mac: bytes
    vip: IPv4Address


def strict_ports(config: ClusterConfig, node: str) -> list[StrictSegment]:
    """Return each segment on which a VIP is outside the node's own networks."""
    found: dict[str, StrictSegment] = {}
    for sender in strict_senders(config, node):
        network = sender.network
        own = [IPv4Interface(text) for text in network.own if ":" not in text]
        if not own or network.device in found:
            continue
        vips = [IPv4Address(vip) for vip in sender.vips if len(vip) == 4]
        vip = next(vip for vip in vips if not network.own_address(vip))
        networks = tuple(address.network for address in own)
        found[network.device] = StrictSegment(
            network.device, own[0].ip, networks, sender.interface, sender.mac, vip
        )
    return list(found.values())


def arp_request(mac: bytes, own: IPv4Address, wanted: IPv4Address) -> bytes:
    """Build the Ethernet frame of an ARP request for `wanted`, from `own`."""
    return request_frame(mac, own, wanted)


async def answer_questions(ports: list[StrictSegment]) -> None:
    """Resolve the IPv4 neighbours that the kernel asks user space for, until cancelled."""
    senders = []
    for port in ports:
        own = tuple(f"{port.own}/{net.prefixlen}" for net in port.networks if port.own in net)
        vips = (port.vip.packed,)
        network = SegmentNetwork(port.device, own)
        senders.append(GroupSender(0, network, port.virtual, port.virtual_mac, vips, vips, False))
    await resolve_neighbours(senders)
