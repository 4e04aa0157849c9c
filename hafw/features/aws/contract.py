"""The definitions that hafw-awsd shares with hafwd and the doctor."""

from __future__ import annotations

from zlib import crc32

import msgspec

from hafw.base.conditions import aws
from hafw.base.conditions.catalogue import codes_of
from hafw.base.conditions.model import accept
from hafw.base.ipc.daemon_report import DaemonReport
from hafw.base.paths import NodePaths
from hafw.config.attraction.observed import Observation
from hafw.config.model import ClusterConfig
from hafw.features.aws.model import plan_groups

DAEMON = "awsd"
PEER_FILE = "awsd.peer"
"""In two-node mode, hafwd stores here the monotonic time at which the peer was last reachable."""
_REPORT_VERSION = 2
"""Part of `awsd_config_id`, so that hafwd replaces a daemon that writes an older report."""
_CODES = frozenset(codes_of(aws))


class AwsdReport(DaemonReport):
    """The status that hafw-awsd writes every second. Times are monotonic."""

    FILE = "awsd.report"

    checked_at: float = 0.0
    """Every read and dry run has a result from a call that began at this time or later."""
    observations: list[Observation] = msgspec.field(default_factory=list)


def awsd_config_id(config: ClusterConfig, node: str) -> int:
    """Return a checksum of the part of the configuration that hafw-awsd uses."""
    return crc32(msgspec.json.encode(plan_groups(config, node)), _REPORT_VERSION)


def read_report(paths: NodePaths) -> AwsdReport:
    """Return hafw-awsd's last report, with its conditions validated."""
    report = AwsdReport.read(paths)
    unknown = "AWS: hafw-awsd reports an unknown condition"
    report.conditions = [accept(condition, unknown, _CODES) for condition in report.conditions]
    report.observations = [
        msgspec.structs.replace(seen, unable=seen.unable and accept(seen.unable, unknown, _CODES))
        for seen in report.observations
    ]
    return report
