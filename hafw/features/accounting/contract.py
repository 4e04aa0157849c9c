"""The definitions that hafw-acctd shares with hafwd and the policy compiler."""

from __future__ import annotations

from zlib import crc32

import msgspec

from hafw.base.ipc.daemon_report import DaemonReport
from hafw.config.inherited import encode_part
from hafw.config.model import ClusterConfig
from hafw.kernel.sysctl import Sysctl

DAEMON = "acctd"
STOP_S = 3.0
"""The time that a stopping daemon may spend on recording the open flows."""
SYSCTLS = (Sysctl("net/netfilter/nf_conntrack_timestamp", "1", "flows have their times"),)


def config_id(config: ClusterConfig) -> int:
    """Return a checksum of the settings that hafw-acctd uses. Each restart leaves a gap in the
    records, so other changes of cluster.yaml must not count.
    """
    nodes = {name: node.id for name, node in config.nodes.items()}
    groups = sorted(group.index for group in config.groups.values())
    used = {"accounting": config.accounting, "nodes": nodes, "groups": groups}
    return crc32(encode_part(used | {"sync": config.sync.enabled}))


class AcctdReport(DaemonReport):
    """The status that hafw-acctd writes for hafwd every second."""

    FILE = "acctd.report"

    alarms: list[str] = msgspec.field(default_factory=list)
    """The sentences of `conditions`, in the same order."""
    notes: list[str] = msgspec.field(default_factory=list)
    last_pass: tuple[int, int] = (0, 0)
    """The last complete interim pass (`InterimStartTimes.last_pass`), for the next process."""
