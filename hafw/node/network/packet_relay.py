"""Keep a gateway's routed segments steered, and choose the link of each relay tunnel. Shell."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Collection, Mapping

import structlog

from hafw.attraction.routed import RELAY_DEVICE
from hafw.conditions import Condition, fitness, hafwd
from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig
from hafw.crypto.keyring import read_keyring
from hafw.errors import HafwError
from hafw.ipc.messages import Fault, LeasedStatus
from hafw.kernel.counters import device_counts
from hafw.kernel.device_list import has_carrier, mtu_of
from hafw.node.local.faults import FaultSource
from hafw.node.network.relay_path import RelayPath, remove_relay_path
from hafw.node.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.paths import NodePaths

REST_S = 0.05
"""The shortest pause between two passes, however often interfaces change."""
OVERHEAD_BYTES = {4: 50, 6: 70}
"""What VXLAN adds to an IP packet, by the IP version of the link."""


def choose_link(
    own: NodeConfig, peer: NodeConfig, alive: Collection[str], usable: Mapping[str, bool]
) -> str:
    """Return the best link to a peer, and of equal links the first. Pure.

    `alive` has the links on which the peer is heard. `usable` has those with a carrier, and tells
    whether their MTU is large enough.
    """
    shared = [name for name in own.links if name in peer.links]

    def rank(name: str) -> tuple[bool, ...]:
        """Rank a link. With a small MTU, IPv4 fragments full-size packets, and IPv6 drops them."""
        fits = usable.get(name, False)
        return name in usable, name in alive, fits, fits or own.links[name].address.version == 4

    return max(shared, key=rank)


class PacketRelay(Reconciler):
    """The component that maintains the steering programs and the relay.

    Without routed segments, one pass removes those of an earlier configuration.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        faults: FaultSource,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._faults = faults
        self._log = log
        self._node_config = node = config.nodes[paths.node]
        self._devices = {
            node.segments[at].device for at in node.segments.keys() & config.routed.segments
        }
        self._peers = {
            name: peer for name, peer in config.nodes.items() if peer.segments and peer is not node
        }
        self._path = RelayPath(config, paths)
        self._alive: dict[int, set[str]] = {}
        self._links: dict[str, str] = {}
        self._too_small: dict[str, int] = {}
        """The MTU that each link in use would need, if it has less."""
        self._flow_secret = b""
        self._key_error = ""
        self._error = ""

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop if an interface has changed, or a peer is heard on other links."""
        match event if self._devices else None:
            case InterfacesChanged():
                self.wake()
            case LeasedPolled(LeasedStatus(peers=peers)):
                heard = {p.node_id: {at.name for at in p.links if at.alive} for p in peers}
                alive = self._alive | {node: links for node, links in heard.items() if links}
                if alive != self._alive:
                    self._alive = alive
                    self.wake()

    def conditions(self) -> list[Condition]:
        """Return a failure if the relay does not work, and the links whose MTU is too small."""
        error = self._error or self._key_error or self._path.relay_error
        found = [hafwd.RELAY_FAILED(error=error)] if error else []
        for name, needed in self._too_small.items():
            link = self._node_config.links[name]
            kind = hafwd.RELAY_DROPS if link.address.version == 6 else hafwd.RELAY_FRAGMENTS
            if link.address.version == 6 or self._config.shards:
                found.append(kind(link=name, interface=link.device, size=needed))
        return found

    def counters(self) -> dict[str, int]:
        """Return how many packets this gateway has relayed, and got from others."""
        if not (self._devices and (counts := device_counts().get(RELAY_DEVICE))):
            return {}
        return {"relay_sent": counts.sent_packets, "relay_received": counts.received_packets}

    async def reconcile(self) -> NextPass:
        """Repair the path after a change. A gateway that cannot steer is unfit."""
        if self._devices and not (self._paths.bpf / "gate").exists():
            return NextPass(on_tick=True)  # The node is not prepared yet.
        error = ""
        try:
            if not self._devices:
                await asyncio.to_thread(remove_relay_path, self._paths)
                self._error = ""
                return WHEN_WOKEN
            has_failed = self._error or self._key_error or self._path.relay_error
            if self.woken or has_failed or not self._path.is_intact():
                await asyncio.to_thread(self._set_up)
        except (HafwError, OSError) as failure:
            error = str(failure)
        if error and error != self._error:
            self._log.error("steering_failed", error=error)
        # An interface that is deleted during a pass fails only that pass.
        groups = self._config.groups.values() if error and self._error else ()
        routed = [group.index for group in groups if self._config.routed_segments_of(group)]
        self._faults.report(Fault(at, "steering", fitness.NOT_STEERED()) for at in routed)
        self._error = error
        return NextPass(rest_s=REST_S * self.woken, on_tick=True)

    def _set_up(self) -> None:
        """Choose the links, and bring the kernel to the wanted state."""
        node = self._node_config
        largest = max(map(mtu_of, self._devices))
        needed = {n: largest + OVERHEAD_BYTES[at.address.version] for n, at in node.links.items()}
        usable = {
            name: mtu_of(link.device) >= needed[name]
            for name, link in node.links.items()
            if has_carrier(link.device)
        }
        links = {
            name: choose_link(node, peer, self._alive.get(peer.id, ()), usable)
            for name, peer in self._peers.items()
        }
        self._too_small = {at: needed[at] for at in links.values() if not usable.get(at, True)}
        self._path.set_up(links, self._read_secret())
        if links != self._links:
            self._links = links
            self._log.info("relay_links_chosen", links=links)

    def _read_secret(self) -> bytes:
        """Return the secret that outlives key rotations, or a random one without a sync key."""
        if self._key_error or not self._flow_secret:
            try:
                self._flow_secret = read_keyring(self._paths.sync_key).flow_secret
                self._key_error = ""
            except HafwError as error:
                self._flow_secret = self._flow_secret or os.urandom(32)
                self._key_error = str(error)
        return self._flow_secret
