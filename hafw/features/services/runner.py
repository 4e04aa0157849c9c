"""Start, reload and monitor the services of one gateway (ADR 0078). Shell.

A failover does not wait for this module: hafw-roled starts the group's target, and systemd starts
the units that the target wants.
"""

from __future__ import annotations

import asyncio
import hashlib
import time
from collections.abc import Awaitable, Callable, Collection, Mapping
from contextlib import closing, suppress

from cluster.gate.deadlines import GateReader
from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.base.process.systemd import has_systemd
from hafw.config.model import ClusterConfig
from hafw.features.services.checking import check_next_start, require_manager
from hafw.features.services.commands import ServiceCommands, ServiceError
from hafw.features.services.drafts import set_aside
from hafw.features.services.probe import ServiceProbe
from hafw.features.services.radvd_file import translated_file
from hafw.features.services.record import (
    ServiceRecord,
    read_records,
    remove_record,
    save_record,
    service_digest,
)
from hafw.features.services.systemd import (
    HANDOVER_UNIT,
    child_processes,
    drop_ins,
    following_units,
    read_unit,
    systemctl,
    write_drop_ins,
)
from hafw.features.services.unit_state import STABLE_S, RunHistory, UnitState
from hafw.features.services.wireguard import Tunnel, remove_tunnel
from hafw.features.services.wireguard_setup import TunnelSetup

POLLS_TO_FAIL = 2
RETRY_S = 10.0
"""The shortest time between two attempts to repair a service."""
STANDBY_CHECK_S = 30.0
"""How often a BACKUP tests the files of a service that it does not run."""
HOLD_S = 300.0
"""How long a BACKUP remembers a failure that has left no failed unit. Without this memory, a
service that fails on every gateway would move its group back and forth.
"""
STEP_S = 0.3
"""The pause while a service starts. A program that refuses its files usually ends within it."""
SYSTEMD_S_MAX = 20.0
NOT_STARTED = "it has not been started yet"


class ServiceRunner:
    """The services of one gateway under one cluster.yaml."""

    def __init__(self, config: ClusterConfig, paths: NodePaths) -> None:
        self._config = config
        self._paths = paths
        self._loading = asyncio.Lock()
        self._contents: Mapping[str, bytes] = {}
        self._has_loaded = False
        self.tunnel_lock = asyncio.Lock()
        """Held by whoever reads the peers of a tunnel in order to write them."""
        self._earlier = read_records(paths)
        """The records of the last hafwd, until the units that it alone had are released."""
        # A new service must not move a group that a running hafw-leased holds.
        is_booting = running_pid(paths, "leased") is None
        self._new: list[ServiceRecord] = []
        """The records of the units that hafw has not touched since the boot."""
        self.services: dict[str, ManagedService] = {}
        for name, service in config.services_of(paths.node).items():
            record = self._earlier.get(name)
            if record is None or record.unit != service.unit_name:
                record = ServiceRecord(service.unit_name, service.tunnel)
                if record.unit:
                    self._new.append(record)
                if is_booting and (service.unit or service.reload):
                    record.failure = NOT_STARTED
            self.services[name] = ManagedService(config, paths, name, record, self.tunnel_lock)

    async def load(
        self, contents: Mapping[str, bytes], rewritten: Collection[str] = ()
    ) -> dict[str, str]:
        """Start or reload the changed services. Return why any lacks its files, by its name.

        `contents` has the installed files by path. A path in `rewritten` counts as changed. An
        error that concerns all services has the name "".
        """
        async with self._loading:
            self._contents = contents
            self._has_loaded = True
            errors = {}
            try:
                await self._update_units()
            except ServiceError as error:
                errors[""] = str(error)
            except OSError as error:
                errors[""] = f"the services' drop-ins cannot be written: {error.strerror}"
            loads = [service.take(contents, rewritten) for service in self.services.values()]
            for name, failure in zip(self.services, await asyncio.gather(*loads), strict=True):
                if failure:
                    errors[name] = f"service {name}: {failure}"
            return errors

    def applied(self, path: str) -> bytes | None:
        """Return a service's file as it was loaded last, or None if none has been loaded."""
        return self._contents.get(path)

    def tunnel_setups(self) -> dict[str, TunnelSetup]:
        """Return what the applied files of each WireGuard service ask for, by interface."""
        return {
            service.config.tunnel: service.tunnel_setup
            for service in self.services.values()
            if service.tunnel_setup
        }

    def has_loaded_tunnels(self) -> bool:
        """Return True if the interfaces have no peers but those of `tunnel_setups`."""
        if self._loading.locked() or not self._has_loaded:
            return False
        tunnels = [service for service in self.services.values() if service.config.tunnel]
        return all(service.tunnel_setup for service in tunnels)

    def works(self, name: str) -> bool:
        """Return True if this gateway has a service of that name, and it has no failure."""
        return name in self.services and not self.services[name].problem

    async def _update_units(self) -> None:
        """Write the drop-ins, and release the units that cluster.yaml no longer names."""
        if has_systemd():
            commands = ServiceCommands(self._paths, "systemd", SYSTEMD_S_MAX)
            units = {service.config.unit_name for service in self.services.values()} - {""}
            for record in self._new:
                with suppress(ServiceError):  # The load reports it.
                    state = await read_unit(commands, record.unit)
                    record.was_stopped = not (state.is_running or state.is_changing)
            self._new = []
            # The drop-ins tell this even to a gateway that was off when the service was removed.
            for unit in await asyncio.to_thread(following_units) - units:
                await _retire(commands, unit)
            files = await asyncio.to_thread(
                drop_ins, self._config, self._paths.node, self._contents
            )
            if await asyncio.to_thread(write_drop_ins, files):
                await systemctl(commands, "daemon-reload")
            for record in self._earlier.values():
                if record.unit and record.unit not in units:
                    await _release(commands, record)
            if units:  # The unit must not wait for a service that is still starting.
                mode = "--job-mode=ignore-dependencies"
                await commands.attempt(["systemctl", "start", "--no-block", mode, HANDOVER_UNIT])
        for name in self._earlier.keys() - self.services.keys():
            remove_record(self._paths, name)
        self._earlier = {}


async def _retire(commands: ServiceCommands, unit: str) -> None:
    """Disable and stop a unit that ran only on the ACTIVE gateway, lest it start on all of them.

    A unit that the operator's own files bind to the role stays enabled.
    """
    bound_to = await commands.attempt(["systemctl", "show", "--property=BindsTo", unit])
    if "hafw-active@" in bound_to.text:
        return
    enabled = await commands.attempt(["systemctl", "is-enabled", unit])
    if enabled.text.strip() == "enabled":
        await systemctl(commands, "disable", "--no-reload", unit)
    await commands.attempt(["systemctl", "stop", unit])


async def _release(commands: ServiceCommands, record: ServiceRecord) -> None:
    """Stop a unit. One that is enabled, and ran before hafw took charge of it, starts again."""
    enabled = await commands.attempt(["systemctl", "is-enabled", record.unit])
    await commands.attempt(["systemctl", "stop", record.unit])
    if record.tunnel:
        await remove_tunnel(commands, record.tunnel)
    if enabled.text.strip() == "enabled" and not record.was_stopped:
        await commands.attempt(["systemctl", "start", "--no-block", record.unit])


class ManagedService:
    """One service on this gateway. Its loads and polls never overlap."""

    def __init__(
        self,
        cluster: ClusterConfig,
        paths: NodePaths,
        name: str,
        record: ServiceRecord,
        tunnel_lock: asyncio.Lock,
    ) -> None:
        self.name = name
        self.config = cluster.services[name]
        self.groups = cluster.service_groups(self.config)
        self.on_change: Callable[[], None] = lambda: None
        """Called when `failure` has changed."""
        self.probe = ServiceProbe(cluster, paths.node, self.config)
        self._cluster = cluster
        self._group_index = cluster.groups[self.groups[0]].index
        self._paths = paths
        self._record = record
        self._unit = self.config.unit_name if has_systemd() else ""
        self._commands = ServiceCommands(paths, name, self.config.timeout_s)
        self._tunnel: Tunnel | None = None
        if self.config.tunnel:
            self._tunnel = Tunnel(self.config, paths, name, record, tunnel_lock)
        self.tunnel_setup: TunnelSetup | None = None
        """What the applied files of a WireGuard service ask for, if they are valid."""
        self._lock = asyncio.Lock()
        self._contents: Mapping[str, bytes] | None = None
        self._former_workers: set[int] | None = None
        self._failed_polls = 0
        self._retry_at = 0.0
        self._check_at = 0.0

    @property
    def failure(self) -> str:
        """Why the service does not work here, or could not start. It is empty if all is well."""
        return self._record.failure

    @property
    def unresolved(self) -> list[str]:
        """The file and line of each of a tunnel's peers whose name does not resolve."""
        return self._tunnel.unresolved if self._tunnel else []

    @property
    def problem(self) -> str:
        """The failure, or else what is wrong with the answers that hosts get."""
        return self.failure or self.probe.wrong_answer

    async def take(self, contents: Mapping[str, bytes], rewritten: Collection[str]) -> str:
        """Load the files, and return the error of that, what hosts get wrong, or ""."""
        return await self.load(contents, rewritten) or await self.probe.verify(self._term)

    async def load(self, contents: Mapping[str, bytes], rewritten: Collection[str]) -> str:
        """Reload the service if it has changed, and return the error of its last reload or ""."""
        record = self._record
        await self.probe.read_files(contents)
        if self._tunnel:
            with suppress(ServiceError):  # The reload reports it.
                self.tunnel_setup = await self._tunnel.setup_of(contents)
        digest = service_digest(self.config, contents)
        if copy := translated_file(self._cluster, self._paths.node, self.config, contents):
            digest += hashlib.sha256(copy).hexdigest()  # It also depends on cluster.yaml.
        if digest == record.digest and not any(map(self.config.covers, rewritten)):
            self._contents = contents
            return record.load_error
        async with self._lock:
            self._contents = contents
            record.digest = ""  # If hafwd ends now, the next one reloads.
            record.active_failure = ""
            save_record(self._paths, self.name, record)
            self._check_at = 0.0
            self.probe.reset()
            term = self._term()
            error = await self._outcome(self._reload if term else self._stand_by)
            if term and not error:
                # A failure of the former files must not move the group during their rollback.
                record.runs.forget_crashes()
                self._conclude("", term)
                error = await self._outcome(self._watch, extra_s=STABLE_S)
            record.digest = digest
            record.load_error = error if self._term() == term else ""
            self._conclude(record.load_error, term)
            return record.load_error

    async def poll(self) -> None:
        """Find out whether the service works or could start, and repair it if that is due."""
        async with self._lock:
            if not self._record.digest:
                return
            term = self._term()
            error = await self._outcome(self._keep_running if term else self._stand_by)
            error = error or await self.probe.ask(term)
            if self._term() != term:
                return
            self._failed_polls = self._failed_polls + 1 if error else 0
            runs = self._record.runs
            if runs.keeps_crashing:
                self._conclude(error or f"{self._unit} keeps crashing", term)
            elif error:
                if self.failure or self._failed_polls >= POLLS_TO_FAIL:
                    self._conclude(error, term)
            elif runs.is_stable(now=time.monotonic()):
                self._conclude("", term)

    def _term(self) -> int:
        """Return 0 if the service must not run now, or else a number that each takeover alters."""
        if not self.config.is_active_only:
            return 1
        with suppress(HafwError, OSError), closing(GateReader.open(self._paths)) as gate:
            return gate.term(self._group_index)
        return 0

    async def _outcome(self, step: Callable[[], Awaitable[None]], *, extra_s: float = 0.0) -> str:
        """Carry out a step within the service's time limit, and return its error or ""."""
        try:
            require_manager(self.config)
            async with asyncio.timeout(self.config.timeout_s + STEP_S + extra_s):
                await step()
        except TimeoutError:
            return f"it was not ready within {self.config.timeout_s:g} s"
        except ServiceError as error:
            return str(error)
        return ""

    def _conclude(self, failure: str, term: int) -> None:
        """Store the result of a load or a poll, and announce a change."""
        record = self._record
        if term and self.config.is_active_only:
            record.active_failure = failure
            record.held_until = time.monotonic() + HOLD_S if failure else 0.0
        has_changed = failure != record.failure
        record.failure = failure
        save_record(self._paths, self.name, record)
        if has_changed:
            self.on_change()

    # ---- where the service runs; all of these raise ServiceError -------------------------------

    async def _keep_running(self) -> None:
        """Require that the service works. Repair it first if it is down or was not reloaded."""
        record = self._record
        error = record.load_error
        if await self._why_down():
            await self._wait_for_systemd()
            error = error or await self._why_down()
        if not error:
            if self._tunnel:
                await self._tunnel.poll(self._contents)
            await self._ask_status()
        elif self._contents is None or time.monotonic() < self._retry_at:
            raise ServiceError(error)
        else:
            self._retry_at = time.monotonic() + RETRY_S
            await self._reload()
            record.load_error = ""

    async def _reload(self) -> None:
        """Make the service run with the installed files, and wait until it works."""
        service = self.config
        await self._wait_for_lease_unit()
        if not self._term():
            return
        report = await asyncio.to_thread(set_aside, self._paths, [self.name])
        if report.errors:
            raise ServiceError("; ".join(report.errors.values()))
        self._former_workers = None
        needs_restart = bool(self._unit) and await self._needs_restart()
        if self._tunnel:
            await self._tunnel.load(self._contents, self._restart, needs_restart=needs_restart)
        elif needs_restart:
            await self._restart()
        elif service.reload:
            await self._commands.run("the reload", ["/bin/sh", "-c", service.reload])
        elif self._unit:
            await self._reload_unit()
        # A tunnel that hafw has loaded has no program that could still refuse its files.
        pause_s = 0.0 if self._tunnel and not service.reload else STEP_S
        while self._term() and (self._unit or service.status):
            await asyncio.sleep(pause_s)
            pause_s = STEP_S
            if error := await self._why_down():
                raise ServiceError(error)
            with suppress(ServiceError):
                await self._ask_status()
                return

    async def _reload_unit(self) -> None:
        """Reload the unit, and wait for the new workers of a program that has some."""
        if self.config.preset.replaces_workers:
            self._former_workers = await self._workers()
        await systemctl(self._commands, "reload-or-restart", self._unit)
        deadline = time.monotonic() + self.config.timeout_s / 2
        while time.monotonic() < deadline and await self._has_ignored_reload():
            await asyncio.sleep(STEP_S)
        await self._require_new_workers()

    async def _require_new_workers(self) -> None:
        """Require that the program has not ignored its last reload."""
        if await self._has_ignored_reload():
            hint = f"see journalctl -u {self._unit}"
            raise ServiceError(f"{self._unit} still runs with its former files; {hint}")

    async def _has_ignored_reload(self) -> bool:
        """Return True if the last reload should have started new workers, and there are none."""
        return self._former_workers is not None and await self._workers() <= self._former_workers

    async def _workers(self) -> set[int]:
        """Return the children of the unit's main process."""
        state = await self._read_unit()
        return await asyncio.to_thread(child_processes, state.main_pid)

    async def _watch(self) -> None:
        """Require that a unit which has just got new files stays up for `STABLE_S`."""
        if not self._unit:
            return
        runs = self._record.runs
        began_at = time.monotonic()
        while self._term():
            state = await self._read_unit()
            if runs.crashes:
                hint = f"see journalctl -u {self._unit}"
                raise ServiceError(f"{self._unit} ended soon after it had got its files; {hint}")
            if not state.can_crash:
                return
            # A restart by hand, or for merged DHCP leases, is no crash.
            if state.is_running and time.monotonic() >= max(began_at, state.started_at) + STABLE_S:
                await self._require_new_workers()
                return
            await asyncio.sleep(STEP_S)

    async def _read_unit(self) -> UnitState:
        """Return the unit's state, and count a crash that it shows."""
        state = await read_unit(self._commands, self._unit)
        self._record.runs.observe(state, now=time.monotonic())
        return state

    async def _needs_restart(self) -> bool:
        """Let systemd read changed unit files, and return True if a reload would not do."""
        listed = self.config.files + self.config.node_files
        has_unit_file = any(path.startswith("/etc/systemd/system/") for path in listed)
        commands = self._commands
        if has_unit_file or (await read_unit(commands, self._unit)).need_daemon_reload == "yes":
            await systemctl(commands, "daemon-reload")
        if await self._why_down() or self._record.runs.keeps_crashing:
            return True
        if self._tunnel:
            return False  # The tunnel knows which of its changes need a restart.
        return not self.config.reload and (has_unit_file or self.config.preset.needs_restart)

    async def _restart(self) -> None:
        """Start the unit afresh, whatever its state and its start limit."""
        await self._commands.attempt(["systemctl", "reset-failed", self._unit])
        self._record.runs.expect_restart()
        await systemctl(self._commands, "restart", self._unit)

    async def _why_down(self) -> str:
        """Return why the unit or its tunnel is not up, or ""."""
        if self._unit:
            state = await self._read_unit()
            if state.active_state == "failed":
                return f"{self._unit} has failed"
            if not state.is_running:
                return f"{self._unit} is not running"
        return self._tunnel.why_down() if self._tunnel else ""

    async def _ask_status(self) -> None:
        """Require that the service's `status` command succeeds, if it has one."""
        if self.config.status:
            await self._commands.run("the status command", ["/bin/sh", "-c", self.config.status])

    async def _wait_for_systemd(self) -> None:
        """Wait for the end of a start or stop that somebody else has begun."""
        await self._wait_for_lease_unit()
        while self._unit:
            if not (await read_unit(self._commands, self._unit)).is_changing:
                return
            await asyncio.sleep(STEP_S)

    async def _wait_for_lease_unit(self) -> None:
        """Wait until systemd knows that this gateway is ACTIVE, or until it no longer is."""
        lease_unit = f"hafw-lease@{self.groups[0]}.service"
        while self._unit and self.config.is_active_only and self._term():
            if (await read_unit(self._commands, lease_unit)).is_running:
                return
            await asyncio.sleep(STEP_S)

    # ---- on a BACKUP ---------------------------------------------------------------------------

    async def _stand_by(self) -> None:
        """Keep the unit stopped, and raise ServiceError if a takeover could not start it."""
        record = self._record
        record.load_error = ""  # The next start reads the revision's files.
        record.runs = RunHistory()
        has_failed = False
        if self._unit:
            state = await read_unit(self._commands, self._unit)
            if state.need_daemon_reload == "yes" and not record.digest:
                await systemctl(self._commands, "daemon-reload")
            has_failed = state.active_state == "failed"
            if has_failed:
                record.held_until = 0.0  # `systemctl reset-failed` now ends the failure.
            elif state.active_state != "inactive" and not self._term():
                await systemctl(self._commands, "stop", self._unit)
        # A failed unit alone proves nothing: a stop that interrupts a start also leaves one.
        if record.active_failure and (has_failed or time.monotonic() < record.held_until):
            raise ServiceError(f"when this gateway was ACTIVE, {record.active_failure}")
        record.active_failure = ""
        if self._contents is not None and time.monotonic() >= self._check_at:
            await check_next_start(self._commands, self.config, self._paths, self._contents)
            self._check_at = time.monotonic() + STANDBY_CHECK_S
