"""The definitions that hafw-awsd shares with hafwd and the doctor."""

from __future__ import annotations

from contextlib import suppress
from zlib import crc32

import msgspec

from hafw.attraction.observed import Observation
from hafw.aws.model import plan_groups
from hafw.conditions import Condition, aws
from hafw.conditions.catalogue import codes_of
from hafw.conditions.model import accept
from hafw.config.model import ClusterConfig
from hafw.paths import NodePaths

DAEMON = "awsd"
REPORT_FILE = "awsd.report"
PEER_FILE = "awsd.peer"
"""In two-node mode, hafwd stores here the monotonic time at which the peer was last reachable."""
_REPORT_VERSION = 2
"""Part of `awsd_config_id`, so that hafwd replaces a daemon that writes an older report."""
_CODES = frozenset(codes_of(aws))


class AwsdReport(msgspec.Struct):
    """The status that hafw-awsd writes every second. Times are monotonic."""

    pid: int = 0
    config: int = 0
    at: float = 0.0
    checked_at: float = 0.0
    """Every read and dry run has a result from a call that began at this time or later."""
    counters: dict[str, int] = {}
    conditions: list[Condition] = []
    observations: list[Observation] = []


def awsd_config_id(config: ClusterConfig, node: str) -> int:
    """Return a checksum of the part of the configuration that hafw-awsd uses."""
    return crc32(msgspec.json.encode(plan_groups(config, node)), _REPORT_VERSION)


def read_report(paths: NodePaths) -> AwsdReport:
    """Return hafw-awsd's last report, or an empty one if it cannot be read."""
    with suppress(OSError, msgspec.MsgspecError):
        report = msgspec.json.decode((paths.run / REPORT_FILE).read_bytes(), type=AwsdReport)
        unknown = "AWS: hafw-awsd reports an unknown condition"
        report.conditions = [accept(condition, unknown, _CODES) for condition in report.conditions]
        report.observations = [
            msgspec.structs.replace(
                seen, unable=seen.unable and accept(seen.unable, unknown, _CODES)
            )
            for seen in report.observations
        ]
        return report
    return AwsdReport()
