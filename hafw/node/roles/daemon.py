"""hafw-roled: the loop that looks at the gate, and lets the system follow. Shell.

The role is read from the gate's page, so it ends with the deadline whatever became of hafw-leased
and hafwd. The loop sleeps until that deadline at the longest; hafw-leased wakes it for a change.
Each turn first kills, then takes routes out, then puts routes in, and only then starts anything.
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
from cluster.leased.terms import wake_socket
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from hafw.errors import HafwError, StateError
from hafw.instance import Instance, claim_instance, write_atomically
from hafw.local_socket import bind_local
from hafw.logs import configure_logs
from hafw.node.roles import routes
from hafw.node.roles.commands import TARGET, Commands
from hafw.node.roles.fence import Watchdog
from hafw.node.roles.record import DAEMON, read_record, record_file
from hafw.paths import NodePaths

if TYPE_CHECKING:
    import structlog

MEND_S = 1.0
"""Between two looks at what others may have removed: routes, files, the gate."""
HUNG_S = 3
NICE = -10
"""It has to be on time beside the commands that it kills."""


class Roled:
    def __init__(
        self, config: ClusterConfig, paths: NodePaths, log: structlog.stdlib.BoundLogger
    ) -> None:
        self._paths, self._log = paths, log
        self._gate: GateReader | None = None
        self._open_gate()
        self._wake = bind_local(wake_socket(paths), socket.SOCK_DGRAM)
        self._stopping = False
        self._record, self._saved = read_record(paths), b""
        groups = config.followed_groups(paths.node)
        self._record.indexes = {name: group.index for name, group in groups.items()}
        self._terms: dict[str, int] = {}
        self._routes = {name: routes.of_group(config, paths.node, name) for name in groups}
        # Also without a record a BACKUP must not keep what an earlier life has left.
        self._record.placed += [one for of in self._routes.values() for one in of.values()]
        self._follow(mending=True)
        self._lists: list[Commands] = []
        for name, group in groups.items():
            told = {"HAFW_NODE": paths.node, "HAFW_GROUP": name}
            lists = {"systemd_target": TARGET} if group.systemd_target else {}
            for key, commands in (lists | {"on_role": group.on_role}).items():
                path, look = f"groups.{name}.{key}", partial(self._look, name)
                self._lists.append(
                    Commands(path, commands, told, look, self._record, self._settle, log)
                )
        # hafwd may have read another cluster.yaml since.
        known = tuple(commands.path for commands in self._lists)
        for kept in (self._record.sequences, self._record.failures):
            for key in [key for key in kept if not key.startswith(known)]:
                del kept[key]

    def run(self, own: Instance) -> None:
        """Until SIGTERM, and then until all is as on a BACKUP."""
        signals, signalled = os.pipe2(os.O_NONBLOCK | os.O_CLOEXEC)
        signal.set_wakeup_fd(signalled, warn_on_full_buffer=False)
        for number in (signal.SIGTERM, signal.SIGINT, signal.SIGCHLD):
            signal.signal(number, self._on_signal)
        watchdog, mend_at = Watchdog(), 0.0
        while True:
            watchdog.feed(HUNG_S)
            last = self._stopping or not self._routes
            for commands in self._lists:
                commands.fence()
            if mending := time.monotonic() >= mend_at:
                mend_at = time.monotonic() + MEND_S
                self._mend(own)
            self._follow(mending)
            for commands in self._lists:
                commands.turn()
            self._save()
            if last and all(commands.is_done for commands in self._lists):
                break
            self._wait(signals, mend_at)
        watchdog.feed(0)
        record_file(self._paths).unlink(missing_ok=True)
        wake_socket(self._paths).unlink(missing_ok=True)

    def _on_signal(self, number: int, _frame: object) -> None:
        self._stopping |= number != signal.SIGCHLD

    def _wait(self, signals: int, until: float) -> None:
        wait_s = min([until, *(commands.until for commands in self._lists)]) - time.monotonic()
        for name, term in self._terms.items():
            if term and self._gate is not None:
                wait_s = min(wait_s, self._gate.left_s(self._record.indexes[name]))
        wakers = [signals, self._wake.fileno()]
        waiting = select.poll()
        for fd in wakers:
            waiting.register(fd, select.POLLIN)
        for run in (run for commands in self._lists for run in commands.runs):
            if not run.pipe.closed:
                waiting.register(run.pipe, select.POLLIN)
        for fd, _ in waiting.poll(max(0.0, wait_s * 1000)):
            if fd in wakers:
                os.read(fd, 4096)

    def _term(self, index: int) -> int:
        return 0 if self._stopping or self._gate is None else self._gate.term(index)

    def _look(self, name: str) -> tuple[int, int]:
        """For commands a term begins only when its routes are in."""
        index = self._record.indexes[name]
        term, epoch = self._term(index), 0 if self._gate is None else self._gate.epoch(index)
        return (term, epoch) if term in (0, self._terms[name]) else (0, 0)

    def _settle(self) -> None:
        self._follow(mending=False)
        self._save()

    def _follow(self, mending: bool) -> None:
        """Addresses and routes."""
        record = self._record
        terms = {name: self._term(index) for name, index in record.indexes.items()}
        if terms == self._terms and not mending:
            return
        wanted = {k: one for name in terms if terms[name] for k, one in self._routes[name].items()}
        kept = dict.fromkeys(wanted.values())
        wrong = {}
        for one in reversed(record.placed):
            if one not in kept and (code := routes.put(one, there=False)):
                wrong["routes"] = f"{one} cannot be removed: {os.strerror(code)}"
                kept[one] = None
        record.placed = list(kept)
        self._save()
        for key, one in wanted.items():
            if code := routes.put(one, there=True):
                wrong[key] = f"{one} cannot be added: {os.strerror(code)}"
        for name, index in record.indexes.items():
            if self._gate is not None and self._gate.left_s(index) and not self._gate.epoch(index):
                wrong[f"groups.{name}"] = "hafw-leased is too old for it: systemctl restart hafwd"
        if (refused := [f"{key}: {text}" for key, text in wrong.items()]) != record.refused:
            self._log.warning("role_routes_changed", refused=refused)
        record.refused = refused
        for name, term in terms.items():
            if term != self._terms.get(name):
                self._log.info("role_followed", group=name, active=bool(term), term=term)
        self._terms = terms

    def _open_gate(self) -> None:
        """Anew, for hafwd may have made another. Without one nothing is ACTIVE."""
        with suppress(HafwError, OSError):
            old, self._gate = self._gate, GateReader.open(self._paths)
            if old is not None:
                old.close()

    def _mend(self, own: Instance) -> None:
        self._open_gate()
        with suppress(StateError, OSError):
            if not own.in_place():
                own.renew()
            if not record_file(self._paths).exists():
                self._saved = b""
            if not (path := wake_socket(self._paths)).exists():
                old, self._wake = self._wake, bind_local(path, socket.SOCK_DGRAM)
                old.close()

    def _save(self) -> None:
        """A full /run must not keep a role from being followed."""
        if (content := msgspec.json.encode(self._record)) != self._saved:
            with suppress(StateError):
                write_atomically(record_file(self._paths), content, mode=0o600)
                self._saved = content


def _run(config: ClusterConfig, name: str, _: Path) -> None:
    paths = NodePaths(name)
    with suppress(PermissionError):
        os.setpriority(os.PRIO_PROCESS, 0, NICE)
    with claim_instance(paths, DAEMON) as own:
        Roled(config, paths, configure_logs(DAEMON, name)).run(own)


if __name__ == "__main__":
    daemon_main("hafw-roled", "Lets the system follow a node's roles. Started by hafwd.", _run)
