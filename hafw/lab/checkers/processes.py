"""Start the checkers' child processes, collect their records, and compute verdicts."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import msgspec

from hafw.config.load import load_cluster
from hafw.config.sections import LEASE_MS_MAX
from hafw.lab.checkers.gate_record import SAMPLE_S, DeadlineRecord, DeviceRecord
from hafw.lab.checkers.injection import FrameRecord
from hafw.lab.checkers.overlap import (
    FORWARDED_SHARE_MIN,
    DeadlineChange,
    FrameVerdict,
    GateVerdict,
    MoveWindow,
    Span,
    evaluate_frames,
    evaluate_gates,
    shortest_renewal_ns,
    stand_in_spans,
    taken_over_ns,
)
from hafw.lab.probes.loop import TICK_NS
from hafw.lab.probes.plan import Addresses
from hafw.lab.probes.process import LineProcess, spawn_here

ASK_S = 10.0
_ASK = b'{"op": "report"}'


class GateRecord(msgspec.Struct, frozen=True):
    """What the gate checker observed for one group since its previous record."""

    deadlines: DeadlineRecord
    devices: DeviceRecord
    group: str
    lease_ns: int
    """The lease of cluster.yaml. If the lease tunes itself, no node acquires a shorter one."""
    is_tuned: bool = False
    allows_stand_ins: bool = False

    def changes(self, node: str) -> list[DeadlineChange]:
        """Return the recorded changes of a node's gate deadlines for this group."""
        return self.deadlines.changes[node][self.group]

    def takeover_ns(self, after_ns: int, not_by: str) -> int | None:
        """Return when a gateway other than `not_by` first opened its gate after `after_ns`."""
        moments = [
            moment
            for node in self.deadlines.changes
            if node != not_by
            and (moment := taken_over_ns(self.changes(node), after_ns)) is not None
        ]
        return min(moments, default=None)

    def stand_ins(self) -> list[Span]:
        """Return the spans in which a stand-in lets two gateways accept packets."""
        if not self.allows_stand_ins:
            return []
        gateways = [self.changes(node) for node in self.deadlines.changes]
        return stand_in_spans(gateways, max(self.lease_ns, LEASE_MS_MAX * 1_000_000))

    def verdict(self, moves: Sequence[MoveWindow], *, dark: bool = False) -> GateVerdict:
        """Evaluate the record for split brain. `dark` means that the drill had a cold start."""
        nodes = sorted(self.deadlines.changes)
        gateways = [self.changes(node) for node in nodes]
        seen_ns = shortest_renewal_ns(gateways) if self.is_tuned else None
        return evaluate_gates(
            gateways,
            [self.devices.unguarded[node][self.group] for node in nodes],
            end_ns=self.deadlines.end_ns,
            moves=moves,
            sample_gaps_ns=self.deadlines.gaps_ns,
            look_gap_ns=self.devices.gap_ns_max,
            lease_ns=max(self.lease_ns, seen_ns or 0),
            stand_ins=self.stand_ins(),
            dark=dark,
            problem="" if self.devices.looks else "the interfaces were not checked",
            lease_cpu_gap_ns=self.deadlines.lease_cpu_gap_ns,
        )


class _Checker:
    """A base class for checkers: child processes that record observations until queried.

    Each command is a module name and its arguments; `--config` is added.
    """

    def __init__(self, config_file: Path, *commands: tuple[str, ...]) -> None:
        self._children: list[LineProcess] = []
        self._cluster = load_cluster(config_file)
        config = ("--config", str(config_file))
        try:
            for command in commands:
                child = LineProcess(spawn_here, "", *command, *config, cluster=self._cluster)
                self._children.append(child)
            self._ask()
        except BaseException:
            self.close()
            raise

    @property
    def pids(self) -> list[int]:
        """The PIDs of the checker's child processes."""
        return [child.pid for child in self._children]

    def _ask(self) -> list[bytes]:
        """Return each child's raw record of the time since the previous request."""
        return [child.ask(_ASK, timeout_s=ASK_S) for child in self._children]

    def close(self) -> None:
        """Stop the checker's child processes."""
        for child in self._children:
            child.close()


class GateChecker(_Checker):
    """The checker that detects split brain by sampling every gateway's gate state in the
    kernel.
    """

    def __init__(
        self, config_file: Path, group: str, prefix: str = "hafw-", sample_s: float = SAMPLE_S
    ) -> None:
        self._group = group
        module = "hafw.lab.checkers.gate_record"
        arguments = ("--prefix", prefix, "--sample-s", str(sample_s))
        super().__init__(
            config_file, (module, "deadlines", *arguments), (module, "devices", *arguments)
        )

    def take(self) -> GateRecord:
        """Return what the checker has observed since the last call."""
        deadlines, devices = self._ask()
        return GateRecord(
            msgspec.json.decode(deadlines, type=DeadlineRecord),
            msgspec.json.decode(devices, type=DeviceRecord),
            self._group,
            self._cluster.lease.base_ms * 1_000_000,
            self._cluster.tunes_lease,
            allows_stand_ins=self._cluster.quorum != "strict",
        )


class InjectingChecker(_Checker):
    """A base class for checkers whose child injects numbered frames into every gateway."""

    def take(self) -> FrameRecord:
        """Return what the checker has observed since the last call."""
        return msgspec.json.decode(self._ask()[0], type=FrameRecord)

    def verdict(
        self,
        moves: Sequence[MoveWindow],
        faults_ns: Sequence[int] = (),
        *,
        share_min: float = FORWARDED_SHARE_MIN,
        dark_ns: int = 0,
        stand_ins: Sequence[Span] = (),
    ) -> FrameVerdict:
        """Evaluate everything since the last `take` or `verdict` for split brain.

        `faults_ns` has the times of the faults in ascending order. `dark_ns` is how long no node
        could forward.
        """
        record = self.take()
        problem = ""
        if record.strayed:
            problem = f"{record.strayed} frames left by a gateway they were not given to"
        return evaluate_frames(
            record.dual,
            interval_ns=TICK_NS,
            injected=record.injected,
            forwarded=record.forwarded,
            moves=moves,
            faults_ns=faults_ns,
            unnoted=record.unnoted,
            share_min=share_min,
            dark_ns=dark_ns,
            problem=problem,
            stand_ins=stand_ins,
        )


class FrameChecker(InjectingChecker):
    """The checker that detects split brain by injecting frames and seeing who forwards them."""

    def __init__(
        self, config_file: Path, addresses: Sequence[Addresses], switch: str = "hafw-sw"
    ) -> None:
        arguments = ["--switch", switch]
        for place in addresses:
            arguments += ["--client", place.client, "--server", place.server]
        super().__init__(config_file, ("hafw.lab.checkers.forwarding", *arguments))
