"""The component that runs hafw-acctd, and reports its conditions. Shell."""

from __future__ import annotations

import time
from collections.abc import Sequence
from contextlib import suppress

from hafw.base.conditions import Condition, hafwd
from hafw.base.conditions.catalogue import FROM_SERVICES
from hafw.base.conditions.model import received
from hafw.base.errors import KernelError
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.accounting.contract import DAEMON as ACCTD
from hafw.features.accounting.contract import STOP_S as ACCTD_STOP_S
from hafw.features.accounting.contract import SYSCTLS, AcctdReport, config_id
from hafw.kernel import sysctl
from hafw.runtime.auxiliary import AuxiliaryDaemon, AuxiliaryDaemonSpec
from hafw.runtime.children import Children
from hafw.runtime.context import NodeContext
from hafw.runtime.supervisor import AuxiliaryTimers

ACCTD_TIMERS = AuxiliaryTimers(
    backoff_s_max=2.0, kill_after_s=ACCTD_STOP_S + 1, give_up_after_s=ACCTD_STOP_S + 1
)
ACCTD_SILENT_S = 30.0
"""The age of its report at which hafw-acctd counts as hanging."""


class AccountingDaemon(AuxiliaryDaemon):
    """The component that runs hafw-acctd if cluster.yaml has `accounting`.

    A hafw-acctd that hangs is reported but not killed, because its queue in the kernel would be
    lost. Create this component before hafw-syncd starts: a conntrack entry gets its times when
    it is created, or never. `arguments` are ``--node`` and ``--config`` with their values.
    """

    def __init__(
        self, config: ClusterConfig, paths: NodePaths, children: Children, arguments: Sequence[str]
    ) -> None:
        accounting = config.accounting if config.nodes[paths.node].role == "gateway" else None
        # A restarted hafw-acctd continues from the report of the previous one.
        report_file = "" if accounting else AcctdReport.FILE
        spec = AuxiliaryDaemonSpec(
            ACCTD, "hafw.features.accounting.daemon", ACCTD_TIMERS, report_file
        )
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
        """Return hafw-acctd's own conditions, and whether it hangs."""
        if not self._wanted:
            return []
        report = AcctdReport.read(self._paths)
        alarms = received(report.alarms, report.conditions, FROM_SERVICES)
        if self._silent_s(report.at, now=time.monotonic()) > ACCTD_SILENT_S:
            alarms = [hafwd.ACCTD_HANGS(pid=report.pid or self._child.pid or 0)]
        return alarms + [hafwd.ACCOUNTING_NOTE(text=text) for text in report.notes]

    def counters(self) -> dict[str, int]:
        """Return the counters from hafw-acctd's report."""
        counters = AcctdReport.read(self._paths).counters if self._wanted else {}
        return {f"accounting_{name}": count for name, count in counters.items()}


def add_to(node: NodeContext) -> None:
    """Run hafw-acctd if accounting is on."""
    node.add(AccountingDaemon(node.config, node.paths, node.children, node.arguments))
