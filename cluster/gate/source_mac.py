"""Send a group's packets from its virtual MAC. Shell.

Forwarded packets leave through a segment's own interface, with the node's own MAC. A host that
replies to the sender's MAC would lose its connections when the group moves, and a switch that
binds the public address to one MAC drops them. ``bpf/source_mac.bpf.c`` therefore rewrites their
source MAC on that interface's egress, for as long as the group's gate is open (ADR 0032).

The program is attached without a link or a pin, so it lives as long as its interface and outlives
every daemon. Its name contains a hash of its settings. All functions work in the caller's network
namespace and may raise KernelError.
"""

from __future__ import annotations

import errno
import hashlib
import struct
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from typing import NamedTuple

from cluster.gate.deadlines import pinned_map_id
from cluster.gate.own_packets import address_key
from cluster.gate.program import GROUP_INDEX_MAX, Hook
from hafw.base.errors import KernelError
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.device_list import DeviceState

_PREFIX = "hafw_as_"
_EGRESS = Hook.OUT.value
_OTHER_GATEWAY = struct.pack("=H", 1)


class Senders(NamedTuple):
    """What tells the programs of all segments to which group a packet belongs."""

    addresses: dict[bytes, bytes]
    """The entries of the map ``addresses``. The node's own addresses belong to no group."""
    interfaces: dict[str, int]
    """The group index of each group's interface. It is empty if there is only one group."""


class SourceMacs(NamedTuple):
    """The settings of the program on one segment's interface."""

    virtual_macs: dict[int, str]
    """The MAC of each group that uses its virtual MAC on this segment, by group index."""
    required: list[int]
    """The groups that list the segment in `send_from_virtual_mac`."""
    senders: Senders
    """The same object for all segments."""

    def constants(self, own_mac: str) -> bytes:
        """Return the program's constants for an interface with this MAC."""
        macs = [self.virtual_macs.get(index, "00" * 6) for index in range(GROUP_INDEX_MAX + 1)]
        groups = _group_set(self.virtual_macs) + _group_set(self.required)
        return groups + bytes.fromhex("".join([own_mac, *macs]).replace(":", ""))


def wanted_source_macs(config: ClusterConfig, node_name: str) -> dict[str, SourceMacs]:
    """Return the settings for each of a node's interfaces that needs the program. Pure."""
    senders = Senders(_addresses(config, node_name), {})
    found: dict[str, SourceMacs] = {}
    for interface in group_interfaces(config, node_name):
        group = config.groups[interface.group]
        if len(config.groups) > 1:
            senders.interfaces[interface.name] = group.index
        if interface.routed or interface.own_mac:
            continue
        settings = found.setdefault(interface.parent, SourceMacs({}, [], senders))
        settings.virtual_macs[group.index] = interface.mac
        if interface.segment in group.send_from_virtual_mac:
            settings.required.append(group.index)
    return found


def _addresses(config: ClusterConfig, node_name: str) -> dict[bytes, bytes]:
    """Return the entries for the addresses of the gateways, the VIPs and the proxied hosts."""
    entries = {}
    for name, node in config.nodes.items():
        if node.role != "gateway":
            continue
        for port in node.segments.values():
            for own in port.addresses:
                entries[address_key(own.ip)] = (
                    _group_set([]) if name == node_name else _OTHER_GATEWAY
                )
    for group in config.groups.values():
        for segment, vips in group.routable_vips.items():
            for address in (*vips, *group.proxied_on(segment)):
                entries[address_key(address)] = _group_set([group.index])
    return entries


def map_entries(senders: Senders, devices: Iterable[DeviceState]) -> dict[str, dict[bytes, bytes]]:
    """Return the entries of each map that the programs share, by the map's name."""
    interfaces = {struct.pack("=I", 0): _group_set([])}  # A map cannot be empty.
    for device in devices:
        if index := senders.interfaces.get(device.name):
            interfaces[struct.pack("=I", device.ifindex)] = _group_set([index])
    return {"addresses": senders.addresses, "interfaces": interfaces}


def source_mac_repairs(
    paths: NodePaths, wanted: Mapping[str, SourceMacs], devices: Sequence[DeviceState]
) -> Iterator[tuple[str, Callable[[], None]]]:
    """Yield the fault and the repair of the interfaces whose program is not the wanted one."""
    gate_id = pinned_map_id(paths) if wanted else None
    entries = map_entries(next(iter(wanted.values())).senders, devices) if wanted else {}
    digest = hashlib.sha256(str([sorted(rows.items()) for rows in entries.values()]).encode())
    outdated = {}
    for device in devices:
        found = [(info.name, gate_id in info.map_ids) for info in _attached(device).values()]
        if settings := wanted.get(device.name):
            constants = settings.constants(device.mac)
            name = _PREFIX + hashlib.sha256(digest.digest() + constants).hexdigest()[:7]
            if found != [(name, True)]:
                outdated[device] = name, constants
        elif found:
            yield f"{device.name} still sends from the virtual MAC", partial(_remove, device)
    if outdated:
        names = first_few([device.name for device in outdated])
        yield f"the source MAC is not set on {names}", partial(_replace, paths, outdated, entries)


@contextmanager
def program_loader(
    paths: NodePaths, entries: Mapping[str, Mapping[bytes, bytes]]
) -> Iterator[Callable[..., int]]:
    """Create the maps, and yield a function that loads a program from its name and `constants`."""
    with ExitStack() as stack:
        gate_fd = stack.enter_context(bpf.closing(bpf.open_pin(paths.bpf / "gate")))
        maps = {
            name: stack.enter_context(bpf.closing(bpf.create_hash(f"hafw_{name}", rows)))
            for name, rows in entries.items()
        }
        yield partial(load_compiled, "source_mac", "hafw_set_source_mac", page=gate_fd, maps=maps)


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


def _replace(
    paths: NodePaths,
    programs: Mapping[DeviceState, tuple[str, bytes]],
    entries: Mapping[str, Mapping[bytes, bytes]],
) -> None:
    """Attach a program with each name and constants. A failure does not stop the others."""
    errors = []
    with program_loader(paths, entries) as load:
        for device, (name, constants) in programs.items():
            try:
                with bpf.closing(load(name, constants=constants)) as fd:
                    earlier = list(_attached(device))
                    bpf.tcx_add(fd, device.ifindex, _EGRESS, device.name)
                _remove(device, earlier)
            except KernelError as error:
                errors.append(error)
    if errors:
        raise errors[0]


def _remove(device: DeviceState, program_ids: Iterable[int] | None = None) -> None:
    """Remove these programs from an interface, or else all programs of this module."""
    for program_id in _attached(device) if program_ids is None else program_ids:
        with bpf.closing(bpf.open_program(program_id)) as fd:
            bpf.tcx_remove(fd, device.ifindex, _EGRESS, device.name)
