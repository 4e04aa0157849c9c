"""What the policy, hafwd and hafw-acctd agree on."""

from __future__ import annotations

from contextlib import suppress
from zlib import crc32

import msgspec

from hafw.conditions import Condition
from hafw.config.given import encode_cluster
from hafw.config.model import ClusterConfig
from hafw.kernel.sysctl import Sysctl
from hafw.paths import NodePaths

DAEMON, REPORT_FILE = "acctd", "acctd.report"
STOP_S = 3.0
"""For writing down the flows that go on, when it is stopped."""
SYSCTLS = (
    Sysctl("net/netfilter/nf_conntrack_acct", "1", "packets and bytes of flows are counted"),
    Sysctl("net/netfilter/nf_conntrack_timestamp", "1", "flows have their times"),
)
NAMES_SET = "rule_names"
"""Of table hafw_policy. An element's comment is the name of a rule, its key the rule's number or
its `log_key`. One more key is `MASK_KEY` plus the bits of the ct mark that hold a number."""
MASK_KEY = 1 << 16


def log_key(group: int, prefix: str) -> int:
    return 1 << 31 | crc32(prefix.encode(), group)


def config_id(config: ClusterConfig) -> int:
    return crc32(encode_cluster(config))


class Report(msgspec.Struct):
    """Written each second. `at` is by the monotonic clock."""

    version: int = 1
    pid: int = 0
    config: int = 0
    at: float = 0.0
    counters: dict[str, int] = {}
    alarms: list[str] = []
    notes: list[str] = []
    last_pass: tuple[int, int] = (0, 0)
    """`hafw.accounting.flows.PartStarts.last_pass`, for the next process."""
    conditions: list[Condition] = []
    """`alarms` as conditions, in the same order. Older releases send none."""


def read_report(paths: NodePaths) -> Report:
    with suppress(OSError, msgspec.MsgspecError):
        return msgspec.json.decode((paths.run / REPORT_FILE).read_bytes(), type=Report)
    return Report()
