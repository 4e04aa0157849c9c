"""Spawn, adopt, watch and signal the processes of hafwd's child daemons. Shell.

A child has its own session and logs to a file, so it outlives hafwd. A child whose lock shows that
it is running is adopted. It then differs from a spawned one only in that its exit status is
unknown.
"""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from pathlib import Path

import msgspec

from hafw.base.errors import HafwError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.base.process.runner import set_oom_score, temporary_affinity
from hafw.config.cpus import CpuPlan
from hafw.config.inherited import cluster_memfd
from hafw.config.model import ClusterConfig
from hafw.config.pydantic_shim import INHERIT_ON_STDIN
from hafw.config.running import RECORDED, record_config
from hafw.runtime.supervisor import ChildStarted, StartFailed

_OOM_SCORES = {
    "leased": (-950, 0),
    "syncd": (-800, 100),
    "raftd": (-600, 200),
    "classd": (-600, 200),
    "roled": (-800, 100),
    "awsd": (-600, 200),
    "healthd": (-800, 100),
    "acctd": (0, 500),
    "probed": (0, 500),
}
"""The oom_score_adj of each child, and a fallback in the same order for a hafwd that may not lower
scores. Without syncd a node still holds its groups, and nothing waits for raftd.
"""
LEASED_NICE = -10
"""The nice value of hafw-leased until it is real-time. A restarted voter must not vote for the
wait M from then on, so at boot it goes before the other children.
"""


class _Process(msgspec.Struct):
    """A running child that is watched by its pidfd. `popen` is None if it was adopted."""

    pid: int
    pidfd: int
    popen: subprocess.Popen[bytes] | None
    log_offset: int


class Processes:
    """The operating system processes of hafwd's children. Create it inside a running event loop.

    `on_exit(name, how)` is called from that loop when a child ends. With `reaps_adopted`, an
    adopted process is reaped if it is a child of this one, as it is after hafwd replaced itself.
    """

    def __init__(
        self,
        paths: NodePaths,
        commands: Mapping[str, Sequence[str]],
        cpus: CpuPlan,
        on_exit: Callable[[str, str], None],
        cluster: ClusterConfig | None = None,
        *,
        reaps_adopted: bool = False,
    ) -> None:
        self._paths = paths
        self._reaps_adopted = reaps_adopted
        self._commands = commands
        self._cpus = cpus
        self._on_exit = on_exit
        self._loop = asyncio.get_running_loop()
        self._running: dict[str, _Process] = {}
        self.exit_codes: dict[str, int | None] = {}
        """Each child's last exit status: negative for a signal, and None if it was adopted."""
        self._cluster = cluster
        self._cluster_fd = cluster_memfd(cluster) if cluster else os.open(os.devnull, os.O_RDONLY)

    def start(self, name: str) -> ChildStarted | StartFailed:
        """Adopt the process that holds the lock of `name`, or else spawn one."""
        assert name not in self._running, name
        try:
            return self._adopt(name) or self._spawn(name)
        except (OSError, HafwError) as error:
            return StartFailed(name, f"cannot be started: {error}")

    def signal(self, name: str, *, kill: bool) -> None:
        """Send a child SIGTERM, or SIGKILL if `kill` is True. Do nothing if it does not run."""
        process = self._running.get(name)
        if process is None:
            return
        with suppress(ProcessLookupError):  # It has just ended; its pidfd will report that.
            signal.pidfd_send_signal(process.pidfd, signal.SIGKILL if kill else signal.SIGTERM)

    def close(self) -> None:
        """Stop watching the children, and leave them running."""
        os.close(self._cluster_fd)
        for name in list(self._running):
            process = self._running.pop(name)
            self._loop.remove_reader(process.pidfd)
            os.close(process.pidfd)
            if process.popen is not None and process.popen.poll() is None:
                process.popen.returncode = 0  # Otherwise Popen's destructor warns.

    def _adopt(self, name: str) -> ChildStarted | None:
        """Watch the process that holds the daemon's lock; return None if there is none."""
        pid = running_pid(self._paths, name)
        if pid is None:
            return None
        try:
            pidfd = os.pidfd_open(pid)
        except ProcessLookupError:
            return None
        if running_pid(self._paths, name) != pid:
            os.close(pidfd)  # It has just died, and its pid may have been reused.
            return None
        self._watch(name, _Process(pid, pidfd, None, self._log_size(name)))
        return ChildStarted(name, pid, adopted=True)

    def _spawn(self, name: str) -> ChildStarted:
        """Start a new process for a daemon, with its log file, CPUs and priorities."""
        # raftd may not remove its old socket. If that stayed, the new socket of a slowly starting
        # daemon would look as if somebody had replaced it (`hafw.node.run_directory`).
        (self._paths.run / f"{name}.sock").unlink(missing_ok=True)
        if self._cluster and name in (*RECORDED, "healthd"):
            record_config(self._paths, name, self._cluster)
        log = self._log_file(name)
        offset = self._log_size(name)
        fd = os.open(log, os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC, 0o600)
        try:
            # leased pins itself to its CPU later; the others stay off that CPU.
            own = {"leased": self._cpus.all, "syncd": self._cpus.syncd}
            with temporary_affinity(own.get(name, self._cpus.hafwd)):
                popen = subprocess.Popen(
                    list(self._commands[name]),
                    stdin=self._cluster_fd,
                    stdout=fd,
                    stderr=fd,
                    cwd="/",
                    start_new_session=True,
                    env=os.environ | INHERIT_ON_STDIN,
                )
        finally:
            os.close(fd)
        if name == "leased":
            with suppress(PermissionError, ProcessLookupError):
                os.setpriority(os.PRIO_PROCESS, popen.pid, LEASED_NICE)
        set_oom_score(popen.pid, *_OOM_SCORES[name])
        self._watch(name, _Process(popen.pid, os.pidfd_open(popen.pid), popen, offset))
        return ChildStarted(name, popen.pid, adopted=False)

    def _watch(self, name: str, process: _Process) -> None:
        """Register a child's pidfd with the event loop, to learn of its exit."""
        self._running[name] = process
        self._loop.add_reader(process.pidfd, self._exited, name)

    def _exited(self, name: str) -> None:
        """Reap a child that has ended, and pass its exit status and last error to `on_exit`."""
        process = self._running.pop(name)
        self._loop.remove_reader(process.pidfd)
        if process.popen is None and self._reaps_adopted:
            with suppress(ChildProcessError):
                os.waitid(os.P_PIDFD, process.pidfd, os.WEXITED | os.WNOHANG)
        os.close(process.pidfd)
        how = "ended (it was adopted: its exit status is unknown)"
        if process.popen is not None:
            code = process.popen.wait()  # Does not block: the process has ended.
            how = f"exit code {code}" if code >= 0 else f"ended by {signal.Signals(-code).name}"
        self.exit_codes[name] = process.popen.returncode if process.popen else None
        error_text = self._last_error(name, process.log_offset)
        self._on_exit(name, f"{how}: {error_text}" if error_text else how)

    def _log_file(self, name: str) -> Path:
        """Return the path in /run of a child's log."""
        return self._paths.run / f"{name}.log"

    def _log_size(self, name: str) -> int:
        """Return the size of a child's log file in bytes, or 0 if there is none."""
        with suppress(FileNotFoundError):
            return self._log_file(name).stat().st_size
        return 0

    def _last_error(self, name: str, offset: int) -> str:
        """Return the last ``hafw-NAME: error: …`` message that a child logged after `offset`."""
        with suppress(OSError), self._log_file(name).open("rb") as file:
            size = self._log_size(name)
            # The log is truncated when it grows too long (`hafw.node.log_copier`).
            file.seek(max(offset if offset <= size else 0, size - 4096))
            for line in reversed(file.read().decode(errors="replace").splitlines()):
                if ": error: " in line[:40]:
                    return line.split(": error: ", 1)[1]
        return ""
