"""The protocol of an attraction method, and the plain data that a method returns. Pure."""

from __future__ import annotations

from dataclasses import dataclass
from functools import lru_cache
from ipaddress import IPv4Address, IPv6Address, IPv6Interface, ip_interface
from typing import NamedTuple, Protocol

from hafw.config.sections import NodeConfig


class AttractionMethod(Protocol):
    """The way in which one group gets hosts and routers to send its traffic to the holder.

    A method only describes; its users act. It cannot open the gate, so whatever it attracts to
    the wrong gateway is dropped or relayed. `node` is always one of the group's candidates.
    """

    @staticmethod
    def created(name: str, kind: str, mac: str) -> bool:
        """Return True if an existing interface looks like one that this method asks for.

        hafwd deletes such an interface if no group wants it.
        """

    def summary(self) -> str:
        """Return a few words that identify the group on the network, for `hafwctl check`."""

    def ingress(self, node: NodeConfig) -> dict[str, Ingress]:
        """Return where the group's packets arrive on a node, by segment, sorted by name."""

    def interfaces(self, node: NodeConfig) -> list[GroupInterface]:
        """Return the interfaces that hafwd creates for the group on a node."""

    def implicit_addresses(self) -> list[IPv4Address | IPv6Address]:
        """Return the addresses besides the VIPs that the ruleset must treat as the group's."""

    def announcements(self, node: NodeConfig) -> dict[str, list[bytes]]:
        """Return the Ethernet frames that the holder sends to attract traffic, by interface."""


class Ingress(NamedTuple):
    """How a group's packets reach one gateway on one segment, and what that requires."""

    interface: str
    """The interface on which packets for the group's VIPs arrive."""
    own_interface: str
    """The node's own interface on the segment, through which forwarded packets leave."""
    next_hop: bool
    """Whether routers may send to the node's own address. The gate then marks the packets on
    `own_interface`, and the ruleset drops those without the mark."""
    required_families: frozenset[int]
    """The IP versions whose own addresses the node must have there in order to be fit."""


@dataclass(frozen=True, slots=True)
class GroupInterface:
    """The desired state of an interface that hafwd creates for a group on top of `parent`.

    The gate is attached before the interface is set up, and the node is unfit while the interface
    differs from this state. `kind` and `mode` are the link type and its mode, as in ip-link(8).
    """

    name: str
    group: str
    group_index: int
    segment: str
    parent: str
    mac: str
    vips: tuple[IPv4Address | IPv6Address, ...]
    kind: str
    mode: str
    routed: bool = False
    """Whether it is on a routed segment, where it uses no ARP, ND or link-local address."""
    own_mac: bool = False
    """Whether the MAC of `parent` stands for `mac` on the wire (`cluster.gate.own_mac`)."""
    provider: str = ""
    """The provider whose line this is. Its addresses are not static."""
    has_link_local: bool = False
    """Whether a line, which has no VIPs, needs the IPv6 link-local address of `mac`."""

    @property
    def addresses(self) -> frozenset[str]:
        """The VIPs as ``address/prefix``, plus the link-local address if any VIP is IPv6.

        The VIPs are /32 and /128, so no route of the interface can attract a forwarded packet. The
        link-local address is a /64, but only affects packets sent from the interface.
        """
        if self.has_link_local:
            return frozenset({f"{eui64_link_local(self.mac)}/64"})
        return _with_prefixes(self.vips, "" if self.routed else self.mac)


@lru_cache(maxsize=4096)  # Called for each interface every second.
def _with_prefixes(vips: tuple[IPv4Address | IPv6Address, ...], mac: str) -> frozenset[str]:
    """Format the VIPs with host prefixes, and add the link-local of `mac` if a VIP is IPv6."""
    addresses = {str(ip_interface(vip)) for vip in vips}
    if mac and any(vip.version == 6 for vip in vips):
        addresses.add(str(IPv6Interface((eui64_link_local(mac), 64))))
    return frozenset(addresses)


def eui64_link_local(mac: str) -> IPv6Address:
    """Return the IPv6 link-local address of a MAC, by modified EUI-64 (RFC 4291, appendix A)."""
    octets = bytes.fromhex(mac.replace(":", ""))
    interface = bytes([octets[0] ^ 2]) + octets[1:3] + b"\xff\xfe" + octets[3:]
    return IPv6Address(b"\xfe\x80" + bytes(6) + interface)
