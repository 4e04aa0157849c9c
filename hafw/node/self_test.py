"""The component that runs hafw-probed, and reports what its self-test finds. Shell."""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Sequence
from contextlib import suppress

from hafw.conditions import Condition, fitness, self_test
from hafw.conditions.catalogue import FROM_PROBED
from hafw.conditions.model import accept
from hafw.config.model import ClusterConfig
from hafw.ipc.messages import Fault
from hafw.node.auxiliary import CRASH_ALARM_S
from hafw.node.children import Children
from hafw.node.local.faults import FaultReporter
from hafw.node.runtime.component import ON_TICK, WHEN_WOKEN, NextPass, Reconciler
from hafw.node.supervisor import AuxiliaryTimers
from hafw.paths import NodePaths
from hafw.process.instance import running_pid
from hafw.selftest.contract import DAEMON, REPORT_FILE, ProbedReport, probed_config_id, read_report
from hafw.selftest.verdict import RECOVERY_S

TIMERS = AuxiliaryTimers(backoff_s_max=2.0, kill_after_s=1.0, give_up_after_s=2.0)
SILENT_S = 60.0
"""The age of its report at which hafw-probed counts as hanging."""


class SelfTestDaemon(Reconciler):
    """The component that runs hafw-probed if cluster.yaml enables `self_test`.

    It passes the daemon's resignations on to hafw-leased. `arguments` are ``--node`` and
    ``--config`` with their values. No hafw-probed runs until `settled` is set, because its probes
    would fail on interfaces that are just coming or going. The resignations of the one before
    stay in force for the shortest time that a resignation lasts.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        faults: FaultReporter,
        arguments: Sequence[str],
        settled: asyncio.Event | None = None,
    ) -> None:
        super().__init__()
        self._settled = settled
        self._config = config
        self._paths = paths
        self._children = children
        self._faults = faults.source("self_test")
        self._wanted = config.self_test.enabled and config.nodes[paths.node].role == "gateway"
        self._report = ProbedReport()
        is_held = settled is not None and not settled.is_set()
        self._carried = read_report(paths) if is_held and self._wanted else ProbedReport()
        self._carried_until = time.monotonic() + RECOVERY_S
        self._report_faults()
        command = [sys.executable, "-m", "hafw.selftest.daemon", *arguments]
        children.add_auxiliary(DAEMON, command, TIMERS, self._remove_report)

    async def run(self) -> None:
        """Start or adopt hafw-probed, end one with an earlier cluster.yaml, and read reports."""
        running = running_pid(self._paths, DAEMON) is not None
        is_held = self._settled is not None and not self._settled.is_set()
        is_due = self._wanted and not is_held
        if is_due or running:
            self._children.want(DAEMON, once=not is_due)
        if not running:
            self._remove_report()
        elif is_held or read_report(self._paths).config != probed_config_id(self._config):
            self._children.restart(DAEMON)
        if self._wanted and self._settled is not None and is_held:
            await self._settled.wait()
            self._children.want(DAEMON)
        await super().run()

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
        child = self._children.report(DAEMON)
        if min(time.monotonic() - report.at, child.up_s or 0.0) > SILENT_S:
            return [self_test.PROBED_HANGS(pid=child.pid or 0)]
        unknown = "self-test: hafw-probed reports an unknown condition"
        found = [accept(condition, unknown, FROM_PROBED) for condition in report.conditions]
        if child.since_crash_s is not None and child.since_crash_s < CRASH_ALARM_S:
            found.append(self_test.PROBED_CRASHED(reason=child.last_crash))
        return found

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-probed's report."""
        return {f"self_test_{name}": count for name, count in self._report.counters.items()}

    def _remove_report(self) -> None:
        """Delete the report of a hafw-probed that no longer runs."""
        with suppress(OSError):
            (self._paths.run / REPORT_FILE).unlink()
