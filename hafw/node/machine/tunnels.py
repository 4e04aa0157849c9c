"""Let WireGuard tunnels go on at the node that takes their group over. Shell; hafwd's.

While a group is ACTIVE here, its tunnels are asked each second where their peers are
(`hafw.node.machine.endpoints` has what becomes of it). When it becomes ACTIVE, each tunnel gets
its own configuration again, with the last addresses: its peers are made anew, so that no handshake
which a BACKUP tried in vain keeps the next one back (REKEY_TIMEOUT, 5 s), and those that had a
session are called at once. On a gateway without such a device nothing runs. Without `wg` a tunnel
cannot be taken over, and an alarm says so.
"""

from __future__ import annotations

import asyncio
import shutil
import socket
import time
from pathlib import Path
from subprocess import DEVNULL, PIPE

import structlog

from cluster.gate.deadlines import GateReader
from hafw.config.gated_devices import named
from hafw.config.model import ClusterConfig
from hafw.errors import HafwError
from hafw.kernel.device_list import read_devices
from hafw.node.machine.endpoints import EndpointMemory, read_peers, taken_over, with_endpoints
from hafw.paths import NodePaths

LOOK_S = 0.1
"""Between two looks at the gate: so much is added to the outage of a tunnel."""
PEERS_S = 1.0
"""Between two looks at the peers of an ACTIVE node."""
MISSING_S = 5.0
"""Between two checks whether `wg` has been installed."""
_USERSPACE_SOCKETS = Path("/run/wireguard")
"""wireguard-go and boringtun make a tun device, and a control socket of its name here."""
COMMAND_S_MAX = 5.0
CALLED_MAX = 200
"""Peers called by one command."""


class Tunnels:
    """Of one gateway."""

    def __init__(
        self,
        config: ClusterConfig,
        node_name: str,
        paths: NodePaths,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        self.memory = EndpointMemory()
        self.alarms: list[str] = []
        self._paths, self._log = paths, log
        self._devices = [
            (name, device.on(node_name), config.groups[device.group].index)
            for name, device in config.devices.items()
            if device.group is not None and node_name in config.groups[device.group].order
        ]
        self._active: frozenset[int] | None = None

    async def run(self) -> None:
        """For ever, if there is anything to do."""
        if not self._devices:
            return
        while shutil.which("wg") is None:
            self.alarms = await asyncio.to_thread(self._alarms_without_wg)
            await asyncio.sleep(MISSING_S)
        self.alarms = []
        looked_at = 0.0
        while True:
            active = self._active_groups()
            taken, self._active = taken_over(self._active, active), active
            if not active:
                self.memory.fall_silent()
            elif taken or time.monotonic() - looked_at >= PEERS_S:
                looked_at = time.monotonic()
                for name, device, group in await self._present():
                    if group in taken:
                        await self._take_over(name, device)
                    elif group in active:
                        await self._look(name, device)
            await asyncio.sleep(LOOK_S)

    def _alarms_without_wg(self) -> list[str]:
        """Name the WireGuard devices. Other devices of a group, such as PPP, do not need `wg`."""
        try:
            present = read_devices()
        except HafwError:
            return self.alarms
        tunnels = sorted(
            device.name
            for device in present
            if any(named(names, device.name) for _, names, _ in self._devices)
            and (
                device.kind == "wireguard" or (_USERSPACE_SOCKETS / f"{device.name}.sock").exists()
            )
        )
        if not tunnels:
            return []
        return [
            f"the program wg is not installed, so the WireGuard tunnels of {', '.join(tunnels)} "
            "are not taken over, and their peers wait 15 s or longer after a failover"
        ]

    def _active_groups(self) -> frozenset[int]:
        """By the kernel's gate: nobody needs to tell."""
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

    async def _present(self) -> list[tuple[str, str, int]]:
        """WireGuard devices of this network namespace: name in cluster.yaml, device, group."""
        here = {name for _, name in socket.if_nameindex()}
        tunnels = here & set((await self._wg("show", "interfaces") or "").split())
        return [
            (name, device, group)
            for name, names, group in self._devices
            for device in sorted(tunnels)
            if named(names, device)
        ]

    async def _look(self, name: str, device: str) -> None:
        endpoints = await self._wg("show", device, "endpoints")
        handshakes = await self._wg("show", device, "latest-handshakes")
        if endpoints is not None and handshakes is not None:
            self.memory.seen(read_peers(name, endpoints, handshakes, time.time()))

    async def _take_over(self, name: str, device: str) -> None:
        configuration = await self._wg("showconf", device)
        if configuration is None or "[Peer]" not in configuration:
            return  # Somebody may be about to configure it: what is written back would undo that.
        wanted, silent = with_endpoints(configuration, self.memory.known(name))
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
        """What `wg` says; None if it fails. Its words may hold keys and are not logged."""
        process = await asyncio.create_subprocess_exec(
            "wg", *arguments, stdin=PIPE, stdout=PIPE, stderr=DEVNULL
        )
        try:
            async with asyncio.timeout(COMMAND_S_MAX):
                output, _ = await process.communicate(given.encode())
        except TimeoutError:
            process.kill()
            await process.wait()
            output = b""
        if process.returncode:
            self._log.warning("wg_failed", command=arguments[0], exit=process.returncode)
            return None
        return output.decode(errors="replace")
