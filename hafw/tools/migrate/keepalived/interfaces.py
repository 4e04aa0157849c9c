"""The nodes' own interfaces and addresses, on segments and links. Pure.

keepalived.conf seldom contains them. They come from the local host if it is one of the nodes, from
unicast settings, and from conntrackd.conf. None of the files gives their prefix length.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import IPv4Address, IPv4Network, IPv6Network, ip_network

from hafw.tools.migrate.keepalived.conntrackd import ConntrackdChannel
from hafw.tools.migrate.keepalived.local_host import Interface
from hafw.tools.migrate.keepalived.members import OldClusterMember
from hafw.tools.migrate.keepalived.plan import PlannedInterface
from hafw.tools.migrate.keepalived.segments import InferredSegment
from hafw.tools.migrate.keepalived.sources import LeftOutStatement
from hafw.tools.migrate.keepalived.vrrp import Address

LINKS_MAX = 8
ADDRESSES_MAX = 8
USUAL_PREFIX = {4: 24, 6: 64}

_Network = IPv4Network | IPv6Network


def segment_interfaces(
    segment: InferredSegment, members: list[OldClusterMember], used: set[Address]
) -> dict[OldClusterMember, PlannedInterface]:
    """Return each member's interface and own addresses on a segment, as far as they are known.

    `used` holds the addresses of links, which cannot be on a segment.
    """
    needed = 4 if any(vip.version == 4 for vip in segment.vips) else 6
    exact = {m: _local_addresses(m, segment, needed) for m in members if m.machine is not None}
    networks = [a.network for found in exact.values() for a in found]
    networks += [
        network
        for instances in segment.instances.values()
        for instance in instances
        for vip in instance.vips
        if vip.address in segment.vips and vip.prefix
        for network in [ip_network(f"{vip.address}/{vip.prefix}", strict=False)]
        if not network.is_link_local
    ]
    known = {
        m: found for m in members if (found := _configured_addresses(m, segment, needed) - used)
    }
    for member in members:
        if member not in known and (
            found := _address_from_peers(member, members, segment, known) - used
        ):
            known[member] = found
    ports = {}
    for member in members:
        port = ports[member] = PlannedInterface(segment.device(member), [])
        port.addresses += [str(address) for address in exact.get(member, [])[:ADDRESSES_MAX]]
        if not any(a.version == needed for a in exact.get(member, [])):
            address, port.note = _with_prefix(sorted(known.get(member, ())), networks)
            if address and any(
                m.sync_is_guess and _channels_on(m, segment.device(m)) for m in members
            ):
                port.note = f"{port.note}; check that it is this node's".removeprefix("; ")
            port.addresses.insert(0, address)
            if address is None:
                port.network = next((n for n in networks if n.version == needed), None)
    return ports


def _local_addresses(
    member: OldClusterMember, segment: InferredSegment, needed: int
) -> list[Interface]:
    """Return the local host's non-VIP addresses on a segment, in the families of its VIPs."""
    assert member.machine is not None
    found = member.machine.addresses.get(segment.device(member), [])
    families = {vip.version for vip in segment.vips}
    own = [
        address
        for address in found
        if address.ip not in segment.vips
        and address.version in families
        and address.network.prefixlen < address.max_prefixlen
    ]
    routable = [address for address in own if not address.is_link_local]
    return routable or (own if needed == 6 else [])


def _configured_addresses(
    member: OldClusterMember, segment: InferredSegment, needed: int
) -> set[Address]:
    """Return the member's own addresses on a segment that appear in its configuration files."""
    device = segment.devices.get(member)
    own = {link.own for link in _channels_on(member, device) if link.own and needed == 4}
    return (own - segment.vips) | {
        source
        for instance in segment.instances.get(member, [])
        if instance.device == device
        for source in instance.sources
        if source.version == needed and source not in segment.vips
    }


def _address_from_peers(
    member: OldClusterMember,
    members: list[OldClusterMember],
    segment: InferredSegment,
    known: dict[OldClusterMember, set[Address]],
) -> set[Address]:
    """Infer a member's address from an unassigned peer address in the other members' files."""
    taken = {address for found in known.values() for address in found}
    for other in members:
        for instance in segment.instances.get(other, []):
            if other is member or instance.device != segment.devices.get(other):
                continue
            for peer in instance.peers:
                if peer not in taken and peer not in segment.vips:
                    return {peer}
    for other in members if any(vip.version == 4 for vip in segment.vips) else ():
        for link in _channels_on(other, segment.devices.get(other)) if other is not member else ():
            if link.peer and link.peer not in taken and link.peer not in segment.vips:
                return {link.peer}
    return set()


def _channels_on(member: OldClusterMember, device: str | None) -> list[ConntrackdChannel]:
    """Return the member's conntrackd channels that use the given interface."""
    return [link for link in (member.sync.links if member.sync else []) if link.device == device]


def dedicated_links(member: OldClusterMember) -> list[ConntrackdChannel]:
    """Return conntrackd's channels that can become links, because their interfaces have no VIP."""
    taken = {vip.device for instance in member.instances for vip in instance.vips}
    return [link for link in member.sync.links if link.device not in taken] if member.sync else []


def report_unused_channels(members: list[OldClusterMember]) -> Iterator[LeftOutStatement]:
    """Yield a report entry for each conntrackd channel that does not become a complete link."""
    for member in members:
        dedicated = dedicated_links(member)
        for link in member.sync.links if member.sync else []:
            if link not in dedicated:
                why = f"{link.device} has a VIP, and only dedicated interfaces become links"
                instead = "nodes.NAME.links, with the segment's device and address or on a VLAN"
            elif link.own is None:
                why = "it gives no IPv4 address for the node"
                instead = "nodes.NAME.links.NAME.address"
            elif link in dedicated[LINKS_MAX:]:
                why = f"a node has at most {LINKS_MAX} links"
                instead = ""
            else:
                continue
            yield LeftOutStatement(link.file, link.line, "conntrackd's channel", why, instead)


def _with_prefix(addresses: Iterable[Address], networks: list[_Network]) -> tuple[str | None, str]:
    """Return the first usable address with its prefix length, and a note if that is guessed."""
    for address in addresses:
        around = [n.prefixlen for n in networks if address in n]
        if around:
            return f"{address}/{max(around)}", ""
        if not any(n.version == address.version for n in networks):
            length = USUAL_PREFIX[address.version]
            return f"{address}/{length}", f"/{length} is a guess"
    return None, ""


def link_interfaces(
    members: list[OldClusterMember],
) -> list[dict[OldClusterMember, PlannedInterface]]:
    """Match the members' conntrackd channels into links, and return each link's interfaces.

    Without a dedicated channel, the result is one link of placeholders.
    """
    ends: list[dict[OldClusterMember, ConntrackdChannel]] = []
    for member in members:
        for link in dedicated_links(member):
            free = [end for end in ends if member not in end]
            alike = [
                end for end in free if any(_is_same_link(link, other) for other in end.values())
            ]
            if not alike:
                alike = free[:1]
            if alike:
                alike[0][member] = link
            elif len(ends) < LINKS_MAX:
                ends.append({member: link})
    return [_ends_of_link(end, members) for end in ends] or [
        {member: PlannedInterface(None, [None]) for member in members}
    ]


def _is_same_link(channel: ConntrackdChannel, other: ConntrackdChannel) -> bool:
    """Return True if two conntrackd channels are the two ends of the same link."""
    if channel.own and other.own and (channel.peer == other.own or other.peer == channel.own):
        return True
    return any(channel.channel) and channel.channel == other.channel and channel.peer is None


def _ends_of_link(
    end: dict[OldClusterMember, ConntrackdChannel], members: list[OldClusterMember]
) -> dict[OldClusterMember, PlannedInterface]:
    """Return every member's interface on one link, inferring those without a conntrackd.conf."""
    own: dict[OldClusterMember, IPv4Address] = {m: link.own for m, link in end.items() if link.own}
    peers = [link.peer for link in end.values() if link.peer and link.peer not in own.values()]
    for member in members:
        if member not in own and peers:
            own[member] = peers.pop(0)
    networks = _link_networks(end, set(own.values()))
    device = next((link.device for link in end.values() if link.device), None)
    ports = {}
    for member in members:
        own_device = end[member].device if member in end else device
        address, note = _with_prefix([own[member]] if member in own else [], networks)
        if any(m.sync_is_guess for m in end):
            note = f"{note}; check that it is this node's".removeprefix("; ")
        ports[member] = PlannedInterface(own_device or device, [address], note)
    return ports


def _link_networks(
    end: dict[OldClusterMember, ConntrackdChannel], own: set[IPv4Address]
) -> list[_Network]:
    """Return a link's networks from the local host, or else from conntrackd's ignore list."""
    held: list[_Network] = [
        address.network
        for member in end
        if member.machine is not None
        for found in member.machine.addresses.values()
        for address in found
        if address.ip in own
    ]
    written = [n for m in end if m.sync for n in m.sync.ignored if n.prefixlen < n.max_prefixlen]
    return held or [n for n in written if n.version == 4 and all(a in n for a in own)]
