"""The component that runs hafw-awsd, and reports what it finds. Shell."""

from __future__ import annotations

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
from hafw.node.auxiliary_base import (
    START_POLLS,
    AuxiliaryDaemon,
    AuxiliaryDaemonSpec,
)
from hafw.node.children import Children
from hafw.node.local.faults import FaultSource
from hafw.node.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
)
from hafw.node.supervisor import AuxiliaryTimers
from hafw.paths import NodePaths

TIMERS = AuxiliaryTimers(backoff_s_max=2.0, kill_after_s=1.0, give_up_after_s=2.0)
SPEC = AuxiliaryDaemonSpec(DAEMON, "hafw.aws.daemon", TIMERS, REPORT_FILE)
HUNG_POLLS = 10
SETTLE_MS = 5000


class AwsDaemon(AuxiliaryDaemon):
    """The component that runs hafw-awsd on the candidates of groups with `aws`.

    A gateway that could not attract a group's traffic gets a soft fault of the greatest weight.
    It still takes the group if no other gateway can. `arguments` are ``--node`` and ``--config``
    with their values.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        faults: FaultSource,
        arguments: Sequence[str],
    ) -> None:
        super().__init__(SPEC, paths, children, arguments, wanted=False)  # It needs botocore.
        self._config = config
        self._faults = faults
        self._plans = plan_groups(config, paths.node)
        self._report = AwsdReport()
        self._unable = read_report(paths).unable
        """The last verdict, which stays in force until a restarted daemon has its own."""
        self._is_started = self._lacks_botocore = False

    def _is_current(self) -> bool:
        """Compare the digest in hafw-awsd's report with that of cluster.yaml."""
        return read_report(self._paths).config == awsd_config_id(self._config, self._paths.node)

    def _sign_of_life(self) -> float:
        """Return when hafw-awsd last wrote its report, or 0."""
        return read_report(self._paths).at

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
        self._report = read_report(self._paths)
        if self._is_started:
            self._kill_if_hung(HUNG_POLLS)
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

    def conditions(self) -> list[Condition]:
        """Return hafw-awsd's conditions, and why it does not run or has not run."""
        if self._lacks_botocore:
            return [aws.NO_BOTOCORE()]
        return self._report.conditions + self._recent_crash(aws.AWSD_CRASHED)

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-awsd's report."""
        return {f"aws_{name}": count for name, count in self._report.counters.items()}
