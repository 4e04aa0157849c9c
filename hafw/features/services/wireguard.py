"""Bring a running WireGuard interface to what its service's files ask for (ADR 0078). Shell.

``systemctl reload wg-quick@`` is not enough. It changes no route, keeps a preshared key that the
file no longer has, deletes the peers that a hook has loaded, and removes nobody while one peer's
host name cannot be resolved.
"""

from __future__ import annotations

import asyncio
import json
import tempfile
from collections.abc import Awaitable, Callable, Mapping
from contextlib import suppress
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

from hafw.base.durable import replace_file
from hafw.base.paths import NodePaths
from hafw.base.process.systemd import has_systemd
from hafw.config.services import ServiceConfig
from hafw.features.services.commands import ServiceCommands, ServiceError
from hafw.features.services.record import ServiceRecord, directory_of, save_record
from hafw.features.services.systemd import systemctl
from hafw.features.services.wireguard_file import TunnelFile, parse_tunnel
from hafw.features.services.wireguard_names import EndpointResolver
from hafw.features.services.wireguard_setup import (
    LoadedTunnel,
    TunnelSetup,
    plan_changes,
    read_setup,
)
from hafw.kernel.device_list import index_of

RESOLVE_S = 1.0
"""How long a load waits for names, so that a new peer usually has its endpoint when it ends."""


class Tunnel:
    """The WireGuard interface of one service on this gateway.

    Whoever reads the peers of a tunnel in order to write them holds `lock`.
    """

    def __init__(
        self,
        service: ServiceConfig,
        paths: NodePaths,
        name: str,
        record: ServiceRecord,
        lock: asyncio.Lock,
    ) -> None:
        self._service = service
        self._interface = service.tunnel
        self._paths = paths
        self._name = name
        self._record = record
        self._lock = lock
        self._commands = ServiceCommands(paths, name, service.timeout_s)
        self._resolver = EndpointResolver()
        self._parsed: tuple[Mapping[str, bytes], TunnelSetup] | None = None
        self._stamps: list[int] = []
        self.unresolved: list[str] = []
        """The file and line of each peer that lacks its endpoint, because a lookup has failed."""

    def why_down(self) -> str:
        """Return why the interface is not up, or ""."""
        return "" if index_of(self._interface) else f"there is no interface {self._interface}"

    async def poll(self, contents: Mapping[str, bytes] | None) -> None:
        """Note what others may have loaded, and set the endpoints whose names now resolve."""
        if contents is None:
            return
        with suppress(ServiceError):  # The peers that have their endpoints are still served.
            await self._watch_files(contents)
            await self._set_endpoints(await self.setup_of(contents), wait_s=0.0)

    async def load(
        self,
        contents: Mapping[str, bytes] | None,
        restart: Callable[[], Awaitable[None]],
        *,
        needs_restart: bool,
    ) -> None:
        """Put the files into force. `restart` starts the unit afresh. Raises ServiceError."""
        if self._service.reload:
            self._save(None)
            self._stamps = []
            if needs_restart:
                await self._stop(None)
                await restart()
            else:
                await self._commands.run("the reload", ["/bin/sh", "-c", self._service.reload])
            return
        contents = contents or {}
        wanted = await self.setup_of(contents)
        if needs_restart or self._needs_restart(wanted):
            await self._stop(wanted)
            await restart()
            self._record.tunnel_digest = wanted.main.restart_digest
            self._save(wanted.loaded(index_of(self._interface)))
        async with self._lock:
            await self._change_peers(wanted)
        with suppress(ServiceError):
            await self._set_endpoints(wanted, RESOLVE_S)

    def _loaded(self) -> LoadedTunnel | None:
        """Return what the present interface has got from files, or None if that is unknown."""
        loaded = self._record.loaded_tunnel
        return loaded if loaded and loaded.index == index_of(self._interface) else None

    def _save(self, loaded: LoadedTunnel | None) -> None:
        """Store what the interface has got from files, for the next hafwd too."""
        self._record.loaded_tunnel = loaded
        save_record(self._paths, self._name, self._record)

    async def setup_of(self, contents: Mapping[str, bytes]) -> TunnelSetup:
        """Return the setup of the applied files. Raises ServiceError."""
        if self._parsed is None or self._parsed[0] != contents:
            try:
                setup = await asyncio.to_thread(read_setup, self._service, contents)
            except ValueError as error:
                raise ServiceError(str(error)) from None
            self._parsed = (dict(contents), setup)
        return self._parsed[1]

    async def _installed(self, contents: Mapping[str, bytes]) -> TunnelSetup | None:
        """Return the setup of the files on the disk, or None if they are invalid."""

        def read() -> TunnelSetup:
            files = {}
            for path in self._service.paths_in(contents):
                with suppress(OSError):
                    files[path] = Path(path).read_bytes()
            return read_setup(self._service, files)

        with suppress(ValueError):
            return await asyncio.to_thread(read)
        return None

    async def _watch_files(self, contents: Mapping[str, bytes]) -> None:
        """Note the peers on the disk, which a start or a reload by somebody else would load."""
        index = index_of(self._interface)
        stamps = [index]
        for path in self._service.paths_in(contents):
            with suppress(OSError):
                stamps.append(Path(path).stat().st_ctime_ns)
        if stamps == self._stamps:
            return
        self._stamps = stamps
        if (installed := await self._installed(contents)) is None:
            return
        other = installed.loaded(index)
        loaded = self._loaded()
        if loaded is None:
            self._record.tunnel_digest = installed.main.restart_digest
            loaded, other = other, self._record.loaded_tunnel or other
        loaded.doubt(other.peers)
        self._save(loaded)

    def _needs_restart(self, wanted: TunnelSetup) -> bool:
        """Return True if only a start can put the files into force. Raises ServiceError."""
        loaded = self._loaded()
        if not has_systemd():
            if loaded and loaded.start_digest not in ("", wanted.start_digest):
                raise ServiceError("the change needs a restart, and so systemd or `reload`")
            return False
        if loaded:
            return loaded.start_digest != wanted.start_digest
        is_other_interface = self._record.loaded_tunnel is not None
        return is_other_interface or self._record.tunnel_digest != wanted.start_digest

    async def _stop(self, installed: TunnelSetup | None) -> None:
        """Stop the unit, and delete what it has left."""
        loaded = self._loaded()
        self._record.tunnel_digest = ""
        self._save(None)
        # The unit would run the new PostDown, and so leave what the old PostUp has added.
        if loaded and installed and loaded.stop_file != installed.stop_file:
            parent = directory_of(self._paths)
            with suppress(OSError), tempfile.TemporaryDirectory(dir=parent) as directory:
                file = Path(directory, f"{self._interface}.conf")
                replace_file(file, loaded.stop_file.encode(), mode=0o600, durable=False)
                await self._commands.attempt(["wg-quick", "down", str(file)])
        await systemctl(self._commands, "stop", self._service.unit_name)
        await remove_tunnel(self._commands, self._interface)

    async def _change_peers(self, wanted: TunnelSetup) -> None:
        """Remove, change and add the peers whose files have changed. Raises ServiceError."""
        running = await self._running()
        result = wanted.loaded(index_of(self._interface))
        loaded = self._loaded()
        if loaded is None:  # Any peer may be one that a missed revision has removed.
            loaded = LoadedTunnel(result.index, result.start_digest, result.stop_file)
            added = wanted.peers.keys() - wanted.main.peers.keys()
            routed = {key: peer for key, peer in running.peers.items() if key not in added}
            present = replace(wanted.main, peers=routed)
            loaded.doubt(TunnelSetup(present, running.peers).loaded().peers)
        changes = plan_changes(loaded, wanted, running.peers)
        loaded.doubt(result.peers)  # If a step fails, the next load compares these peers.
        self._save(loaded)

        if changes.removed:
            removals = [word for key in changes.removed for word in ("peer", key, "remove")]
            await self._wg("set", *removals)
        await self._set_routes("delete", changes.old_routes, wanted.main.table)
        if wanted.private_key not in ("", running.value("PrivateKey")):
            await self._wg("set", "private-key", "/dev/stdin", stdin=wanted.private_key)
        if changes.written:
            sections = "".join(peer.section() for peer in changes.written)
            await self._wg("addconf", "/dev/stdin", stdin=sections)
        await self._set_routes("add", changes.new_routes, wanted.main.table)

        for key in wanted.names:
            result.endpoints[key] = loaded.endpoints.get(key, "")
        loaded.peers = result.peers
        loaded.endpoints = result.endpoints
        self._save(loaded)

    async def _running(self) -> TunnelFile:
        """Return the configuration of the interface. Raises ServiceError."""
        try:
            return parse_tunnel(await self._wg("showconf"))
        except ValueError as error:
            raise ServiceError(f"wg showconf: {error}") from None

    async def _set_endpoints(self, wanted: TunnelSetup, wait_s: float) -> None:
        """Resolve the names that are new, and those of peers without an endpoint."""
        loaded = self._loaded()
        if loaded is None or not wanted.names:
            self.unresolved = []
            return
        pending = {}
        for line in (await self._wg("show", "endpoints")).splitlines():
            key, _, address = line.partition("\t")
            if key in wanted.names:
                endpoint = wanted.names[key][0]
                if address == "(none)" or loaded.endpoints.get(key) != endpoint:
                    pending[key] = endpoint
        addresses = await self._resolver.resolve(set(pending.values()), wait_s)
        failed = [key for key, endpoint in pending.items() if self._resolver.has_failed(endpoint)]
        self.unresolved = sorted(wanted.names[key][1] for key in failed)
        for key, endpoint in pending.items():
            if endpoint in addresses:
                async with self._lock:
                    await self._wg("set", "peer", key, "endpoint", addresses[endpoint])
                loaded.endpoints[key] = endpoint
        if addresses:
            self._save(loaded)

    async def _wg(self, verb: str, *arguments: str, stdin: str = "") -> str:
        """Run `wg` on the interface, and return its output. Raises ServiceError."""
        argv = ["wg", verb, self._interface, *arguments]
        return await self._commands.run(f"wg {verb}", argv, stdin=stdin)

    async def _set_routes(self, verb: str, networks: set[str], table: str) -> None:
        """Add the missing routes to these networks, or delete the present ones."""
        if not networks:
            return
        selector = ["dev", self._interface, "table", "main" if table == "auto" else table]
        present = set()
        for family, default in (("-4", "0.0.0.0/0"), ("-6", "::/0")):
            argv = ["ip", "-json", family, "route", "show", *selector]
            shown = await self._commands.attempt(argv)
            if not shown.error:  # A table without routes does not exist.
                for route in json.loads(shown.text or "[]"):
                    present.add(str(ip_network(route["dst"].replace("default", default))))
        changed = networks - present if verb == "add" else networks & present
        lines = [f"route {verb} {network} {' '.join(selector)}\n" for network in changed]
        if lines:
            argv = ["ip", "-batch", "-"]
            await self._commands.run(f"ip route {verb}", argv, stdin="".join(lines))


async def remove_tunnel(commands: ServiceCommands, interface: str) -> None:
    """Delete a WireGuard interface that its unit has left, or that was started by hand."""
    if not (await commands.attempt(["wg", "show", interface, "listen-port"])).error:
        await commands.attempt(["ip", "link", "delete", "dev", interface])
