"""Write the era and voters files in threads, so that a slow disk never stalls the loop. Shell.

The core requests the next write of a file only after it has the result of the previous one. If
somebody removes the files while the daemon runs, the next start would find its state lost. A
thread therefore checks them once a second and restores them.

The longest lease is stored before each era, so a node that may vote has it on disk.
"""

from __future__ import annotations

import os
import socket
import threading
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress

from cluster.lease.events import (
    NEWCOMER,
    EraFailed,
    EraPersisted,
    TuningRecord,
    VoterRecord,
    VotersFailed,
    VotersPersisted,
)
from cluster.leased.era_file import had_voters, read_era, reserve_space, write_durable, write_era
from cluster.leased.longest_file import read_longest_ms, write_longest_ms
from cluster.leased.realtime import set_helper_priority
from cluster.leased.tuning_file import encode_tuning
from cluster.leased.voters_file import convert_voters, encode_voters, read_voters, write_voters
from hafw.base.conditions import Condition, leased
from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot
from hafw.config.model import ClusterConfig
from hafw.config.sections import DRIFT, LEASE_MS_MAX, VoterSet

WriteResult = EraPersisted | EraFailed | VotersPersisted | VotersFailed

FILE_CHECK_S = 1.0
REMOVED_ALARM_S = 60.0


class DiskWriter:
    """The owner of the era and voters files, which writes them in background threads.

    One byte is sent to `wake` when a write has finished. A missing voters file is written before
    the era, because the era file records that one exists.
    """

    def __init__(
        self,
        paths: NodePaths,
        wake: socket.socket,
        config: ClusterConfig,
        longest_ms: int = LEASE_MS_MAX,
    ) -> None:
        """Read the files. `longest_ms` is the longest lease that this process grants.

        Raises StateError if the era file is unusable, or if the node is in two-node mode although
        its voters file may name other voters.
        """
        self.era = read_era(paths.era)
        """The last era stored durably. Nothing above it was promised."""
        self._own_longest_ms = longest_ms
        self.longest_ms = max(read_longest_ms(paths.longest_lease), self._own_longest_ms)
        """The longest lease of this process, or of an earlier one while that may still run."""
        self._earlier_end = time.monotonic() + self.longest_ms * (1 + DRIFT) / 1000
        self.wrong = ""
        """What is wrong with the voters file, or empty."""
        self.record = VoterRecord(config.voters)
        """The voter record with which the core starts."""
        if config.quorum == "two-node":  # This voter set is fixed, so the file is only checked.
            self._stored = _two_node_record(paths, config.voters)
        else:
            self.record, self.wrong = read_voters(
                paths.voters, config.voters, first_start=not had_voters(paths.era)
            )
            self._stored = self.record
        # `_stored` is the intended content of the voters file. It covers every voter set that this
        # node has announced to its peers.
        self._paths = paths
        self._wake = wake
        self._lock = threading.Lock()  # Guards both files. The lease loop never takes it.
        self._done: deque[WriteResult] = deque()
        self._alarm: Condition | None = None
        self._alarm_until = 0.0
        self._store = AsRoot(self._store_files)
        self._store_longest = AsRoot(self._store_longest_file)
        self._tuning: deque[TuningRecord] = deque(maxlen=1)
        self._store_tuning = AsRoot(self._store_tuning_file)
        self._missing = AsRoot(self._missing_files)

    def begin(self) -> str:
        """Store the next era at start-up, before any datagram. Return the error, or ""."""
        try:
            if self.wrong:
                write_voters(self._paths.voters, self._stored)
            self._write(self.era + 1)
        except OSError as error:
            return error.strerror or str(error)
        with suppress(OSError, ValueError):  # The old file serves until the next write or start.
            convert_voters(self._paths.voters)
        return ""

    def start_monitor(self, log: Callable[..., None]) -> None:
        """Start a thread that restores removed state files and logs each time through `log`."""
        threading.Thread(target=self._monitor, args=(log,), name="keep", daemon=True).start()

    def conditions(self) -> list[Condition]:
        """Return an alarm if a state file was found missing within the last minute."""
        return [self._alarm] if self._alarm and time.monotonic() < self._alarm_until else []

    def write_era(self, era: int) -> None:
        """Start storing the era in the background. `finished` returns the result."""
        threading.Thread(
            target=self._write_era_in_thread, args=(era,), name="era", daemon=True
        ).start()

    def write_voters(self, record: VoterRecord) -> None:
        """Start storing the voter record in the background. `finished` returns the result."""
        threading.Thread(
            target=self._write_voters_in_thread, args=(record,), name="voters", daemon=True
        ).start()

    def write_tuning(self, record: TuningRecord) -> None:
        """Have the monitor store the record within a second, unless a newer one follows."""
        self._tuning.append(record)

    def finished(self) -> list[WriteResult]:
        """Remove and return the results of completed writes, as events for the core."""
        events: list[WriteResult] = []
        while self._done:
            events.append(self._done.popleft())
        return events

    def _write_era_in_thread(self, era: int) -> None:
        """Store the era, queue the result and wake the loop. Runs in its own thread."""
        try:
            set_helper_priority()
            with self._lock:
                self._write(era)
            self._done.append(EraPersisted(era))
        except OSError as error:
            self._done.append(EraFailed(era, error.strerror or str(error)))
        self._wake.send(b"e")

    def _write_voters_in_thread(self, record: VoterRecord) -> None:
        """Store the voter record, queue the result and wake the loop. Runs in its own thread."""
        try:
            set_helper_priority()
            with self._lock:
                self._store(encode_voters(record), None)
                self._stored = record
            self._done.append(VotersPersisted(record))
        except OSError as error:
            self._done.append(VotersFailed(error.strerror or str(error)))
        self._wake.send(b"v")

    def _write(self, era: int) -> None:
        """Store the era synchronously, after the voters file if that is missing."""
        if self.longest_ms > LEASE_MS_MAX:
            self._store_longest(self.longest_ms)
        self._store(encode_voters(self._stored), era)
        self.era = era

    def _store_files(self, voters: bytes, era: int | None) -> None:
        """Write the voters file if `era` is None, else the era and any missing voters file."""
        if era is None or not self._paths.voters.exists():
            write_durable(self._paths.voters, voters)
        if era is not None:
            write_era(self._paths.era, era)
            reserve_space(self._paths.voters)  # An older release may have written that file.

    def _store_longest_file(self, longest_ms: int) -> None:
        """Write the longest lease."""
        write_longest_ms(self._paths.longest_lease, longest_ms)

    def _store_tuning_file(self, content: bytes) -> None:
        """Write the tuning record. If that fails, the next process starts with an older one."""
        with suppress(StateError):
            write_atomically(self._paths.lease_tuning, content, mode=0o600)

    def forget_earlier_leases(self, now: float) -> None:
        """Store this process's own longest lease, once those of earlier ones have ended."""
        if self.longest_ms > self._own_longest_ms and now >= self._earlier_end:
            with self._lock, suppress(OSError):  # The longer duration is safe until the next try.
                self._store_longest(self._own_longest_ms)
                self.longest_ms = self._own_longest_ms

    def _missing_files(self, longest_ms: int) -> str:
        """Return the paths of the missing state files as text, or "" if all exist."""
        files = [self._paths.voters, self._paths.era]
        files += [self._paths.longest_lease] if longest_ms > LEASE_MS_MAX else []
        return " and ".join(str(file) for file in files if not os.path.exists(file))

    def _monitor(self, log: Callable[..., None]) -> None:
        """Check the state files once a second, forever, and restore missing ones."""
        set_helper_priority()
        while True:
            time.sleep(FILE_CHECK_S)
            self.forget_earlier_leases(time.monotonic())
            if self._tuning:
                with suppress(OSError):  # The root helper has ended, and the daemon is stopping.
                    self._store_tuning(encode_tuning(self._tuning.pop()))
            if message := self.restore_missing():
                log("state_files_removed", text=message)

    def restore_missing(self) -> str:
        """Rewrite missing state files. Return a message about them, or "" if none was missing."""
        with self._lock:
            try:
                gone = self._missing(self.longest_ms)
            except OSError:  # The root helper has ended, and the daemon is stopping.
                return ""
            if not gone or not self.era:  # Without an era, the core requests the first write.
                return ""
            try:
                self._write(self.era)
                alarm = leased.STATE_FILES_RESTORED(file=gone)
            except OSError as error:
                alarm = leased.STATE_FILES_LOST(
                    file=gone, error=error.strerror or str(error), directory=str(self._paths.lib)
                )
        self._alarm = alarm
        self._alarm_until = time.monotonic() + REMOVED_ALARM_S
        return str(alarm)


def _two_node_record(paths: NodePaths, two: VoterSet) -> VoterRecord:
    """Return the voter record for two-node mode. Raises StateError if other voters may exist.

    A change away from the set {a, b} needs both nodes to store the new set first. So if a node's
    file names only the two and no pending set, no later set exists, and the node may decide alone
    whatever the other nodes' configuration says.

    With any other record, other voters might hold the group at the same time. That includes a new
    node's record, because the others may have founded the cluster with it and it crashed before
    storing that. It also includes a file that is damaged, or missing although the era file records
    one.
    """
    path = paths.voters
    new = not had_voters(paths.era)
    if new and not path.exists():
        return VoterRecord(two)
    record, wrong = read_voters(path, two, first_start=new)
    if wrong:
        raise StateError(
            f"quorum: two-node: {wrong}, so this node may have known other voters than these "
            "two, which could cause a split brain. If there are such voters, put the former "
            "cluster.yaml back and remove them with hafwctl node remove; if there are none, "
            f"remove what is left of {path}, and the word `voters` in {paths.era} (not the "
            "number)"
        )
    if record.current.id == NEWCOMER:
        raise StateError(
            f"quorum: two-node: {path} says that this node was to found a cluster with another "
            "cluster.yaml: restore that file and continue from there; or, if none of its nodes "
            "has ever known any voters (`voters_id` is 0 in its status), remove the file on "
            f"both, and the word `voters` in {paths.era} (not the number)"
        )
    if record.current.members == two.members and record.next is None:
        if not record.lost:
            return record
        fault = "this node has lost its voters file, and was not added again since"
    else:
        latest = record.next or record.current
        nodes = ", ".join(map(str, latest.members))
        fault = f"voter set {latest.id} is nodes {nodes}, as {path} says"
    raise StateError(
        f"quorum: two-node is for voters {' and '.join(map(str, two.members))} alone, and "
        f"{fault}: put the former cluster.yaml back, remove the others with hafwctl cluster "
        "voters --remove (or this node, and add it again), then set quorum: two-node on both"
    )
