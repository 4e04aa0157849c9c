"""The main loop of hafw-roled: it reads the gate, and makes the system follow the roles. Shell.

The role is read from the gate's page, so it ends at the lease's deadline whatever has become of
hafw-leased and hafwd. The loop sleeps until that deadline at the longest, and hafw-leased wakes it
for a change. Each pass first kills commands, then removes routes, then adds routes, and only then
starts commands.
"""

from __future__ import annotations

import os
import select
import signal
import socket
import time
from contextlib import suppress
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from cluster.gate.deadlines import GateReader
from cluster.leased.role_publisher import wake_socket
from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.ipc.local_socket import bind_local
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance, claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.signals import wake_on_signals
from hafw.base.process.systemd import has_systemd
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.config.running import ConfigOffers
from hafw.features.roles import routes
from hafw.features.roles.announcer import Announcer, relay_marker
from hafw.features.roles.commands import TARGET, CommandRunner
from hafw.features.roles.fence import Watchdog
from hafw.features.roles.record import DAEMON, read_record, record_file
from hafw.features.services.drafts import set_aside

if TYPE_CHECKING:
    import structlog

REPAIR_S = 1.0
"""How often the routes, the files and the gate are checked, because others may have removed
them.
"""
HUNG_S = 3
NICE = -10
"""hafw-roled must get the CPU before the commands that it has to kill."""


class Roled:
    """The hafw-roled daemon, which applies each group's addresses, routes and commands by its
    role.
    """

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, log: structlog.stdlib.BoundLogger
    ) -> None:
        self._paths = paths
        self._log = log
        self._gate: GateReader | None = None
        self._open_gate()
        self._wake = bind_local(wake_socket(paths), socket.SOCK_DGRAM)
        self._stopping = False
        self._record = read_record(paths)
        self._saved = b""
        self._offers = ConfigOffers(paths, DAEMON)
        self._terms: dict[str, int] = {}
        self._routes: dict[str, dict[str, routes.GroupAddress | routes.ConfiguredRoute]] = {}
        self._lists: list[CommandRunner] = []
        self._configured: set[str] = set()
        """The paths of the lists in cluster.yaml. Any other list ends as on a BACKUP."""
        self._scripts: list[str] = []
        """The services whose files no unit of systemd protects against drafts."""
        self._scripts_terms: set[tuple[str, int]] = set()
        """The ACTIVE terms, with their groups, in which those files have been restored."""
        self._announcer = Announcer(config, paths)
        self._follow(config)
        # hafwd may have read another cluster.yaml since.
        known = tuple(commands.path for commands in self._lists)
        for kept in (self._record.sequences, self._record.failures):
            for key in [key for key in kept if not key.startswith(known)]:
                del kept[key]

    def _follow(self, config: ClusterConfig) -> None:
        """Follow a configuration from now on, and leave alone what it has not changed."""
        node = self._paths.node
        record = self._record
        groups = config.followed_groups(node)
        record.indexes = {name: group.index for name, group in groups.items()}
        self._routes = {name: routes.group_routes(config, node, name) for name in groups}
        # Even without a record, a BACKUP must not keep routes that an earlier process left.
        record.placed += [entry for entries in self._routes.values() for entry in entries.values()]
        self._update_routes(repairing=True)
        services = config.services_of(node)
        self._scripts = [name for name in services if not (services[name].unit and has_systemd())]
        with_units = {name for name in groups if config.active_units(name) and has_systemd()}
        lists = {
            f"groups.{name}.{key}": (name, commands)
            for name, group in groups.items()
            for key, commands in (
                ("systemd_target", TARGET if group.systemd_target or name in with_units else []),
                ("on_role", group.on_role),
            )
            if commands
        }
        self._configured = set(lists)
        running = {runner.path: runner for runner in self._lists}
        for path, (name, commands) in lists.items():
            if path in running:
                running[path].replace(commands)
                continue
            environment = {"HAFW_NODE": node, "HAFW_GROUP": name}
            look = partial(self._term_and_epoch, name, path)
            self._lists.append(
                CommandRunner(path, commands, environment, look, record, self._settle, self._log)
            )

    def _drop_ended_lists(self) -> None:
        """Forget the lists that cluster.yaml no longer has, once they have run for BACKUP."""
        for runner in [
            runner
            for runner in self._lists
            if runner.path not in self._configured and runner.is_done
        ]:
            runner.close()
            self._lists.remove(runner)
            del self._record.sequences[runner.path]

    def run(self, own: Instance) -> None:
        """Follow the roles until SIGTERM, and then until everything is as on a BACKUP."""
        signals = wake_on_signals(self._on_signal, signal.SIGTERM, signal.SIGINT, signal.SIGCHLD)
        watchdog = Watchdog()
        repair_at = 0.0
        while True:
            watchdog.feed(HUNG_S)
            last = self._stopping or not self._routes
            for commands in self._lists:
                commands.fence()
            if repairing := time.monotonic() >= repair_at:
                repair_at = time.monotonic() + REPAIR_S
                self._restore_files(own)
                if not last and (config := self._offers.take()):
                    self._log.info("config_taken")
                    self._announcer.follow(config)
                    self._follow(config)
            self._update_routes(repairing)
            self._announce(repairing)
            for commands in self._lists:
                commands.turn()
            self._drop_ended_lists()
            self._save()
            is_withdrawing = bool(self._announcer.descriptors)
            if last and not is_withdrawing and all(commands.is_done for commands in self._lists):
                break
            self._wait(signals, min(repair_at, self._announcer.deadline()))
        watchdog.feed(0)
        relay_marker(self._paths).unlink(missing_ok=True)
        record_file(self._paths).unlink(missing_ok=True)
        wake_socket(self._paths).unlink(missing_ok=True)

    def _on_signal(self, number: int, _frame: object) -> None:
        """Begin to stop on SIGTERM or SIGINT. SIGCHLD only wakes the loop."""
        self._stopping |= number != signal.SIGCHLD

    def _wait(self, signals: int, until: float) -> None:
        """Sleep until a signal, a wake-up, a command's output or timeout, a lease's end, or
        `until`.
        """
        wait_s = min([until, *(commands.until for commands in self._lists)]) - time.monotonic()
        for name, term in self._terms.items():
            if term and self._gate is not None:
                wait_s = min(wait_s, self._gate.left_s(self._record.indexes[name]))
        wakers = [signals, self._wake.fileno()]
        waiting = select.poll()
        for fd in wakers:
            waiting.register(fd, select.POLLIN)
        for fd, events in self._announcer.descriptors.items():
            waiting.register(fd, events)
        for run in (run for commands in self._lists for run in commands.runs):
            if not run.pipe.closed:
                waiting.register(run.pipe, select.POLLIN)
        for fd, _ in waiting.poll(max(0.0, wait_s * 1000)):
            if fd in wakers:
                os.read(fd, 4096)

    def _term(self, index: int) -> int:
        """Return a group's current ACTIVE term by the gate; 0 on a BACKUP or while stopping."""
        return 0 if self._stopping or self._gate is None else self._gate.term(index)

    def _term_and_epoch(self, name: str, path: str) -> tuple[int, int]:
        """Return a group's term and epoch for its commands; (0, 0) until a new term has its
        routes, and for a list that is no longer configured.
        """
        if path not in self._configured:
            return 0, 0
        index = self._record.indexes[name]
        term = self._term(index)
        epoch = 0 if self._gate is None else self._gate.epoch(index)
        return (term, epoch) if term in (0, self._terms[name]) else (0, 0)

    def _settle(self) -> None:
        """Prepare the addresses, routes and files for a command, and save the record."""
        self._update_routes(repairing=False)
        self._save()
        terms = {(group, term) for group, term in self._terms.items() if term}
        if self._scripts and terms - self._scripts_terms:
            # This loop must not wait. A hafwd that has the lock is writing a revision's files.
            for error in set_aside(self._paths, self._scripts, wait_s=0.0).errors.values():
                self._log.error("service_file_not_written", error=error)
        self._scripts_terms = terms

    def _update_routes(self, repairing: bool) -> None:
        """Add the ACTIVE groups' addresses and routes, and remove the others.

        Nothing is done if no role has changed, unless `repairing` is True.
        """
        record = self._record
        terms = {name: self._term(index) for name, index in record.indexes.items()}
        if terms == self._terms and not repairing:
            return
        wanted = {
            k: entry for name in terms if terms[name] for k, entry in self._routes[name].items()
        }
        kept = dict.fromkeys(wanted.values())
        errors = {}
        for entry in reversed(record.placed):
            if entry not in kept and (code := routes.set_in_kernel(entry, there=False)):
                errors["routes"] = f"{entry} cannot be removed: {os.strerror(code)}"
                kept[entry] = None
        record.placed = list(kept)
        self._save()
        for key, entry in wanted.items():
            if code := routes.set_in_kernel(entry, there=True):
                errors[key] = f"{entry} cannot be added: {os.strerror(code)}"
        for name, index in record.indexes.items():
            if self._gate is not None and self._gate.left_s(index) and not self._gate.epoch(index):
                errors[f"groups.{name}"] = "hafw-leased is too old for it: systemctl restart hafwd"
        refused = [f"{key}: {text}" for key, text in errors.items()]
        refused += [f"announce: {text}" for text in self._announcer.errors]
        if refused != record.refused:
            self._log.warning("role_routes_changed", refused=refused)
        record.refused = refused
        for name, term in terms.items():
            if term != self._terms.get(name):
                self._log.info("role_followed", group=name, active=bool(term), term=term)
        self._terms = terms

    def _announce(self, repairing: bool) -> None:
        """Bring the announced prefixes up to date, or withdraw them while stopping."""
        terms = {self._record.indexes[name]: term for name, term in self._terms.items()}
        self._announcer.update(None if self._stopping else self._gate, terms, repairing=repairing)

    def _open_gate(self) -> None:
        """Open the gate's map again, as hafwd may have replaced it. Without one nothing is
        ACTIVE.
        """
        with suppress(HafwError, OSError):
            old = self._gate
            self._gate = GateReader.open(self._paths)
            if old is not None:
                old.close()

    def _restore_files(self, own: Instance) -> None:
        """Reopen the gate, and recreate the lock, record and socket if somebody removed them."""
        self._open_gate()
        with suppress(StateError, OSError):
            if not own.in_place():
                own.renew()
            if not record_file(self._paths).exists():
                self._saved = b""
            if not (path := wake_socket(self._paths)).exists():
                old = self._wake
                self._wake = bind_local(path, socket.SOCK_DGRAM)
                old.close()

    def _save(self) -> None:
        """Write the record if it has changed. A full /run must not stop a role from being
        followed.
        """
        if (content := msgspec.json.encode(self._record)) != self._saved:
            with suppress(StateError):
                write_atomically(record_file(self._paths), content, mode=0o600)
                self._saved = content


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    """Raise the process's priority, take hafw-roled's lock and run the daemon."""
    paths = NodePaths(name)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
    with claim_instance(paths, DAEMON) as own:
        Roled(config, paths, configure_logs(DAEMON, name)).run(own)


if __name__ == "__main__":
    daemon_main("hafw-roled", "Lets the system follow a node's roles. Started by hafwd.", _run)
