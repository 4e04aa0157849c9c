"""Attach the programs of ``bpf/own_mac.bpf.c`` to the segments in `own_mac` (ADR 0032). Shell.

The programs are attached without a link, so they outlive every daemon, and a gateway whose hafwd
has stopped still relays. Their name contains a hash of their settings, and other programs replace
them atomically when those change. What they have learnt is kept in a pinned map. All functions
work in the caller's network namespace and may raise KernelError or StateError.
"""

from __future__ import annotations

import errno
import fcntl
import hashlib
import os  # noqa: TID251 a shell
import socket  # noqa: TID251 a shell
import struct
from collections.abc import Collection, Iterator
from contextlib import suppress
from enum import IntEnum
from ipaddress import ip_interface
from typing import NamedTuple

from cluster.gate.deadlines import pinned_map_id
from cluster.gate.own_packets import address_key
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.base.version import RELEASE
from hafw.config.attraction import attraction_method, group_interfaces
from hafw.config.attraction.model import GroupInterface
from hafw.config.fields import Address, needs_scope
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.device_list import DeviceState, is_up
from hafw.kernel.neighbours.budget import ArpBudget, Share

_PIN = "own-mac-relays"
_NAMED_PIN = "own-mac-named"
NAMED_MAX = 1 << 16
"""If the ruleset names more MACs, no packet is relayed."""
_KEY_BYTES = 8
_PREFIX = "hafw_om_"
_FUNCTIONS = {bpf.TCX_INGRESS: "hafw_own_mac_ingress", bpf.TCX_EGRESS: "hafw_own_mac_egress"}
"""The program of each hook. Ingress comes first, so that a MAC works before hosts learn it."""
_SETTINGS = struct.Struct("=8s8s8sQ")
_SEGMENT = struct.Struct("8s")
_RELAY = struct.Struct("=8sQ")
_SEGMENTS_MAX = 4096


class AddressOwner(IntEnum):
    """Whose address it is, as the programs' ``enum owner``."""

    NODE = 1
    GROUP = 2
    PEER = 3


class _Settings(NamedTuple):
    """What both programs on one interface are loaded with."""

    name: str
    constants: bytes
    owners: dict[bytes, bytes]


class MacTranslation:
    """The programs that one gateway's segments need for `own_mac`."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self._config = config
        self._paths = paths
        self._pin = paths.bpf / _PIN
        self._interfaces = group_interfaces(config, paths.node)
        self.wanted = {
            interface.parent: interface for interface in self._interfaces if interface.own_mac
        }
        """The group's interface on top of each interface that needs the programs."""

    def faults(self, devices: list[DeviceState]) -> Iterator[str]:
        """Describe each interface that lacks a program, or has one although it should not."""
        if not (self.wanted or self._pin.exists()):
            return  # The node has never used the mode.
        for device in devices:
            if device.name not in self.wanted:
                if _has_program(device):
                    yield f"{device.name} still uses its own MAC for a group"
            elif not all(_attached(device, hook) for hook in _FUNCTIONS):
                yield f"{device.name} does not use its own MAC for the group"

    def update(self, device: DeviceState, devices: list[DeviceState]) -> bool:
        """Attach, replace or detach the programs of one of `devices`. Return True on a change."""
        if device.name in self.wanted:
            # hafwd and its set-up worker may both be here.
            with bpf.closing(os.open(self._paths.bpf, os.O_RDONLY | os.O_CLOEXEC)) as directory:
                fcntl.flock(directory, fcntl.LOCK_EX)
                return self._attach(device, devices)
        if not _has_program(device):
            return False
        bpf.tcx_remove_named(_PREFIX, device.ifindex, device.name, bpf.TCX_EGRESS)
        self._announce(device)
        bpf.tcx_remove_named(_PREFIX, device.ifindex, device.name, bpf.TCX_INGRESS)
        return True

    def relayed(self) -> dict[tuple[int, str], int]:
        """Return how many packets were relayed to a holder, by group index and segment."""
        if not (self.wanted and self._pin.exists()):
            return {}
        found = {}
        with suppress(KernelError):  # `update` fails too, and that is reported.
            relays = self._open_relays()
            with bpf.closing(relays.fd):
                for interface in self.wanted.values():
                    if entry := relays.get(_SEGMENT.pack(interface.segment.encode())):
                        found[interface.group_index, interface.segment] = _RELAY.unpack(entry)[1]
        return found

    def withhold(self, macs: Collection[bytes]) -> None:
        """Stop relaying the packets from these MACs, and only from these."""
        wanted = {mac.ljust(_KEY_BYTES, b"\0") for mac in macs}
        if len(wanted) > NAMED_MAX:
            wanted = {bytes(_KEY_BYTES)}
        named = self._open_named()
        with bpf.closing(named.fd):
            keys = b"".join(named.key_batches(4096))
            offsets = range(0, len(keys), _KEY_BYTES)
            present = {keys[offset : offset + _KEY_BYTES] for offset in offsets}
            for key in wanted - present:
                named.put(key, b"\1")
            for key in present - wanted:
                named.delete(key)

    def _open_named(self) -> bpf.Map:
        """Open the pinned map of the MACs that are not relayed. It has room for two contents."""
        pin = self._paths.bpf / _NAMED_PIN
        return bpf.Map("hafw_named_macs", "hash", _KEY_BYTES, 1, 2 * NAMED_MAX, pin)

    def _open_relays(self) -> bpf.Map:
        """Open the pinned map of relays, which is created if necessary."""
        return bpf.Map("hafw_relays", "hash", _SEGMENT.size, _RELAY.size, _SEGMENTS_MAX, self._pin)

    def _attach(self, device: DeviceState, devices: list[DeviceState]) -> bool:
        """Bring both hooks of an interface up to date. Return True on a change."""
        changed = False
        relays = self._open_relays()
        with bpf.closing(relays.fd), bpf.closing(self._open_named().fd) as named_fd:
            maps = {"relays": relays.fd, "named": named_fd}
            segment = _SEGMENT.pack(self.wanted[device.name].segment.encode())
            if relays.get(segment) is None:
                relays.put(segment, bytes(_RELAY.size))
            settings = self._settings(device, devices, list(map(bpf.map_id, maps.values())))
            for hook in _FUNCTIONS:
                if not _attached(device, hook, settings.name):
                    self._set_program(device, hook, settings, maps)
                    changed = True
        if changed:
            self._announce(device)
        return changed

    def _settings(
        self, device: DeviceState, devices: list[DeviceState], map_ids: list[int]
    ) -> _Settings:
        """Return the settings for an interface with its current MAC and the node's addresses."""
        interface = self.wanted[device.name]
        constants = _SETTINGS.pack(
            bytes.fromhex(device.mac.replace(":", "")),
            bytes.fromhex(interface.mac.replace(":", "")),
            interface.segment.encode(),
            interface.group_index,
        )
        owners = address_owners(self._config, self._paths.node, interface, devices)
        entries = {address_key(address): bytes([owner]) for address, owner in owners.items()}
        parts = RELEASE, pinned_map_id(self._paths), map_ids, constants, sorted(entries.items())
        digest = hashlib.sha256(str(parts).encode()).hexdigest()
        return _Settings(_PREFIX + digest[:7], constants, entries)

    def _set_program(
        self, device: DeviceState, hook: int, settings: _Settings, maps: dict[str, int]
    ) -> None:
        """Attach a program before all others, or in the place of its predecessor."""
        with (
            bpf.closing(bpf.open_pin(self._paths.bpf / "gate")) as gate_fd,
            bpf.closing(bpf.create_hash("hafw_owners", settings.owners)) as owners_fd,
        ):
            fd = load_compiled(
                "own_mac",
                _FUNCTIONS[hook],
                settings.name,
                page=gate_fd,
                maps={"owners": owners_fd, **maps},
                constants=settings.constants,
            )
        with bpf.closing(fd):
            if earlier := _attached(device, hook):
                with bpf.closing(bpf.open_program(earlier[0])) as old_fd:
                    bpf.tcx_replace(old_fd, fd, device.ifindex, hook, device.name)
            else:
                bpf.tcx_add(fd, device.ifindex, hook, device.name, first=True)

    def _announce(self, device: DeviceState) -> None:
        """Tell the hosts at once which MAC the VIPs have now. A closed gate drops the frames.

        The announcements of hafw-leased bring the ARP frames that do not fit into the budget.
        """
        budget = ArpBudget(self._paths.node)
        node = self._config.nodes[self._paths.node]
        for interface in self._interfaces:
            if interface.parent != device.name or not is_up(interface.name):
                continue
            frames = attraction_method(self._config, interface.group).announcements(node)
            with suppress(OSError), socket.socket(socket.AF_PACKET, socket.SOCK_RAW) as sender:
                for frame in frames.get(interface.name, ()):
                    if budget.admits(frame, Share.ROUTINE):
                        sender.sendto(frame, socket.MSG_DONTWAIT, (interface.name, 0))


def remove_mac_translation(devices: list[DeviceState]) -> None:
    """Detach all programs. The groups' interfaces must be gone."""
    for device in filter(_has_program, devices):
        for hook in _FUNCTIONS:
            bpf.tcx_remove_named(_PREFIX, device.ifindex, device.name, hook)


def address_owners(
    config: ClusterConfig, node_name: str, interface: GroupInterface, devices: list[DeviceState]
) -> dict[Address, AddressOwner]:
    """Return the owner of each address that the programs below `interface` must know. Pure.

    Packets to all other addresses go to the group, as if they had been sent to its virtual MAC.
    """
    owners: dict[Address, AddressOwner] = {}
    for node in config.nodes.values():
        if port := node.segments.get(interface.segment):
            owners |= {address.ip: AddressOwner.PEER for address in port.addresses}
    for address in _node_addresses(config, node_name, interface, devices):
        owners[address] = AddressOwner.NODE
    announced = [ip_interface(text).ip for text in interface.addresses]
    announced += config.groups[interface.group].proxied_on(interface.segment)
    return owners | dict.fromkeys(announced, AddressOwner.GROUP)


def _node_addresses(
    config: ClusterConfig, node_name: str, interface: GroupInterface, devices: list[DeviceState]
) -> set[Address]:
    """Return the addresses at which a segment reaches the node itself, whatever its role. Pure."""
    vrf_index = next(device.vrf_index for device in devices if device.name == interface.parent)
    of_groups = [entry.on(node_name) for entry in config.devices.values() if entry.group]
    of_groups += [created.name for created in group_interfaces(config, node_name)]
    port = config.nodes[node_name].segments[interface.segment]
    found = {address.ip for address in port.addresses}
    for device in devices:
        is_of_group = any(name_matches(pattern, device.name) for pattern in of_groups)
        if vrf_index in (device.vrf_index, device.ifindex) and not is_of_group:
            assigned = (ip_interface(address.text).ip for address in device.addresses)
            found.update(address for address in assigned if not needs_scope(address))
    for group in config.groups.values():
        found.difference_update(entry.address.ip for entry in group.addresses)
        found.difference_update(*group.routable_vips.values())
    return found


def _has_program(device: DeviceState) -> bool:
    """Return True if either hook of an interface has one of the programs."""
    return any(_attached(device, hook) for hook in _FUNCTIONS)


def _attached(device: DeviceState, hook: int, name: str = _PREFIX) -> list[int]:
    """Return the ids of a hook's programs with such a name. A deleted interface has none."""
    try:
        return bpf.tcx_named(name, device.ifindex, hook, device.name)
    except KernelError as error:
        if error.errno != errno.ENODEV:
            raise
        return []
