"""The component that runs hafw-awsd, and reports what it finds. Shell."""

from __future__ import annotations

import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec

from hafw.aws.contract import (
    DAEMON,
    PEER_FILE,
    REPORT_FILE,
    AwsdReport,
    awsd_config_id,
    read_report,
)
from hafw.aws.model import plan_groups
from hafw.conditions import Condition, aws
from hafw.config.model import ClusterConfig
from hafw.durable import write_atomically
from hafw.errors import StateError
from hafw.ipc.messages import WEIGHT_MAX, Fault
from hafw.node.auxiliary import CRASH_ALARM_S
from hafw.node.children import Children
from hafw.node.local.faults import FaultSource
from hafw.node.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
    Reconciler,
)
from hafw.node.supervisor import AuxiliaryTimers
from hafw.paths import NodePaths
from hafw.process.instance import running_pid

TIMERS = AuxiliaryTimers(backoff_s_max=2.0, kill_after_s=1.0, give_up_after_s=2.0)
HUNG_POLLS, START_POLLS = 10, 60
"""The polls without a new report after which a running, or a starting, hafw-awsd is killed."""
SETTLE_MS = 5000


class AwsDaemon(Reconciler):
    """The component that runs hafw-awsd on the candidates of groups with `aws`.

    A gateway that could not attract a group's traffic gets a soft fault of the greatest weight.
    It still takes the group if no other gateway can. `arguments` are ``--node`` and ``--config``
    with their values.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        faults: FaultSource,
        arguments: Sequence[str],
    ) -> None:
        super().__init__()
        self._config = config
        self._paths = paths
        self._children = children
        self._faults = faults
        self._plans = plan_groups(config, paths.node)
        self._report = AwsdReport()
        self._silent_polls = 0
        self._unable = read_report(paths).unable
        """The last verdict, which stays in force until a restarted daemon has its own."""
        self._is_started = self._lacks_botocore = False
        command = [sys.executable, "-m", "hafw.aws.daemon", *arguments]
        children.add_auxiliary(DAEMON, command, TIMERS, self._remove_report)

    async def run(self) -> None:
        """Adopt hafw-awsd, or end one that has an earlier cluster.yaml, and then reconcile."""
        if running_pid(self._paths, DAEMON) is None:
            self._remove_report()
        else:
            self._children.want(DAEMON, once=not self._plans)
            if read_report(self._paths).config != awsd_config_id(self._config, self._paths.node):
                self._children.restart(DAEMON)
        await super().run()

    def on_event(self, event: NodeEvent) -> None:
        """In two-node mode, tell hafw-awsd when the peer was last reachable."""
        if not (self._plans and self._config.quorum == "two-node"):
            return
        if isinstance(event, LeasedPolled) and (status := event.status):
            status_age_s = time.clock_gettime(time.CLOCK_BOOTTIME) - status.now_ns / 1e9
            for peer in status.peers:
                if peer.alive and peer.age_ms is not None:
                    at = time.monotonic() - status_age_s - peer.age_ms / 1000
                    with suppress(StateError):
                        write_atomically(self._paths.run / PEER_FILE, b"%f" % at, mode=0o600)

    async def reconcile(self) -> NextPass:
        """Start hafw-awsd once botocore is installed, read its report, and pass on its faults."""
        if not self._plans:
            return WHEN_WOKEN
        if not self._is_started:
            self._lacks_botocore = find_spec("botocore") is None
            if not self._lacks_botocore:
                self._is_started = True
                self._children.want(DAEMON)
        self._poll_report()
        if self._lacks_botocore or self._silent_polls >= START_POLLS:
            self._unable = [plan.group for plan in self._plans]
        elif self._report.checked_at or self._report.unable:
            self._unable = self._report.unable
        self._faults.report(
            Fault(plan.index, "aws", aws.UNABLE(), WEIGHT_MAX, settle_ms=SETTLE_MS, soft=True)
            for plan in self._plans
            if plan.group in self._unable
        )
        return ON_TICK

    def _poll_report(self) -> None:
        """Read the report, and kill a daemon that has stopped writing it."""
        before = self._report
        self._report = read_report(self._paths)
        if self._report.at > before.at:
            self._silent_polls = 0
        elif self._is_started:
            self._silent_polls += 1
            if self._silent_polls % (HUNG_POLLS if self._report.at else START_POLLS) == 0:
                self._children.kill(DAEMON)

    def conditions(self) -> list[Condition]:
        """Return hafw-awsd's conditions, and why it does not run or has not run."""
        if self._lacks_botocore:
            return [aws.NO_BOTOCORE()]
        found = list(self._report.conditions)
        child = self._children.report(DAEMON)
        if self._plans and child.since_crash_s is not None and child.since_crash_s < CRASH_ALARM_S:
            found.append(aws.AWSD_CRASHED(reason=child.last_crash))
        return found

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-awsd's report."""
        return {f"aws_{name}": count for name, count in self._report.counters.items()}

    def _remove_report(self) -> None:
        """Delete the report of a hafw-awsd that no longer runs."""
        with suppress(OSError):
            (self._paths.run / REPORT_FILE).unlink()
