"""The component that runs hafw-awsd, and reports what it finds. Shell."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress
from importlib.util import find_spec

from msgspec.structs import replace

from hafw.base.conditions import Condition, aws
from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.config.attraction.observed import Observation
from hafw.config.model import ClusterConfig
from hafw.features.aws.contract import DAEMON, PEER_FILE, AwsdReport, awsd_config_id, read_report
from hafw.features.aws.model import plan_groups
from hafw.runtime.auxiliary import (
    START_POLLS,
    AuxiliaryDaemon,
    AuxiliaryDaemonSpec,
)
from hafw.runtime.children import Children
from hafw.runtime.component import (
    ON_TICK,
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.supervisor import AuxiliaryTimers

TIMERS = AuxiliaryTimers(backoff_s_max=2.0, kill_after_s=1.0, give_up_after_s=2.0)
SPEC = AuxiliaryDaemonSpec(DAEMON, "hafw.features.aws.daemon", TIMERS, AwsdReport.FILE)
HUNG_POLLS = 10


class AwsDaemon(AuxiliaryDaemon):
    """The component that runs hafw-awsd on the candidates of groups with `aws`.

    `arguments` are ``--node`` and ``--config`` with their values.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        arguments: Sequence[str],
    ) -> None:
        super().__init__(SPEC, paths, children, arguments, wanted=False)  # It needs botocore.
        self._config = config
        self._plans = plan_groups(config, paths.node)
        self._report = AwsdReport()
        self._observed = {
            plan.group: Observation(plan.group, is_total=True, is_pending=True)
            for plan in self._plans
        }
        self._learn(read_report(paths))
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
                    last_seen_at = time.monotonic() - status_age_s - peer.age_ms / 1000
                    with suppress(StateError):
                        write_atomically(
                            self._paths.run / PEER_FILE, b"%f" % last_seen_at, mode=0o600
                        )

    async def reconcile(self) -> NextPass:
        """Start hafw-awsd once botocore is installed, and read its report."""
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
        self._learn(self._report)
        return ON_TICK

    def _learn(self, report: AwsdReport) -> None:
        """Store a report's observations. What a restarted daemon does not know yet stays valid."""
        for seen in report.observations:
            before = self._observed.get(seen.group)
            if before and (seen.unable or not seen.is_pending):
                arrived = before.arrived if seen.arrived is None else seen.arrived
                self._observed[seen.group] = replace(
                    before, unable=seen.unable, is_pending=False, arrived=arrived
                )

    def observations(self) -> list[Observation]:
        """Return for each group whether this gateway could move its targets, and has them."""
        if self._lacks_botocore or self._silent_polls >= START_POLLS:
            why = aws.NO_BOTOCORE() if self._lacks_botocore else aws.UNABLE()
            return [replace(seen, unable=why) for seen in self._observed.values()]
        return list(self._observed.values())

    def conditions(self) -> list[Condition]:
        """Return hafw-awsd's conditions, and why it does not run."""
        if self._lacks_botocore:
            return [aws.NO_BOTOCORE()]
        return self._report.conditions

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-awsd's report."""
        return {f"aws_{name}": count for name, count in self._report.counters.items()}


def add_to(node: NodeContext) -> None:
    """Run hafw-awsd if a group needs it."""
    node.add(AwsDaemon(node.config, node.paths, node.children, node.arguments))
