"""Send a group's packets from its virtual MAC, on the segments that ask for it. Shell.

Forwarded packets leave through a segment's own interface, with the node's own MAC. A switch that
binds the public address to one MAC drops them. ``bpf/source_mac.bpf.c`` therefore rewrites their
source MAC on that interface's egress, for as long as the group's gate is open (ADR 0035).

The program is attached without a link or a pin, so it lives as long as its interface and outlives
every daemon. Its name contains a hash of its settings. All functions work in the caller's network
namespace and may raise KernelError.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping
from functools import partial
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from cluster.gate.deadlines import pinned_map_id
from cluster.gate.own_packets import address_key
from cluster.gate.program import GROUP_INDEX_MAX, Hook
from hafw.attraction.model import eui64_link_local
from hafw.config.model import ClusterConfig
from hafw.errors import KernelError
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.device_list import DeviceState
from hafw.paths import NodePaths

_PREFIX = "hafw_as_"
_EGRESS = Hook.OUT.value


class SourceMacs(NamedTuple):
    """The settings of the program on one segment's interface."""

    virtual_macs: dict[int, str]
    """The MAC of each group that sends from it on this segment, by group index."""
    sources: dict[IPv4Address | IPv6Address, int]
    """The group index of each of the cluster's addresses; 0 if it keeps the node's own MAC."""

    def sources_on(self, own_mac: str) -> dict[IPv4Address | IPv6Address, int]:
        """Return `sources` and the sender of `cluster.gate.look_answer`, which has no socket."""
        return self.sources | {eui64_link_local(own_mac): 0}

    def program_name(self, own_mac: str) -> str:
        """Return the name of the program for an interface with this MAC."""
        sources = sorted(self.sources_on(own_mac).items(), key=str)
        text = str((own_mac, sorted(self.virtual_macs.items()), sources))
        return _PREFIX + hashlib.sha256(text.encode()).hexdigest()[:7]


def wanted_source_macs(config: ClusterConfig, node_name: str) -> dict[str, SourceMacs]:
    """Return the settings for each of a node's interfaces that needs the program. Pure."""
    ports = config.nodes[node_name].segments
    groups = config.groups.values()
    found = {}
    for segment, port in ports.items():
        macs = {
            group.index: group.virtual_mac
            for group in groups
            if node_name in group.order and segment in group.send_from_virtual_mac
        }
        if macs:
            sources = {own.ip: 0 for own_port in ports.values() for own in own_port.addresses}
            for group in groups:
                vips = [vip for vips in group.routable_vips.values() for vip in vips]
                addresses = [*vips, *group.proxied_on(segment)]
                sources |= dict.fromkeys(addresses, group.index if group.index in macs else 0)
            found[port.device] = SourceMacs(macs, sources)
    return found


def source_mac_repairs(
    paths: NodePaths, wanted: Mapping[str, SourceMacs], devices: Iterable[DeviceState]
) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield the fault and its repair for each interface whose program is not the wanted one."""
    gate_id = pinned_map_id(paths) if wanted else None
    for device in devices:
        settings = wanted.get(device.name)
        found = [(info.name, gate_id in info.map_ids) for info in _attached(device).values()]
        if found != ([(settings.program_name(device.mac), True)] if settings else []):
            fault = "does not send" if settings else "still sends"
            yield (
                f"{device.name} {fault} from the virtual MAC",
                partial(_set_program, paths, device, settings),
            )


def load_source_mac_program(settings: SourceMacs, own_mac: str, gate_fd: int) -> int:
    """Load the program for an interface with this MAC. Return its descriptor."""
    macs = [settings.virtual_macs.get(index, "00" * 6) for index in range(GROUP_INDEX_MAX + 1)]
    constants = _group_set(settings.virtual_macs)
    constants += bytes.fromhex("".join([own_mac, *macs]).replace(":", ""))
    sources = settings.sources_on(own_mac)
    entries = {address_key(address): _group_set([index]) for address, index in sources.items()}
    with bpf.closing(bpf.create_hash("hafw_sources", entries)) as sources_fd:
        return load_compiled(
            "source_mac",
            "hafw_set_source_mac",
            settings.program_name(own_mac),
            page=gate_fd,
            maps={"sources": sources_fd},
            constants=constants,
        )


def _group_set(indexes: Iterable[int]) -> bytes:
    """Encode group indexes as the program's bit mask. The index 0 stands for no group."""
    return struct.pack("=H", sum(1 << index for index in indexes if index))


def _attached(device: DeviceState) -> dict[int, bpf.ProgramInfo]:
    """Return this module's programs on an interface, by id. A deleted interface has none."""
    try:
        attached = bpf.query_tcx(device.ifindex, _EGRESS, device.name)
    except KernelError as error:
        if error.errno != errno.ENODEV:
            raise
        return {}
    found = {number: bpf.program_by_id(number) for number, link_id in attached if not link_id}
    return {
        program_id: info
        for program_id, info in found.items()
        if info and info.name.startswith(_PREFIX)
    }


def _set_program(paths: NodePaths, device: DeviceState, settings: SourceMacs | None) -> None:
    """Attach a program with these settings, if any, and then remove the earlier programs."""
    earlier = _attached(device)
    if settings is not None:
        with (
            bpf.closing(bpf.open_pin(paths.bpf / "gate")) as gate_fd,
            bpf.closing(load_source_mac_program(settings, device.mac, gate_fd)) as fd,
        ):
            bpf.tcx_add(fd, device.ifindex, _EGRESS, device.name)
    for program_id in earlier:
        with bpf.closing(bpf.open_program(program_id)) as fd:
            bpf.tcx_remove(fd, device.ifindex, _EGRESS, device.name)
