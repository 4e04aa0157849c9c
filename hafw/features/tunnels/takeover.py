"""Continue WireGuard tunnels on the node that takes their group over. Shell.

While a group is ACTIVE here, the addresses of its tunnels' peers are read every second
(`hafw.features.tunnels.endpoints` passes them on). When a group becomes ACTIVE, each tunnel's
configuration is written back with the last known addresses. That recreates its peers, so that a
handshake which the BACKUP tried in vain does not delay the next one (REKEY_TIMEOUT, 5 s). Peers
that had a session are contacted at once. Without `wg` a tunnel cannot be taken over, and an alarm
says so.

The VIP that each peer has dialled is passed on with its address (`hafw.features.tunnels.dialled`).
A BACKUP stores it at once, because its tunnel may send as soon as the gate opens. The peers are
also contacted when the uplink that they have dialled fails or gets a new address.
"""

from __future__ import annotations

import asyncio
import shutil
import socket
import time
from collections.abc import Callable, Collection, Mapping
from pathlib import Path

import structlog
from msgspec.structs import replace

from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition, hafwd
from hafw.base.errors import HafwError, KernelError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.runner import ProcessSpec, run_process_async
from hafw.config.gated_devices import name_matches
from hafw.config.model import ClusterConfig
from hafw.features.tunnels.dialled import DialledVips
from hafw.features.tunnels.endpoints import EndpointTable, read_peers, taken_over, with_endpoints
from hafw.features.uplinks.line_state import LineState
from hafw.kernel.device_list import read_devices
from hafw.policy.loader.uplink_routes import LoadedUplink
from hafw.runtime.component import (
    WHEN_WOKEN,
    LinesChanged,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.status.report import PeerEndpoint

GATE_POLL_S = 0.1
"""How often the gate is polled. This time is added to the outage of a tunnel."""
PEERS_S = 1.0
"""How often an ACTIVE node reads the addresses of its peers."""
MISSING_S = 5.0
"""How often hafwd checks whether `wg` has been installed."""
_USERSPACE_SOCKETS = Path("/run/wireguard")
"""wireguard-go and boringtun make a tun device, and a control socket of its name here."""
COMMAND_S_MAX = 5.0
CALLED_MAX = 200
"""The most peers that one `wg` command contacts."""


def wireguard_interfaces() -> list[str]:
    """Return the names of the machine's WireGuard interfaces. Raises KernelError."""
    return [
        device.name
        for device in read_devices()
        if device.kind == "wireguard" or (_USERSPACE_SOCKETS / f"{device.name}.sock").exists()
    ]


class TunnelTakeover(Reconciler):
    """The component that takes WireGuard tunnels over together with their group.

    `uplinks` returns each uplink with the reason why it is down, or "". `lines` returns the state
    of each provider's line.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        paths: NodePaths,
        log: structlog.stdlib.BoundLogger,
        peers_lock: asyncio.Lock | None = None,
        uplinks: Callable[[], Mapping[LoadedUplink, str]] = dict,
        lines: Callable[[], Mapping[str, LineState]] = dict,
    ) -> None:
        super().__init__()
        self._lines = lines
        self._uplinks = uplinks
        self._dialled = DialledVips(config, node_name)
        self._dialled_error = ""
        self._peers_lock = peers_lock or asyncio.Lock()
        """Keeps a takeover from writing back a peer that a reload has just removed."""
        self.memory = EndpointTable()
        self._has_wg = False
        self._without_wg: list[str] = []
        """The WireGuard devices that cannot be taken over because `wg` is not installed."""
        self._peers_read_at = 0.0
        self._paths = paths
        self._log = log
        self._devices = [
            (name, device.on(node_name), config.groups[device.group].index)
            for name, device in config.devices.items()
            if device.group is not None and node_name in config.groups[device.group].order
        ]
        self._active: frozenset[int] | None = None
        self._awaited: dict[str, set[str]] = {}
        """The keys of each tunnel's peers that have lost their session in a takeover, and have no
        new one yet. A line that is still dialling cannot reach them."""
        self._lines_up: set[str] = set()
        """The lines that had an address in the last pass."""

    def on_event(self, event: NodeEvent) -> None:
        """Follow a change of a line in the next pass."""
        if isinstance(event, LinesChanged):
            self._peers_read_at = 0.0

    async def reconcile(self) -> NextPass:
        """Take over the tunnels of newly ACTIVE groups, and read the peers of the other ones."""
        if not self._devices:
            return WHEN_WOKEN
        self._has_wg = self._has_wg or shutil.which("wg") is not None
        if not self._has_wg:
            self._without_wg = await asyncio.to_thread(self._wireguard_devices)
            return NextPass(poll_s=MISSING_S)
        active = self._active_groups()
        taken = taken_over(self._active, active)
        self._active = active
        if not active:
            self._awaited = {}
            self.memory.fall_silent()
        if taken or time.monotonic() - self._peers_read_at >= PEERS_S:
            self._peers_read_at = time.monotonic()
            moved = await self._write_dialled(settled=active - taken)
            if self._has_new_line():
                moved.update(name for name, peers in self._awaited.items() if peers)
            if active:
                await self._serve_tunnels(active, taken, moved)
        return NextPass(poll_s=GATE_POLL_S)

    def _has_new_line(self) -> bool:
        """Return True if a line has got an address since the last call."""
        before = self._lines_up
        self._lines_up = {name for name, line in self._lines().items() if line.addresses}
        return bool(self._lines_up - before)

    async def _serve_tunnels(
        self, active: frozenset[int], taken: frozenset[int], moved: Collection[str] = ()
    ) -> None:
        """Take over the tunnels of the `taken` groups, and store the other ACTIVE ones' peers.

        The `moved` tunnels begin again too, because their peers must learn another address.
        """
        peers: dict[str, list[PeerEndpoint]] = {}
        unread = set()
        for name, device, group in await self._list_tunnels():
            if group in taken or (group in active and name in moved):
                async with self._peers_lock:
                    await self._take_over(name, device)
            elif group in active:
                if (found := await self._read_endpoints(name, device)) is None:
                    unread.add(name)
                else:
                    peers.setdefault(name, []).extend(found)
        for name, found in peers.items():
            self._awaited.get(name, set()).difference_update(
                peer.key for peer in found if peer.live
            )
            if name in unread:
                continue  # The missing peers would be taken for strangers.
            try:
                self.memory.seen(await asyncio.to_thread(self._dialled.read, name, found))
            except KernelError as error:
                self._log_dialled_error(error)
                self.memory.seen(found)

    async def _write_dialled(self, settled: frozenset[int]) -> set[str]:
        """Write the reported VIPs into the kernel, except for the groups that are `settled` here.

        Those were ACTIVE in the last pass too, and the kernel hears their peers itself. Return the
        tunnels with peers that get packets from another address from now on.
        """
        uplinks = self._uplinks()
        lines = self._lines()
        moved: set[str] = set()
        known = {
            name: list(self.memory.known(name).values())
            for name, _, group in self._devices
            if group not in settled
        }

        def write() -> None:
            moved.update(self._dialled.follow_uplinks(uplinks, now=time.monotonic()))
            moved.update(self._dialled.follow_lines(lines))
            for name, peers in known.items():
                self._dialled.write(name, peers)

        try:
            await asyncio.to_thread(write)
        except KernelError as error:
            self._log_dialled_error(error)
        return moved

    def _log_dialled_error(self, error: KernelError) -> None:
        """Log a new error about the dialled VIPs. It must not hold up a takeover."""
        if str(error) != self._dialled_error:
            self._dialled_error = str(error)
            self._log.warning("dialled_vips_failed", error=str(error))

    def conditions(self) -> list[Condition]:
        """Return a warning if there are WireGuard tunnels but no `wg` to take them over."""
        if self._has_wg or not self._without_wg:
            return []
        return [hafwd.WG_MISSING(interfaces=self._without_wg)]

    def counters(self) -> dict[str, int]:
        """Return the number of tunnel peers whose address is known."""
        return {"tunnel_peers_known": self.memory.count}

    def _wireguard_devices(self) -> list[str]:
        """Return the groups' WireGuard interfaces. Other devices, such as PPP, need no `wg`."""
        try:
            present = wireguard_interfaces()
        except HafwError:
            return self._without_wg
        return sorted(
            interface
            for interface in present
            if any(name_matches(names, interface) for _, names, _ in self._devices)
        )

    def _active_groups(self) -> frozenset[int]:
        """Return the indexes of the tunnels' groups whose gate is open in the kernel."""
        try:
            reader = GateReader.open(self._paths)
        except (HafwError, OSError):
            return frozenset()
        try:
            now_ns = time.clock_gettime_ns(time.CLOCK_BOOTTIME)
            groups = {group for _, _, group in self._devices}
            return frozenset(g for g in groups if reader.read(g).announce_ns > now_ns)
        finally:
            reader.close()

    async def _list_tunnels(self) -> list[tuple[str, str, int]]:
        """Return the configured name, interface and group index of each existing WireGuard
        tunnel.
        """
        present = {name for _, name in socket.if_nameindex()}
        tunnels = present & set((await self._wg("show", "interfaces") or "").split())
        return [
            (name, device, group)
            for name, names, group in self._devices
            for device in sorted(tunnels)
            if name_matches(names, device)
        ]

    async def _read_endpoints(self, name: str, device: str) -> list[PeerEndpoint] | None:
        """Return the peers of one tunnel with their addresses, or None if `wg` fails."""
        endpoints = await self._wg("show", device, "endpoints")
        handshakes = await self._wg("show", device, "latest-handshakes")
        if endpoints is None or handshakes is None:
            return None
        return read_peers(name, endpoints, handshakes, time.time())

    async def _take_over(self, name: str, device: str) -> None:
        """Rewrite a tunnel's configuration with the last known endpoints, and start handshakes."""
        configuration = await self._wg("showconf", device)
        if configuration is None or "[Peer]" not in configuration:
            return  # Somebody may be configuring it, and writing it back would undo that.
        known = self.memory.known(name)
        awaited = self._awaited.setdefault(name, set())
        awaited.update(key for key, peer in known.items() if peer.live)
        awaited.intersection_update(known)
        known |= {key: replace(known[key], live=True) for key in awaited}
        wanted, silent = with_endpoints(configuration, known)
        await self._wg("setconf", device, "/dev/stdin", given=wanted)
        for first in range(0, len(silent), CALLED_MAX):
            # A keepalive that is switched on is sent at once, and needs a handshake.
            calls = [
                word
                for key in silent[first : first + CALLED_MAX]
                for seconds in ("1", "0")
                for word in ("peer", key, "persistent-keepalive", seconds)
            ]
            await self._wg("set", device, *calls)
        self._log.info("tunnel_taken_over", device=device, called=len(silent))

    async def _wg(self, *arguments: str, given: str = "") -> str | None:
        """Run `wg` with `given` as its input; return its output, or None if it fails.

        The output may contain keys, so it is never logged. Raises StateError if `wg` cannot start.
        """
        spec = ProcessSpec(["wg", *arguments], COMMAND_S_MAX, given.encode())
        result = await run_process_async(spec)
        if result.start_error:
            self._has_wg = False  # The package may have been removed.
            raise StateError(result.error)
        if result.error:
            self._log.warning("wg_failed", command=arguments[0], exit=result.code)
            return None
        return result.text
