"""Writes the two durable files of leased in threads: a disk may take as long as it likes. Shell.

The core asks for the next write of a file when it was told how the last one ended. Somebody may
remove the files under the running process, which the next one would pay for: so a thread looks
once a second, and writes them again.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable

from cluster.lease.events import (
    NEWCOMER,
    EraFailed,
    EraPersisted,
    VoterRecord,
    VotersFailed,
    VotersPersisted,
)
from cluster.leased.era_file import had_voters, read_era, write_durable, write_era
from cluster.leased.realtime import be_helper
from cluster.leased.voters_file import encode_voters, read_voters, write_voters
from hafw.config.model import ClusterConfig, VoterSet
from hafw.errors import StateError
from hafw.paths import NodePaths
from hafw.root_helper import AsRoot

Written = EraPersisted | EraFailed | VotersPersisted | VotersFailed

LOOK_S = 1.0
SAID_S = 60.0


class DiskWriter:
    """`wake` gets one octet when a write has ended. The voters file is written before an era,
    should there be none yet, or no more: the era file says that there is one."""

    def __init__(self, paths: NodePaths, wake: socket.socket, config: ClusterConfig) -> None:
        """Reads both. Raises StateError if the era cannot be known, or if the node is to act as
        one of two though its voters file names others than the two."""
        self.era = read_era(paths.era)
        """The last one that was made durable; nothing above it was promised."""
        self.wrong = ""
        """What is wrong with the voters file."""
        self.record = VoterRecord(config.voters)
        """What the core begins with."""
        if config.quorum == "two-node":  # Their set does not change: the file is only looked at.
            self._stored = _only_the_two(paths, config.voters)
        else:
            self.record, self.wrong = read_voters(
                paths.voters, config.voters, first_start=not had_voters(paths.era)
            )
            self._stored = self.record
        # What the voters file holds, or is to hold: all that others were told of sets.
        self._paths = paths
        self._wake = wake
        self._lock = threading.Lock()  # Of both files. The lease loop never takes it.
        self._done: deque[Written] = deque()
        self._said, self._said_until = "", 0.0
        self._store = AsRoot(self._store_files)
        self._missing = AsRoot(self._missing_files)

    def begin(self) -> str:
        """Make the next era durable, before anything is heard or said. Why not; empty: it is."""
        try:
            if self.wrong:
                write_voters(self._paths.voters, self._stored)
            self._write(self.era + 1)
        except OSError as error:
            return error.strerror or str(error)
        return ""

    def keep(self, tell: Callable[..., None]) -> None:
        """Until the process ends, write again what somebody removes. `tell` logs."""
        threading.Thread(target=self._keep, args=(tell,), name="keep", daemon=True).start()

    def alarms(self) -> list[str]:
        return [self._said] if time.monotonic() < self._said_until else []

    def write_era(self, era: int) -> None:
        threading.Thread(target=self._era, args=(era,), name="era", daemon=True).start()

    def write_voters(self, record: VoterRecord) -> None:
        threading.Thread(target=self._voters, args=(record,), name="voters", daemon=True).start()

    def finished(self) -> list[Written]:
        events: list[Written] = []
        while self._done:
            events.append(self._done.popleft())
        return events

    def _era(self, era: int) -> None:
        try:
            be_helper()
            with self._lock:
                self._write(era)
            self._done.append(EraPersisted(era))
        except OSError as error:
            self._done.append(EraFailed(era, error.strerror or str(error)))
        self._wake.send(b"e")

    def _voters(self, record: VoterRecord) -> None:
        try:
            be_helper()
            with self._lock:
                self._store(encode_voters(record), None)
                self._stored = record
            self._done.append(VotersPersisted(record))
        except OSError as error:
            self._done.append(VotersFailed(error.strerror or str(error)))
        self._wake.send(b"v")

    def _write(self, era: int) -> None:
        self._store(encode_voters(self._stored), era)
        self.era = era

    def _store_files(self, voters: bytes, era: int | None) -> None:
        """Write the voters file, or an era. An era is never written without a voters file."""
        if era is None or not self._paths.voters.exists():
            write_durable(self._paths.voters, voters)
        if era is not None:
            write_era(self._paths.era, era)

    def _missing_files(self) -> str:
        files = (self._paths.voters, self._paths.era)
        return " and ".join(str(file) for file in files if not os.path.exists(file))

    def _keep(self, tell: Callable[..., None]) -> None:
        be_helper()
        while True:
            time.sleep(LOOK_S)
            if said := self.put_back():
                tell("state_files_removed", text=said)

    def put_back(self) -> str:
        """What is to be said of files that were missing; empty: none was."""
        with self._lock:
            try:
                gone = self._missing()
            except OSError:  # The root helper has ended, and the daemon is stopping.
                return ""
            if not gone or not self.era:  # Without an era the core has the first one written.
                return ""
            said = f"somebody removed {gone}"
            try:
                self._write(self.era)
            except OSError as error:
                said += (
                    f", and hafw-leased cannot write it again ({error.strerror or error}): do not "
                    f"restart it before it can; see: df {self._paths.lib}"
                )
            else:
                said += ": written again"
        self._said, self._said_until = said, time.monotonic() + SAID_S
        return said


def _only_the_two(paths: NodePaths, two: VoterSet) -> VoterRecord:
    """What the file holds, or is to hold.

    A set that leads away from {a, b} takes both: each has stored it first. So a node whose file
    names just the two, and none to follow, may decide alone, whatever the others are told to be:
    nobody is in a later set. Any other record might have others hold the group beside it; a new
    node's too, as the others may have founded with it and it died before its file said so, and
    that of one whose file is damaged, or gone: the era file says that there was one. StateError.
    """
    path, new = paths.voters, not had_voters(paths.era)
    if new and not path.exists():
        return VoterRecord(two)
    record, wrong = read_voters(path, two, first_start=new)
    if wrong:
        raise StateError(
            f"quorum: two-node: {wrong}, so this node may have known voters beside the two, who "
            "would hold its groups while it decides alone. If there are such voters, put the "
            "former cluster.yaml back and take them out there; if there are none, remove what is "
            f"left of {path}, and the word `voters` in {paths.era} (not the number)"
        )
    if record.current.id == NEWCOMER:
        raise StateError(
            f"quorum: two-node: {path} says that this node was to found a cluster by another "
            "cluster.yaml: put that back and go on from there; or, if none of its nodes has ever "
            "known any voters (hafwctl cluster voters: set 0), remove the file on both, and the "
            f"word `voters` in {paths.era} (not the number)"
        )
    if record.current.members == two.members and record.next is None:
        if not record.lost:
            return record
        fault = "this node has lost its voters file once, and was not added anew since"
    else:
        latest = record.next or record.current
        nodes = ", ".join(map(str, latest.members))
        fault = f"voter set {latest.id} is nodes {nodes}, as {path} says"
    raise StateError(
        f"quorum: two-node is for voters {' and '.join(map(str, two.members))} alone, and "
        f"{fault}: put the former cluster.yaml back, take the others out with hafwctl cluster "
        "voters --remove (or this node, and add it again), then say quorum: two-node on both"
    )
