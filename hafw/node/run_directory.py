"""Restore the files in /run/hafw/NODE by which a node's daemons are found. Shell.

If somebody cleans up /run, the daemons keep running but cannot be reached. hafwd recreates its own
files. A child cannot do that, so it is restarted; hafw-leased goes first, so that it can hand its
groups over.
"""

from __future__ import annotations

import os
import time
from contextlib import suppress
from pathlib import Path

import msgspec
import structlog

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import Instance, running_pid
from hafw.config.model import ClusterConfig
from hafw.features.ruleset.reconciler import PolicyReconciler
from hafw.node.api_server import ApiServer
from hafw.runtime.children import Children
from hafw.runtime.component import (
    ON_TICK,
    NextPass,
    Reconciler,
)
from hafw.runtime.repair_log import RepairLog
from hafw.runtime.supervisor import ChildReport, ChildState

SKIPPED_TICKS = 4
"""How many checks in a row are skipped while the directory's mtime stays the same."""
EXIT_S = 3.0
"""How long a daemon that is ending may run without its socket."""


def write_hafwd_record(paths: NodePaths, config_file: Path, cluster: str) -> None:
    """Write hafwd.json, by which hafwctl on this machine finds cluster.yaml. Raises StateError."""
    record = msgspec.json.encode({"config": str(config_file), "cluster": cluster})
    write_atomically(paths.run / "hafwd.json", record, mode=0o600)


class ChildFiles:
    """The inodes of each child's lock and socket, to notice when they are deleted or replaced."""

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._known: dict[str, tuple[int, list[int]]] = {}
        self._missed: dict[str, tuple[int | None, float]] = {}
        """The last process of each child that has lacked its files, and since when."""

    def lost(self, child: ChildReport, *, now: float) -> bool:
        """Return True if another program has removed or replaced a running child's files.

        A child that is ending removes its own socket, but never its lock.
        """
        if not self._lacks_files(child):
            return False
        pid, since = self._missed.get(child.name, (None, now))
        if pid != child.pid:
            since = now
            self._missed[child.name] = child.pid, since
        return now - since >= EXIT_S or not self._paths.lock(child.name).exists()

    def _lacks_files(self, child: ChildReport) -> bool:
        """Return True if a running child's lock or socket was removed or replaced.

        A child that is starting has no files yet. It takes its lock first, and the lock's holder
        can be found even without the file.
        """
        if child.state is not ChildState.UP or child.pid is None:
            return False
        found = self._inodes(child.name)
        pid, known = self._known.get(child.name, (None, []))
        if pid == child.pid:
            return found != known
        if found is not None:
            self._known[child.name] = child.pid, found
        if found is not None or self._paths.lock(child.name).exists():
            return found is None and child.adopted
        runs = running_pid(self._paths, child.name) == child.pid
        return runs and not self._paths.lock(child.name).exists()  # The lock may be new.

    def _inodes(self, name: str) -> list[int] | None:
        """Return the inode numbers of a child's lock and socket, or None if one is missing."""
        with suppress(OSError):
            files = (self._paths.lock(name), self._paths.run / f"{name}.sock")
            return [os.stat(file).st_ino for file in files]
        return None


class RunDirectory(Reconciler):
    """The component that restores the daemons' files in the run directory if they are deleted."""

    def __init__(
        self,
        config: ClusterConfig,
        config_file: Path,
        paths: NodePaths,
        own: Instance,
        children: Children,
        api: ApiServer,
        policy: PolicyReconciler,
        repairs: RepairLog,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._cluster = config.name
        self._config_file = config_file
        self._paths = paths
        self._own = own
        self._children = children
        self._api = api
        self._policy = policy
        self._repairs = repairs
        self._log = log
        self._child_files = ChildFiles(paths)
        self._mtime_ns: int | None = None
        self._skips_left = 0

    async def reconcile(self) -> NextPass:
        """Recreate hafwd's own files, and restart a child daemon whose files are gone."""
        mtime_ns = None
        with suppress(OSError):
            mtime_ns = os.stat(self._paths.run).st_mtime_ns
        if mtime_ns is not None and mtime_ns == self._mtime_ns and self._skips_left:
            self._skips_left -= 1
            return ON_TICK
        self._mtime_ns = mtime_ns
        self._skips_left = SKIPPED_TICKS
        with suppress(StateError):  # For example a full /run; the next pass tries again.
            await self._restore_own_files()
        self._restart_one_child()
        return ON_TICK

    async def _restore_own_files(self) -> None:
        """Recreate hafwd's lock, records and socket if they are missing. Raises StateError."""
        if not self._own.in_place():
            self._own.renew()
            write_hafwd_record(self._paths, self._config_file, self._cluster)
            self._record_repair("the files of hafwd")
            self._policy.load_again()  # The records of the loaded policy are gone as well.
        if not self._paths.hafwd_socket.exists():
            await self._api.bind_again()

    def _restart_one_child(self) -> None:
        """Restart the first main daemon that has lost its files, unless one is stopping."""
        reports = self._children.main_reports()
        # One at a time: hafw-leased hands its groups over, for which hafw-syncd must still run.
        if any(report.state is ChildState.STOPPING for report in reports):
            return
        for report in reports:
            if self._child_files.lost(report, now=time.monotonic()):
                self._record_repair(f"the files of hafw-{report.name}")
                self._children.restart(report.name)
                return

    def _record_repair(self, what: str) -> None:
        """Raise a warning, and log, that somebody has removed these files."""
        text = (
            f"another program removed {what} in {self._paths.run}: recreated; is it in tmpfiles.d?"
        )
        if times := self._repairs.add(what, text, now=time.monotonic()):
            self._log.error("mended", what=what, text=text, times=times)
