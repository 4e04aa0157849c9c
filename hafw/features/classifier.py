"""The component that runs hafw-classd, and reports its conditions. Shell."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress

import msgspec

from hafw.base.conditions import Condition, hafwd
from hafw.base.conditions.catalogue import FROM_SERVICES
from hafw.base.conditions.model import received
from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.classifier.protocol import DAEMON as CLASSD
from hafw.classifier.protocol import SPECS_FILE, ClassdReport, ClassifierSpec
from hafw.runtime.auxiliary import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.runtime.children import Children
from hafw.runtime.component import (
    WHEN_WOKEN,
    LeasedPolled,
    NextPass,
    NodeEvent,
    PolicyChecked,
)
from hafw.runtime.context import NodeContext
from hafw.runtime.supervisor import AuxiliaryTimers

CLASSD_TIMERS = AuxiliaryTimers(backoff_s_max=0.5, kill_after_s=1.0, give_up_after_s=2.0)
CLASSD_POLL_S = 0.5
CLASSD_HUNG_POLLS = 6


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
        """Return hafw-classd's own conditions, and whether it is misconfigured."""
        if not self._classifiers():
            return []
        report = ClassdReport.read(self._paths)
        found = received(report.alarms, report.conditions, FROM_SERVICES)
        if self._write_error:
            found.append(hafwd.CLASSD_NOT_CONFIGURED(error=self._write_error))
        return found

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


def add_to(node: NodeContext, classifiers: Callable[[], Sequence[ClassifierSpec] | None]) -> None:
    """Run hafw-classd while the policy has classifiers."""
    node.add(ClassifierDaemon(node.paths, node.children, classifiers))
