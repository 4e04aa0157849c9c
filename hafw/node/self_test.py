"""The component that runs hafw-probed, and reports what its self-test finds. Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence

from hafw.conditions import Condition, fitness, self_test
from hafw.conditions.catalogue import FROM_PROBED
from hafw.conditions.model import accept
from hafw.config.model import ClusterConfig
from hafw.ipc.messages import Fault
from hafw.node.auxiliary_base import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.node.children import Children
from hafw.node.local.faults import FaultReporter
from hafw.node.runtime.component import ON_TICK, WHEN_WOKEN, NextPass
from hafw.node.supervisor import AuxiliaryTimers
from hafw.paths import NodePaths
from hafw.selftest.contract import DAEMON, REPORT_FILE, ProbedReport, probed_config_id, read_report
from hafw.selftest.verdict import RECOVERY_S

TIMERS = AuxiliaryTimers(backoff_s_max=2.0, kill_after_s=1.0, give_up_after_s=2.0)
SPEC = AuxiliaryDaemonSpec(DAEMON, "hafw.selftest.daemon", TIMERS, REPORT_FILE)
SILENT_S = 60.0
"""The age of its report at which hafw-probed counts as hanging."""


class SelfTestDaemon(AuxiliaryDaemon):
    """The component that runs hafw-probed if cluster.yaml enables `self_test`.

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
        wanted = config.self_test.enabled and config.nodes[paths.node].role == "gateway"
        super().__init__(SPEC, paths, children, arguments, wanted=wanted)
        self._settled = settled
        self._config = config
        self._faults = faults.source("self_test")
        self._report = ProbedReport()
        self._carried = read_report(paths) if self._is_held and wanted else ProbedReport()
        self._carried_until = time.monotonic() + RECOVERY_S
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
        digest = read_report(self._paths).config
        return not self._is_held and digest == probed_config_id(self._config)

    async def reconcile(self) -> NextPass:
        """Read the daemon's report, and tell hafw-leased its faults."""
        if not self._wanted:
            return WHEN_WOKEN
        self._report = read_report(self._paths)
        self._report_faults()
        return ON_TICK

    def _report_faults(self) -> None:
        """Tell hafw-leased the groups that the self-test has resigned from, and the dead ports."""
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
        self._faults.report(faults)

    def conditions(self) -> list[Condition]:
        """Return the self-test's findings, or why hafw-probed does not report any."""
        if not self._wanted:
            return []
        report = self._report
        if self._silent_s(report.at, now=time.monotonic()) > SILENT_S:
            return [self_test.PROBED_HANGS(pid=self._child.pid or 0)]
        unknown = "self-test: hafw-probed reports an unknown condition"
        found = [accept(condition, unknown, FROM_PROBED) for condition in report.conditions]
        return found + self._recent_crash(self_test.PROBED_CRASHED)

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-probed's report."""
        return {f"self_test_{name}": count for name, count in self._report.counters.items()}
