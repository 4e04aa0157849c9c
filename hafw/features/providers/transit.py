"""Give a BACKUP the Internet through the ACTIVE gateway, and test the ports (ADR 0085). Shell.

::

    BACKUP                                          ACTIVE
      ── Greeting: my MAC, over a link ──────────────►
      ◄─ Welcome: my MAC, and how the line is ────────
      ── probe, to the line's MAC, each second ──────►
      ◄─ answer, from the transit interface ──────────

The BACKUP greets again after each probe without an answer. Every frame goes to a MAC that the
switch has learnt from an earlier frame, so the switch floods nothing to the provider.
"""

from __future__ import annotations

import asyncio
import socket
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from typing import Annotated

import msgspec
import structlog

from hafw.base.conditions import Condition, paths
from hafw.base.errors import KernelError, PeerError, RefusedError
from hafw.base.frames import mac_octets
from hafw.base.ipc.messages import Fault
from hafw.base.process.logs import log_listener_error
from hafw.config.attraction.observed import Observation
from hafw.config.providers import line_interface, routed_interface
from hafw.config.transit import transit_interface, transit_peers, transit_providers
from hafw.features.providers import transit_path
from hafw.features.providers.port_check import LineReport, PortCheck
from hafw.features.uplinks.line_state import LineState
from hafw.kernel import socket_filter
from hafw.kernel.counters import device_counts
from hafw.kernel.device_list import index_of, mac_of
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    Component,
    InterfacesChanged,
    LinesChanged,
    NextPass,
    NodeEvent,
    ReconcileLoop,
)
from hafw.runtime.faults import FaultSource
from hafw.runtime.peers import GatewayPeers

TOPIC = "transit"
ETHERTYPE = 0x88B6
"""The second EtherType for local use (IEEE 802)."""
GREET_S_MAX = 3.0
ANSWER_S = 0.5
"""The least time for which a BACKUP waits for the answer to a probe."""
SETTLE_MS = 1000
"""How long a holder waits for a BACKUP to find its own port dead too."""
_FRAME_BYTES = 60
_FLAG_AT = 14
"""A probe's flag says that the one before was answered. An answer's is `_is_usable`."""

Mac = Annotated[bytes, msgspec.Meta(min_length=6, max_length=6)]


class Greeting(msgspec.Struct, frozen=True):
    """A BACKUP's request that the ACTIVE gateway answer its probes."""

    node: str
    provider: str
    mac: Mac


class Welcome(msgspec.Struct, frozen=True):
    """The ACTIVE gateway's promise to answer the probes."""

    mac: Mac
    line: LineReport


class Transit(Component):
    """The component that maintains the transit interfaces, and reports dead ports.

    `lines` returns the state of each line, and `uplinks` why each uplink is down, or "".
    """

    gateway_only = True

    def __init__(
        self,
        peers: GatewayPeers,
        lines: Callable[[], Mapping[str, LineState]],
        uplinks: Callable[[], Mapping[LoadedUplink, str]],
        faults: FaultSource,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self._peers = peers
        self._config = config = peers.config
        self._node = peers.paths.node
        self._lines = lines
        self._uplinks = uplinks
        self._faults = faults
        self._ports = {
            name: TransitPort(name, peers, self._on_port_changed, log)
            for name in transit_providers(config, self._node)
        }
        self._interfaces = ReconcileLoop(self._update_interfaces)
        self._routes = ReconcileLoop(self._update_routes)
        self._has_routes = True
        """False once the kernel is known to have no routes through another gateway."""
        self._report_faults()
        peers.channel.serve(TOPIC, self._welcome)

    async def run(self) -> None:
        """Run the loops apart, so that nothing delays the routes at a takeover."""
        loops = [self._routes, self._interfaces]
        loops += [ReconcileLoop(port.probe) for port in self._ports.values()]
        async with asyncio.TaskGroup() as tasks:
            for loop in loops:
                tasks.create_task(loop.run())

    def on_event(self, event: NodeEvent) -> None:
        """Wake the loop that a changed line or interface concerns."""
        if isinstance(event, LinesChanged):
            self._routes.wake()
        elif isinstance(event, InterfacesChanged) and self._ports:
            self._interfaces.wake()

    def failed_lines(self) -> set[str]:
        """Return the providers whose line the ACTIVE gateway avoids, as when a check fails."""
        return {name for name, port in self._ports.items() if not port.is_line_up}

    def conditions(self) -> list[Condition]:
        """Return a failure for each dead port."""
        return [port.condition for port in self._ports.values() if port.is_dead]

    def observations(self) -> list[Observation]:
        """Return the groups that need a dead port."""
        found = []
        for port in self._ports.values():
            optional = self._config.groups[port.group].optional_segments
            if port.is_dead and port.segment not in optional:
                found.append(Observation(port.group, unable=port.condition, is_weighed=True))
        return found

    def close(self) -> None:
        """Close the sockets. The interfaces and routes stay."""
        for port in self._ports.values():
            port.close()

    def _on_port_changed(self) -> None:
        """Report the dead ports, and choose the routes again."""
        self._report_faults()
        self._routes.wake()

    def _report_faults(self) -> None:
        """Tell hafw-leased the dead ports, which count with the weight of their segment."""
        faults = []
        for port in self._ports.values():
            if port.is_dead:
                index = self._config.groups[port.group].index
                why = port.condition
                faults.append(
                    Fault(index, why.code, why, None, port.segment, SETTLE_MS, soft=True)
                )
        self._faults.report(faults)

    async def _welcome(self, encoded: bytes) -> bytes:
        """Answer a BACKUP's greeting. The answer is nil on a BACKUP. Raises PeerError."""
        try:
            greeting = msgspec.msgpack.decode(encoded, type=Greeting)
        except (msgspec.DecodeError, ValueError):
            raise PeerError("the greeting of a BACKUP is malformed") from None
        port = self._ports.get(greeting.provider)
        return msgspec.msgpack.encode(port.welcome(greeting) if port else None)

    async def _update_interfaces(self) -> NextPass:
        """Create or repair the transit interfaces, and delete those of former providers."""
        providers = list(self._ports)
        await asyncio.to_thread(
            transit_path.set_up_interfaces, self._config, self._node, providers
        )
        return NextPass(rest_s=0.2)

    async def _update_routes(self) -> NextPass:
        """Tell the ports their lines' states, and route through the lines that others hold."""
        lines = self._lines()
        down = {uplink.device for uplink, why in self._uplinks().items() if why}
        ranked = []
        for name, port in self._ports.items():
            line = lines.get(name)
            if line is None:
                continue
            port.follow(line, is_uplink_down=port.line_device in down)
            if port.holder not in ("", self._node):
                families = (
                    (4, 6) if line.networks and self._config.providers[name].delegate else (4,)
                )
                way = transit_path.Way(name, port.holder, families)
                ranked.append(((port.is_dead, not port.is_line_up), way))
        ways = [way for _, way in sorted(ranked, key=lambda entry: entry[0])]
        # A new hafwd keeps its predecessor's routes until it knows who holds the lines.
        is_informed = self._peers.leased or not self._ports
        is_informed = is_informed or any(line.is_active for line in lines.values())
        if is_informed and (ways or self._has_routes):
            self._has_routes = True
            await asyncio.to_thread(self._set_routes, ways, down)
            self._has_routes = bool(ways)
        return ON_TICK if self._ports else WHEN_WOKEN

    def _set_routes(self, ways: list[transit_path.Way], down: set[str]) -> None:
        """Install the routes through these lines. Raises KernelError."""
        routes = transit_path.wanted_routes(self._config, self._node, ways, down)
        devices = self._config.devices.values()
        transit_path.set_routes(routes, {device.vip_port for device in devices if device.vip_port})


class TransitPort:
    """This gateway's end of the probes on one provider's segment, in either role."""

    def __init__(
        self,
        provider: str,
        peers: GatewayPeers,
        on_change: Callable[[], None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        config = peers.config
        self._provider = provider
        self._peers = peers
        self._node = peers.paths.node
        self._on_change = on_change
        self._log = log
        self._interface = transit_interface(provider)
        self._others = transit_peers(config, provider, self._node)
        self._marker = peers.paths.run / f"dead-port-{provider}"
        """The file that keeps the suspicion across a restart of hafwd."""
        self.group = config.provider_group(provider)
        self.segment = config.providers[provider].segment
        self.line_device = routed_interface(provider, config.providers[provider])
        self.condition = paths.PROVIDER_PORT_DEAD(segment=self.segment)
        self.is_dead = self._marker.exists()
        self.holder = ""
        """The gateway that holds the line, or "" if there is none."""
        self.is_line_up = True
        self._is_usable = True
        """False while the holder finds that the line's uplink is down, as when a check fails."""
        self._check = PortCheck(is_suspect=self.is_dead)
        self._is_silent = False
        self._mac_holder = ""
        """The holder for whose term the transit interface has its present MAC."""
        self._macs: dict[str, bytes] = {}
        """The MACs of the BACKUPs that have greeted this gateway, or that of the holder."""
        self._is_answered = False
        self._receiver: socket.socket | None = None
        self._receiver_key: tuple[int, list[bytes]] | None = None

    def follow(self, line: LineState, *, is_uplink_down: bool) -> None:
        """Take note of the line's state and its holder."""
        holder = self._node if line.is_active else self._other_holder()
        if holder != self.holder:
            self.holder = holder
            self._macs = {}
            self._is_answered = False
            self._check.on_role_changed()
        self._is_silent = line.is_silent
        if line.is_active:
            self._is_usable = not is_uplink_down
        self.is_line_up = self._is_usable and not line.why_down

    def _other_holder(self) -> str:
        """Return the other gateway that holds the line's group and is alive, or ""."""
        config = self._peers.config
        leased = self._peers.leased
        for group in leased.groups if leased else ():
            name = config.node_name(group.holder_id)
            if group.group == config.groups[self.group].index and name in self._others:
                return name if name in self._peers.heard() else ""
        return ""

    def welcome(self, greeting: Greeting) -> Welcome | None:
        """As the ACTIVE gateway, begin to answer a BACKUP's probes."""
        own = mac_of(self._interface)
        is_ready = self.holder == self._mac_holder == self._node
        if own is None or not is_ready or greeting.node not in self._others:
            return None
        self._macs[greeting.node] = greeting.mac
        try:
            self._listen()
        except OSError as error:
            log_listener_error("probes of the provider's port", self._interface, error)
            return None
        self._check.on_peer_probe_lost(self._report(), now=time.monotonic())
        return Welcome(mac_octets(own), self._report())

    async def probe(self) -> NextPass:
        """Do one second's work in the present role."""
        await self._renew_mac()
        if self.holder == self._node:
            if self._check.is_suspect:
                self._check.on_own_line(self._report(), now=time.monotonic())
        elif self.holder:
            await self._probe_holder()
        self._listen()
        self._publish()
        return NextPass(rest_s=ANSWER_S, on_tick=True)

    def close(self) -> None:
        """Stop receiving frames."""
        if self._receiver is not None:
            asyncio.get_running_loop().remove_reader(self._receiver)
            self._receiver.close()
        self._receiver = None
        self._receiver_key = None

    async def _renew_mac(self) -> None:
        """Change the MAC if a gateway has gone, because the switch floods the frames for it."""
        holder = self.holder
        is_new_term = bool(holder and self._mac_holder) and holder != self._mac_holder
        has_lost_peer = holder == self._node and self._macs.keys() - self._peers.heard()
        if is_new_term or has_lost_peer:
            self._mac_holder = ""
            self._macs = {}
            await asyncio.to_thread(transit_path.renew_mac, self._provider)
        self._mac_holder = holder or self._mac_holder

    async def _probe_holder(self) -> None:
        """As a BACKUP, send a probe. If the last one had no answer, greet the holder first."""
        was_answered = self._is_answered
        self._is_answered = False
        if was_answered or await self._greet():
            self._listen()
            self._send(mac_octets(self._peers.config.line_mac(self._provider)), was_answered)

    async def _greet(self) -> bool:
        """Exchange MACs with the holder, and return True if it promises to answer."""
        holder = self.holder
        own = mac_of(self._interface)
        if own is None:
            return False
        request = msgspec.msgpack.encode(Greeting(self._node, self._provider, mac_octets(own)))
        try:
            answer = await self._peers.channel.ask_about(holder, TOPIC, request, GREET_S_MAX)
            welcome = msgspec.msgpack.decode(answer or b"", type=Welcome)
        except (RefusedError, msgspec.DecodeError, ValueError):
            return False
        if holder != self.holder:
            return False
        self._macs = {holder: welcome.mac}
        self._check.on_own_probe_lost(welcome.line, now=time.monotonic())
        return True

    def _listen(self) -> None:
        """Receive the frames of the known MACs, so that others cost nothing. Raises OSError."""
        is_active = self.holder == self._node
        interface = line_interface(self._provider) if is_active else self._interface
        key = index_of(interface), sorted(self._macs.values())
        if key == self._receiver_key:
            return
        self.close()
        if all(key):
            self._receiver = receiver = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
            receiver.setblocking(False)
            socket_filter.attach_filter(receiver, socket_filter.sender_filter(key[1]))
            receiver.bind((interface, ETHERTYPE))
            asyncio.get_running_loop().add_reader(receiver, self._receive, receiver)
        self._receiver_key = key

    def _receive(self, receiver: socket.socket) -> None:
        """Answer a probe as the ACTIVE gateway, or take note of an answer as a BACKUP."""
        try:
            frame = receiver.recv(_FRAME_BYTES)
        except OSError:  # The interface has gone down.
            return
        sender = frame[6:12]
        peer = next((name for name, mac in self._macs.items() if mac == sender), None)
        if len(frame) <= _FLAG_AT or peer is None:
            return
        flag = bool(frame[_FLAG_AT])
        # Only now has the switch learnt this MAC. After an error, the next frame will do.
        with suppress(KernelError):
            transit_path.set_neighbour(self._peers.config, self._provider, peer, sender)
        if self.holder == self._node:
            self._send(sender, self._is_usable)
            if flag:
                self._check.on_exchange()
        else:
            self._is_answered = True
            self._is_usable = flag
            self._check.on_exchange()

    def _send(self, to: bytes, flag: bool) -> None:
        """Send a probe or an answer from the transit interface. An error counts as a loss."""
        own = mac_of(self._interface)
        if own is not None and self._receiver is not None:
            frame = to + mac_octets(own) + ETHERTYPE.to_bytes(2) + bytes([flag])
            with suppress(OSError):
                self._receiver.sendto(
                    frame.ljust(_FRAME_BYTES, b"\0"), (self._interface, ETHERTYPE)
                )

    def _report(self) -> LineReport:
        """Return what the ACTIVE gateway knows about its line."""
        counts = device_counts().get(line_interface(self._provider))
        frames = counts.received_packets if counts else 0
        return LineReport(self._is_silent, frames, self._check.is_suspect)

    def _publish(self) -> None:
        """Log and report a change of the verdict."""
        if self.is_dead == self._check.is_suspect:
            return
        self.is_dead = self._check.is_suspect
        self._on_change()
        if self.is_dead:
            self._log.warning("provider_port_failed", segment=self.segment)
            self._marker.touch()
        else:
            self._log.info("provider_port_recovered", segment=self.segment)
            self._marker.unlink(missing_ok=True)
