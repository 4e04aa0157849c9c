"""The component that runs the `checks` of cluster.yaml, and acts on their results. Shell.

Interfaces are read here. Commands and network probes run in two worker processes
(`hafw.features.checks.worker`), so that hafwd neither forks a shell nor parses what a server
sends.

A failing check is a weighted fault for hafw-leased, which compares it with the other gateways'
faults. The fault is soft, so a drain outranks it. Nothing here writes to Raft, where an
operator's drain or maintenance is stored.

A check through a provider runs only on the ACTIVE gateway. There is no result to compare it with,
so it is no fault: the group would move back and forth.
"""

from __future__ import annotations

import asyncio
import os
import sys
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from functools import partial

import msgspec
import structlog

from hafw.base.conditions import Condition, checks
from hafw.base.durable import write_atomically
from hafw.base.errors import KernelError, StateError
from hafw.base.ipc.messages import SETTLE_MS_MAX, Fault
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.config.health_checks import CheckConfig, InterfaceCheck
from hafw.config.inherited import cluster_memfd
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import inherit_on_fd
from hafw.config.sections import device_of
from hafw.features.checks.interface import interface_failure
from hafw.features.checks.schedule import repeat
from hafw.features.checks.state import PASSING, STARTING, Change, CheckState, Task, one_line
from hafw.features.uplinks.line_state import LineState
from hafw.kernel.rules import uplink_mark
from hafw.policy.loader.uplink_routes import NamedUplink, named_uplinks
from hafw.runtime.component import (
    WHEN_WOKEN,
    ChecksChanged,
    DevicesChecked,
    InterfacesChanged,
    LinesChanged,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Publish,
    Reconciler,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.faults import FaultSource

STATE_FILE = "checks.json"
RESTART_S = 1.0
STOPPED_ALARM_S = 10.0
"""How long the end of a worker is reported."""
_LINE_BYTES_MAX = 8192
_LINE_REST_S = 0.002
"""The pause after each line from a worker, which bounds the load that a broken one causes."""
_SETTLE_MARGIN_MS = 200


class CheckMonitor(Reconciler):
    """The component that holds the state of each check, and turns failures into faults.

    Its reconcile loop follows the uplinks of the policy in force. `lines` returns the state of
    each provider's line.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        faults: FaultSource,
        publish: Publish,
        log: structlog.stdlib.BoundLogger,
        lines: Callable[[], Mapping[str, LineState]] = dict,
    ) -> None:
        super().__init__()
        self._lines = lines
        self._config = config
        self._node = paths.node
        self._file = paths.run / STATE_FILE
        self._faults = faults
        self._publish = publish
        self._log = log
        self._checks = config.checks_of(paths.node)
        is_adopted = running_pid(paths, "leased") is not None
        self._states = self._first_states(is_adopted=is_adopted)
        self._uplink_names = {check.uplink for check in self._checks.values() if check.uplink}
        self._uplinks: dict[str, NamedUplink] | None = None
        """The uplinks that checks name and the policy has; None until a policy was seen."""
        if is_adopted:  # A failed uplink must not take new flows while hafwd starts.
            with suppress(KernelError):
                self._uplinks = named_uplinks(self._uplink_names)
        self._paused: set[str] = set()
        """The checks through the providers that another gateway uses."""
        self._devices_checked = asyncio.Event()
        self._interface_events: list[asyncio.Event] = []
        worker = partial(CheckWorker, config, paths.node, self._record, log)
        self._commands = worker("the command checks", partial(self._tasks, of_commands=True))
        self._probes = worker("the network checks", partial(self._tasks, of_commands=False))
        if self._checks:
            self._report_faults()

    async def run(self) -> None:
        """Run all checks until cancelled, once the node's addresses are set up."""
        if not self._checks:
            self._file.unlink(missing_ok=True)
            return
        self._save()
        await self._devices_checked.wait()
        async with asyncio.TaskGroup() as group:
            group.create_task(self._commands.run())
            group.create_task(self._probes.run())
            for name, check in self._checks.items():
                if check.interface:
                    group.create_task(self._track(name, check.interface))
            if self._uplink_names:
                await super().run()

    def on_event(self, event: NodeEvent) -> None:
        """Start after the first check of the devices, and follow interfaces and the policy."""
        match event:
            case DevicesChecked():
                self._devices_checked.set()
            case InterfacesChanged():
                for changed in self._interface_events:
                    changed.set()
            case OwnTablesChanged():
                self.wake()
            case LinesChanged():
                if self._find_paused() != self._paused:
                    self._restart_probes()

    def conditions(self) -> list[Condition]:
        """Return one condition for each check, and one for a worker that has ended."""
        found = [*self._commands.conditions(), *self._probes.conditions()]
        for name, state in self._states.items():
            if self._lacks_uplink(name):
                found.append(checks.CHECK_WITHOUT_UPLINK(check=name))
            elif name in self._paused:
                found.append(checks.CHECK_PAUSED(check=name))
            elif state.passes:
                found.append(checks.CHECK_PASSES(check=name))
            else:
                kind = checks.CHECK_FAILS if self._is_weighted(name) else checks.CHECK_WARNS
                found.append(kind(check=name, reason=state.reason))
        return found

    def failing_uplinks(self) -> dict[int, str]:
        """Return the id of each uplink through which a check fails, with that check's name."""
        return {
            uplink.id: name
            for name, check in self._failing().items()
            if (uplink := (self._uplinks or {}).get(check.uplink or ""))
        }

    async def reconcile(self) -> NextPass:
        """Read the uplinks that checks name, and restart the probes if one has changed."""
        try:
            found = await asyncio.to_thread(named_uplinks, self._uplink_names)
        except KernelError as error:
            self._log.debug("checked_uplinks_unknown", error=str(error))
            return NextPass(poll_s=RESTART_S)
        if found is not None and found != self._uplinks:
            self._uplinks = found
            self._restart_probes()
        return WHEN_WOKEN

    def _restart_probes(self) -> None:
        """Run the probes that can run now. The other ones count as passing when they begin."""
        self._paused = self._find_paused()
        for name, state in self._states.items():
            if name in self._paused or (state == STARTING and self._provider(name)):
                self._states[name] = PASSING
        # A policy that brings such a check's uplink must not move a group by itself.
        self._states |= dict.fromkeys(filter(self._lacks_uplink, self._checks), PASSING)
        self._save()
        self._probes.restart()
        self._report_faults()
        self._publish(ChecksChanged())

    def _provider(self, name: str) -> str:
        """Return the provider through which a check sends, or ""."""
        check = self._checks[name]
        uplink = (self._uplinks or {}).get(check.uplink or "")
        for provider in self._config.providers:
            device = device_of(self._config, self._node, provider)
            if check.segment == provider or (uplink and uplink.device == device):
                return provider
        return ""

    def _find_paused(self) -> set[str]:
        """Return the checks through the providers that this gateway does not use now."""
        unused = {provider for provider, line in self._lines().items() if not line.is_active}
        return {name for name in self._checks if self._provider(name) in unused}

    def _is_weighted(self, name: str) -> bool:
        """Return True if the failure of a check is a fault of this gateway."""
        return bool(self._checks[name].weight) and not self._provider(name)

    def _first_states(self, *, is_adopted: bool) -> dict[str, CheckState]:
        """Return the states with which the checks begin.

        A hafw-leased that has outlived the last hafwd may hold groups, and the new hafwd must not
        move them by itself. The checks then continue where they were, and new ones pass.
        """
        if not is_adopted:
            return dict.fromkeys(self._checks, STARTING)
        saved: dict[str, CheckState] = {}
        with suppress(OSError, UnicodeDecodeError, msgspec.MsgspecError):
            saved = msgspec.json.decode(self._file.read_bytes(), type=dict[str, CheckState])
        return {name: saved.get(name, PASSING) for name in self._checks}

    def _lacks_uplink(self, name: str) -> bool:
        """Return True if a check names an uplink that the policy in force does not have."""
        uplink = self._checks[name].uplink
        return bool(uplink) and self._uplinks is not None and uplink not in self._uplinks

    def _failing(self) -> dict[str, CheckConfig]:
        """Return the checks that count as failing."""
        return {
            name: check
            for name, check in self._checks.items()
            if not (self._states[name].passes or self._lacks_uplink(name))
        }

    def _tasks(self, *, of_commands: bool) -> dict[str, Task]:
        """Return what one of the two workers has to run, with the current states."""
        tasks = {}
        for name, check in self._checks.items():
            if name in self._paused or not (check.command if of_commands else check.targets):
                continue
            if not check.uplink:
                device = check.segment and device_of(self._config, self._node, check.segment)
                tasks[name] = Task(self._states[name], device or "")
            elif uplink := (self._uplinks or {}).get(check.uplink):
                tasks[name] = Task(self._states[name], uplink.device, uplink_mark(uplink.id))
        return tasks

    async def _track(self, name: str, interface: InterfaceCheck) -> None:
        """Run an interface check, at its interval and whenever any interface changes."""
        segment = interface.port_of
        changed = asyncio.Event()
        master = device_of(self._config, self._node, segment) if segment else ""
        attempt = partial(asyncio.to_thread, interface_failure, interface.on(self._node), master)
        self._interface_events.append(changed)
        report = partial(self._record, name)
        await repeat(self._checks[name], self._states[name], attempt, report, changed)

    def _record(self, name: str, state: CheckState) -> None:
        """Store a check's new state, and act on it unless only the reason has changed."""
        if name in self._paused:
            return  # The worker is about to be replaced.
        before = self._states[name]
        self._states[name] = state
        if state.verdict == before.verdict and before != STARTING:
            return
        self._report_faults()
        self._publish(ChecksChanged())
        self._save()
        if state.passes:
            self._log.info("check_passed", check=name)
        else:
            self._log.warning("check_failed", check=name, reason=state.reason)

    def _report_faults(self) -> None:
        """Tell hafw-leased the failing checks that have a weight, for each of their groups."""
        self._faults.report(
            Fault(
                self._config.groups[group].index,
                f"check:{name}",
                checks.CHECK_FAILS(check=name, reason=""),  # The reason may change often.
                weight=check.weight,
                settle_ms=_settle_ms(check),
                soft=True,
            )
            for name, check in self._failing().items()
            if self._is_weighted(name)
            for group in check.groups or self._config.groups
        )

    def _save(self) -> None:
        """Write the states for the next hafwd. A full /run must not stop the checks."""
        with suppress(StateError):
            write_atomically(self._file, msgspec.json.encode(self._states), mode=0o600)


def _settle_ms(check: CheckConfig) -> int:
    """Return how much later than this one another gateway may notice the same failure."""
    if check.interface:
        return 0  # The kernel reports the change at once.
    return min(max(check.interval_ms, check.timeout_ms) + _SETTLE_MARGIN_MS, SETTLE_MS_MAX)


class CheckWorker:
    """One worker process, which runs while `tasks` returns any, and is restarted when it ends.

    `record` gets each new state. `what` names the worker's checks in messages.
    """

    def __init__(
        self,
        config: ClusterConfig,
        node: str,
        record: Callable[[str, CheckState], None],
        log: structlog.stdlib.BoundLogger,
        what: str,
        tasks: Callable[[], dict[str, Task]],
    ) -> None:
        self._config = config
        self._node = node
        self._record = record
        self._log = log
        self._what = what
        self._tasks = tasks
        self._outdated = asyncio.Event()
        self._error = ""
        self._alarm_until = 0.0

    def restart(self) -> None:
        """Replace the process, because its tasks have changed."""
        self._outdated.set()

    def conditions(self) -> list[Condition]:
        """Return a failure if the process has ended lately."""
        if time.monotonic() >= self._alarm_until:
            return []
        return [checks.CHECKS_STOPPED(what=self._what, error=self._error)]

    async def run(self) -> None:
        """Keep a process running with the current tasks, until cancelled."""
        while True:
            self._outdated.clear()
            async with asyncio.TaskGroup() as group:
                running = group.create_task(self._keep_running())
                await self._outdated.wait()
                running.cancel()

    async def _keep_running(self) -> None:
        """Start the process again whenever it ends. The checks keep their states meanwhile."""
        while tasks := self._tasks():
            try:
                error = await self._run_process(tasks)
            except OSError as failure:
                error = f"it cannot be started: {failure.strerror}"
            if error != self._error or not self.conditions():
                self._log.error("checks_stopped", what=self._what, error=error)
            self._error = error
            self._alarm_until = time.monotonic() + STOPPED_ALARM_S
            await asyncio.sleep(RESTART_S)

    async def _run_process(self, tasks: dict[str, Task]) -> str:
        """Run one process until it ends, and return why it did. Raises OSError."""
        config_fd = cluster_memfd(self._config)
        try:
            process = await asyncio.create_subprocess_exec(
                *(sys.executable, "-m", "hafw.features.checks.worker", self._node),
                stdin=asyncio.subprocess.PIPE,
                stdout=asyncio.subprocess.PIPE,
                stderr=asyncio.subprocess.STDOUT,
                cwd="/",
                env=os.environ | inherit_on_fd(config_fd),
                pass_fds=[config_fd],
                start_new_session=True,
                limit=_LINE_BYTES_MAX,
            )
        finally:
            os.close(config_fd)
        assert process.stdin is not None
        assert process.stdout is not None
        try:
            process.stdin.write(msgspec.json.encode(tasks) + b"\n")
            last_line = await self._read_changes(process.stdout, tasks)
        finally:
            process.stdin.close()
            with suppress(ProcessLookupError):
                process.kill()
            code = await process.wait()
        return last_line or (f"exit code {code}" if code >= 0 else f"signal {-code}")

    async def _read_changes(self, lines: asyncio.StreamReader, tasks: dict[str, Task]) -> str:
        """Record the changes that the process prints. Return its last other line, at its end."""
        last_line = ""
        while True:
            try:
                line = await lines.readline()
            except ValueError:
                return "it printed too long a line"
            if not line:
                return last_line
            try:
                change = msgspec.json.decode(line, type=Change)
            except (msgspec.MsgspecError, UnicodeDecodeError, RecursionError):
                last_line = one_line(line.decode(errors="replace"))
            else:
                if change.check in tasks:  # The worker for probes is not trusted.
                    verdict = change.state.verdict
                    reason = one_line(change.state.reason)
                    self._record(change.check, CheckState(verdict, reason))
            await asyncio.sleep(_LINE_REST_S)


def add_to(node: NodeContext, lines: Callable[[], Mapping[str, LineState]]) -> CheckMonitor:
    """Run the checks of cluster.yaml."""
    faults = node.faults.source("checks")
    return node.add(CheckMonitor(node.config, node.paths, faults, node.publish, node.log, lines))
