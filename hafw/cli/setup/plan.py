"""What a new cluster will be, proposed from what one machine has. Pure.

The default route tells the wan. Of the other devices the last two (or those whose names say so)
are links between the nodes, and the first is the lan. Another node sits on the same networks, with
the next free addresses.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable, Iterator, Sequence
from dataclasses import dataclass, field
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

from hafw.config.fields import NAME_PATTERN, PATTERN_WORDS, SEGMENT_PATTERN
from hafw.errors import RefusedError

Address = IPv4Address | IPv6Address
Interface = IPv4Interface | IPv6Interface
Network = IPv4Network | IPv6Network

LINKS_MAX = 2
"""That are proposed; more can be named."""
_LINK_NAME = re.compile(r"sync|link|heart|^(ha|hb|cluster)\d*$")
_OUTSIDE_NAME = re.compile(r"^(wan|inet|ext|out|uplink)")
_LOOKED_AT_MAX = 4096
"""Addresses of a network that are tried for a free one."""


@dataclass(frozen=True, slots=True)
class Found:
    """A device of a machine that could be a segment or a link, with its lasting addresses."""

    device: str
    addresses: tuple[Interface, ...]


@dataclass(frozen=True, slots=True)
class Machine:
    """What the kernel says. `routers`: of the default routes. `ssh`: from where somebody is
    logged in. sshd listens on `ssh_port` and on `more_ssh_ports`."""

    devices: tuple[Found, ...]
    wan: str | None = None
    routers: frozenset[Address] = frozenset()
    ssh: tuple[Address, ...] = ()
    ssh_port: int = 22
    more_ssh_ports: tuple[int, ...] = ()

    @property
    def ssh_ports(self) -> tuple[int, ...]:
        return self.ssh_port, *self.more_ssh_ports


@dataclass(frozen=True, slots=True)
class NodePlan:
    """`segments` and `links` by name. A witness has no segments."""

    name: str
    id: int
    segments: dict[str, Found]
    links: dict[str, Found]

    @property
    def is_witness(self) -> bool:
        return not self.segments

    @property
    def places(self) -> dict[str, Found]:
        return {**self.segments, **self.links}


@dataclass(frozen=True, slots=True)
class Plan:
    """`outside` is the segment that leads to the Internet, if any does."""

    name: str
    nodes: tuple[NodePlan, ...]
    vips: dict[str, tuple[Address, ...]]
    outside: str | None
    vrid: int = 51
    ssh_from: tuple[Network, ...] = ()
    ssh_port: int = 22
    more_ssh_ports: tuple[int, ...] = ()


@dataclass(slots=True)
class Roles:
    """Which device is what: names of segments and links, in order."""

    segments: dict[str, str] = field(default_factory=dict)
    links: dict[str, str] = field(default_factory=dict)


# ---- names --------------------------------------------------------------------------------------


def clean_name(text: str, what: str = "a node") -> str:
    """In lower case. Raises RefusedError that says what a name is."""
    name = text.strip().lower()
    if not re.fullmatch(NAME_PATTERN[1:-1], name):
        words = PATTERN_WORDS[NAME_PATTERN]
        raise RefusedError(f"{text!r} cannot be the name of {what}: it takes {words}")
    return name


def name_of_host(host: str) -> str:
    """What a host name suggests; ``gw1`` if it cannot be a node's name."""
    name = host.partition(".")[0].lower()
    return name if re.fullmatch(NAME_PATTERN[1:-1], name) else "gw1"


def next_name(name: str, taken: Collection[str]) -> str:
    """``gw1`` gives ``gw2``, ``fw-a`` gives ``fw-b``, ``edge`` gives ``edge2``."""
    if match := re.fullmatch(r"(.*?)(\d+)", name):
        stem, number = match[1], int(match[2])
    elif re.fullmatch(r".+-[a-y]", name):
        following = name[:-1] + chr(ord(name[-1]) + 1)
        return following if following not in taken else next_name(following, taken)
    else:
        stem, number = name, 1
    while (made := f"{stem}{number + 1}") in taken:
        number += 1
    return made


def cluster_name_of(node: str) -> str:
    """The stem of the nodes' names."""
    return re.sub(r"[-\d]+$", "", re.sub(r"-[a-z]$", "", node)) or "cluster"


# ---- devices ------------------------------------------------------------------------------------


def propose_roles(machine: Machine, named: Roles) -> Roles:
    """For the devices that `named` does not name. What it names of a kind is all of that kind."""
    taken = {*named.segments.values(), *named.links.values()}
    rest = [found.device for found in machine.devices if found.device not in taken]
    roles = Roles(dict(named.segments), dict(named.links))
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


def _likely_links(machine: Machine, rest: list[str], keep: int) -> list[str]:
    """Of these devices; `keep` must remain. Nobody logs in over a cable between two nodes."""
    if hinted := [device for device in rest if _LINK_NAME.search(device)]:
        return hinted
    by_name = {found.device: found for found in machine.devices}
    used = {
        device
        for device in rest
        if any(ssh in at.network for at in by_name[device].addresses for ssh in machine.ssh)
    }
    likely = [device for device in rest if device not in used and _has_ipv4(by_name[device])]
    if len(likely) == len(rest):
        likely = likely[keep:]
    return likely[-LINKS_MAX:]


def _has_ipv4(found: Found) -> bool:
    return any(at.version == 4 for at in found.addresses)


def _segment_name(device: str, taken: Collection[str]) -> str:
    stem = re.sub(r"[^a-z0-9]", "", device.lower())[:8]
    stem = stem if re.fullmatch(SEGMENT_PATTERN[1:-1], stem) else "net"
    return stem if stem not in taken else next_name(stem[:6], taken)


def find_device(machine: Machine, device: str) -> Found:
    """Raises RefusedError that names what was perhaps meant."""
    for found in machine.devices:
        if found.device == device:
            return found
    there = ", ".join(f"{f.device} ({_listed(f.addresses)})" for f in machine.devices) or "none"
    close = get_close_matches(device, [found.device for found in machine.devices], 1)
    meant = f"; did you mean {close[0]}?" if close else ""
    raise RefusedError(f"no device {device} with an address is here{meant} There are: {there}")


def _listed(items: Iterable[object]) -> str:
    return ", ".join(map(str, items))


def first_node(machine: Machine, name: str, roles: Roles) -> NodePlan:
    """This machine. Raises RefusedError if a device is missing or too few networks are there."""
    segments = {place: find_device(machine, device) for place, device in roles.segments.items()}
    links = {place: _link(find_device(machine, device)) for place, device in roles.links.items()}
    for place in segments:
        if not re.fullmatch(SEGMENT_PATTERN[1:-1], place):
            words = PATTERN_WORDS[SEGMENT_PATTERN]
            raise RefusedError(f"{place!r} cannot be the name of a segment: it takes {words}")
    there = ", ".join(f"{f.device} ({_listed(f.addresses)})" for f in machine.devices) or "none"
    if not segments:
        raise RefusedError(f"no device for a network of users is left. With an address: {there}")
    if not links:
        raise RefusedError(
            "the nodes need a network between them, a cable or a VLAN, and no device is left for "
            f"it. Give one an address (10.99.0.1/24), and try again. With an address: {there}"
        )
    return NodePlan(name, 1, segments, links)


def _link(found: Found) -> Found:
    """It has one IPv4 address. Raises RefusedError."""
    first = next((at for at in found.addresses if at.version == 4), None)
    if first is None:
        raise RefusedError(f"{found.device} has no IPv4 address, which a link needs")
    return Found(found.device, (first,))


# ---- the other nodes ----------------------------------------------------------------------------


def propose_node(
    first: NodePlan, name: str, number: int, taken: set[Address], *, witness: bool = False
) -> NodePlan:
    """The next node on the same networks; its addresses are added to `taken`. Raises RefusedError
    if a gateway finds no free address."""

    def beside(places: dict[str, Found]) -> Iterator[tuple[str, Found]]:
        for place, found in places.items():
            made = []
            for at in found.addresses:
                free = free_address(at.network, at.ip, taken)
                if free is not None:
                    taken.add(free)
                    made.append(ip_interface(f"{free}/{at.network.prefixlen}"))
                elif not witness:
                    raise RefusedError(f"{at.network} ({place}) has no free address for {name}")
            if made:
                yield place, Found(found.device, tuple(made))

    segments = {} if witness else dict(beside(first.segments))
    links = dict(beside(first.links))
    if not links:
        raise RefusedError(
            f"no link has an address left for {name} ({_networks(first.links)}): make its network "
            "larger, or have no witness"
        )
    return NodePlan(name, number, segments, links)


def node_with(
    first: NodePlan, name: str, number: int, given: Sequence[str], *, witness: bool = False
) -> NodePlan:
    """A node with these addresses, each on the network where the first node has one. Raises
    RefusedError."""
    places = first.links if witness else first.places
    found: dict[str, list[Interface]] = {}
    for text in given:
        place, at = _placed(text, places, name)
        found.setdefault(place, []).append(at)
    missing = [place for place in first.segments if place not in found and not witness]
    if missing:
        raise RefusedError(f"{name} needs an address on {_listed(missing)} as well")
    if not any(place in found for place in first.links):
        raise RefusedError(f"{name} needs an address on a link: {_networks(first.links)}")

    def those(of: dict[str, Found]) -> dict[str, Found]:
        return {p: Found(of[p].device, tuple(found[p])) for p in of if p in found}

    return NodePlan(name, number, {} if witness else those(first.segments), those(first.links))


def _placed(text: str, places: dict[str, Found], name: str) -> tuple[str, Interface]:
    address, _, prefix = text.strip().partition("/")
    ip = parse_address(address)
    for place, found in places.items():
        for at in found.addresses:
            if ip in at.network:
                if prefix and prefix != str(at.network.prefixlen):
                    raise RefusedError(f"{text} of {name}: {place} is {at.network} here")
                return place, ip_interface(f"{ip}/{at.network.prefixlen}")
    raise RefusedError(f"{text} of {name} is in no network of this node: {_networks(places)}")


def parse_address(text: str) -> Address:
    """Raises RefusedError."""
    try:
        return ip_address(text.strip())
    except ValueError:
        raise RefusedError(f"{text!r} is not an IP address") from None


def _networks(places: dict[str, Found]) -> str:
    return _listed(f"{p} {_listed(at.network for at in f.addresses)}" for p, f in places.items())


def free_address(network: Network, after: Address, taken: Collection[Address]) -> Address | None:
    """The next one that a host can have, from the start again after the end."""
    low, high = int(network.network_address) + 1, int(network.broadcast_address)
    high -= 1 if network.version == 4 else 0
    count = min(high - low + 1, _LOOKED_AT_MAX)
    for step in range(1, count + 1):
        address = network[(int(after) - low + step) % (high - low + 1) + 1]
        if address != after and address not in taken:
            return address
    return None


# ---- the way out, VIPs and ssh ------------------------------------------------------------------


def known_outside(machine: Machine, first: NodePlan) -> str | None:
    """The segment with the default route, or the one that is called wan."""
    by_route = [name for name, at in first.segments.items() if at.device == machine.wan]
    return next((name for name in (*by_route, "wan") if name in first.segments), None)


def likely_outside(first: NodePlan) -> str | None:
    """By its name or its device's, if one alone is called so."""
    likely = [
        name
        for name, at in first.segments.items()
        if _OUTSIDE_NAME.match(name) or _OUTSIDE_NAME.match(at.device)
    ]
    return likely[0] if len(likely) == 1 else None


def propose_vips(
    first: NodePlan, outside: str | None, taken: Collection[Address]
) -> dict[str, tuple[Address, ...]]:
    """One for each address of the first node: inside the last of the network, which hosts often
    have as their router, outside the next free one."""
    vips = {}
    for segment, found in first.segments.items():
        made = []
        for at in found.addresses:
            if segment == outside:
                vip = free_address(at.network, at.ip, taken)
            else:
                vip = _last_address(at.network, taken)
            if vip is not None:
                made.append(vip)
        if made:
            vips[segment] = tuple(made)
    return vips


def _last_address(network: Network, taken: Collection[Address]) -> Address | None:
    """Of an IPv6 network the last that is short to write."""
    high = 0xFE if network.version == 6 else network.num_addresses - 2
    places = range(high, max(0, high - _LOOKED_AT_MAX), -1)
    return next((network[place] for place in places if network[place] not in taken), None)


def place_vips(first: NodePlan, given: Sequence[str]) -> dict[str, tuple[Address, ...]]:
    """Each on the segment whose network it is in. Raises RefusedError."""
    vips: dict[str, tuple[Address, ...]] = {}
    for text in given:
        if "/" in text:
            raise RefusedError(f"VIP {text}: write it without a prefix length")
        vip = parse_address(text)
        for segment, found in first.segments.items():
            if any(vip in at.network for at in found.addresses):
                vips[segment] = (*vips.get(segment, ()), vip)
                break
        else:
            raise RefusedError(
                f"VIP {vip} is in no network of a segment: {_networks(first.segments)}"
            )
    return vips


def propose_ssh(machine: Machine, first: NodePlan, inner: Collection[str]) -> tuple[Network, ...]:
    """From where to let people in: who is logged in, with the network if it is one of `inner` or a
    link. If nobody is, the inner segments, or else the links. Never a network with a router to the
    internet."""
    users = [
        at.network
        for name in inner
        for at in first.segments[name].addresses
        if not any(router in at.network for router in machine.routers)
    ]
    links = [at.network for found in first.links.values() for at in found.addresses]
    if not machine.ssh:
        return tuple(users or links)
    found = [
        next((network for network in (*users, *links) if ssh in network), ip_network(ssh))
        for ssh in machine.ssh
    ]
    return tuple(dict.fromkeys(found))
