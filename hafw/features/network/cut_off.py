"""Notice that this node's own ports explain why it hears no other node. Shell; part of hafwd."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from cluster.leased.heartbeat_paths import plan_paths
from hafw.base.conditions import Condition, paths
from hafw.config.model import ClusterConfig
from hafw.kernel.device_list import has_carrier
from hafw.runtime.component import Component, LeasedPolled, NodeEvent

NAMES_MAX = 4


def dead_ports(
    config: ClusterConfig, node: str, underlay: Mapping[str, str], works: Callable[[str], bool]
) -> list[str]:
    """Return the ports without carrier if they cut a node off, or else none. Pure.

    Dead links alone prove nothing on a gateway, because a direct cable also loses its carrier
    when the peer is switched off. `underlay` has the port under each VLAN or tunnel.
    """
    segments = {port.device for port in config.nodes[node].segments.values()}
    heartbeats = {plan.device for plan in plan_paths(config, node)}
    dead = {}
    for device in segments | heartbeats:
        for port in (device, underlay.get(device, device)):
            if not works(port):
                dead[device] = port
    if not segments:
        is_cut_off = heartbeats <= dead.keys()
    elif segments.isdisjoint(dead):
        is_cut_off = False
    else:
        is_cut_off = heartbeats <= dead.keys() or segments <= dead.keys()
    return sorted(set(dead.values())) if is_cut_off else []


class CutOffMonitor(Component):
    """The component that reads the carriers of this node's ports while it hears no peer."""

    def __init__(
        self, config: ClusterConfig, node: str, underlay: Callable[[], Mapping[str, str]]
    ) -> None:
        self._config = config
        self._node = node
        self._underlay = underlay
        self._ports: list[str] = []

    def on_event(self, event: NodeEvent) -> None:
        """Read the carriers on every tick on which no peer is alive."""
        if not isinstance(event, LeasedPolled):
            return
        peers = event.status.peers if event.status else []
        self._ports = []
        if peers and not any(peer.alive for peer in peers):
            self._ports = dead_ports(self._config, self._node, self._underlay(), has_carrier)

    def conditions(self) -> list[Condition]:
        """Return a failure while the node is cut off."""
        if not self._ports:
            return []
        more = len(self._ports[NAMES_MAX:])
        return [paths.CUT_OFF(interfaces=self._ports[:NAMES_MAX], count=more)]
