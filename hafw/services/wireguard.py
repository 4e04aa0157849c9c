"""Bring the peers of a running WireGuard interface, and their routes, to those of a file. Shell.

``systemctl reload wg-quick@`` is not enough. It changes no route, keeps a preshared key that the
file no longer has, and removes nobody while one peer's host name cannot be resolved.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import Awaitable, Callable, Mapping
from dataclasses import replace
from ipaddress import ip_network

from hafw.config.fields import Network
from hafw.config.services import ServiceConfig
from hafw.kernel.device_list import index_of
from hafw.paths import NodePaths
from hafw.roles.commands import has_systemd
from hafw.services.commands import ServiceCommands, ServiceError
from hafw.services.record import ServiceRecord, save_record
from hafw.services.systemd import systemctl
from hafw.services.wireguard_file import TunnelFile, parse_tunnel


class Tunnel:
    """The WireGuard interface of one service on this gateway."""

    def __init__(
        self,
        service: ServiceConfig,
        paths: NodePaths,
        name: str,
        record: ServiceRecord,
        lock: asyncio.Lock,
    ) -> None:
        self._service = service
        self._paths = paths
        self._name = name
        self._record = record
        self._lock = lock
        self._commands = ServiceCommands(paths, name, service.timeout_s)

    def why_down(self) -> str:
        """Return why the interface is not up, or ""."""
        interface = self._service.tunnel
        return "" if index_of(interface) else f"there is no interface {interface}"

    async def adopt(self, contents: Mapping[str, bytes]) -> None:
        """Take note of the files that an earlier hafwd has loaded."""

    async def poll(self, contents: Mapping[str, bytes] | None) -> None:
        """Do the regular work for a tunnel that is up."""

    async def load(
        self,
        contents: Mapping[str, bytes] | None,
        restart: Callable[[], Awaitable[None]],
        *,
        needs_restart: bool,
    ) -> None:
        """Put the files into force. `restart` starts the unit afresh. Raises ServiceError."""
        service = self._service
        if service.reload:
            if needs_restart:
                await self._restart(restart)
            else:
                await self._commands.run("the reload", ["/bin/sh", "-c", service.reload])
            return
        wanted = await self._wanted(contents)
        has_changed = wanted.restart_digest != self._record.tunnel_digest
        if needs_restart or (has_changed and has_systemd()):
            await self._restart(restart)
            self._record.tunnel_digest = wanted.restart_digest
        async with self._lock:  # Also after a start, at which wg-quick may have read an edit.
            await sync_peers(self._commands, service.tunnel, wanted)

    async def _wanted(self, contents: Mapping[str, bytes] | None) -> TunnelFile:
        """Return the applied file of the tunnel."""
        path = self._service.tunnel_file
        if contents is None or path not in contents:
            raise ServiceError(f"{path} is missing")
        try:
            return await asyncio.to_thread(parse_tunnel, contents[path].decode(errors="replace"))
        except ValueError as error:
            raise ServiceError(f"{path}: {error}") from None

    async def _restart(self, restart: Callable[[], Awaitable[None]]) -> None:
        """Stop the unit, delete what it has left, and start it."""
        self._record.tunnel_digest = ""
        save_record(self._paths, self._name, self._record)
        await systemctl(self._commands, "stop", self._service.unit_name)
        await remove_tunnel(self._commands, self._service.tunnel)
        await restart()


async def sync_peers(commands: ServiceCommands, interface: str, wanted: TunnelFile) -> None:
    """Remove, change and add peers, and leave the others alone. Raises ServiceError."""
    try:
        running = parse_tunnel(await commands.run("wg showconf", ["wg", "showconf", interface]))
    except ValueError as error:
        raise ServiceError(f"wg showconf: {error}") from None
    removals = []
    for key, peer in running.peers.items():
        # A session would outlive the change of its preshared key.
        if key not in wanted.peers or wanted.peers[key].preshared_key != peer.preshared_key:
            removals += ["peer", key, "remove"]
    if removals:
        await commands.run("wg set", ["wg", "set", interface, *removals])
    await _set_routes(commands, interface, wanted, running.networks - wanted.networks, "delete")
    sections = []
    for key, peer in wanted.peers.items():
        current = running.peers.get(key)
        if current is None or current != replace(peer, endpoint=peer.endpoint or current.endpoint):
            sections.append(peer.section())
    if sections:
        await commands.run(
            "wg addconf",
            ["wg", "addconf", interface, "/dev/stdin"],
            stdin="".join(sections),
            variables={"WG_ENDPOINT_RESOLUTION_RETRIES": "0"},
        )
    await _set_routes(commands, interface, wanted, wanted.networks, "add")


async def remove_tunnel(commands: ServiceCommands, interface: str) -> None:
    """Delete a WireGuard interface that its unit has left, or that was started by hand."""
    if not (await commands.attempt(["wg", "show", interface, "listen-port"])).error:
        await commands.attempt(["ip", "link", "delete", "dev", interface])


async def _set_routes(
    commands: ServiceCommands,
    interface: str,
    tunnel: TunnelFile,
    networks: set[Network],
    verb: str,
) -> None:
    """Add the missing routes to these networks, or delete the present ones."""
    routed = set(filter(tunnel.needs_route, networks))
    if not routed:
        return
    selector = ["dev", interface, "table", "main" if tunnel.table == "auto" else tunnel.table]
    present = set()
    for family, default in (("-4", "0.0.0.0/0"), ("-6", "::/0")):
        shown = await commands.attempt(["ip", "-json", family, "route", "show", *selector])
        if not shown.error:  # A table without routes does not exist.
            for route in json.loads(shown.text or "[]"):
                present.add(ip_network(route["dst"].replace("default", default)))
    changed = routed - present if verb == "add" else routed & present
    lines = [f"route {verb} {network} {' '.join(selector)}\n" for network in changed]
    if lines:
        await commands.run(f"ip route {verb}", ["ip", "-batch", "-"], stdin="".join(lines))
