"""The files in /run/hafw/NODE by which a node's daemons are found, put back when they are gone.

Somebody tidies up /run, and all four daemons run on where nobody can ask them anything. hafwd
makes its own files anew. A child cannot: it is ended, leased first, so that it hands over, and
started again. Shell.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from hafw.errors import StateError
from hafw.instance import Instance, running_pid, write_atomically
from hafw.node.local.beat import beat
from hafw.node.supervisor import ChildReport, ChildState, SetWanted
from hafw.paths import NodePaths

if TYPE_CHECKING:
    from hafw.node.node import Node


CALM_BEATS = 4
"""So many looks are left out while the folder stays as it is."""


def write_hafwd_record(paths: NodePaths, config_file: Path, cluster: str) -> None:
    """`hafwctl` on this machine finds the configuration by it. Raises StateError."""
    record = msgspec.json.encode({"config": str(config_file), "cluster": cluster})
    write_atomically(paths.run / "hafwd.json", record, mode=0o600)


class ChildFiles:
    """Lock and socket of each child, as they were when it was up."""

    def __init__(self, paths: NodePaths) -> None:
        self._paths = paths
        self._known: dict[str, tuple[int, list[int]]] = {}

    def lost(self, child: ChildReport) -> bool:
        """Whether somebody removed them under the running child. One that starts has none yet;
        it takes its lock first, and whoever has that is found without its file."""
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
        return runs and not self._paths.lock(child.name).exists()  # It may have come just now.

    def _inodes(self, name: str) -> list[int] | None:
        with suppress(OSError):
            files = (self._paths.lock(name), self._paths.run / f"{name}.sock")
            return [os.stat(file).st_ino for file in files]
        return None


async def keep_run_folder(node: Node, own: Instance, config_file: Path) -> None:
    """Until cancelled."""
    files = ChildFiles(node.paths)
    while True:
        before = _stamps(node)
        with suppress(StateError):  # E.g. a full /run: tried again soon.
            if not own.in_place():
                own.renew()
                write_hafwd_record(node.paths, config_file, node.config.name)
                node.said_removed("the files of hafwd")
                node.policy_care.load_again()  # Its records are gone as well.
            if not node.paths.hafwd_socket.exists():
                await node.api.bind_again()
        reports = list(node.reports().values())
        # One after the other: leased hands over, for which syncd must still run.
        if not any(report.state is ChildState.STOPPING for report in reports):
            for report in reports:
                if files.lost(report):
                    node.said_removed(f"the files of hafw-{report.name}")
                    node.tell(SetWanted(report.name, False, "its files were removed"))
                    node.tell(SetWanted(report.name, True))
                    break
        await beat()
        for _ in range(CALM_BEATS):
            if before is None or before != _stamps(node):
                break
            await beat()


def _stamps(node: Node) -> object:
    """Another value if a file was made or removed in the folder."""
    with suppress(OSError):
        return os.stat(node.paths.run).st_mtime_ns
    return None
