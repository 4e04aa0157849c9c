"""Check a gateway's permissions and network interfaces in AWS. Shell.

hafw-awsd makes the calls, because the administrator's shell may have other credentials.
"""

from __future__ import annotations

import os
import signal
import time

from hafw.base.conditions import aws as kinds
from hafw.base.conditions.model import NOTE, Command, Kind
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import running_pid
from hafw.features.aws.contract import DAEMON, AwsdReport, read_report
from hafw.tools.doctor.findings import CheckedNode, CheckOutput, Finding

AWS_CHECKS: dict[str, tuple[Kind, ...]] = {
    "aws-api": (kinds.CALL_FAILS, kinds.THROTTLED, kinds.NOT_FOUND, kinds.NO_INTERFACE),
    "aws-permissions": (kinds.DENIED,),
    "aws-routes": (kinds.NO_INTERNET, kinds.TABLE_UNUSED),
    "source-check": (kinds.SOURCE_CHECK,),
    "secondary-address": (kinds.NO_SECONDARY, kinds.SECONDARY_IN_USE),
}
"""The conditions that belong to each check."""
WAIT_S = 45.0
_POLL_S = 0.1


def aws(examined: CheckedNode) -> CheckOutput:
    """Have hafw-awsd repeat its reads and dry runs, and yield the results. Raises StateError."""
    node = examined.name
    for condition in _fresh_report(NodePaths(node)).conditions:
        if condition.severity is NOTE:
            yield condition.text
        for check in (check for check, covered in AWS_CHECKS.items() if condition.kind in covered):
            again = Command(node, "hafwctl doctor --only aws", f"First {condition.remedy(node)}.")
            _, line, advice = condition.command(node) or again
            yield Finding(check, condition.text, [line], advice, condition.severity)


def _fresh_report(paths: NodePaths) -> AwsdReport:
    """Return a report that rests only on calls made from now on. Raises StateError."""
    asked_at = time.monotonic()
    signalled = 0
    while (report := read_report(paths)).checked_at < asked_at:
        if (pid := running_pid(paths, DAEMON)) is None:
            raise StateError("hafw-awsd is not running; hafwd starts it if botocore is installed")
        if time.monotonic() > asked_at + WAIT_S:
            raise StateError(f"hafw-awsd has not finished its calls within {WAIT_S:.0f} s")
        if report.pid == pid != signalled:  # Before its first report, it has no signal handler.
            os.kill(signalled := pid, signal.SIGUSR1)
        time.sleep(_POLL_S)
    return report
