"""The component that watches the inspection engine, and makes its failure a fault. Shell.

The queues are read from the ruleset in the kernel (`hafw.policy.compiler.inspection`), so they
are those of the policy in force, however it was loaded.
"""

from __future__ import annotations

import asyncio
import errno
import os
import re
import struct
import time
from collections.abc import Collection, Iterator
from contextlib import closing, suppress
from itertools import chain, pairwise
from pathlib import Path
from typing import NamedTuple

import structlog

from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition, fitness, inspection
from hafw.base.errors import KernelError
from hafw.base.ipc.messages import Fault
from hafw.base.paths import NodePaths
from hafw.base.process.instance import process_state
from hafw.config.health_checks import CHECK_WEIGHT
from hafw.config.model import ClusterConfig
from hafw.features.inspection.drop_log import DropLog
from hafw.features.inspection.sharing import TOPIC, EngineSharing, reported_connections
from hafw.kernel.nfqueue import QueueWatch, read_queues, socket_inode
from hafw.kernel.nft.messages import element_key, read_elements
from hafw.kernel.nft.tables import inet_table_exists
from hafw.policy.compiler.names import INSPECT_QUEUES_SET, POLICY_TABLE
from hafw.runtime.channel import PolicyChannel
from hafw.runtime.clients.client import LocalClient
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    ForeignRulesChanged,
    InterfacesChanged,
    LeasedPolled,
    NextPass,
    NodeEvent,
    OwnTablesChanged,
    Reconciler,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.faults import FaultSource

POLL_S = 0.2
SETTLE_MS = 300
"""How much later than this gateway another may notice that its engine has stopped too."""
OVERLOAD_ALARM_S = 60.0
FILES_MAX = 16
FILE_BYTES_MAX = 1 << 20
_DEFAULT_FILES = ("/etc/suricata/suricata.yaml", "/usr/local/etc/suricata/suricata.yaml")
_WORD = re.compile(r"[\w./+@-]+")
_SURVIVABLE = ("ignore", "pass-packet", "pass-flow", "bypass")


def loaded_queues() -> dict[int, bool] | None:
    """Return the inspection queues of the policy in the kernel, each with True for `fail: accept`.

    Returns None without a policy. Raises KernelError.
    """
    try:
        keys = [
            element_key(element) for element in read_elements(POLICY_TABLE, INSPECT_QUEUES_SET)
        ]
    except KernelError as error:
        if error.errno != errno.ENOENT:
            raise
        return {} if inet_table_exists(POLICY_TABLE) else None
    return {number: bool(passes) for number, passes in struct.iter_unpack("=II", b"".join(keys))}


class InspectionMonitor(Reconciler):
    """The component that polls the engine's queues while a rule has `inspect`."""

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        faults: FaultSource,
        channel: PolicyChannel,
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._groups = [group.index for group in config.groups.values()]
        self._faults = faults
        self._paths = paths
        self._watch = QueueWatch()
        self._sharing = EngineSharing(config, paths, channel)
        # Only root can enter the run directory. The link there serves settings of older releases.
        self._socket = Path(f"{paths.run.parent}-{paths.node}-inspection.sock")
        self._drop_log = DropLog(
            self._socket, self._held_groups, self._sharing.report, paths.inspection_socket
        )
        self._log = log
        self._engine = Engine()
        self._engine_port: int | None = None
        channel.serve(TOPIC, self._on_report)
        self._queues: dict[int, bool] = {}
        self._inspects: bool | None = None
        self._leased_pid = 0
        self._told: tuple[int, bool] | None = None
        self._is_outdated = True
        self._failure: Condition | None = None
        self._error = ""
        self._last_dropped: int | None = None
        self._dropped = 0
        self._overloaded_until = 0.0

    async def run(self) -> None:
        """Watch the queues and read the engine's log, until cancelled."""
        async with asyncio.TaskGroup() as group:
            group.create_task(self._drop_log.run())
            group.create_task(self._sharing.run())
            await super().run()

    def close(self) -> None:
        """Close the socket for the engine's log."""
        self._drop_log.close()

    def on_event(self, event: NodeEvent) -> None:
        """Read the queue numbers again when the policy has changed, and check the way to them."""
        if isinstance(event, OwnTablesChanged):
            self._is_outdated = True
            self.wake()
        elif isinstance(event, InterfacesChanged | ForeignRulesChanged):
            self._sharing.recheck()
        elif isinstance(event, LeasedPolled) and event.status is not None:
            self._leased_pid = event.status.pid
            self._tell_leased()

    def _tell_leased(self) -> None:
        """Tell hafw-leased whether the policy inspects, which rules out a stand-in (ADR 0089)."""
        if self._inspects is None or self._told == (self._leased_pid, self._inspects):
            return
        if LocalClient(self._paths).tell_inspects(self._inspects):
            self._told = self._leased_pid, self._inspects

    def conditions(self) -> list[Condition]:
        """Return the engine's state, while the policy needs an engine."""
        if not self._queues:
            return []
        found = [self._failure or inspection.INSPECTION_RUNS()]
        if not self._failure and self._engine.is_stopped():
            found = [inspection.INSPECTION_STOPPED(pid=self._engine.pid)]
        if not self._failure and time.monotonic() < self._overloaded_until:
            found.append(inspection.INSPECTION_OVERLOADED())
        if error := self._error or self._drop_log.error:
            found.append(inspection.INSPECTION_UNWATCHED(error=error))
        if self._engine.lacks_drop_log and not self._drop_log.writers:
            found.append(inspection.DROP_LOG_MISSING(file=str(self._socket)))
        if self._engine.drops_after_gaps:
            found.append(inspection.DROPS_AFTER_MOVES())
        if self._sharing.error:
            found.append(inspection.INSPECTION_NOT_SHARED(error=self._sharing.error))
        return found

    def counters(self) -> dict[str, int]:
        """Return the connections that the engine has blocked, and the packets it has missed."""
        if not self._queues:
            return {}
        return {"inspection_blocked": self._drop_log.ended, "inspection_overflow": self._dropped}

    async def reconcile(self) -> NextPass:
        """Judge the engine once, and tell hafw-leased the result."""
        try:
            if self._is_outdated:
                self._is_outdated = False
                if (found := await asyncio.to_thread(loaded_queues)) is not None:
                    self._queues = found
                    self._inspects = bool(found)
                    self._sharing.follow(inspects=self._inspects)
                    self._tell_leased()
            if not self._queues:
                self._faults.report([])
                self._drop_log.close()
                return WHEN_WOKEN
            await self._judge_engine()
            await self._drop_log.listen(self._engine.uid)
        except (KernelError, OSError) as error:
            self._error = str(error)
            self._is_outdated = True
            return ON_TICK
        self._error = ""
        for facts in self._drop_log.tally.take(now=time.monotonic()):
            self._log.info("inspection_dropped", **facts)
        return NextPass(rest_s=POLL_S, poll_s=0)

    def _held_groups(self) -> list[int]:
        """Return the groups whose gate is open. Only their deletions are replicated."""
        with closing(GateReader.open(self._paths)) as gate:
            return [group for group in self._groups if gate.left_s(group)]

    async def _on_report(self, request: bytes) -> bytes:
        """Answer another gateway's report of blocked connections."""
        await self._drop_log.on_report(reported_connections(request))
        return b""

    async def _judge_engine(self) -> None:
        """Sample the queues, and report a dead or stalled engine as a fault. Raises OSError."""
        samples = read_queues()
        now = time.monotonic()
        dropped = sum(samples[number].dropped for number in self._queues.keys() & samples.keys())
        if self._last_dropped is not None and dropped > self._last_dropped:
            self._dropped += dropped - self._last_dropped
            self._overloaded_until = now + OVERLOAD_ALARM_S
        self._last_dropped = dropped
        reason = self._watch.failure(sorted(self._queues), samples, now=now)
        if reason and not self._failure:
            # The flows are about to move to an engine that does not know what was blocked.
            await self._drop_log.finish()
        self._sharing.advertise(None if reason else sum(samples[n].waiting for n in self._queues))
        # With `fail: drop` the fault is hard, so that no drain or move leads into an outage.
        soft = all(self._queues.values())
        kind = inspection.INSPECTION_BYPASSED if soft else fitness.INSPECTION_FAILS
        self._failure = failure = kind(reason=reason) if reason else None
        self._faults.report(
            Fault(group, "inspection", failure, CHECK_WEIGHT, settle_ms=SETTLE_MS, soft=soft)
            for group in self._groups
            if failure
        )
        ports = (
            samples[number].port_id for number in sorted(self._queues.keys() & samples.keys())
        )
        await self._follow_engine(next(ports, None))

    async def _follow_engine(self, port_id: int | None) -> None:
        """Examine each new engine once, because later edits of its files do not affect it."""
        if port_id is None:
            self._engine = Engine(self._engine.uid)
        elif port_id != self._engine_port:
            sockets = (self._socket, self._paths.inspection_socket)
            self._engine = await asyncio.to_thread(examine_engine, port_id, sockets)
        self._engine_port = port_id


# ---- Find the process that reads the inspection queues, and check Suricata's settings -----------
# Suricata connects to a socket that appears after its start only at its next drop. A missing
# connection therefore proves nothing, and its configuration files are read instead.


class Engine(NamedTuple):
    """The engine's user and process, and the mistakes in its settings if it is Suricata."""

    uid: int = 0
    lacks_drop_log: bool = False
    drops_after_gaps: bool = False
    pid: int = 0

    def is_stopped(self) -> bool:
        """Return True if a signal has stopped the process. An idle queue does not show that."""
        state = process_state(self.pid)
        return state is not None and state[0] == "T"


def examine_engine(port_id: int, sockets: Collection[Path]) -> Engine:
    """Examine the process that has a netlink port. Its drop log should go to one of `sockets`."""
    with suppress(OSError):  # The engine has ended.
        if process := _owner(port_id):
            return examine_process(process, sockets)._replace(pid=int(process.name))
    return Engine()


def examine_process(process: Path, sockets: Collection[Path]) -> Engine:
    """Examine the engine that has this directory in /proc. Raises OSError."""
    uid = process.stat().st_uid
    program, *arguments = os.fsdecode((process / "cmdline").read_bytes()).split("\0")
    if Path(program).name != "suricata":
        return Engine(uid)
    words = [*_file_words(process, arguments), *_WORD.findall(" ".join(arguments))]
    settings = {key.rpartition(".")[2]: value for key, value in pairwise(words)}
    policy = settings.get("error-policy") or settings.get("exception-policy")
    joins_midway = settings.get("midstream", "").lower() in ("true", "yes")
    names = {f"{prefix}{socket}" for socket in sockets for prefix in ("", "/var")}
    return Engine(uid, names.isdisjoint(words), joins_midway and policy not in _SURVIVABLE)


def _owner(port_id: int) -> Path | None:
    """Return the /proc directory of a netfilter socket's process. Its port is often its pid."""
    wanted = f"socket:[{socket_inode(port_id)}]"
    for process in chain([Path(f"/proc/{port_id}")], Path("/proc").glob("[0-9]*")):
        with suppress(OSError):
            for descriptor in (process / "fd").iterdir():
                with suppress(FileNotFoundError):
                    if str(descriptor.readlink()) == wanted:
                        return process
    return None


def _file_words(process: Path, arguments: list[str]) -> Iterator[str]:
    """Yield the words of Suricata's main file and of those that it includes, without comments."""
    parts = [part for argument in arguments for part in argument.split("=", 1)]
    main = [Path(value) for option, value in pairwise(parts) if option == "-c"]
    files = main or [Path(name) for name in _DEFAULT_FILES]
    directory = files[0].parent
    files += [directory / value for option, value in pairwise(parts) if option == "--include"]
    for file in files:
        words = _WORD.findall(re.sub(r"#.*", "", _read(process, file)))
        yield from words
        for word in words:
            if word.endswith((".yaml", ".yml")) and len(files) < FILES_MAX:
                files.append(directory / word)


def _read(process: Path, file: Path) -> str:
    """Return the start of a regular file as a process sees it, or "" if it cannot be read."""
    path = process / ("root" if file.is_absolute() else "cwd") / str(file).lstrip("/")
    with suppress(OSError):
        if path.is_file():
            with os.fdopen(os.open(path, os.O_RDONLY | os.O_NONBLOCK), "rb") as stream:
                return os.fsdecode(stream.read(FILE_BYTES_MAX) or b"")
    return ""


def add_to(node: NodeContext) -> None:
    """Monitor the inspection engine."""
    faults = node.faults.source("inspection")
    node.add(InspectionMonitor(node.config, node.paths, faults, node.peers.channel, node.log))
