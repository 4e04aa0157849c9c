"""Set up the VXLAN interface and the programs that routed segments need (ADR 0049). Shell.

All functions may raise KernelError or StateError.
"""

from __future__ import annotations

from collections.abc import Mapping

from cluster.gate import steering
from cluster.gate.deadlines import pinned_map_id
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.attraction.routed import RELAY_DEVICE
from hafw.config.model import ClusterConfig
from hafw.kernel import bpf, sysctl
from hafw.kernel.device_list import index_of, is_up, mac_of, read_devices
from hafw.kernel.links import LinkEditor

_WITHOUT_IPV6 = (sysctl.Sysctl("net/ipv6/conf/{}/disable_ipv6", "1", "it has no addresses"),)


class RelayPath:
    """The relay's interface, the programs and the tunnels of one gateway."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self._config = config
        self._paths = paths
        self._attached: dict[steering.Attachment, tuple[int, steering.SteerProgram]] = {}
        """The id and the content of each program that this process has attached."""
        self._map_ids = 0, 0
        self.counters: steering.RelayCounters | None = None
        self.relay_error = ""
        """Why the VXLAN interface is unusable. The gateway still forwards for its own groups."""

    def is_intact(self) -> bool:
        """Return True if the programs of the last `set_up` are still in place."""
        return self._map_ids[0] == pinned_map_id(self._paths) and all(
            steering.attached_ids(place) == [number]
            for place, (number, _) in self._attached.items()
        )

    def set_up(self, links: Mapping[str, str], flow_secret: bytes) -> None:
        """Create or repair everything. `links` has the link to use for each other gateway."""
        config = self._config
        name = self._paths.node
        try:
            _ensure_device(config.routed.relay_port)
            self.relay_error = ""
        except KernelError as error:
            self.relay_error = str(error)
        self.counters = self.counters or steering.RelayCounters(
            (group.index, segment)
            for group in config.groups.values()
            for segment in config.routed_segments_of(group)
        )
        devices = read_devices()
        wanted = steering.wanted_programs(config, name, devices, flow_secret)
        ends = {
            config.nodes[peer].id: (
                config.nodes[name].links[link].address.ip,
                config.nodes[peer].links[link].address.ip,
            )
            for peer, link in links.items()
        }
        tunnels = steering.open_tunnels(self._paths)
        with bpf.closing(tunnels.fd), bpf.closing(bpf.open_pin(self._paths.bpf / "gate")) as gate:
            steering.store_tunnels(tunnels, index_of(RELAY_DEVICE), ends)
            map_ids = bpf.map_id(gate), bpf.map_id(tunnels.fd)
            earlier = self._attached if map_ids == self._map_ids else {}
            attached = {}
            for place, program in wanted.items():
                number, content = earlier.get(place, (0, None))
                if content != program or steering.attached_ids(place) != [number]:
                    number = steering.attach_program(
                        place, program, gate, tunnels.fd, self.counters
                    )
                attached[place] = number, program
        steering.detach_programs(devices, wanted)
        self._attached = attached
        self._map_ids = map_ids


def _ensure_device(port: int) -> None:
    """Create the VXLAN interface with this UDP port if necessary, and set it up."""
    mac = f"02:68:66:77:{port.to_bytes(2).hex(':')}"  # The MAC tells which port it has.
    with LinkEditor() as links:
        if index_of(RELAY_DEVICE) and mac_of(RELAY_DEVICE) != mac:
            links.delete(RELAY_DEVICE)
        if not index_of(RELAY_DEVICE):
            links.create_vxlan(RELAY_DEVICE, mac, port)
        if not is_up(RELAY_DEVICE):
            sysctl.apply(sysctl.device_sysctls(_WITHOUT_IPV6, RELAY_DEVICE))
            links.set_up(RELAY_DEVICE, up=True)


def remove_relay_path(paths: NodePaths) -> None:
    """Remove what `RelayPath` has created, if there is anything."""
    pin = paths.bpf / steering.TUNNELS_PIN
    if not (pin.exists() or index_of(RELAY_DEVICE)):
        return
    if index_of(RELAY_DEVICE):
        with LinkEditor() as links:
            links.delete(RELAY_DEVICE)
    steering.detach_programs(read_devices())
    pin.unlink(missing_ok=True)
