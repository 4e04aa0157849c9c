"""Faults of a node's machine (CPU, disk, wall clock) and changes to its configuration.

For a full disk, a 1 MiB tmpfs is mounted over the node's state directory, given a copy of its
content, and filled. hafw-raftd would keep the old directory as its working directory, so it is
killed and restarts; the other daemons open files by path. The tmpfs stays until the lab is
removed, because the stored era must never go back.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
import sys
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.lab import clock as lab_clock
from hafw.lab.config_files import with_upstream
from hafw.lab.drills.faults import DRILL_GROUP, FaultInjector
from hafw.lab.lab import Lab
from hafw.lab.machine import mount_tmpfs
from hafw.lab.probes.loop import now_ns
from hafw.lab.timeouts import wait_until
from hafw.ledger.revisions import running_policy, store_local_revision

LOOPS_A_CPU = 2
DISK_BYTES = 1 << 20
RESTART_BOUND_S = 10.0
_FILLER = "filled-by-a-drill"


class MachineFaults:
    """An injector of CPU overload, full disks, clock steps and configuration changes for
    drills.
    """

    def __init__(self, lab: Lab) -> None:
        self._lab = lab
        self._loops: list[subprocess.Popen[bytes]] = []
        self._filled: set[str] = set()
        self._stepped: set[str] = set()
        self._config_text = ""
        """The original text of the lab's cluster.yaml, if a drill has changed it."""

    # ---- CPU --------------------------------------------------------------------------------

    def overload_cpus(self) -> int:
        """Start two busy loops per CPU at normal priority. Return the time just before."""
        before_ns = now_ns()
        for _ in range(LOOPS_A_CPU * len(os.sched_getaffinity(0))):
            self._loops.append(
                subprocess.Popen(
                    [sys.executable, "-S", "-c", "while True: pass"], start_new_session=True
                )
            )
        return before_ns

    def is_overloaded(self) -> bool:
        """Return True if all busy loops are still running."""
        running = sum(loop.poll() is None for loop in self._loops)
        return running == LOOPS_A_CPU * len(os.sched_getaffinity(0))

    def stop_overload(self) -> None:
        """Stop the busy loops that overload the CPUs."""
        for loop in self._loops:
            loop.kill()
            loop.wait()
        self._loops = []

    # ---- disk -------------------------------------------------------------------------------

    def shrink_disk(self, node: str) -> None:
        """Move the node's state directory to a small tmpfs for the rest of the lab's life.

        This restarts hafw-raftd. No daemon of the node may be starting at the time.
        """
        directory = NodePaths(node).lib
        if os.path.ismount(directory):
            return
        pid = self._lab.pids(node).get("raftd")
        if pid is None:
            raise StateError(f"hafw-raftd is not running on {node}, so its disk is left alone")
        os.kill(pid, signal.SIGSTOP)  # It must not commit anything to the old disk.
        below = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            mount_tmpfs(directory, DISK_BYTES)
            _copy(Path(f"/proc/self/fd/{below}"), directory)
        finally:
            os.close(below)
            os.kill(pid, signal.SIGKILL)

    def fill_disk(self, node: str) -> int:
        """Fill the node's small state disk completely. Return the time just after."""
        directory = NodePaths(node).lib
        if not os.path.ismount(directory):
            raise StateError(f"{node} has no small disk that could be filled")
        self._filled.add(node)
        with (directory / _FILLER).open("wb", buffering=0) as file, suppress(OSError):
            while file.write(bytes(4096)):
                pass
        if left := os.statvfs(directory).f_bfree:
            raise StateError(f"the disk of {node} is not full: {left} blocks are left")
        return now_ns()

    def free_disks(self) -> None:
        """Delete the filler files from all disks that `fill_disk` filled."""
        for node in self._filled:
            (NodePaths(node).lib / _FILLER).unlink(missing_ok=True)
        self._filled.clear()

    # ---- clock ------------------------------------------------------------------------------

    def step_clock(self, node: str, step_s: int) -> None:
        """Offset the node's wall clock by `step_s` seconds from the machine's clock."""
        self._stepped.add(node)
        lab_clock.step_clock(node, step_s)

    def clock_off_s(self, node: str) -> int:
        """Return the offset of the node's wall clock, in seconds."""
        return lab_clock.clock_off_s(node)

    def clock_reads(self, node: str) -> int:
        """Return how often the node's processes have read the wall clock."""
        return lab_clock.clock_reads(node)

    # ---- configuration ----------------------------------------------------------------------

    def check_upstream(self, segment: str, address: str) -> None:
        """Add an upstream check to the lab's cluster.yaml. Each node applies it at its next
        start.
        """
        text = self._lab.config_file.read_text()
        self._config_text = self._config_text or text
        self._configure(with_upstream(text, DRILL_GROUP, segment, address))

    def _configure(self, text: str) -> None:
        """Replace the lab's cluster.yaml with `text`."""
        write_atomically(self._lab.config_file, text.encode(), mode=0o644)
        for node in self._lab.gateways:  # A restart does not read the file.
            paths = self._lab.paths(node)
            store_local_revision(paths, text, running_policy(paths), is_live=False)

    def _unconfigure(self) -> None:
        """Restore the original cluster.yaml and restart all gateways. Raises StateError on
        timeout.
        """
        text = self._config_text
        self._config_text = ""
        self._configure(text)
        faults = FaultInjector(self._lab)
        old = {node: self._lab.pids(node).get("hafwd") for node in self._lab.gateways}
        for node, pid in old.items():
            if pid is not None:  # A dead hafwd reads the restored file when it starts.
                faults.restart(node)

        def restarted() -> bool:
            return all(self._lab.pids(node).get("hafwd") not in (None, old[node]) for node in old)

        if not wait_until(RESTART_BOUND_S, restarted):
            raise StateError(f"hafwd did not restart within {RESTART_BOUND_S:g} s")

    def undo_all(self) -> None:
        """Undo all injected faults and changes. Safe to call at any time, even without a lab."""
        self.stop_overload()
        if not self._lab.exists():
            return
        if self._config_text:
            self._unconfigure()
        self.free_disks()
        for node in self._stepped:
            lab_clock.step_clock(node, 0)
        self._stepped.clear()


def _copy(source: Path, target: Path) -> None:
    """Copy a directory tree with owners and modes, keeping files that `target` already has."""
    for entry in sorted(source.iterdir()):
        place = target / entry.name
        if place.exists() and not entry.is_dir():
            continue
        status = entry.lstat()
        if entry.is_dir():
            place.mkdir(exist_ok=True)
            _copy(entry, place)
        else:
            shutil.copyfile(entry, place)
        os.chown(place, status.st_uid, status.st_gid)
        place.chmod(status.st_mode & 0o7777)
