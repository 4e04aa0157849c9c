"""The components for the daemons that only some gateways run: acctd, classd and roled. Shell.

Each component tells `Children` when its daemon is wanted, and reports the daemon's conditions and
counters. Like the main daemons, these outlive hafwd and are adopted by the next one.
"""

from __future__ import annotations

import asyncio
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec
import structlog

from hafw.accounting.contract import DAEMON as ACCTD
from hafw.accounting.contract import REPORT_FILE as ACCTD_REPORT_FILE
from hafw.accounting.contract import STOP_S as ACCTD_STOP_S
from hafw.accounting.contract import SYSCTLS, config_id, read_report
from hafw.classifier.protocol import DAEMON as CLASSD
from hafw.classifier.protocol import REPORT_FILE as CLASSD_REPORT_FILE
from hafw.classifier.protocol import SPECS_FILE, ClassdReport, ClassifierSpec
from hafw.conditions import Condition, hafwd
from hafw.conditions.catalogue import FROM_SERVICES
from hafw.conditions.model import received
from hafw.config.model import ClusterConfig
from hafw.durable import write_atomically
from hafw.errors import KernelError, StateError
from hafw.kernel import sysctl
from hafw.node.children import Children
from hafw.node.runtime.component import (
    WHEN_WOKEN,
    Component,
    LeasedPolled,
    NextPass,
    NodeEvent,
    PolicyChecked,
    Reconciler,
)
from hafw.node.supervisor import AuxiliaryTimers, ChildReport
from hafw.paths import NodePaths
from hafw.process.instance import running_pid
from hafw.roles.record import DAEMON as ROLED
from hafw.roles.record import read_record, record_file

CRASH_ALARM_S = 60.0
"""How long a crash of hafw-acctd or hafw-classd is reported."""

ACCTD_TIMERS = AuxiliaryTimers(
    backoff_s_max=2.0, kill_after_s=ACCTD_STOP_S + 1, give_up_after_s=ACCTD_STOP_S + 1
)
ACCTD_SILENT_S = 30.0
"""The age of its report at which hafw-acctd counts as hanging."""

CLASSD_TIMERS = AuxiliaryTimers(backoff_s_max=0.5, kill_after_s=1.0, give_up_after_s=2.0)
CLASSD_POLL_S = 0.5
CLASSD_HUNG_POLLS, CLASSD_START_POLLS = 6, 60
"""The polls without a sign of life after which a running, or a starting, hafw-classd is killed.
They are not counted in seconds, because the whole machine may have been paused."""

ROLED_TIMERS = AuxiliaryTimers(backoff_s_max=1.0, kill_after_s=None, give_up_after_s=4.0)
"""hafw-roled is never killed: its commands for BACKUP go on after hafwd has exited."""
ROLED_STARTED_S = 1.0
"""A restarted hafw-roled counts as down until it has run this long."""
ROLE_COMMAND_ALARM_S = 600.0
"""A failed command is not run again, so its alarm turns into a note after this time."""
ROLE_CONDITIONS_MAX = 4
"""The most conditions of one kind that are listed, because a node's report must stay small."""


class AccountingDaemon(Component):
    """The component that runs hafw-acctd if cluster.yaml has `accounting`.

    A hafw-acctd that hangs is reported but not killed, because its queue in the kernel would be
    lost. Create this component before hafw-syncd starts: a conntrack entry gets its counters when
    it is created, or never. `arguments` are ``--node`` and ``--config`` with their values.
    """

    gateway_only = True

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, children: Children, arguments: Sequence[str]
    ) -> None:
        self._config = config
        self._paths = paths
        self._children = children
        self._wanted = config.accounting if config.nodes[paths.node].role == "gateway" else None
        command = [sys.executable, "-m", "hafw.accounting.daemon", *arguments]
        children.add_auxiliary(ACCTD, command, ACCTD_TIMERS, self._remove_unwanted_report)
        if self._wanted and self._wanted.flows:
            with suppress(KernelError):  # hafw-acctd tries too, and reports why it failed.
                sysctl.apply(SYSCTLS)

    async def run(self) -> None:
        """Have the supervisor run hafw-acctd, and restart one that has an earlier cluster.yaml."""
        running = running_pid(self._paths, ACCTD) is not None
        if self._wanted or running:
            self._children.want(ACCTD, once=not self._wanted)
        if not running:
            self._remove_unwanted_report()
        elif read_report(self._paths).config != config_id(self._config):
            self._children.restart(ACCTD)

    def conditions(self) -> list[Condition]:
        """Return hafw-acctd's own conditions, and whether it has crashed lately or hangs."""
        if not self._wanted:
            return []
        report = read_report(self._paths)
        child = self._children.report(ACCTD)
        alarms = received(report.alarms, report.conditions, FROM_SERVICES)
        if _crashed_lately(child):
            alarms.append(hafwd.ACCTD_CRASHED(reason=child.last_crash))
        elif min(time.monotonic() - report.at, child.up_s or 0.0) > ACCTD_SILENT_S:
            alarms = [hafwd.ACCTD_HANGS(pid=report.pid or child.pid or 0)]
        return alarms + [hafwd.ACCOUNTING_NOTE(text=text) for text in report.notes]

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-acctd's report."""
        counters = read_report(self._paths).counters if self._wanted else {}
        return {f"accounting_{name}": count for name, count in counters.items()}

    def _remove_unwanted_report(self) -> None:
        """Delete hafw-acctd's report file if accounting is not configured."""
        if not self._wanted:
            with suppress(OSError):
                (self._paths.run / ACCTD_REPORT_FILE).unlink()


class ClassifierDaemon(Reconciler):
    """The component that runs hafw-classd while the loaded policy asks a classifier.

    A hafw-classd that hangs is killed. It holds packets, and the kernel applies the fail mode to
    all of them only when it is gone. `classifiers` returns those of the loaded policy, or None
    while it is not known which policy is loaded.
    """

    gateway_only = True

    def __init__(
        self,
        paths: NodePaths,
        children: Children,
        classifiers: Callable[[], Sequence[ClassifierSpec] | None],
        log: structlog.stdlib.BoundLogger,
    ) -> None:
        super().__init__()
        self._paths = paths
        self._children = children
        self._log = log
        self._classifiers = classifiers
        command = [sys.executable, "-m", "hafw.classifier.daemon", "--node", paths.node]
        children.add_auxiliary(CLASSD, command, CLASSD_TIMERS, self._on_exit)
        self._in_use: bool | None = None
        """Whether the policy had classifiers at the last pass; None while that is not known."""
        self._written: Sequence[ClassifierSpec] = ()
        self._write_error = ""
        self._touched_ns = self._lock_mtime_ns()
        self._polls_left = CLASSD_START_POLLS

    async def run(self) -> None:
        """Adopt a running hafw-classd as it is, then follow the policy until cancelled."""
        if running_pid(self._paths, CLASSD) is not None:
            self._children.want(CLASSD, once=True)
            self._polls_left = CLASSD_HUNG_POLLS
        await super().run()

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
            self._kill_if_hung()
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
        report = self._read_report()
        found = received(report.alarms, report.conditions, FROM_SERVICES)
        if self._write_error:
            found.append(hafwd.CLASSD_NOT_CONFIGURED(error=self._write_error))
        if _crashed_lately(child := self._children.report(CLASSD)):
            found.append(hafwd.CLASSD_CRASHED(reason=child.last_crash))
        return found

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-classd's report, and how often it has crashed."""
        if not self._classifiers():
            return {}
        crashes = self._children.report(CLASSD).crashes
        return self._read_report().counters | {"classd_ended": crashes}

    def _read_report(self) -> ClassdReport:
        """Return hafw-classd's latest report, or an empty one if there is none."""
        with suppress(OSError, msgspec.MsgspecError):
            content = (self._paths.run / CLASSD_REPORT_FILE).read_bytes()
            return msgspec.json.decode(content, type=ClassdReport)
        return ClassdReport(0.0, {}, [])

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

    def _lock_mtime_ns(self) -> int:
        """Return when hafw-classd last touched its lock file as a sign of life, or 0."""
        with suppress(OSError):
            return self._paths.lock(CLASSD).stat().st_mtime_ns
        return 0

    def _kill_if_hung(self) -> None:
        """Kill hafw-classd if it has shown no sign of life for too many polls."""
        self._polls_left -= 1
        if (touched_ns := self._lock_mtime_ns()) != self._touched_ns:
            self._touched_ns = touched_ns
            self._polls_left = CLASSD_HUNG_POLLS
        elif self._polls_left == 0:
            self._log.error("child_hung", child=CLASSD)
            self._children.kill(CLASSD)

    def _on_exit(self) -> None:
        """Delete the report of an exited hafw-classd, and give the next one time to start."""
        self._touched_ns = self._lock_mtime_ns()
        self._polls_left = CLASSD_START_POLLS
        with suppress(OSError):
            (self._paths.run / CLASSD_REPORT_FILE).unlink()


class RoleDaemon(Reconciler):
    """The component that runs hafw-roled if addresses, routes or commands follow the node's roles.

    If hafw-roled hangs, the kernel kills it. `arguments` are ``--node`` and ``--config`` with
    their values. The node's first hafw-roled waits for `settled`, because its commands and routes
    may need new VIPs.
    """

    gateway_only = True

    def __init__(
        self,
        config: ClusterConfig,
        paths: NodePaths,
        children: Children,
        arguments: Sequence[str],
        settled: asyncio.Event | None = None,
    ) -> None:
        super().__init__()
        self._paths = paths
        self._children = children
        self._settled = settled
        self._wanted = bool(config.followed_groups(paths.node))
        self._is_first_pass = True
        command = [sys.executable, "-m", "hafw.roles.daemon", *arguments]
        children.add_auxiliary(ROLED, command, ROLED_TIMERS)

    async def reconcile(self) -> NextPass:
        """Have the supervisor run hafw-roled, if only to undo what an earlier cluster.yaml
        left."""
        if self._wanted:
            if self._settled is not None and not record_file(self._paths).exists():
                await self._settled.wait()
            self._children.want(ROLED)
            return WHEN_WOKEN
        if not record_file(self._paths).exists():
            return WHEN_WOKEN
        self._children.want(ROLED, once=True)
        if self._is_first_pass and running_pid(self._paths, ROLED) is not None:
            self._children.restart(ROLED)  # It still follows the earlier cluster.yaml.
        self._is_first_pass = False
        return NextPass(poll_s=ROLED_TIMERS.backoff_s_max)

    def conditions(self) -> list[Condition]:
        """Return whether hafw-roled is down, and which routes and commands have failed."""
        if not self._wanted:
            return []
        child = self._children.report(ROLED)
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


def _crashed_lately(child: ChildReport) -> bool:
    """Return True if the daemon has exited unexpectedly within `CRASH_ALARM_S`."""
    return child.since_crash_s is not None and child.since_crash_s < CRASH_ALARM_S


def _shortened(lines: list[str]) -> list[str]:
    """Return at most `ROLE_CONDITIONS_MAX` lines, plus one that says how many were left out."""
    more = len(lines) - ROLE_CONDITIONS_MAX
    return [*lines[:ROLE_CONDITIONS_MAX], f"and {more} more in roled.log"] if more > 0 else lines
