"""The component that runs hafw-probed, and reports what its self-test finds. Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress

from msgspec.structs import replace

from cluster.gate.deadlines import GateReader
from hafw.base.conditions import Condition, fitness, self_test
from hafw.base.conditions.catalogue import FROM_PROBED
from hafw.base.conditions.model import accept
from hafw.base.errors import HafwError
from hafw.base.ipc.messages import Fault
from hafw.base.paths import NodePaths
from hafw.config.attraction.observed import Observation
from hafw.config.model import ClusterConfig
from hafw.config.probe_paths import probe_paths, reach_targets
from hafw.features.selftest.contract import (
    DAEMON,
    REACH_FILE,
    ProbedReport,
    ReachReport,
    probed_config_id,
    read_reach,
)
from hafw.features.selftest.stall import StallWatch
from hafw.features.selftest.standing import GroupStanding, group_standing
from hafw.features.selftest.verdict import CONDITIONS_MAX, RECOVERY_S
from hafw.runtime.auxiliary import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.runtime.children import Children
from hafw.runtime.component import ON_TICK, WHEN_WOKEN, LeasedPolled, NextPass, NodeEvent
from hafw.runtime.context import NodeContext
from hafw.runtime.faults import FaultReporter
from hafw.runtime.supervisor import AuxiliaryTimers

TIMERS = AuxiliaryTimers(backoff_s_max=2.0, kill_after_s=1.0, give_up_after_s=2.0)
SPEC = AuxiliaryDaemonSpec(DAEMON, "hafw.features.selftest.daemon", TIMERS, ProbedReport.FILE)
SILENT_S = 60.0
"""The age of its report at which hafw-probed counts as hanging."""
_UNKNOWN = "self-test: hafw-probed reports an unknown condition"


class SelfTestDaemon(AuxiliaryDaemon):
    """The component that runs hafw-probed unless cluster.yaml turns the self-test off.

    It passes the daemon's resignations on to hafw-leased. `arguments` are ``--node`` and
    ``--config`` with their values. No hafw-probed runs until `settled` is set, because its probes
    would fail on interfaces that are just coming or going. The resignations of the one before
    stay in force for the shortest time that a resignation lasts.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        faults: FaultReporter,
        arguments: Sequence[str],
        settled: asyncio.Event | None = None,
    ) -> None:
        wanted = config.runs_self_test and config.nodes[paths.node].role == "gateway"
        super().__init__(SPEC, paths, children, arguments, wanted=wanted)
        self._settled = settled
        self._config = config
        self._faults = faults.source("self_test")
        self._report = ProbedReport()
        self._carried = ProbedReport.read(paths) if self._is_held and wanted else ProbedReport()
        self._carried_until = time.monotonic() + RECOVERY_S
        self._targets = reach_targets(config, paths.node) if wanted else {}
        self._groups = [name for name, group in config.groups.items() if paths.node in group.order]
        self._reach = ReachReport()
        self._gate: GateReader | None = None
        self._term_starts: dict[str, tuple[int, float]] = {}
        """Each group's latest term here, and when it was first seen."""
        self._stall = StallWatch({path.peer for path in probe_paths(config, paths.node)})
        self._read_reach()
        self._report_faults()

    @property
    def _is_held(self) -> bool:
        """True while interfaces are still coming or going."""
        return self._settled is not None and not self._settled.is_set()

    async def run(self) -> None:
        """Keep hafw-probed from running until the interfaces have settled, and then run it."""
        if self._settled is not None and self._is_held:
            self._start_or_adopt(wanted=False)
            await self._settled.wait()
        await super().run()

    def _is_current(self) -> bool:
        """Return True if hafw-probed may run, and reports the digest of this cluster.yaml."""
        digest = ProbedReport.read(self._paths).config
        return not self._is_held and digest == probed_config_id(self._config)

    async def reconcile(self) -> NextPass:
        """Read the daemon's report, and tell hafw-leased its faults."""
        if not self._wanted:
            (self._paths.run / REACH_FILE).unlink(missing_ok=True)
            return WHEN_WOKEN
        self._report = ProbedReport.read(self._paths)
        self._read_reach()
        self._report_faults()
        return ON_TICK

    def on_event(self, event: NodeEvent) -> None:
        """Note on every tick whether the self-test runs, and which peers could take part."""
        if isinstance(event, LeasedPolled) and self._wanted:
            peers = event.status.peers if event.status else []
            alive = {self._config.node_name(peer.node_id) for peer in peers if peer.alive}
            self._stall.update(self._report, alive, now=time.monotonic())

    def close(self) -> None:
        """Unmap the gate."""
        if self._gate is not None:
            self._gate.close()
            self._gate = None

    def _read_reach(self) -> None:
        """Read the results for VIPs and foreign MACs. Map the gate again, as it may be new."""
        if not self._targets:
            return
        report = read_reach(self._paths)
        alarms = [(target, accept(why, _UNKNOWN, FROM_PROBED)) for target, why in report.alarms]
        self._reach = replace(report, alarms=alarms)
        with suppress(HafwError, OSError):
            gate = GateReader.open(self._paths)
            self.close()
            self._gate = gate

    def _dead_port(self, name: str) -> Condition | None:
        """Return the condition for the first dead port that a group needs."""
        group = self._config.groups[name]
        for segment in self._report.dead_segments:
            if segment in group.segments and segment not in group.optional_segments:
                return self_test.PORT_DEAD(segment=segment)
        return None

    def _standings(self) -> dict[str, GroupStanding]:
        """Judge each tested group by its term at this moment, so no older result confirms it."""
        now = time.monotonic()
        tested = {target.group for target in self._targets}
        found = {}
        for name in self._groups:
            dead_port = self._dead_port(name)
            if name not in tested and dead_port is None:
                continue
            term = self._gate.term(self._config.groups[name].index) if self._gate else 0
            known_term, since = self._term_starts.get(name, (0, now))
            if term != known_term:
                since = now
                self._term_starts[name] = (term, now)
            found[name] = group_standing(
                self._reach,
                self._targets,
                name,
                term=term,
                held_s=now - since,
                dead_port=dead_port,
            )
        return found

    def observations(self) -> list[Observation]:
        """Return whether hosts could reach this gateway, and whether probes have as the holder."""
        return [
            Observation(
                name,
                unable=self._dead_port(name) or next(iter(standing.refusals), None),
                is_weighed=True,
                astray=standing.astray,
                reach=standing.reach,
                foreign_mac=standing.foreign_mac,
            )
            for name, standing in self._standings().items()
        ]

    def _report_faults(self) -> None:
        """Tell hafw-leased the groups that the self-test has resigned from, and the bad ports."""
        groups = self._config.groups
        code = fitness.SELF_TEST_FAILED.code
        carried = self._carried if time.monotonic() < self._carried_until else ProbedReport()
        faults = [
            Fault(groups[name].index, code, accept(reason, code, [code]))
            for name, reason in (carried.unfit | self._report.unfit).items()
            if name in groups
        ]
        if self._config.self_test.failover:
            dead = {*carried.dead_segments, *self._report.dead_segments}
            for group in groups.values():
                for segment in sorted(dead.intersection(group.segments)):
                    why = self_test.PORT_DEAD(segment=segment)
                    faults.append(Fault(group.index, why.code, why, segment=segment, soft=True))
            for name, standing in self._standings().items():
                for segment, why in standing.faults.items():
                    fault = Fault(groups[name].index, why.code, why, segment=segment, soft=True)
                    faults.append(replace(fault, settle_ms=standing.settle_ms))
        self._faults.report(faults)

    def conditions(self) -> list[Condition]:
        """Return the self-test's findings, or why hafw-probed does not report any."""
        if not self._wanted:
            return []
        report = self._report
        if self._silent_s(report.at, now=time.monotonic()) > SILENT_S:
            return [self_test.PROBED_HANGS(pid=self._child.pid or 0)]
        found = [accept(condition, _UNKNOWN, FROM_PROBED) for condition in report.conditions]
        unproven = sorted({target.segment for target in self._reach.inconclusive})
        notes = [self_test.INCONCLUSIVE(segment=name) for name in unproven[:CONDITIONS_MAX]]
        if peers := self._stall.peers:
            found.append(self_test.STALLED(peers=peers, port=self._config.self_test.port))
        return self._reach_failures(found) + found + notes

    def _reach_failures(self, known: list[Condition]) -> list[Condition]:
        """Return the refusals, and the other failures of VIPs that `known` does not explain."""
        explained = [_place_of(condition) for condition in known]
        found = []
        for standing in self._standings().values():
            found += standing.refusals
            for alarm in standing.alarms:
                if alarm.kind is not self_test.MAC_REFUSED and _place_of(alarm) not in explained:
                    found.append(alarm)
        return list(dict.fromkeys(found))[:CONDITIONS_MAX]

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-probed's report."""
        return {f"self_test_{name}": count for name, count in self._report.counters.items()}


def _place_of(condition: Condition) -> tuple[object, object]:
    """Return the group and the segment that a condition is about."""
    return condition.fields.get("group"), condition.fields.get("segment")


def add_to(node: NodeContext, settled: asyncio.Event) -> None:
    """Run hafw-probed unless the self-test is off."""
    node.add(
        SelfTestDaemon(
            node.config, node.paths, node.children, node.faults, node.arguments, settled
        )
    )
