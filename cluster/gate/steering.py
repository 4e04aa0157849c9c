"""Load and attach the programs of ``bpf/steer.bpf.c`` on a gateway with routed segments. Shell.

The programs are attached without a link or a pin, so they outlive every daemon, and a gateway
whose hafwd has stopped still relays. A program's tables never change: another program replaces it
atomically. Only the pinned map of tunnels is updated in place. All functions work in the caller's
network namespace and may raise KernelError or StateError.
"""

from __future__ import annotations

import hmac
import struct
from collections.abc import Iterable, Mapping
from contextlib import ExitStack, suppress
from ipaddress import IPv4Network, IPv6Network, ip_interface, ip_network
from typing import Literal, NamedTuple

from cluster.gate.program import GROUP_INDEX_MAX
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.attraction import group_interfaces
from hafw.config.attraction.routed import RELAY_DEVICE, internal_mac
from hafw.config.attraction.steering import AddressUse, Steering
from hafw.config.fields import Address, needs_scope
from hafw.config.model import ClusterConfig
from hafw.kernel import bpf
from hafw.kernel.bpf_loader import load_compiled
from hafw.kernel.device_list import DeviceState

TUNNELS_PIN = "relay-tunnels"
_PREFIX = "hafw_s_"
_NEVER_FORWARDED = ("224.0.0.0/4", "255.255.255.255", "fe80::/10", "ff00::/8")
_NODES_MAX = 64
_SETTINGS = struct.Struct("=I6sB?8s??16H1024sH")
_TUNNEL = struct.Struct("=II16s16s")
_TABLES: dict[str, tuple[Literal["trie", "hash"], int, int]] = {
    "uses": ("trie", 24, 2),
    "segments": ("trie", 24, 8),
    "interfaces": ("hash", 6, 4),
    "stand_ins": ("hash", 4, 12),
    "testers": ("hash", 24, 1),
}
"""The kind of each table, and the sizes of its keys and values."""

Attachment = tuple[int, int]
"""An interface's index and one of its tcx hooks."""


class SteerProgram(NamedTuple):
    """One program with its constants and the entries of its tables."""

    function: Literal["ingress", "egress", "relayed", "reply"]
    settings: bytes
    tables: dict[str, dict[bytes, bytes]]


class RelayCounters:
    """The packets that the programs have relayed, without probes. The owner closes `fd`."""

    def __init__(self, places: Iterable[tuple[int, str]] = ()) -> None:
        self._keys = {place: _mac(internal_mac(*place)) for place in places}
        self._map = bpf.Map("hafw_relayed", "per_cpu", 6, 8, len(self._keys) + 1)
        self.fd = self._map.fd
        for key in (bytes(6), *self._keys.values()):
            self._map.put(key, bytes(8))

    def sent(self) -> dict[tuple[int, str], int]:
        """Return the packets sent to other gateways, by group index and segment."""
        return {place: self._read(key) for place, key in self._keys.items()}

    def received(self) -> int:
        """Return the packets received from other gateways."""
        return self._read(bytes(6))

    def _read(self, key: bytes) -> int:
        """Add up a counter over all CPUs."""
        return sum(memoryview(self._map.get(key) or bytes(8)).cast("Q"))


def relay_secret(flow_secret: bytes) -> tuple[int, bytes]:
    """Return the VNI and the inner source MAC of relayed packets. Pure."""
    secret = hmac.digest(flow_secret, b"hafw relay 1", "sha256")
    return int.from_bytes(secret[:3]), secret[3:9]


def wanted_programs(
    config: ClusterConfig, node_name: str, devices: list[DeviceState], flow_secret: bytes
) -> dict[Attachment, SteerProgram]:
    """Return the programs for those of a gateway's interfaces that exist. Pure."""
    node = config.nodes[node_name]
    steering = Steering(config)
    indexes = {device.name: device.ifindex for device in devices}
    uses = _address_uses(config, node_name, steering, devices)
    created = [interface for interface in group_interfaces(config, node_name) if interface.routed]
    interfaces = {
        _mac(interface.mac): struct.pack("=I", indexes.get(interface.name, 0))
        for interface in created
    }
    testers = {
        _trie_key(ip_network(address.ip)): b"\1"
        for peer in config.nodes.values()
        for port in peer.segments.values()
        for address in port.addresses
        if peer is not node and not address.ip.is_link_local
    }
    is_tested = config.runs_self_test and config.self_test.routed
    ports = [0] * (GROUP_INDEX_MAX + 1)
    for group in config.groups.values():
        ports[group.index] = group.health_port or 0
    ports[0] = any(ports)

    def settings(segment: bytes = b"", *, is_shared: bool = False, swaps: bool = False) -> bytes:
        """Encode the constants of a program."""
        return _SETTINGS.pack(
            *relay_secret(flow_secret), node.id, is_shared, segment, swaps,
            len(config.groups) > 1, *ports, steering.buckets,
            config.self_test.probe_port if is_tested else 0,
        )  # fmt: skip

    found = {}
    if index := indexes.get(RELAY_DEVICE):
        found[index, bpf.TCX_INGRESS] = SteerProgram(
            "relayed", settings(), {"interfaces": interfaces}
        )
    for interface in (
        interface for interface in created if {interface.name, interface.parent} <= indexes.keys()
    ):
        tables = {
            "interfaces": {_mac(interface.mac): struct.pack("=I", indexes[interface.parent])}
        }
        found[indexes[interface.name], bpf.TCX_EGRESS] = SteerProgram("reply", settings(), tables)
    routed = {name: port for name, port in node.segments.items() if name in config.routed.segments}
    for device in {port.device for port in routed.values()} & indexes.keys():
        on_device = {
            name: _segment(steering, name)
            for name, port in routed.items()
            if port.device == device
        }
        networks = {name: config.routed.segments[name].networks for name in on_device}
        segments = {
            _trie_key(network): on_device[name] for name in on_device for network in networks[name]
        }
        swaps = [
            (entry, on_device[name]) for name in on_device for entry in routed[name].stands_for
        ]
        remainder = min(on_device, key=lambda name: len(config.routed.segments[name].networks))
        constants = settings(on_device[remainder], is_shared=len(on_device) > 1, swaps=bool(swaps))
        inward = {entry.address.packed: entry.vip.packed + segment for entry, segment in swaps}
        tables = {
            "uses": uses,
            "segments": segments,
            "interfaces": interfaces,
            "stand_ins": inward,
            "testers": testers,
        }
        found[indexes[device], bpf.TCX_INGRESS] = SteerProgram("ingress", constants, tables)
        if outward := {
            entry.vip.packed: entry.address.packed + segment for entry, segment in swaps
        }:
            tables = {"segments": segments, "stand_ins": outward}
            found[indexes[device], bpf.TCX_EGRESS] = SteerProgram("egress", constants, tables)
    return found


def _address_uses(
    config: ClusterConfig, node_name: str, steering: Steering, devices: list[DeviceState]
) -> dict[bytes, bytes]:
    """Return the table `uses`: the cluster's networks, and every address of this machine."""
    node = config.nodes[node_name]
    uses = dict(steering.uses)
    own = [address.ip for port in node.segments.values() for address in port.addresses]
    own += [link.address.ip for link in node.links.values()]
    own += [ip_interface(address.text).ip for device in devices for address in device.addresses]
    for network in map(
        ip_network, (*_NEVER_FORWARDED, *(address for address in own if not needs_scope(address)))
    ):
        if network not in uses or uses[network][0] is not AddressUse.VIP:
            uses[network] = AddressUse.LOCAL, 0
    return {_trie_key(network): bytes(use) for network, use in uses.items()}


def _segment(steering: Steering, name: str) -> bytes:
    """Encode a segment as the program's ``struct segment``."""
    groups = steering.groups_on(name)
    mask = struct.pack("=H", sum(1 << index for index in groups))
    return _mac(internal_mac(min(groups, default=0), name)) + mask


def _mac(text: str) -> bytes:
    """Convert a MAC address to its six bytes."""
    return bytes.fromhex(text.replace(":", ""))


def _words(address: Address) -> bytes:
    """Return an address in 16 bytes, of which an IPv4 address takes the last four."""
    return address.packed.rjust(16, b"\0")


def _trie_key(network: IPv4Network | IPv6Network) -> bytes:
    """Encode a network as the program's ``struct address``."""
    bits = 160 - network.max_prefixlen + network.prefixlen
    return struct.pack("=II", bits, network.version) + _words(network.network_address)


def open_tunnels(paths: NodePaths | None) -> bpf.Map:
    """Open a node's pinned map of tunnels, or create one that is not pinned."""
    pin = paths.bpf / TUNNELS_PIN if paths else None
    return bpf.Map("hafw_tunnels", "hash", 4, _TUNNEL.size, _NODES_MAX, pin)


def store_tunnels(
    tunnels: bpf.Map, relay_ifindex: int, ends: Mapping[int, tuple[Address, Address]]
) -> None:
    """Store the local and the remote address of the tunnel to each node id, and delete others."""
    for node_id in range(_NODES_MAX):
        key = struct.pack("=I", node_id)
        if pair := ends.get(node_id):
            tunnels.put(key, _TUNNEL.pack(relay_ifindex, pair[0].version, *map(_words, pair)))
        else:
            tunnels.delete(key)


def load_steer_program(
    program: SteerProgram, gate_fd: int, tunnels_fd: int, counters: RelayCounters | None = None
) -> int:
    """Create a program's tables and load it. Return its descriptor."""
    with ExitStack() as stack:
        relayed = counters.fd if counters else stack.enter_context(bpf.closing(RelayCounters().fd))
        maps = {"tunnels": tunnels_fd, "relay_counts": relayed}
        for name, (kind, key_bytes, value_bytes) in _TABLES.items():
            entries = program.tables.get(name, {})
            table = bpf.Map(f"hafw_{name}", kind, key_bytes, value_bytes, len(entries) or 1)
            maps[name] = stack.enter_context(bpf.closing(table.fd))
            for key, value in entries.items():
                table.put(key, value)
        return load_compiled(
            "steer", f"hafw_steer_{program.function}", _PREFIX + program.function,
            page=gate_fd, maps=maps, constants=program.settings,
        )  # fmt: skip


def attached_ids(place: Attachment) -> list[int]:
    """Return the ids of this module's programs on a hook. A deleted interface has none."""
    with suppress(KernelError):
        return bpf.tcx_named(_PREFIX, *place, f"interface {place[0]}")
    return []


def attach_program(
    place: Attachment,
    program: SteerProgram,
    gate_fd: int,
    tunnels_fd: int,
    counters: RelayCounters | None = None,
) -> int:
    """Attach a program after all others, or in the place of its predecessor. Return its id."""
    name = f"interface {place[0]}"
    with bpf.closing(load_steer_program(program, gate_fd, tunnels_fd, counters)) as fd:
        if earlier := attached_ids(place):
            with bpf.closing(bpf.open_program(earlier[0])) as old:
                bpf.tcx_replace(old, fd, *place, name)
        else:
            bpf.tcx_add(fd, *place, name)
        return bpf.program_info(fd).id


def detach_programs(devices: Iterable[DeviceState], kept: Iterable[Attachment] = ()) -> None:
    """Detach this module's programs from all hooks but those in `kept`."""
    places = {
        (device.ifindex, hook) for device in devices for hook in (bpf.TCX_INGRESS, bpf.TCX_EGRESS)
    }
    for index, hook in places.difference(kept):
        if attached_ids((index, hook)):
            bpf.tcx_remove_named(_PREFIX, index, f"interface {index}", hook)
