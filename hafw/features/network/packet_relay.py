"""Keep a gateway's routed segments steered, and choose the link of each relay tunnel. Shell."""

from __future__ import annotations

import asyncio
import os
import socket
import time
from collections.abc import Callable, Collection, Mapping
from contextlib import suppress
from dataclasses import dataclass

import structlog

from cluster.gate.steering import relay_secret
from hafw.base.conditions import Condition, fitness, hafwd
from hafw.base.crypto.keyring import read_keyring
from hafw.base.errors import HafwError
from hafw.base.ipc.messages import Fault, LeasedStatus
from hafw.base.paths import NodePaths
from hafw.base.process.logs import log_listener_error
from hafw.config.attraction.routed import RELAY_DEVICE
from hafw.config.model import ClusterConfig
from hafw.config.sections import NodeConfig
from hafw.features.network.relay_path import RelayPath, remove_relay_path
from hafw.kernel.device_list import has_carrier, mtu_of
from hafw.runtime.component import (
    WHEN_WOKEN,
    InterfacesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.runtime.faults import FaultSource

REST_S = 0.05
"""The shortest pause between two passes, however often interfaces change."""
ROUND_S = 0.7
"""The shortest time between two rounds of probes. Each tick usually has one."""
ANSWER_S = 0.05
"""How long a pass waits for answers that could change a link. The next pass reads later ones."""
OVERHEAD_BYTES = {4: 50, 6: 70}
"""What VXLAN adds to an IP packet, by the IP version of the link."""
SWITCH_ROUNDS = 2
"""The lost probes in a row after which another link is preferred."""
ALARM_ROUNDS = 6
"""The lost probes in a row, on a link that carries heartbeats, after which that is reported."""
_ETHERTYPE = 0x88B5
"""The first local experimental ethertype of IEEE 802."""
_REQUEST_MAC = bytes.fromhex("020000000000")
_TOKEN_BYTES = 8
_SMALL_BYTES = 50
_READS_MAX = 1024
_IP_MTU_DISCOVER = 10
_IP_PMTUDISC_DONT = 0


def choose_link(
    own: NodeConfig,
    peer: NodeConfig,
    alive: Collection[str],
    usable: Mapping[str, bool],
    small: Collection[str] = (),
    full: Collection[str] = (),
) -> str:
    """Return the best link to a peer, and of equal links the first. Pure.

    `alive` has the links on which the peer is heard. `usable` has those with a carrier, and tells
    whether their MTU is large enough. `small` and `full` have those on which such probes pass.
    """
    shared = [name for name in own.links if name in peer.links]

    def rank(name: str) -> tuple[bool, ...]:
        """Rank a link. With a small MTU, IPv4 fragments full-size packets, and IPv6 drops them."""
        fits = usable.get(name, False)
        carries_all = fits or own.links[name].address.version == 4
        return name in usable, name in small, name in alive, name in full, fits, carries_all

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
        answering_peers: Callable[[], list[str]] = list,
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._faults = faults
        self._log = log
        self._node_config = node = config.nodes[paths.node]
        self._devices = {
            node.segments[segment].device
            for segment in node.segments.keys() & config.routed.segments
        }
        self._peers = {
            name: peer for name, peer in config.nodes.items() if peer.segments and peer is not node
        }
        self._path = RelayPath(config, paths)
        self._answering_peers = answering_peers
        self._probes = RelayProbes(config, paths.node, self._peers)
        self._next_round = 0.0
        self._heard: dict[int, set[str]] = {}
        self._alive: dict[int, set[str]] = {}
        """The links on which each node is heard, or was heard last."""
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
                heard = {p.node_id: {link.name for link in p.links if link.alive} for p in peers}
                self._heard = heard
                alive = self._alive | {node: links for node, links in heard.items() if links}
                if alive != self._alive:
                    self._alive = alive
                    self.wake()
            case LeasedPolled():
                self._heard = {}

    def conditions(self) -> list[Condition]:
        """Return a failure if the relay does not work, and the links whose MTU is too small."""
        error = self._error or self._key_error or self._path.relay_error
        found = [hafwd.RELAY_FAILED(error=error)] if error else []
        for name, needed in self._too_small.items():
            link = self._node_config.links[name]
            kind = hafwd.RELAY_DROPS if link.address.version == 6 else hafwd.RELAY_FRAGMENTS
            if link.address.version == 6 or self._config.shards:
                found.append(kind(link=name, interface=link.device, size=needed))
        for peer in () if error else self._links:
            found += self._tunnel_conditions(peer)
        return found

    def _tunnel_conditions(self, peer: str) -> list[Condition]:
        """Return what the probes to a peer have found."""
        port = self._config.routed.relay_port
        if self.is_blocked(peer):
            return [hafwd.RELAY_BLOCKED(peer=peer, port=port)]
        small = self._probes.small[peer]
        found = [
            hafwd.RELAY_LINK_BLOCKED(peer=peer, link=link, port=port)
            for link in sorted(small)
            if small[link].fails
        ]
        link = self._links[peer]
        is_known = link in self._too_small and self._node_config.links[link].address.version == 6
        if self._probes.full[peer][link].fails and not small[link].lost and not is_known:
            found.append(
                hafwd.RELAY_LOSES_LARGE(peer=peer, link=link, size=self._needed_mtu(link))
            )
        return found

    def is_blocked(self, peer: str) -> bool:
        """Return True if a gateway is heard and should answer probes, but does so on no link."""
        tunnels = self._probes.small.get(peer, {}).values()
        return any(series.fails for series in tunnels) and not any(
            series.passes for series in tunnels
        )

    def sent(self) -> dict[tuple[int, str], int]:
        """Return how many packets this gateway has relayed, by group index and segment."""
        return self._path.counters.sent() if self._path.counters else {}

    def counters(self) -> dict[str, int]:
        """Return how many packets this gateway has relayed, and got from others."""
        if (counters := self._path.counters) is None:
            return {}
        return {"relay_sent": sum(counters.sent().values()), "relay_received": counters.received()}

    def close(self) -> None:
        """Close the socket of the probes, and the counters."""
        self._probes.close()
        if counters := self._path.counters:
            self._path.counters = None
            os.close(counters.fd)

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
            # Probing first keeps a new hafwd off the link that its predecessor has avoided.
            await self._probe()
            links = self._choose_links()
            if self.woken or has_failed or links != self._links or not self._path.is_intact():
                await asyncio.to_thread(self._set_up, links)
        except (HafwError, OSError) as failure:
            error = str(failure)
        if error and error != self._error:
            self._log.error("steering_failed", error=error)
        # An interface that is deleted during a pass fails only that pass.
        groups = self._config.groups.values() if error and self._error else ()
        routed = [group.index for group in groups if self._config.routed_segments_of(group)]
        self._faults.report(Fault(index, "steering", fitness.NOT_STEERED()) for index in routed)
        self._error = error
        return NextPass(rest_s=REST_S if self.woken else 0.0, on_tick=True)

    async def _probe(self) -> None:
        """Start a round of probes if one is due, and read the answers."""
        if time.monotonic() >= self._next_round:
            heard = {
                peer: self._heard.get(self._config.nodes[peer].id, set())
                for peer in self._answering_peers()
            }
            self._probes.start_round(self._read_secret(), max(map(mtu_of, self._devices)), heard)
            self._next_round = time.monotonic() + ROUND_S
            if self._probes.awaits_news():
                await asyncio.sleep(ANSWER_S)
        self._probes.read_answers()

    def _needed_mtu(self, link: str) -> int:
        """Return the size of a full-size relayed packet on a link."""
        version = self._node_config.links[link].address.version
        return max(map(mtu_of, self._devices)) + OVERHEAD_BYTES[version]

    def _choose_links(self) -> dict[str, str]:
        """Return the link to each peer, and note those whose MTU is too small."""
        node = self._node_config
        usable = {
            name: mtu_of(link.device) >= self._needed_mtu(name)
            for name, link in node.links.items()
            if has_carrier(link.device)
        }
        links = {}
        for name, peer in self._peers.items():
            small = [link for link, series in self._probes.small[name].items() if series.passes]
            full = [link for link, series in self._probes.full[name].items() if series.passes]
            links[name] = choose_link(
                node, peer, self._alive.get(peer.id, ()), usable, small, full
            )
        self._too_small = {
            link: self._needed_mtu(link) for link in links.values() if not usable.get(link, True)
        }
        return links

    def _set_up(self, links: dict[str, str]) -> None:
        """Bring the kernel to the wanted state."""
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


# ---- Probe the relay's tunnel to each gateway on each link (ADR 0049) ---------------------------
# A probe is a VXLAN packet like a relayed one, with a random token as its content. The peer's
# kernel returns the token through the tunnel (``bpf/steer.bpf.c``), so an answer needs no daemon.


@dataclass(slots=True)
class ProbeSeries:
    """The recent results of the probes of one size in one tunnel. Pure."""

    lost: int = SWITCH_ROUNDS
    unexplained: int = 0
    """The losses in a row for which there was a reason to expect an answer."""

    @property
    def passes(self) -> bool:
        """Whether one of the last probes has been answered."""
        return self.lost < SWITCH_ROUNDS

    @property
    def fails(self) -> bool:
        """Whether the losses are a fault of the tunnel."""
        return self.unexplained >= ALARM_ROUNDS

    def add_loss(self, *, was_expected: bool) -> None:
        """Record a probe without an answer."""
        self.lost += 1
        self.unexplained = self.unexplained + 1 if was_expected else 0

    def add_answer(self) -> None:
        """Record an answered probe."""
        self.lost = 0
        self.unexplained = 0


class RelayProbes:
    """The probes of one gateway. `small` and `full` have their results, by peer and link."""

    def __init__(self, config: ClusterConfig, node: str, peers: Collection[str]) -> None:
        self._config = config
        self._links = config.nodes[node].links
        shared = {peer: self._links.keys() & config.nodes[peer].links for peer in peers}
        self.small = {peer: {link: ProbeSeries() for link in shared[peer]} for peer in peers}
        self.full = {peer: {link: ProbeSeries() for link in shared[peer]} for peer in peers}
        self._pending: dict[bytes, tuple[str, str, ProbeSeries]] = {}
        self._receiver: socket.socket | None = None

    def start_round(self, secret: bytes, mtu: int, heard: Mapping[str, Collection[str]]) -> None:
        """Count the unanswered probes as lost, and send new ones.

        `heard` has the links on which each peer should answer.
        """
        self.read_answers()
        for peer, link, series in self._pending.values():
            series.add_loss(was_expected=link in heard.get(peer, ()))
        self._pending = {}
        try:
            kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
            self._receiver = self._receiver or socket.socket(socket.AF_PACKET, kind)
            self._receiver.bind((RELAY_DEVICE, _ETHERTYPE))  # The interface may be a new one.
        except OSError as error:
            log_listener_error("relay probes", RELAY_DEVICE, error)
            return  # A node that cannot listen must not blame its peers.
        vni, source_mac = relay_secret(secret)
        header = b"\x08\0\0\0" + (vni << 8).to_bytes(4)  # RFC 7348, section 5
        header += _REQUEST_MAC + source_mac + _ETHERTYPE.to_bytes(2)
        for size, results in ((_SMALL_BYTES, self.small), (mtu, self.full)):
            for peer, links in results.items():
                for link, series in links.items():
                    token = os.urandom(_TOKEN_BYTES)
                    self._pending[token] = peer, link, series
                    self._send(peer, link, header + token.ljust(size, b"\0"))

    def read_answers(self) -> None:
        """Record the answers that have arrived."""
        if self._receiver is None:
            return
        with suppress(OSError):
            for _ in range(_READS_MAX):
                if probe := self._pending.pop(self._receiver.recv(_TOKEN_BYTES), None):
                    probe[2].add_answer()

    def awaits_news(self) -> bool:
        """Return True if an outstanding answer would change the state of a tunnel."""
        return any(not series.passes for _, _, series in self._pending.values())

    def close(self) -> None:
        """Close the socket."""
        if self._receiver is not None:
            self._receiver.close()

    def _send(self, peer: str, link: str, datagram: bytes) -> None:
        """Send a datagram as the relay does, which fragments only IPv4. An error is a loss."""
        own = self._links[link].address.ip
        remote = self._config.nodes[peer].links[link].address.ip
        family = socket.AF_INET if own.version == 4 else socket.AF_INET6
        kind = socket.SOCK_DGRAM | socket.SOCK_NONBLOCK
        with suppress(OSError), socket.socket(family, kind) as sock:
            if own.version == 4:
                sock.setsockopt(socket.IPPROTO_IP, _IP_MTU_DISCOVER, _IP_PMTUDISC_DONT)
            else:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_DONTFRAG, 1)
            sock.bind((str(own), 0))
            sock.sendto(datagram, (str(remote), self._config.routed.relay_port))
