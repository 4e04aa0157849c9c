"""What a gateway needs in order to forward, and the check of what is missing. Pure.

For each group that the node is a candidate for, it needs forwarding for the IP versions of the
VIPs, and what the group's method asks for (`hafw.config.attraction`): the segments' interfaces
with the node's own addresses, and the group's interfaces with their VIPs. The input is a dump of
rtnetlink, then each notification. hafwd repairs the group's interfaces
(`hafw.features.network.devices`); the system or an operator must repair the rest.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from ipaddress import ip_address, ip_interface, ip_network

import msgspec

from hafw.base.conditions import Condition, fitness
from hafw.config.attraction import created_interfaces, node_methods
from hafw.config.attraction.model import eui64_link_local
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.kernel.rtnetlink import (
    ALL_DEVICES,
    AddressMessage,
    ForwardingMessage,
    InterfaceMessage,
    LinkMessage,
)

_LINK_LOCAL = b"\xfe\x80"

Address = tuple[bytes, int]
"""A packed IP address and its prefix length."""


class RequiredInterface(msgspec.Struct, frozen=True):
    """An interface that a group needs to be up and to have these addresses.

    A `virtual` interface is created by hafw on the interface `parent`, and must have `mac` if that
    is given. `next_hop` means that routers send to the node's own address and not to a VIP.
    """

    device: str
    group: int
    addresses: frozenset[Address]
    virtual: bool
    mac: bytes = b""
    next_hop: bool = False
    parent: str = ""
    segment: str = ""
    routed: bool = False
    """True on a routed segment, whose hosts are reached without a connected route."""


class ConnectedNetwork(msgspec.Struct, frozen=True):
    """A connected network, which must have a route as long as `device` has the address `own`.

    `host` is an address in the network that this node does not have, for route lookups.
    """

    device: str
    group: int
    own: Address
    host: bytes

    @property
    def is_link_local(self) -> bool:
        """True for IPv6's link-local network."""
        return self.host.startswith(_LINK_LOCAL)

    @property
    def route_missing(self) -> Condition:
        """The reason for being unfit if the network has no route."""
        network = ip_network((self.own[0], self.own[1]), strict=False)
        return fitness.ROUTE_MISSING(network=str(network), interface=self.device)


class ForwardingRequirements(msgspec.Struct, frozen=True):
    """The interfaces, addresses and forwarding settings that one node needs for its groups.

    `segments` maps segment names to interfaces. `families` has the IP versions of each group's
    VIPs.
    """

    segments: Mapping[str, str]
    ports: tuple[RequiredInterface, ...]
    families: Mapping[int, frozenset[int]]
    routed_by_role: frozenset[int] = frozenset()
    """The IP versions whose default route is added with a group, comes from a provider, or may
    differ in a cluster with an `active_only` device, so that a BACKUP does not need one."""
    allows_vrfs: bool = False
    group_devices: tuple[str, ...] = ()
    """The names or patterns of the `devices` that forward for a group, such as tunnels."""
    other_devices: tuple[str, ...] = ()
    """The names or patterns of the remaining `devices`, and of the links' interfaces."""
    active_only_devices: tuple[str, ...] = ()
    """Those of `group_devices` that only the ACTIVE gateway uses."""

    @classmethod
    def from_config(cls, config: ClusterConfig, node_name: str) -> ForwardingRequirements:
        """Derive the needs of one node from the cluster's configuration."""
        node = config.nodes[node_name]
        segments = {name: port.device for name, port in node.segments.items()}
        groups = [group for group in config.groups.values() if node_name in group.order]
        ports = [
            RequiredInterface(
                ingress.own_interface,
                config.groups[name].index,
                _addresses(
                    str(address)
                    for address in node.segments[segment].addresses
                    if address.version in ingress.required_families
                ),
                virtual=False,
                next_hop=ingress.next_hop,
                segment=segment,
                routed=segment in config.routed.segments,
            )
            for name, method in node_methods(config, node_name).items()
            for segment, ingress in method.ingress(node).items()
        ]
        ports += [
            RequiredInterface(
                device.name,
                device.group_index,
                _addresses(device.addresses),
                virtual=True,
                mac=bytes.fromhex(device.mac.replace(":", "")),
                parent=device.parent,
            )
            for device in created_interfaces(config, node_name)
        ]
        by_role = frozenset(
            route.to.version
            for group in config.groups.values()
            for route in group.routes
            if route.is_default or (config.vrf and route.is_default_of_its_table)
        )
        if any(device.active_only for device in config.devices.values()):
            by_role |= {
                network.version for network in config.may_differ.routes if network.prefixlen == 0
            }
        if config.providers:
            by_role |= {4, 6}
        families = {group.index: config.families_of(group) for group in groups}
        group_devices = []
        active_only_devices = []
        other_devices = [link.device for link in node.links.values()]
        for declared in config.devices.values():
            if declared.active_only:
                active_only_devices.append(declared.on(node_name))
            if declared.group or declared.active_only:
                group_devices.append(declared.on(node_name))
            else:
                other_devices.append(declared.on(node_name))
        return cls(
            segments,
            tuple(ports),
            families,
            by_role,
            config.vrf,
            tuple(group_devices),
            tuple(other_devices),
            tuple(active_only_devices),
        )


def _addresses(texts: Iterable[str]) -> frozenset[Address]:
    """Parse addresses in CIDR notation into packed addresses and prefix lengths."""
    found = [ip_interface(text) for text in texts]
    return frozenset((address.ip.packed, address.network.prefixlen) for address in found)


def _is_among(name: str, patterns: Iterable[str]) -> bool:
    """Return True if one of the names or patterns matches an interface's name."""
    return any(name_matches(pattern, name) for pattern in patterns)


def _family_first(address: Address) -> tuple[int, Address]:
    """Return a key that sorts IPv4 addresses before IPv6 addresses."""
    return len(address[0]), address


def connected_networks(ports: Iterable[RequiredInterface]) -> list[ConnectedNetwork]:
    """Return the connected networks of the node's own addresses that have room for another
    host.
    """
    ports = list(ports)
    taken = {octets for port in ports for octets, _ in port.addresses}
    found = []
    for port in ports:
        if port.virtual or port.routed:
            continue
        for octets, prefix in sorted(port.addresses, key=_family_first):
            network = ip_network((octets, prefix), strict=False)
            # Try the last addresses, except IPv4's broadcast address.
            places = range(2, min(network.num_addresses, len(taken) + 2) + 1)
            hosts = (network[-place].packed for place in places)
            host = next((candidate for candidate in hosts if candidate not in taken), None)
            if host is not None:
                found.append(ConnectedNetwork(port.device, port.group, (octets, prefix), host))
    return found


class InterfaceModel:
    """A model of the kernel's interfaces, addresses and forwarding, checked against
    `ForwardingRequirements`."""

    def __init__(self, needs: ForwardingRequirements) -> None:
        self.require(needs)
        self._links: dict[int, LinkMessage] = {}
        self._addresses: dict[int, set[Address]] = {}
        self._forwarding: dict[tuple[int, int], bool] = {}

    def require(self, needs: ForwardingRequirements) -> None:
        """Check against these needs from now on. The model already has every interface."""
        self._needs = needs
        self._names = {port.device for port in needs.ports} | {*needs.segments.values()}
        self._parents = {port.device: port.parent for port in needs.ports if port.virtual}

    def forget(self) -> None:
        """Clear the model before a new dump is applied."""
        self._links = {}
        self._addresses = {}
        self._forwarding = {}

    def take(self, told: Iterable[InterfaceMessage]) -> bool:
        """Apply rtnetlink messages, and return True if any concerns something that this node
        needs.
        """
        relevant = False
        for change in told:
            old = self._links.get(change.index)
            relevant = relevant or change.index == ALL_DEVICES
            relevant = relevant or (old is not None and old.name in self._names)
            match change:
                case LinkMessage():
                    relevant = relevant or change.name in self._names
                    if change.gone:
                        self._links.pop(change.index, None)
                        self._addresses.pop(change.index, None)
                        for family in (4, 6):
                            self._forwarding.pop((family, change.index), None)
                    else:
                        self._links[change.index] = change
                case AddressMessage(index, octets, prefix, gone):
                    held = self._addresses.setdefault(index, set())
                    if gone:
                        held.discard((octets, prefix))
                    else:
                        held.add((octets, prefix))
                case ForwardingMessage(family, index, on):
                    self._forwarding[family, index] = on
        return relevant

    def attached(self, found: Iterable[ConnectedNetwork]) -> list[ConnectedNetwork]:
        """Return the networks that must have a route, as their interface has carrier and
        address.
        """
        carrying = {link.name: index for index, link in self._links.items() if link.carries}
        return [
            network
            for network in found
            if network.own in self._addresses.get(carrying.get(network.device, 0), ())
        ]

    def vrfs(self) -> dict[str, int]:
        """Return the index of the VRF, or 0, for each segment's interface that exists."""
        wanted = set(self._needs.segments.values())
        return {link.name: link.vrf_index for link in self._links.values() if link.name in wanted}

    def indexes(self) -> dict[str, int]:
        """Return the index of each interface, by its name."""
        return {link.name: index for index, link in self._links.items()}

    def name_unless_on(self, index: int, device: str) -> str:
        """Return an interface's name, or "" if it is `device`, a group's on it, or unknown."""
        link = self._links.get(index)
        if link is None or device in (link.name, self._parents.get(link.name)):
            return ""
        return link.name

    def carries_groups(self, index: int) -> bool:
        """Return True if an interface belongs to a segment, or is a device of a group."""
        link = self._links.get(index)
        if link is None:
            return False
        return link.name in self._names or _is_among(link.name, self._needs.group_devices)

    def knows(self, index: int) -> bool:
        """Return True if the model has an interface. It has none before the first dump."""
        return index in self._links

    def is_active_only(self, index: int) -> bool:
        """Return True if an interface is a device that only the ACTIVE gateway uses."""
        link = self._links.get(index)
        return link is not None and _is_among(link.name, self._needs.active_only_devices)

    def undeclared_subnets(self) -> list[Address]:
        """Return the addresses of undeclared interfaces that bring a route to a subnet."""
        found = set()
        for index, link in self._links.items():
            for octets, prefix in self._addresses.get(index, ()):
                if prefix == 8 * len(octets) or octets.startswith(_LINK_LOCAL):
                    continue
                if self.carries_groups(index) or _is_among(link.name, self._needs.other_devices):
                    break
                found.add((octets, prefix))
        return sorted(found)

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

    def unfit_reasons(self) -> tuple[tuple[int, Condition], ...]:
        """Return the group and the reason of each unmet need, except for dead segments."""
        links = {link.name: link for link in self._links.values() if link.name in self._names}
        found = [
            (group, fitness.FORWARDING_OFF(ipv6=family == 6))
            for group, families in self._needs.families.items()
            for family in sorted(families)
            if self._forwarding.get((family, ALL_DEVICES)) is False
        ]
        for port in self._needs.ports:
            if port.parent and port.parent not in links:
                continue  # The segment is dead, and hafwd cannot make the group's interface.
            link = links.get(port.device)
            if link and port.parent and link.vrf_index != links[port.parent].vrf_index:
                found.append((port.group, fitness.VMAC_WRONG_VRF(interface=port.device)))
            elif link and link.vrf_index and not (port.virtual or self._needs.allows_vrfs):
                found.append((port.group, fitness.VRF_NOT_ENABLED(interface=port.device)))
            found += [(port.group, why) for why in self._missing(port, link)]
        return tuple(found)

    def _missing(self, port: RequiredInterface, link: LinkMessage | None) -> Iterator[Condition]:
        """Yield the reasons why an interface does not meet a group's needs. `link` is None if
        absent.
        """
        name = port.device
        if link is None or (port.virtual and not link.up):
            if port.virtual:  # A missing physical interface is reported as a dead segment.
                yield (fitness.VMAC_MISSING if link is None else fitness.VMAC_DOWN)(interface=name)
            return
        if port.mac and link.mac != port.mac:
            yield fitness.VMAC_WRONG_MAC(interface=name)
        missing = port.addresses - self._addresses.get(link.index, set())
        lacking = sorted(f"{ip_address(octets)}/{prefix}" for octets, prefix in missing)
        if port.virtual and lacking:
            # hafwd adds them in this order, so naming the last one keeps the text stable.
            yield fitness.VIP_MISSING(interface=name, address=lacking[-1], more=len(lacking) > 1)
        elif not port.virtual:
            for address in lacking:
                yield fitness.ADDRESS_MISSING(
                    interface=name,
                    address=address,
                    segment=port.segment,
                    family=ip_interface(address).version,
                )
            yield from self._missing_link_local(port, link)
        # The interface on which a packet arrives must have forwarding on (ip_route_input_slow).
        disabled = self._forwarding.get((4, link.index)) is False
        disabled = disabled and self._forwarding.get((4, ALL_DEVICES)) is not False
        forwards = port.virtual or port.next_hop
        if forwards and disabled and any(len(octets) == 4 for octets, _ in port.addresses):
            yield fitness.INTERFACE_FORWARDING_OFF(interface=name)

    def _missing_link_local(
        self, port: RequiredInterface, link: LinkMessage
    ) -> Iterator[Condition]:
        """Yield a reason if an interface that needs IPv6 has no link-local address.

        Without one, the kernel sends no neighbour solicitation for forwarded packets
        (ndisc_send_ns).
        """
        held = self._addresses.get(link.index, set())
        if any(len(octets) == 16 for octets, _ in port.addresses - held):
            return  # A missing address is reported already, and IPv6 may be off altogether.
        wanted = any(len(octets) == 16 for octets, _ in port.addresses)
        if wanted and not any(octets.startswith(_LINK_LOCAL) for octets, _ in held):
            address = f"{eui64_link_local(link.mac.hex(':'))}/64"
            yield fitness.LINK_LOCAL_MISSING(interface=port.device, address=address)
