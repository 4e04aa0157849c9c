"""Identification of the nodes, and of the files that belong to each. Pure.

A keepalived.conf describes one node, or several if it has ``@node`` lines. Of a node without a
file, little is known beyond the addresses that its peers send to.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass

from hafw.tools.migrate.keepalived.conntrackd import ConntrackdConfig
from hafw.tools.migrate.keepalived.local_host import LocalHost
from hafw.tools.migrate.keepalived.names import (
    NAME_LENGTH_MAX,
    is_in_path,
    node_name,
    node_names_from_paths,
    unique_name,
)
from hafw.tools.migrate.keepalived.vrrp import Address, KeepalivedConfig, VrrpInstance

NODES_MAX = 62


@dataclass(slots=True, eq=False)
class OldClusterMember:
    """One node of the old cluster, with the configuration files that were assigned to it.

    `vrrp` and `sync` are None if that file is missing. `machine` is set only for the local host.
    `sync_is_guess` is True if the conntrackd.conf was assigned without evidence.
    """

    vrrp: KeepalivedConfig | None = None
    sync: ConntrackdConfig | None = None
    machine: LocalHost | None = None
    name: str = ""
    sync_is_guess: bool = False

    @property
    def instances(self) -> list[VrrpInstance]:
        """The node's VRRP instances, or an empty list without its keepalived.conf."""
        return self.vrrp.instances if self.vrrp else []

    @property
    def sources(self) -> set[Address]:
        """The node's own addresses, as far as its keepalived.conf gives them."""
        return {source for instance in self.instances for source in instance.sources}


def identify_members(
    nodes: list[KeepalivedConfig],
    links: list[ConntrackdConfig],
    machine: LocalHost,
    installed: set[str],
) -> list[OldClusterMember]:
    """Pair the keepalived and conntrackd configurations into at least two unnamed members.

    `installed` holds the files that the local keepalived reads.
    """
    members = [OldClusterMember(node) for node in nodes[:NODES_MAX]]
    if len(members) == 1:
        peers = max((len(i.peers) for i in nodes[0].instances), default=0)
        members += [OldClusterMember() for _ in range(min(max(1, peers), NODES_MAX - 1))]
    local_member = _local_member(members, machine, installed)
    if local_member is not None:
        local_member.machine = machine
    for sync in links[:NODES_MAX]:
        free = [member for member in members if member.sync is None]
        owner = next(_likely_owners(free, sync, machine), None)
        if owner is None and free:
            owner = free[0]
            owner.sync_is_guess = len(free) > 1 and len(nodes) > 1
        if owner is not None:
            owner.sync = sync
    return members


def _local_member(
    members: list[OldClusterMember], machine: LocalHost, installed: set[str]
) -> OldClusterMember | None:
    """Return the member that is the local host, or None if that is uncertain."""
    known = [member for member in members if member.vrrp is not None]
    held = {address.ip for found in machine.addresses.values() for address in found}
    likely = [member for member in known if _matches_host(member, machine)]
    # A workstation may have the same private address by chance, but hardly the same interface too.
    sending = [
        member
        for member in known
        if any(i.device in machine.addresses and held & {*i.sources} for i in member.instances)
    ]
    for chosen in (
        sending,
        [member for member in likely if member.vrrp and member.vrrp.file in installed],
        [member for member in likely if machine.name in _own_names(member)],
        likely if len(known) == 1 else [],
    ):
        if len(chosen) == 1:
            return chosen[0]
    return None


def _matches_host(member: OldClusterMember, machine: LocalHost) -> bool:
    """Return True if the host has all VIP interfaces of the member, each in a VIP's network."""
    vips = [vip for instance in member.instances for vip in instance.vips]
    devices = {vip.device for vip in vips}
    return bool(vips) and all(
        any(
            vip.address in address.network
            for vip in vips
            if vip.device == device
            for address in machine.addresses.get(device, [])
            if address.network.prefixlen < address.max_prefixlen
        )
        for device in devices
    )


def _own_names(member: OldClusterMember) -> Iterator[str]:
    """Yield the names that a member has in its keepalived.conf: its ``@node`` and its
    router_id.
    """
    if member.vrrp is not None:
        yield from (member.vrrp.node_id or "", node_name(member.vrrp.router_id))


def _likely_owners(
    members: list[OldClusterMember], sync: ConntrackdConfig, machine: LocalHost
) -> Iterator[OldClusterMember]:
    """Yield the members that a conntrackd.conf may belong to, most likely first."""
    own = {link.own for link in sync.links}
    held = {address.ip for found in machine.addresses.values() for address in found}
    if own & held:
        yield from (member for member in members if member.machine is not None)
    elif any(member.machine for member in members) and {link.peer for link in sync.links} & held:
        yield from (member for member in members if member.machine is None)
    # Operators usually list a node's own addresses under `Address Ignore`.
    hosts = {n.network_address for n in sync.ignored if n.prefixlen == n.max_prefixlen}
    yield from (member for member in members if member.sources & hosts)
    # A node's addresses tend to have the same last octet in all networks.
    ends = {int(link.own) & 255 for link in sync.links if link.own}
    alike = [m for m in members if ends & {int(s) & 255 for s in m.sources if s.version == 4}]
    yield from alike if len(alike) == 1 else []
    named = [member for member in members if member.vrrp is not None]
    names = node_names_from_paths([member.vrrp.file for member in named if member.vrrp])
    yield from (m for m, name in zip(named, names, strict=True) if is_in_path(name, sync.file))


def name_members(members: list[OldClusterMember]) -> None:
    """Give each member a unique name.

    The candidates are, in order: the host name, a name inside the file, the file name, and gwN.
    """
    named = [member for member in members if member.vrrp is not None]
    files = node_names_from_paths([member.vrrp.file for member in named if member.vrrp])
    routers = Counter(member.vrrp.router_id for member in named if member.vrrp)
    used: set[str] = set()
    for place, member in enumerate(members, 1):
        found = [node_name(member.machine.name)] if member.machine else []
        if member.vrrp is not None:
            found.append(node_name(member.vrrp.node_id or ""))
            if routers[member.vrrp.router_id] == 1:
                found.append(node_name(member.vrrp.router_id))
            found.append(files[named.index(member)])
        free = (name for name in found if name and name != "localhost" and name not in used)
        member.name = next(free, "") or unique_name(f"gw{place}", used, NAME_LENGTH_MAX)
        used.add(member.name)
