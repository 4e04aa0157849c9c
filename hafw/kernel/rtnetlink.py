"""The messages of rtnetlink(7): links, addresses, routes, rules, neighbours and forwarding.

Each body is a fixed header and attributes. A parser returns None for a body that is too short.
"""

from __future__ import annotations

import socket
import struct
import sys
from collections.abc import Iterator
from functools import cache
from ipaddress import ip_interface

import msgspec

from hafw.kernel import uapi
from hafw.kernel.netlink import (
    Attributes,
    attribute,
    attributes,
    host_number,
    messages,
    request,
    text,
)

IFINFOMSG = struct.Struct("=BxHiII")
"""Family, type, interface index, flags, and the mask of the flags to change."""
IFADDRMSG = struct.Struct("=BBBBi")
"""Family, prefix length, flags, scope, interface index."""
RTMSG = struct.Struct("=8BI")
"""Family, prefix lengths of destination and source, TOS, table, protocol, scope, type, flags."""
RTNEXTHOP = struct.Struct("=HBBi")
"""Length, flags, weight minus one, interface index."""
FIB_RULE_HDR = struct.Struct("=BBBxBxxBI")
"""Family, prefix lengths of destination and source, table, action, flags."""
_NDMSG = struct.Struct("=BxxxiHxx")
"""Family, interface index, state."""
_TCMSG = struct.Struct("=4xI4xI4x")
"""Interface index, parent."""
_NETCONFMSG_BYTES = 4

DUMP_REQUESTS = {
    uapi.RTM_GETLINK: bytes(IFINFOMSG.size),
    uapi.RTM_GETADDR: bytes(IFADDRMSG.size),
    uapi.RTM_GETROUTE: bytes(RTMSG.size),
    uapi.RTM_GETRULE: bytes(FIB_RULE_HDR.size),
    uapi.RTM_GETNEIGH: bytes(_NDMSG.size),
    uapi.RTM_GETQDISC: bytes(_TCMSG.size),
}
"""The body that requests every object of every family, by the type of the request."""
INTERFACE_GROUPS = (
    uapi.RTNLGRP_LINK,
    *(uapi.RTNLGRP_IPV4_IFADDR, uapi.RTNLGRP_IPV6_IFADDR),
    *(uapi.RTNLGRP_IPV4_NETCONF, uapi.RTNLGRP_IPV6_NETCONF),
)
"""The multicast groups for links, addresses, and the sysctls forwarding and rp_filter."""
ROUTING_GROUPS = (
    *(uapi.RTNLGRP_IPV4_ROUTE, uapi.RTNLGRP_IPV6_ROUTE),
    *(uapi.RTNLGRP_IPV4_RULE, uapi.RTNLGRP_IPV6_RULE),
)
ALL_DEVICES = uapi.NETCONFA_IFINDEX_ALL
"""The interface index that stands for the sysctls in ``conf/all``."""
IP_VERSIONS: dict[int, int] = {socket.AF_INET: 4, socket.AF_INET6: 6}

NO_BROADCAST_QUEUE = (-1).to_bytes(4, signed=True)
"""The IFLA_MACVLAN_BC_CUTOFF with which all macvlans of a parent get broadcasts at once."""
_ETH_P_8021Q = b"\x81\x00"
_OPERATIONAL = uapi.IFF_UP | uapi.IFF_RUNNING | uapi.IFF_LOWER_UP
_UNASSIGNED = {4: "240.0.0.1", 6: "3000::1"}
"""Addresses that nobody has, so that only a default route leads to them."""


def _family_of(address: bytes) -> int:
    """Return AF_INET or AF_INET6 for a packed address."""
    return socket.AF_INET if len(address) == 4 else socket.AF_INET6


# ---- links, addresses and forwarding ------------------------------------------------------------


class LinkMessage(msgspec.Struct, frozen=True):
    """A network interface as one RTM_NEWLINK or RTM_DELLINK message describes it."""

    index: int
    name: str
    up: bool
    carries: bool
    """Whether the interface is up, has carrier and is operational."""
    gone: bool = False
    """Whether the interface was deleted."""
    mac: bytes = b""
    kind: str = ""
    """The driver of a virtual interface, such as ``macvlan``. Empty for hardware."""
    macvlan_mode: int = 0
    queues_broadcasts: bool = False
    """Whether a macvlan gets its broadcasts from a kernel thread, and so possibly late."""
    parent_index: int = 0
    master_index: int = 0
    """The bridge, bond or VRF of which the interface is a port, or 0."""
    bridge_port_state: int | None = None
    """One of BR_STATE_*, if the interface is a port of a bridge."""
    vrf_table: int = 0
    """The routing table of the VRF that the interface is in, or 0."""
    mtu: int = 0
    group: int = 0
    """The device group, as in ``ip link set group``."""
    vlan_id: int = 0
    """The ID of an 802.1Q VLAN interface, or 0."""

    @property
    def vrf_index(self) -> int:
        """The index of the VRF that the interface is in, or 0."""
        return self.master_index if self.vrf_table else 0


class AddressMessage(msgspec.Struct, frozen=True):
    """An address that an interface has, or has lost if `gone`. `flags` are IFA_F_*."""

    index: int
    octets: bytes
    prefix: int
    gone: bool = False
    flags: int = 0


class ForwardingMessage(msgspec.Struct, frozen=True):
    """The forwarding setting of one interface for one IP version (4 or 6)."""

    family: int
    index: int
    on: bool


InterfaceMessage = LinkMessage | AddressMessage | ForwardingMessage


def parse_link(body: bytes, *, gone: bool = False) -> LinkMessage | None:
    """Parse the body of a link message. A bridge's message about one of its ports gives None."""
    if len(body) < IFINFOMSG.size or body[0] != socket.AF_UNSPEC:
        return None
    _, _, index, flags, _ = IFINFOMSG.unpack_from(body)
    found = attributes(body[IFINFOMSG.size :])
    info = attributes(found.get(uapi.IFLA_LINKINFO, b""))
    kind = text(info.get(uapi.IFLA_INFO_KIND, b""))
    macvlan = attributes(info.get(uapi.IFLA_INFO_DATA, b"")) if kind == "macvlan" else {}
    vlan = attributes(info.get(uapi.IFLA_INFO_DATA, b"")) if kind == "vlan" else {}
    is_8021q = vlan.get(uapi.IFLA_VLAN_PROTOCOL) == _ETH_P_8021Q
    master_kind = text(info.get(uapi.IFLA_INFO_SLAVE_KIND, b""))
    as_port = attributes(info.get(uapi.IFLA_INFO_SLAVE_DATA, b""))
    port, in_vrf = (
        as_port if master_kind == wanted_kind else {} for wanted_kind in ("bridge", "vrf")
    )
    cutoff = macvlan.get(uapi.IFLA_MACVLAN_BC_CUTOFF)
    return LinkMessage(
        index=index,
        name=text(found.get(uapi.IFLA_IFNAME, b"")),
        up=bool(flags & uapi.IFF_UP),
        carries=flags & _OPERATIONAL == _OPERATIONAL,
        gone=gone,
        mac=found.get(uapi.IFLA_ADDRESS, b""),
        kind=kind,
        macvlan_mode=host_number(macvlan.get(uapi.IFLA_MACVLAN_MODE)),
        queues_broadcasts=bool(macvlan) and cutoff != NO_BROADCAST_QUEUE,
        parent_index=host_number(found.get(uapi.IFLA_LINK)),
        master_index=host_number(found.get(uapi.IFLA_MASTER)),
        bridge_port_state=host_number(port.get(uapi.IFLA_BRPORT_STATE)) if port else None,
        vrf_table=host_number(in_vrf.get(uapi.IFLA_VRF_PORT_TABLE)),
        mtu=host_number(found.get(uapi.IFLA_MTU)),
        group=host_number(found.get(uapi.IFLA_GROUP)),
        vlan_id=host_number(vlan.get(uapi.IFLA_VLAN_ID)) if is_8021q else 0,
    )


def link_header(index: int = 0, flags: int = 0, mask: int = 0) -> bytes:
    """Build the header of a link request that sets `flags` and clears the rest of `mask`."""
    return IFINFOMSG.pack(socket.AF_UNSPEC, 0, index, flags, flags | mask)


def link_info(kind: str, data: bytes = b"") -> bytes:
    """Build the attribute that names the driver of a new interface, with the driver's settings."""
    info = attribute(uapi.IFLA_INFO_KIND, kind.encode())
    info += attribute(uapi.IFLA_INFO_DATA, data) if data else b""
    return attribute(uapi.IFLA_LINKINFO, info)


def parse_address(body: bytes, *, gone: bool = False) -> AddressMessage | None:
    """Parse the body of an address message. A point-to-point address gives its local end."""
    if len(body) < IFADDRMSG.size:
        return None
    _, prefix, short_flags, _, index = IFADDRMSG.unpack_from(body)
    found = attributes(body[IFADDRMSG.size :])
    octets = found.get(uapi.IFA_LOCAL) or found.get(uapi.IFA_ADDRESS)
    flags = host_number(found.get(uapi.IFA_FLAGS)) or short_flags
    return AddressMessage(index, octets, prefix, gone, flags) if octets else None


def address_body(index: int, address: str) -> bytes:
    """Build the body that adds or deletes an address, without duplicate address detection."""
    own = ip_interface(address)
    octets = own.ip.packed
    flags = uapi.IFA_F_NODAD if own.version == 6 else 0
    header = IFADDRMSG.pack(_family_of(octets), own.network.prefixlen, flags, 0, index)
    return header + attribute(uapi.IFA_LOCAL, octets) + attribute(uapi.IFA_ADDRESS, octets)


def _parse_forwarding(body: bytes) -> ForwardingMessage | None:
    """Parse the body of an RTM_NEWNETCONF message, or return None for other settings."""
    found = attributes(body[_NETCONFMSG_BYTES:])
    index = found.get(uapi.NETCONFA_IFINDEX, b"")
    forwarding = found.get(uapi.NETCONFA_FORWARDING, b"")
    if len(index) != 4 or len(forwarding) != 4 or body[0] not in IP_VERSIONS:
        return None
    signed_index = int.from_bytes(index, sys.byteorder, signed=True)
    return ForwardingMessage(IP_VERSIONS[body[0]], signed_index, any(forwarding))


def parse_interface_message(kind: int, body: bytes) -> InterfaceMessage | None:
    """Parse a message about a link, an address or forwarding. Other messages give None."""
    if kind in (uapi.RTM_NEWLINK, uapi.RTM_DELLINK):
        return parse_link(body, gone=kind == uapi.RTM_DELLINK)
    if kind in (uapi.RTM_NEWADDR, uapi.RTM_DELADDR):
        return parse_address(body, gone=kind == uapi.RTM_DELADDR)
    return _parse_forwarding(body) if kind == uapi.RTM_NEWNETCONF else None


def parse_interface_datagram(buffer: bytes) -> tuple[list[InterfaceMessage], bool]:
    """Return the link, address and forwarding messages of a datagram, and whether a dump ends."""
    received = list(messages(buffer))
    parsed = [
        message for kind, body in received if (message := parse_interface_message(kind, body))
    ]
    return parsed, any(kind in (uapi.NLMSG_DONE, uapi.NLMSG_ERROR) for kind, _ in received)


# ---- routes -------------------------------------------------------------------------------------


class RouteMessage(msgspec.Struct, frozen=True):
    """A route as one RTM_NEWROUTE message describes it. `kind` is an RTN_*."""

    family: int
    prefix_length: int
    table: int
    protocol: int
    kind: int
    flags: int
    attributes: Attributes

    @property
    def ifindex(self) -> int:
        """The index of the output interface, or 0 if there is none or there are several."""
        return host_number(self.attributes.get(uapi.RTA_OIF))

    def next_hops(self) -> list[tuple[int, bytes]]:
        """Return the interface index and packed router address (or b"") of each next hop."""
        hops = [(self.ifindex, self.attributes)]
        if uapi.RTA_MULTIPATH in self.attributes:
            listed = multipath_hops(self.attributes[uapi.RTA_MULTIPATH])
            hops = [(index, attributes(rest)) for _, _, index, rest in listed]
        # RTA_VIA is a router of the other family, after two bytes that name the family.
        return [
            (index, found.get(uapi.RTA_GATEWAY) or found.get(uapi.RTA_VIA, b"")[2:])
            for index, found in hops
        ]


def parse_route(body: bytes) -> RouteMessage | None:
    """Parse the body of a route message."""
    if len(body) < RTMSG.size:
        return None
    family, length, _, _, table, protocol, _, kind, flags = RTMSG.unpack_from(body)
    found = attributes(body[RTMSG.size :])
    table = host_number(found.get(uapi.RTA_TABLE)) or table
    return RouteMessage(family, length, table, protocol, kind, flags, found)


def multipath_hops(value: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield the flags, weight, interface index and attributes of each hop in RTA_MULTIPATH."""
    offset = 0
    while offset + RTNEXTHOP.size <= len(value):
        length, flags, weight, index = RTNEXTHOP.unpack_from(value, offset)
        if length < RTNEXTHOP.size:
            return
        yield flags, weight, index, value[offset + RTNEXTHOP.size : offset + length]
        offset += length + 3 & ~3


def route_header(
    family: int, length: int = 0, *, protocol: int, scope: int = 0, kind: int = 0, flags: int = 0
) -> bytes:
    """Build the header of a request for a route whose destination has this prefix length."""
    return RTMSG.pack(family, length, 0, 0, 0, protocol, scope, kind, flags)


PAST_DETOUR = 0x80000000
"""The mark of a lookup that ignores the detour of the gateway's own traffic, and so finds the
system's default route (`hafw.features.uplinks.own_route`)."""


def lookup_route(
    sock: socket.socket, to: bytes, selectors: bytes = b"", *, source: bytes = b"", flags: int = 0
) -> RouteMessage:
    """Return the route that a packet to an address would take, as `ip route get` does.

    `selectors` are further RTA_* attributes. Raises OSError, also if there is no route."""
    body = RTMSG.pack(_family_of(to), 8 * len(to), 8 * len(source), 0, 0, 0, 0, 0, flags)
    body += attribute(uapi.RTA_DST, to) + (source and attribute(uapi.RTA_SRC, source))
    route = parse_route(request(sock, uapi.RTM_GETROUTE, body + selectors))
    assert route is not None, "the kernel replies with a route or an error"
    return route


@cache
def unassigned_address(family: int) -> bytes:
    """Return a packed address of IP version 4 or 6 to which only a default route leads."""
    return ip_interface(_UNASSIGNED[family]).packed


# ---- rules, neighbours and queueing disciplines -------------------------------------------------


class RuleMessage(msgspec.Struct, frozen=True):
    """An `ip rule` as one RTM_NEWRULE message describes it. Unset selectors are empty or 0."""

    family: int
    action: int
    inverted: bool
    priority: int
    protocol: int
    table: int
    source: tuple[bytes, int]
    """The packed network address and its prefix length, as in `destination`."""
    destination: tuple[bytes, int]
    mark: int
    mask: int
    iif: str
    oif: str
    suppresses_default: bool
    """Whether the rule has ``suppress_prefixlength 0``."""
    sport: int = 0
    """The first of the source ports."""


def parse_rule(body: bytes) -> RuleMessage | None:
    """Parse the body of a message about a routing rule."""
    if len(body) < FIB_RULE_HDR.size:
        return None
    family, destination_bits, source_bits, table, action, flags = FIB_RULE_HDR.unpack_from(body)
    found = attributes(body[FIB_RULE_HDR.size :])
    return RuleMessage(
        family=family,
        action=action,
        inverted=bool(flags & uapi.FIB_RULE_INVERT),
        priority=host_number(found.get(uapi.FRA_PRIORITY)),
        protocol=host_number(found.get(uapi.FRA_PROTOCOL)),
        table=host_number(found.get(uapi.FRA_TABLE)) or table,
        source=(found.get(uapi.FRA_SRC, b""), source_bits),
        destination=(found.get(uapi.FRA_DST, b""), destination_bits),
        mark=host_number(found.get(uapi.FRA_FWMARK)),
        mask=host_number(found.get(uapi.FRA_FWMASK)),
        iif=text(found.get(uapi.FRA_IIFNAME, b"")),
        oif=text(found.get(uapi.FRA_OIFNAME, b"")),
        suppresses_default=found.get(uapi.FRA_SUPPRESS_PREFIXLEN) == bytes(4),
        sport=host_number(found.get(uapi.FRA_SPORT_RANGE, b"")[:2]),
    )


def parse_neighbour(body: bytes) -> tuple[int, int, bytes] | None:
    """Return the family, interface index and packed IP address in a neighbour message."""
    address = attributes(body[_NDMSG.size :]).get(uapi.NDA_DST)
    if address is None:
        return None
    family, index, _ = _NDMSG.unpack_from(body)
    return family, index, address


def neighbour_mac(body: bytes) -> bytes | None:
    """Return the MAC address in a neighbour message. An unresolved neighbour has none."""
    return attributes(body[_NDMSG.size :]).get(uapi.NDA_LLADDR)


def neighbour_state(body: bytes) -> int:
    """Return the NUD state in a neighbour message."""
    return int(_NDMSG.unpack_from(body)[2])


def neighbour_query(index: int, address: bytes, flags: int = 0) -> bytes:
    """Build the body of a request that names one neighbour."""
    header = struct.pack("=BxxxixxBx", _family_of(address), index, flags)
    return header + attribute(uapi.NDA_DST, address)


def ethernet_neighbour(body: bytes) -> tuple[bytes, bytes, bool] | None:
    """Return the packed address, the MAC and the router flag of a resolved unicast neighbour."""
    family, _, address = parse_neighbour(body) or (0, 0, b"")
    mac = neighbour_mac(body) or b""
    if family not in IP_VERSIONS or len(mac) != 6 or mac[0] & 1 or not any(mac):
        return None
    return address, mac, bool(body[_NDMSG.size - 2] & uapi.NTF_ROUTER)


def neighbour_body(
    index: int, address: bytes, mac: bytes, state: int = uapi.NUD_REACHABLE
) -> bytes:
    """Build the body of a request that records a neighbour at this MAC address."""
    header = _NDMSG.pack(_family_of(address), index, state)
    return header + attribute(uapi.NDA_DST, address) + attribute(uapi.NDA_LLADDR, mac)


def parse_root_qdisc(body: bytes) -> tuple[int, int, int] | None:
    """Return the interface index, drops and queued packets of a root qdisc. Others give None."""
    stats = attributes(body[_TCMSG.size :]).get(uapi.TCA_STATS, b"")
    if len(stats) < 32:
        return None
    index, parent = _TCMSG.unpack_from(body)
    drops, queued = struct.unpack_from("=12xI12xI", stats)  # struct tc_stats
    return (index, drops, queued) if parent == uapi.TC_H_ROOT else None
