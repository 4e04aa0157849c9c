"""What a gateway's machine must have to forward, and what of it is missing. Pure.

Fed with what rtnetlink tells (`cluster.machine.rtnetlink`), first all of it, then each change. For
every group that the node is a candidate of: its segments' devices with the node's own addresses,
the virtual MAC devices with their VIPs, and forwarding in the families of the VIPs. What is hafw's
of it hafwd puts back (`hafw.node.machine.devices`), the rest the system or a person.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_interface, ip_network

import msgspec

from cluster.lease.fitness import FORWARDING_OFF
from cluster.machine.rtnetlink import ALL_DEVICES, AddressSeen, ForwardingSeen, LinkSeen, Seen
from hafw.config.model import ClusterConfig
from hafw.config.virtual_devices import virtual_devices, virtual_link_local

_HAFWD = "hafwd mends it, or: systemctl restart hafwd"
_FORWARDING = {4: "net.ipv4.ip_forward", 6: "net.ipv6.conf.all.forwarding"}
_LINK_LOCAL = b"\xfe\x80"

Address = tuple[bytes, int]
"""Octets as on the wire, and prefix length."""


class Port(msgspec.Struct, frozen=True):
    """A device that a group needs, up and with these addresses. `virtual`: hafw's own, with `mac`
    if that is given. `next_hop`: routers send to the node's own address, not to a VIP.
    `parent`: the segment's interface below a virtual device."""

    device: str
    group: int
    addresses: frozenset[Address]
    virtual: bool
    mac: bytes = b""
    next_hop: bool = False
    parent: str = ""


class Network(msgspec.Struct, frozen=True):
    """A segment's, whose hosts are reached without a router as long as `own` is on `device`.
    `host`: one of its addresses, none of this node."""

    device: str
    group: int
    own: Address
    host: bytes

    @property
    def why(self) -> str:
        to = ip_network((self.own[0], self.own[1]), strict=False)
        return f"no route to {to} on {self.device}: ip route add {to} dev {self.device}"


class Needs(msgspec.Struct, frozen=True):
    """Of one node. `segments`: devices by name. `families`: of the VIPs, by group."""

    segments: Mapping[str, str]
    ports: tuple[Port, ...]
    families: Mapping[int, frozenset[int]]
    routed_by_role: frozenset[int] = frozenset()
    """Families whose default route comes with a group (`routes`): no BACKUP lacks it."""

    @classmethod
    def from_config(cls, config: ClusterConfig, node_name: str) -> Needs:
        node = config.nodes[node_name]
        segments = {name: port.device for name, port in node.segments.items()}
        groups = [group for group in config.groups.values() if node_name in group.order]
        ports = []
        for group in groups:
            for name in group.segments:
                # In a family without a VIP none is needed, and IPv6 addresses go easily.
                next_hop = name in group.own_next_hop
                used = group.families if next_hop else {vip.version for vip in group.vips[name]}
                own = _addresses(
                    str(at) for at in node.segments[name].addresses if at.version in used
                )
                ports.append(
                    Port(segments[name], group.index, own, virtual=False, next_hop=next_hop)
                )
        ports += [
            Port(
                device.name,
                device.group_index,
                _addresses(device.addresses),
                virtual=True,
                mac=bytes.fromhex(device.mac.replace(":", "")),
                parent=device.parent,
            )
            for device in virtual_devices(config, node_name)
        ]
        by_role = frozenset(
            route.to.version
            for group in config.groups.values()
            for route in group.routes
            if route.is_default
        )
        families = {group.index: group.families for group in groups}
        return cls(segments, tuple(ports), families, by_role)


def _addresses(texts: Iterable[str]) -> frozenset[Address]:
    found = [ip_interface(text) for text in texts]
    return frozenset((at.ip.packed, at.network.prefixlen) for at in found)


def _family_first(address: Address) -> tuple[int, Address]:
    return len(address[0]), address


def networks(ports: Iterable[Port]) -> list[Network]:
    """Of the nodes' own addresses; none where there is nobody else in it."""
    ports = list(ports)
    taken = {octets for port in ports for octets, _ in port.addresses}
    found = []
    for port in ports:
        for octets, prefix in () if port.virtual else sorted(port.addresses, key=_family_first):
            network = ip_network((octets, prefix), strict=False)
            # The last ones, but for IPv4's broadcast address.
            places = range(2, min(network.num_addresses, len(taken) + 2) + 1)
            hosts = (network[-place].packed for place in places)
            host = next((at for at in hosts if at not in taken), None)
            if host is not None:
                found.append(Network(port.device, port.group, (octets, prefix), host))
    return found


class Machine:
    """Devices, addresses and forwarding of one network namespace, held against `Needs`."""

    def __init__(self, needs: Needs) -> None:
        self._needs = needs
        self._names = {port.device for port in needs.ports} | {*needs.segments.values()}
        self._links: dict[int, LinkSeen] = {}
        self._addresses: dict[int, set[Address]] = {}
        self._forwarding: dict[tuple[int, int], bool] = {}

    def forget(self) -> None:
        """All is told anew."""
        self._links, self._addresses, self._forwarding = {}, {}, {}

    def take(self, told: Iterable[Seen]) -> bool:
        """Whether any of it is about what this node needs."""
        matters = False
        for seen in told:
            old = self._links.get(seen.index)
            matters = matters or seen.index == ALL_DEVICES
            matters = matters or (old is not None and old.name in self._names)
            match seen:
                case LinkSeen():
                    matters = matters or seen.name in self._names
                    if seen.gone:
                        self._links.pop(seen.index, None)
                        self._addresses.pop(seen.index, None)
                        for family in (4, 6):
                            self._forwarding.pop((family, seen.index), None)
                    else:
                        self._links[seen.index] = seen
                case AddressSeen(index, octets, prefix, gone):
                    held = self._addresses.setdefault(index, set())
                    if gone:
                        held.discard((octets, prefix))
                    else:
                        held.add((octets, prefix))
                case ForwardingSeen(family, index, on):
                    self._forwarding[family, index] = on
        return matters

    def attached(self, found: Iterable[Network]) -> list[Network]:
        """Those to which the kernel must have a route, by device and address."""
        carrying = {link.name: index for index, link in self._links.items() if link.carries}
        return [
            network
            for network in found
            if network.own in self._addresses.get(carrying.get(network.device, 0), ())
        ]

    # ---- what is missing ----------------------------------------------------------------------

    def dead(self) -> frozenset[str]:
        """Return the segments whose interface has no carrier or is missing."""
        carrying = {link.name for link in self._links.values() if link.carries}
        segments = self._needs.segments.items()
        return frozenset(name for name, device in segments if device not in carrying)

    def absent(self) -> frozenset[str]:
        """Return the dead segments whose interface is missing."""
        present = {link.name for link in self._links.values()}
        segments = self._needs.segments.items()
        return frozenset(name for name, device in segments if device not in present)

    def unfit(self) -> tuple[tuple[int, str], ...]:
        """(group, why) of everything else, with what to do about it."""
        links = {link.name: link for link in self._links.values() if link.name in self._names}
        found = [
            (group, f"IPv{family} {FORWARDING_OFF}: sysctl -w {_FORWARDING[family]}=1")
            for group, families in self._needs.families.items()
            for family in sorted(families)
            if self._forwarding.get((family, ALL_DEVICES)) is False
        ]
        for port in self._needs.ports:
            if port.parent and port.parent not in links:
                continue  # The segment is dead, and hafwd cannot make the virtual MAC device.
            found += [(port.group, why) for why in self._missing(port, links.get(port.device))]
        return tuple(found)

    def _missing(self, port: Port, link: LinkSeen | None) -> Iterator[str]:
        name = port.device
        if link is None or (port.virtual and not link.up):
            if port.virtual:  # Else it is a segment without carrier.
                yield f"{name} is {'missing' if link is None else 'down'}: {_HAFWD}"
            return
        if port.mac and link.mac != port.mac:
            yield f"{name} has another MAC: {_HAFWD}"
        missing = port.addresses - self._addresses.get(link.index, set())
        lacking = sorted(f"{ip_address(octets)}/{prefix}" for octets, prefix in missing)
        if port.virtual and lacking:
            # hafwd adds them in this order, and each is told: the last one is the same till then.
            more = " and others" if len(lacking) > 1 else ""
            yield f"{name} lacks {lacking[-1]}{more}: {_HAFWD}"
        elif not port.virtual:
            yield from (f"{name} lacks {at}: ip addr add {at} dev {name}" for at in lacking)
            yield from self._nameless(port, link)
        # net/ipv4/route.c, ip_route_input_slow: the device that a packet comes in by must forward.
        deaf = self._forwarding.get((4, link.index)) is False
        deaf = deaf and self._forwarding.get((4, ALL_DEVICES)) is not False
        forwards = port.virtual or port.next_hop
        if forwards and deaf and any(len(octets) == 4 for octets, _ in port.addresses):
            yield f"{name} forwards no IPv4: sysctl -w net.ipv4.conf.{name}.forwarding=1"

    def _nameless(self, port: Port, link: LinkSeen) -> Iterator[str]:
        """net/ipv6/ndisc.c, ndisc_send_ns: without a link-local address the kernel asks for no
        neighbour of what it forwards."""
        held = self._addresses.get(link.index, set())
        if any(len(octets) == 16 for octets, _ in port.addresses - held):
            return  # Said already; with IPv6 off there is neither.
        wanted = any(len(octets) == 16 for octets, _ in port.addresses)
        if wanted and not any(octets.startswith(_LINK_LOCAL) for octets, _ in held):
            at = f"{virtual_link_local(link.mac.hex(':'))}/64"
            yield f"{port.device} lacks a link-local address: ip addr add {at} dev {port.device}"
