"""The components for the daemons that only some gateways run: acctd, classd and roled. Shell."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from hafw.accounting.contract import DAEMON as ACCTD
from hafw.accounting.contract import STOP_S as ACCTD_STOP_S
from hafw.accounting.contract import SYSCTLS, AcctdReport, config_id
from hafw.classifier.protocol import DAEMON as CLASSD
from hafw.classifier.protocol import SPECS_FILE, ClassdReport, ClassifierSpec
from hafw.conditions import Condition, hafwd
from hafw.conditions.catalogue import FROM_SERVICES
from hafw.conditions.model import received
from hafw.config.model import ClusterConfig
from hafw.durable import write_atomically
from hafw.errors import KernelError, StateError
from hafw.kernel import sysctl
from hafw.node.auxiliary_base import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.node.children import Children
from hafw.node.runtime.component import (
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
    PolicyChecked,
)
from hafw.node.supervisor import AuxiliaryTimers
from hafw.paths import NodePaths
from hafw.roles.record import DAEMON as ROLED
from hafw.roles.record import read_record, record_file

ACCTD_TIMERS = AuxiliaryTimers(
    backoff_s_max=2.0, kill_after_s=ACCTD_STOP_S + 1, give_up_after_s=ACCTD_STOP_S + 1
)
ACCTD_SILENT_S = 30.0
"""The age of its report at which hafw-acctd counts as hanging."""

CLASSD_TIMERS = AuxiliaryTimers(backoff_s_max=0.5, kill_after_s=1.0, give_up_after_s=2.0)
CLASSD_POLL_S = 0.5
CLASSD_HUNG_POLLS = 6

ROLED_TIMERS = AuxiliaryTimers(backoff_s_max=1.0, kill_after_s=None, give_up_after_s=4.0)
"""hafw-roled is never killed: its commands for BACKUP go on after hafwd has exited."""
ROLED_STARTED_S = 1.0
"""A restarted hafw-roled counts as down until it has run this long."""
ROLE_COMMAND_ALARM_S = 600.0
"""A failed command is not run again, so its alarm turns into a note after this time."""
ROLE_CONDITIONS_MAX = 4
"""The most conditions of one kind that are listed, because a node's report must stay small."""


class AccountingDaemon(AuxiliaryDaemon):
    """The component that runs hafw-acctd if cluster.yaml has `accounting`.

    A hafw-acctd that hangs is reported but not killed, because its queue in the kernel would be
    lost. Create this component before hafw-syncd starts: a conntrack entry gets its counters when
    it is created, or never. `arguments` are ``--node`` and ``--config`` with their values.
    """

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, children: Children, arguments: Sequence[str]
    ) -> None:
        accounting = config.accounting if config.nodes[paths.node].role == "gateway" else None
        # A restarted hafw-acctd continues from the report of the previous one.
        report_file = "" if accounting else AcctdReport.FILE
        spec = AuxiliaryDaemonSpec(ACCTD, "hafw.accounting.daemon", ACCTD_TIMERS, report_file)
        super().__init__(spec, paths, children, arguments, wanted=bool(accounting))
        self._config = config
        if accounting and accounting.flows:
            with suppress(KernelError):  # hafw-acctd tries too, and reports why it failed.
                sysctl.apply(SYSCTLS)

    async def run(self) -> None:
        """Start or adopt hafw-acctd. There is nothing to poll."""
        self._start_or_adopt(wanted=self._wanted)

    def _is_current(self) -> bool:
        """Compare the digest in hafw-acctd's report with that of cluster.yaml."""
        return AcctdReport.read(self._paths).config == config_id(self._config)

    def conditions(self) -> list[Condition]:
        """Return hafw-acctd's own conditions, and whether it has crashed lately or hangs."""
        if not self._wanted:
            return []
        report = AcctdReport.read(self._paths)
        alarms = received(report.alarms, report.conditions, FROM_SERVICES)
        if crash := self._recent_crash(hafwd.ACCTD_CRASHED):
            alarms += crash
        elif self._silent_s(report.at, now=time.monotonic()) > ACCTD_SILENT_S:
            alarms = [hafwd.ACCTD_HANGS(pid=report.pid or self._child.pid or 0)]
        return alarms + [hafwd.ACCOUNTING_NOTE(text=text) for text in report.notes]

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-acctd's report."""
        counters = AcctdReport.read(self._paths).counters if self._wanted else {}
        return {f"accounting_{name}": count for name, count in counters.items()}


class ClassifierDaemon(AuxiliaryDaemon):
    """The component that runs hafw-classd while the loaded policy asks a classifier.

    A hafw-classd that hangs is killed. It holds packets, and the kernel applies the fail mode to
    all of them only when it is gone. `classifiers` returns those that must run, or None
    while it is not known which policy is loaded.
    """

    def __init__(
        self,
        paths: NodePaths,
        children: Children,
        classifiers: Callable[[], Sequence[ClassifierSpec] | None],
    ) -> None:
        spec = AuxiliaryDaemonSpec(
            CLASSD, "hafw.classifier.daemon", CLASSD_TIMERS, ClassdReport.FILE
        )
        super().__init__(spec, paths, children, ["--node", paths.node], wanted=False)
        self._classifiers = classifiers
        self._in_use: bool | None = None
        """Whether the policy had classifiers at the last pass; None while that is not known."""
        self._written: Sequence[ClassifierSpec] = ()
        self._write_error = ""

    def _is_current(self) -> bool:
        """Return True, because a running hafw-classd follows the file of its classifiers."""
        return True

    def on_event(self, event: NodeEvent) -> None:
        """Wake the idle loop if the policy has begun to use a classifier."""
        idle = self._in_use is False
        if idle and isinstance(event, PolicyChecked | LeasedPolled) and self._classifiers():
            self.wake()

    async def reconcile(self) -> NextPass:
        """Start, configure or stop hafw-classd as the policy needs, and kill it if it hangs."""
        classifiers = self._classifiers()
        if classifiers:
            self._write_classifiers(classifiers)
            if not self._in_use:
                self._children.want(CLASSD)
            self._in_use = True
            self._kill_if_hung(CLASSD_HUNG_POLLS)
        elif classifiers is not None:
            self._children.stop(CLASSD, "the policy asks no classifier")
            self._in_use = False
            self._written = ()
            return WHEN_WOKEN
        return NextPass(poll_s=CLASSD_POLL_S)

    def conditions(self) -> list[Condition]:
        """Return hafw-classd's own conditions, and whether it is misconfigured or has crashed."""
        if not self._classifiers():
            return []
        report = ClassdReport.read(self._paths)
        found = received(report.alarms, report.conditions, FROM_SERVICES)
        if self._write_error:
            found.append(hafwd.CLASSD_NOT_CONFIGURED(error=self._write_error))
        return found + self._recent_crash(hafwd.CLASSD_CRASHED)

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-classd's report, and how often it has crashed."""
        if not self._classifiers():
            return {}
        crashes = self._child.crashes
        return ClassdReport.read(self._paths).counters | {"classd_ended": crashes}

    def _write_classifiers(self, classifiers: Sequence[ClassifierSpec]) -> None:
        """Write the file from which hafw-classd reads its classifiers, unless it is current."""
        file = self._paths.run / SPECS_FILE
        try:
            if classifiers != self._written or not file.exists():
                write_atomically(file, msgspec.json.encode(classifiers), mode=0o600)
            self._written = classifiers
            self._write_error = ""
        except StateError as error:
            self._write_error = str(error)

    def _sign_of_life(self) -> float:
        """Return when hafw-classd last touched its lock file as a sign of life, or 0."""
        with suppress(OSError):
            return self._paths.lock(CLASSD).stat().st_mtime_ns
        return 0


class RoleDaemon(AuxiliaryDaemon):
    """The component that runs hafw-roled if addresses, routes or commands follow the node's roles.

    If hafw-roled hangs, the kernel kills it. `arguments` are ``--node`` and ``--config`` with
    their values. The node's first hafw-roled waits for `settled`, because its commands and routes
    may need new VIPs.
    """

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        arguments: Sequence[str],
        settled: asyncio.Event | None = None,
    ) -> None:
        spec = AuxiliaryDaemonSpec(ROLED, "hafw.roles.daemon", ROLED_TIMERS)
        wanted = bool(config.followed_groups(paths.node))
        super().__init__(spec, paths, children, arguments, wanted=wanted)
        self._settled = settled

    async def run(self) -> None:
        """Start or adopt hafw-roled once the VIPs are there, and reconcile until cancelled."""
        if self._wanted and self._settled is not None and not record_file(self._paths).exists():
            await self._settled.wait()
        await super().run()

    def _is_current(self) -> bool:
        """Return True if hafw-roled is wanted, because it takes a new cluster.yaml as it runs."""
        return self._wanted

    async def reconcile(self) -> NextPass:
        """Run an unwanted hafw-roled until it has undone what an earlier cluster.yaml left."""
        if self._wanted or not record_file(self._paths).exists():
            return WHEN_WOKEN
        self._children.want(ROLED, once=True)
        return NextPass(poll_s=ROLED_TIMERS.backoff_s_max)

    def conditions(self) -> list[Condition]:
        """Return whether hafw-roled is down, and which routes and commands have failed."""
        if not self._wanted:
            return []
        child = self._child
        record = read_record(self._paths)
        now = time.monotonic()
        down = []
        if child.crashes and (child.up_s or 0.0) < ROLED_STARTED_S:
            down.append(hafwd.CHILD_EXITED(daemon=ROLED, reason=child.last_crash))
        recent: list[str] = []
        old: list[str] = []
        for key, failure in record.failures.items():
            is_old = failure.at is not None and now - failure.at >= ROLE_COMMAND_ALARM_S
            (old if is_old else recent).append(f"{key}: {failure.text}")
        return [
            *down,
            *(hafwd.ROLE_ROUTE_REFUSED(text=text) for text in _shortened(record.refused)),
            *(hafwd.ROLE_COMMAND_FAILED(text=text) for text in _shortened(recent)),
            *(hafwd.ROLE_COMMAND_FAILED_EARLIER(text=text) for text in _shortened(old)),
        ]


def _shortened(lines: list[str]) -> list[str]:
    """Return at most `ROLE_CONDITIONS_MAX` lines, plus one that says how many were left out."""
    more = len(lines) - ROLE_CONDITIONS_MAX
    return [*lines[:ROLE_CONDITIONS_MAX], f"and {more} more in roled.log"] if more > 0 else lines
