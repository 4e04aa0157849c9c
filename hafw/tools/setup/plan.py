"""Propose the layout of a new cluster from the devices of its first machine. Pure.

The device with the default route is the wan. Of the others, the last two (or those with names such
as sync0) are links between the nodes, and the first is the lan. If no device is left, the lan also
carries the link. The other nodes are assumed to be on the same
networks, with the next free addresses. A segment without addresses leads to a provider's modem.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from ipaddress import (
    IPv4Address,
    IPv4Interface,
    IPv4Network,
    IPv6Address,
    IPv6Interface,
    IPv6Network,
    ip_address,
    ip_interface,
    ip_network,
)

from hafw.base.errors import RefusedError
from hafw.config.fields import NAME_PATTERN, PATTERN_DESCRIPTIONS, SEGMENT_PATTERN
from hafw.config.providers import ProviderConfig
from hafw.config.quorum import OWN_LINK
from hafw.kernel.hypervisor import Hypervisor

Address = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface
Network = IPv4Network | IPv6Network

LINKS_MAX = 2
"""The most links that are proposed. The operator can name more."""
_LINK_NAME = re.compile(r"sync|link|heart|^(ha|hb|cluster)\d*$")
_OUTSIDE_NAME = re.compile(r"^(wan|inet|ext|out|uplink)")
_IF_ROUTED = "If routers connect the nodes, use hafwctl setup --routed"
_IF_ONE_ADDRESS = (
    "If the provider gives you only one address, use --provider fixed, as in "
    "/usr/share/doc/hafw/operating/provider.md"
)
_SEARCH_MAX = 4096
"""The most addresses of a network that are tried in the search for a free one."""


@dataclass(frozen=True, slots=True)
class FoundDevice:
    """A network device that could be a segment or a link, with its stable addresses."""

    device: str
    addresses: tuple[Interface, ...]


@dataclass(frozen=True, slots=True)
class FoundPort:
    """An Ethernet interface that could lead to a provider's modem, with or without an address."""

    device: str
    mac: str = ""
    uses_dhcp: bool = False
    has_carrier: bool = False


@dataclass(frozen=True, slots=True)
class MachineInventory:
    """What setup has discovered about a machine: its devices, default route and ssh logins.

    `wan` is the device of the default route, and `routers` are the default routers. `ssh` holds
    the addresses of the logged-in clients. sshd listens on `ssh_port` and on `more_ssh_ports`.
    `configured` has all devices with all their addresses, including tunnels, which setup does not
    propose but a cluster.yaml may name. `routable` replaces `devices` in a routed cluster.
    `wan_networks` are the networks that the routing table reaches on `wan` without a router.
    `ports` has all Ethernet interfaces, and `has_ppp` says that a PPP session runs.
    """

    devices: tuple[FoundDevice, ...]
    wan: str | None = None
    routers: frozenset[Address] = frozenset()
    ssh: tuple[Address, ...] = ()
    ssh_port: int = 22
    more_ssh_ports: tuple[int, ...] = ()
    configured: tuple[FoundDevice, ...] = ()
    routable: tuple[FoundDevice, ...] = ()
    wan_networks: tuple[Network, ...] = ()
    hypervisor: Hypervisor | None = None
    ports: tuple[FoundPort, ...] = ()
    has_ppp: bool = False

    @property
    def free_ports(self) -> list[FoundPort]:
        """The ports without a static address, of which one may lead to a modem."""
        addressed = {found.device for found in self.devices}
        return [port for port in self.ports if port.uses_dhcp or port.device not in addressed]

    def port(self, device: str) -> FoundPort:
        """Return what is known about the port with this name."""
        return next((port for port in self.ports if port.device == device), FoundPort(device))

    @property
    def ssh_ports(self) -> tuple[int, ...]:
        """All ports on which sshd listens."""
        return self.ssh_port, *self.more_ssh_ports


@dataclass(frozen=True, slots=True)
class NodePlan:
    """One planned node, with its segments and links by name. A witness has no segments."""

    name: str
    id: int
    segments: dict[str, FoundDevice]
    links: dict[str, FoundDevice]

    @property
    def is_witness(self) -> bool:
        """Whether the planned node is a witness, which has no segments."""
        return not self.segments

    @property
    def places(self) -> dict[str, FoundDevice]:
        """The node's segments and links together, by name."""
        return {**self.segments, **self.links}

    @property
    def segment_links(self) -> dict[str, str]:
        """The links that use the device of a segment, each with that segment."""
        by_device = {found.device: name for name, found in self.segments.items()}
        return {
            name: by_device[found.device]
            for name, found in self.links.items()
            if found.device in by_device
        }


@dataclass(frozen=True, slots=True)
class ProviderNetwork:
    """A provider's network in which only the VIP has an address, and the gateways have none."""

    segment: str
    network: Network
    router: Address


@dataclass(frozen=True, slots=True)
class ClusterPlan:
    """The planned cluster, from which setup writes cluster.yaml and policy.yaml.

    `outside` is the segment that leads to the Internet, if there is one. In a `routed` cluster,
    `vrid` is not used, and `inside` has the networks behind the routers of each inner segment.
    `lines` is the section `providers`, and `password` is that of its PPPoE line.
    `dhcp` has the segments that dnsmasq serves with `dnsmasq_files`.
    """

    name: str
    nodes: tuple[NodePlan, ...]
    vips: dict[str, tuple[Address, ...]]
    outside: str | None
    vrid: int = 51
    ssh_from: tuple[Network, ...] = ()
    ssh_port: int = 22
    more_ssh_ports: tuple[int, ...] = ()
    routed: bool = False
    inside: dict[str, tuple[Network, ...]] = field(default_factory=dict)
    provider: ProviderNetwork | None = None
    lease_ms: int | None = None
    spare_mac: bool = False
    own_mac: tuple[str, ...] = ()
    quorum: str = "majority"
    lines: dict[str, ProviderConfig] = field(default_factory=dict)
    password: str = field(default="", repr=False)
    dhcp: tuple[str, ...] = ()
    dnsmasq_files: tuple[str, ...] = ()

    @property
    def is_two_node(self) -> bool:
        """Whether the cluster is two gateways without a witness, and gets `quorum: two-node`."""
        return len(self.nodes) == 2 and not any(node.is_witness for node in self.nodes)

    def take_over_need(self) -> str:
        """Return what this cluster lacks for `quorum: take-over`, or an empty string."""
        gateways = [node for node in self.nodes if not node.is_witness]
        if self.routed:
            return "an Ethernet segment that the gateways share"
        if (len(gateways), len(self.nodes)) != (2, 3):
            return "exactly two gateways and one witness"
        first, second = gateways
        if first.links.keys() & second.links.keys() <= first.segment_links.keys():
            return OWN_LINK
        if not any(map(_has_ipv4, first.segments.values())):
            return "a segment with IPv4 addresses, to carry heartbeats"
        return ""


@dataclass(slots=True)
class DeviceRoles:
    """The assignment of devices to segments and links: two maps from a name to a device."""

    segments: dict[str, str] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)


# ---- names --------------------------------------------------------------------------------------


def clean_name(text: str, what: str = "a node") -> str:
    """Return a node or cluster name in lower case. Raises RefusedError if it is invalid."""
    name = text.strip().lower()
    if not re.fullmatch(NAME_PATTERN[1:-1], name):
        words = PATTERN_DESCRIPTIONS[NAME_PATTERN]
        raise RefusedError(f"{text!r} cannot be the name of {what}: it takes {words}")
    return name


def name_of_host(host: str) -> str:
    """Derive a node name from a host name, or return ``gw1`` if the result is invalid."""
    name = host.partition(".")[0].lower()
    return name if re.fullmatch(NAME_PATTERN[1:-1], name) else "gw1"


def next_name(name: str, taken: Collection[str]) -> str:
    """Return the next unused name in a series: gw1 gives gw2, fw-a fw-b, and edge edge2."""
    if match := re.fullmatch(r"(.*?)(\d+)", name):
        stem = match[1]
        number = int(match[2])
    elif re.fullmatch(r".+-[a-y]", name):
        following = name[:-1] + chr(ord(name[-1]) + 1)
        return following if following not in taken else next_name(following, taken)
    else:
        stem = name
        number = 1
    while (candidate := f"{stem}{number + 1}") in taken:
        number += 1
    return candidate


def cluster_name_of(node: str) -> str:
    """Derive a cluster name from a node name by removing its trailing number or letter."""
    return re.sub(r"[-\d]+$", "", re.sub(r"-[a-z]$", "", node)) or "cluster"


# ---- devices ------------------------------------------------------------------------------------


def propose_roles(machine: MachineInventory, named: DeviceRoles) -> DeviceRoles:
    """Propose which devices are segments and which are links, keeping the choices in `named`.

    If `named` has any segment or any link, no more of that kind are proposed.
    """
    taken = {*named.segments.values(), *named.links.values()}
    rest = [found.device for found in machine.devices if found.device not in taken]
    roles = DeviceRoles(dict(named.segments), dict(named.links))
    if not roles.segments and machine.wan in rest:
        rest.remove(machine.wan)
        outside = [machine.wan]
    else:
        outside = []
    if not roles.links:
        links = _likely_links(machine, rest, keep=0 if roles.segments else 1)
        roles.links = {f"sync{number}": device for number, device in enumerate(links)}
        rest = [device for device in rest if device not in links]
    if not roles.segments:
        for device in rest:
            name = "lan" if "lan" not in roles.segments else _segment_name(device, roles.segments)
            roles.segments[name] = device
        roles.segments |= dict.fromkeys(["wan"] if outside else [], *outside)
    return roles


def propose_shared_roles(machine: MachineInventory, named: DeviceRoles) -> DeviceRoles:
    """Propose the devices' roles. If there are too few, the link uses the first inner segment."""
    roles = propose_roles(machine, named)
    for name, device in roles.segments.items():
        if not roles.links and name != "wan" and device != machine.wan:
            roles.links = {"sync0": device}
    return roles


def with_modem_port(machine: MachineInventory, roles: DeviceRoles) -> DeviceRoles:
    """Propose a port without an address as the wan, if the roles lack a way to the Internet."""
    used = {*roles.segments.values(), *roles.links.values()}
    ports = [port for port in machine.free_ports if port.device not in used]
    segments = roles.segments
    if len(segments) == 1 and ports:  # A default route there leads to the former router.
        segments = dict.fromkeys(["lan"], *segments.values())
    elif not (ports and machine.has_ppp) or "wan" in segments:
        return roles
    best = max(
        ports,
        key=lambda port: (
            port.uses_dhcp,
            bool(_OUTSIDE_NAME.match(port.device)),
            port.has_carrier,
        ),
    )
    return DeviceRoles(segments | {"wan": best.device}, roles.links)


def _likely_links(machine: MachineInventory, rest: list[str], keep: int) -> list[str]:
    """Guess which of the devices in `rest` are links, leaving at least `keep` for segments.

    A device that somebody is logged in through is unlikely to be a link between nodes.
    """
    if hinted := [device for device in rest if _LINK_NAME.search(device)]:
        return hinted
    by_name = {found.device: found for found in machine.devices}
    used = {
        device
        for device in rest
        if any(
            ssh in address.network for address in by_name[device].addresses for ssh in machine.ssh
        )
    }
    likely = [device for device in rest if device not in used and _has_ipv4(by_name[device])]
    if len(likely) == len(rest):
        likely = likely[keep:]
    return likely[-LINKS_MAX:]


def _has_ipv4(found: FoundDevice) -> bool:
    """Return True if the interface has an IPv4 address."""
    return any(address.version == 4 for address in found.addresses)


def _segment_name(device: str, taken: Collection[str]) -> str:
    """Derive a valid, unused segment name from a device name."""
    stem = re.sub(r"[^a-z0-9]", "", device.lower())[:8]
    stem = stem if re.fullmatch(SEGMENT_PATTERN[1:-1], stem) else "net"
    return stem if stem not in taken else next_name(stem[:6], taken)


def find_device(machine: MachineInventory, device: str) -> FoundDevice:
    """Return the machine's device of this name. Raises RefusedError that suggests a similar
    one.
    """
    for found in machine.devices:
        if found.device == device:
            return found
    available = (
        ", ".join(f"{f.device} ({_listed(f.addresses)})" for f in machine.devices) or "none"
    )
    close = get_close_matches(device, [found.device for found in machine.devices], 1)
    meant = f"; did you mean {close[0]}?" if close else ""
    raise RefusedError(
        f"there is no device {device} with an address{meant} There are: {available}"
    )


def _listed(items: Iterable[object]) -> str:
    """Join items with commas."""
    return ", ".join(map(str, items))


def first_node(machine: MachineInventory, name: str, roles: DeviceRoles) -> NodePlan:
    """Plan this machine as node 1. Raises RefusedError if a device, segment or link is missing."""
    segments = {place: _segment(machine, place, name) for place, name in roles.segments.items()}
    links = {place: _link(find_device(machine, device)) for place, device in roles.links.items()}
    for place in segments:
        if not re.fullmatch(SEGMENT_PATTERN[1:-1], place):
            words = PATTERN_DESCRIPTIONS[SEGMENT_PATTERN]
            raise RefusedError(f"{place!r} cannot be the name of a segment: it takes {words}")
    available = (
        ", ".join(f"{f.device} ({_listed(f.addresses)})" for f in machine.devices) or "none"
    )
    if not segments:
        raise RefusedError(
            f"no device for a network of users is left. With an address: {available}. {_IF_ROUTED}"
        )
    if not links:
        raise RefusedError(
            "the nodes need a network between them, a cable or a VLAN, and no device is left for "
            "it. Give one an address (10.99.0.1/24), and try again. "
            f"With an address: {available}. {_IF_ROUTED}"
        )
    return NodePlan(name, 1, segments, links)


def _segment(machine: MachineInventory, place: str, device: str) -> FoundDevice:
    """Return a segment's device. Only the wan may lack an address. Raises RefusedError."""
    has_address = any(found.device == device for found in machine.devices)
    if has_address or machine.port(device) not in machine.ports:
        return find_device(machine, device)
    if place != "wan":
        raise RefusedError(
            f"there is no device {device} with an address. Give it one, or name its segment wan "
            "if it leads to the provider's modem"
        )
    return FoundDevice(device, ())


def _link(found: FoundDevice) -> FoundDevice:
    """Reduce a device to its first IPv4 address, or else its first IPv6 address, for a link."""
    return FoundDevice(found.device, (min(found.addresses, key=lambda address: address.version),))


# ---- the other nodes ----------------------------------------------------------------------------


def propose_node(
    first: NodePlan, name: str, number: int, taken: set[Address], *, witness: bool = False
) -> NodePlan:
    """Plan another node on the first node's networks, with the next free addresses.

    The addresses are added to `taken`. Raises RefusedError if there are too few free ones.
    """

    def next_addresses(places: dict[str, FoundDevice]) -> Iterator[tuple[str, FoundDevice]]:
        """Yield each of these networks with free addresses that follow the first node's."""
        for place, found in places.items():
            proposed = []
            for address in found.addresses:
                free = free_address(address.network, address.ip, taken)
                if free is not None:
                    taken.add(free)
                    proposed.append(ip_interface(f"{free}/{address.network.prefixlen}"))
                elif not witness:
                    hint = f". {_IF_ONE_ADDRESS}" if place == "wan" else ""
                    raise RefusedError(
                        f"{address.network} ({place}) has no free address for {name}{hint}"
                    )
            if proposed or not found.addresses:
                yield place, FoundDevice(found.device, tuple(proposed))

    segments = {} if witness else dict(next_addresses(first.segments))
    links = _links_on_segments(first, segments)
    remaining = {place: found for place, found in first.links.items() if place not in links}
    links = dict(next_addresses(remaining)) | links
    if not links:
        raise RefusedError(
            f"no link has an address left for {name} ({_networks(first.links)}): make its network "
            f"larger, give the witness's address on the LAN as {name}=ADDRESS, or have no witness"
        )
    return NodePlan(name, number, segments, links)


def node_with_addresses(
    first: NodePlan, name: str, number: int, given: Sequence[str], *, witness: bool = False
) -> NodePlan:
    """Plan a node with the given addresses, each on the matching network of the first node.

    Raises RefusedError if an address fits no network or a required one is missing.
    """
    places = first.links if witness else first.places
    found: dict[str, list[Interface]] = {
        place: [] for place, port in places.items() if not port.addresses
    }
    for text in given:
        place, address = _locate_address(text, places, name)
        found.setdefault(place, []).append(address)
    missing = [place for place in first.segments if place not in found and not witness]
    if missing:
        raise RefusedError(f"{name} needs an address on {_listed(missing)} as well")

    def assigned(devices: dict[str, FoundDevice]) -> dict[str, FoundDevice]:
        """Return those of the first node's networks on which the new node has addresses."""
        return {p: FoundDevice(devices[p].device, tuple(found[p])) for p in devices if p in found}

    segments = {} if witness else assigned(first.segments)
    links = assigned(first.links) | _links_on_segments(first, segments)
    if not links:
        raise RefusedError(f"{name} needs an address on a link: {_networks(first.links)}")
    return NodePlan(name, number, segments, links)


def _links_on_segments(
    first: NodePlan, segments: dict[str, FoundDevice]
) -> dict[str, FoundDevice]:
    """Return the links that a node has by being on these segments."""
    links: dict[str, FoundDevice] = {}
    for link, segment in first.segment_links.items():
        network = first.links[link].addresses[0].network
        for address in segments[segment].addresses if segment in segments else ():
            if address.network == network:
                links.setdefault(link, FoundDevice(segments[segment].device, (address,)))
    return links


def link_to_witness(
    gateways: Sequence[NodePlan], name: str, given: Sequence[str]
) -> list[NodePlan]:
    """Return the gateways with a link on each segment on which the witness has an address.

    Raises RefusedError if an address is in none of the first gateway's networks.
    """
    first = gateways[0]
    used = set()
    for text in given:
        place, address = _locate_address(text, first.places, name)
        if place not in first.segments:
            continue
        if place in used:
            raise RefusedError(f"{name} has two addresses on {place}: give only one of them")
        used.add(place)
        segment = first.segments[place]
        own = next(own for own in segment.addresses if own.network == address.network)
        existing = {carrier: link for link, carrier in first.segment_links.items()}
        link = existing.get(place) or next_name("sync0", first.places)
        first = replace(first, links=first.links | {link: FoundDevice(segment.device, (own,))})
    linked = [first]
    for node in gateways[1:]:
        links = node.links | _links_on_segments(first, node.segments)
        linked.append(replace(node, links=links))
    return linked


def _locate_address(text: str, places: dict[str, FoundDevice], name: str) -> tuple[str, Interface]:
    """Return the segment or link that contains an address, and the address with its prefix."""
    address, _, prefix = text.strip().partition("/")
    ip = parse_address(address)
    for place, found in places.items():
        for own in found.addresses:
            if ip in own.network:
                if prefix and prefix != str(own.network.prefixlen):
                    raise RefusedError(f"{text} of {name}: {place} is {own.network} here")
                return place, ip_interface(f"{ip}/{own.network.prefixlen}")
    raise RefusedError(
        f"{text} of {name} is in no network of this node: {_networks(places)}. {_IF_ROUTED}"
    )


def parse_address(text: str) -> Address:
    """Parse an IP address. Raises RefusedError."""
    try:
        return ip_address(text.strip())
    except ValueError:
        raise RefusedError(f"{text!r} is not an IP address") from None


def _networks(places: dict[str, FoundDevice]) -> str:
    """Format the name and IP networks of each segment or link for a message."""
    return _listed(
        f"{place} {_listed(address.network for address in found.addresses)}"
        for place, found in places.items()
        if found.addresses
    )


def free_address(network: Network, after: Address, taken: Collection[Address]) -> Address | None:
    """Return the network's next free host address after `after`, wrapping around, or None."""
    low = int(network.network_address) + 1
    high = int(network.broadcast_address)
    high -= 1 if network.version == 4 else 0
    count = min(high - low + 1, _SEARCH_MAX)
    for step in range(1, count + 1):
        address = network[(int(after) - low + step) % (high - low + 1) + 1]
        if address != after and address not in taken:
            return address
    return None


# ---- the way out, VIPs and ssh ------------------------------------------------------------------


def known_outside(machine: MachineInventory, first: NodePlan) -> str | None:
    """Return the segment of a modem, of the default route or with the name wan, or None."""
    modems = [name for name, port in first.segments.items() if not port.addresses]
    by_route = [name for name, port in first.segments.items() if port.device == machine.wan]
    if len(by_route) > 1:  # Routed segments may share a device.
        by_route = []
    return next((name for name in (*modems, *by_route, "wan") if name in first.segments), None)


def likely_outside(first: NodePlan) -> str | None:
    """Guess the Internet-facing segment from segment and device names; None unless one matches."""
    likely = [
        name
        for name, port in first.segments.items()
        if _OUTSIDE_NAME.match(name) or _OUTSIDE_NAME.match(port.device)
    ]
    return likely[0] if len(likely) == 1 else None


def provider_network(machine: MachineInventory, first: NodePlan) -> ProviderNetwork | None:
    """Return the network of the default router, if the node has no address in that network."""
    for segment, found in first.segments.items():
        for router in sorted(machine.routers, key=int) if found.device == machine.wan else ():
            if any(router in address.network for address in found.addresses):
                return None
            if networks := [network for network in machine.wan_networks if router in network]:
                widest = min(networks, key=lambda network: network.prefixlen)
                return ProviderNetwork(segment, widest, router)
    return None


def propose_vips(
    first: NodePlan, outside: str | None, taken: Collection[Address]
) -> dict[str, tuple[Address, ...]]:
    """Propose a VIP for each segment address of the first node.

    An inner segment gets the last address of its network, which hosts often use as their router.
    The outside segment gets the next free address.
    """
    vips = {}
    for segment, found in first.segments.items():
        proposed = []
        for address in found.addresses:
            if segment == outside:
                vip = free_address(address.network, address.ip, taken)
            else:
                vip = _last_address(address.network, taken)
            if vip is not None:
                proposed.append(vip)
        if proposed:
            vips[segment] = tuple(proposed)
    return vips


def _last_address(network: Network, taken: Collection[Address]) -> Address | None:
    """Return a network's highest free host address; for IPv6, the highest up to ``::fe``."""
    high = 0xFE if network.version == 6 else network.num_addresses - 2
    places = range(high, max(0, high - _SEARCH_MAX), -1)
    return next((network[place] for place in places if network[place] not in taken), None)


def assign_vips(
    first: NodePlan, given: Sequence[str], provider: ProviderNetwork | None = None
) -> dict[str, tuple[Address, ...]]:
    """Assign each given VIP to the segment whose network contains it. Raises RefusedError."""
    vips: dict[str, tuple[Address, ...]] = {}
    for text in given:
        if "/" in text:
            raise RefusedError(f"VIP {text}: write it without a prefix length")
        vip = parse_address(text)
        if provider and vip == provider.router:
            raise RefusedError(f"VIP {vip} is the provider's router")
        for segment, found in first.segments.items():
            is_public = provider and segment == provider.segment and vip in provider.network
            if is_public or any(vip in address.network for address in found.addresses):
                vips[segment] = (*vips.get(segment, ()), vip)
                break
        else:
            hint = f"The provider's network is {provider.network}" if provider else _IF_ONE_ADDRESS
            raise RefusedError(
                f"VIP {vip} is in no network of a segment: {_networks(first.segments)}. {hint}"
            )
    return vips


def propose_ssh(
    machine: MachineInventory,
    first: NodePlan,
    inner: Collection[str],
    inside: Sequence[Network] = (),
    *,
    routed: bool = False,
) -> tuple[Network, ...]:
    """Propose the networks from which ssh to the gateways is allowed.

    These are the logged-in clients, each widened to its network if that is an `inner` segment or a
    link. If nobody is logged in, they are the inner segments, or else the links. A segment with a
    default router is never proposed. The networks `inside` stand for routed inner segments.
    """
    users = inside or [
        address.network
        for name in inner
        for address in first.segments[name].addresses
        if not any(router in address.network for router in machine.routers)
    ]
    links = []
    for name, link in first.links.items():
        if routed or name not in first.segment_links:  # A link opens nothing to a segment's hosts.
            links += [address.network for address in link.addresses]
    if not machine.ssh:
        return tuple(users or links)
    found = [
        next((network for network in (*users, *links) if ssh in network), ip_network(ssh))
        for ssh in machine.ssh
    ]
    return tuple(dict.fromkeys(found))
