"""The conditions of hafw-acctd and hafw-classd."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Failover, Kind

# ---- accounting --------------------------------------------------------------------------------

COLLECTOR_UNREACHABLE = Kind(
    "collector_unreachable",
    WARNING,
    "accounting: collector {address} port {port}: {error}",
    failover=Failover.UNAFFECTED,
)
ACCOUNTING_FILE_UNWRITABLE = Kind(
    "accounting_file_unwritable",
    FAILURE,
    "accounting: cannot write {file}: {error}",
    failover=Failover.UNAFFECTED,
)
ACCOUNTING_OVERRUN = Kind(
    "accounting_overrun",
    FAILURE,
    "accounting: {what} came too fast, and were left out: see {counter}",
    failover=Failover.UNAFFECTED,
)
ACCOUNTING_DUMP_FAILED = Kind(
    "accounting_dump_failed",
    FAILURE,
    "accounting: the table cannot be read for interim records: {error}",
    failover=Failover.UNAFFECTED,
)
ACCOUNTING_SYSCTL_FAILED = Kind(
    "accounting_sysctl_failed", FAILURE, "accounting: {error}", failover=Failover.UNAFFECTED
)
NFLOG_GROUP_FAILED = Kind(
    "nflog_group_failed",
    FAILURE,
    "accounting: NFLOG group {log_group}: {error}",
    failover=Failover.UNAFFECTED,
)

# ---- classifiers -------------------------------------------------------------------------------

CLASSIFIER_DOWN = Kind(
    "classifier_down",
    FAILURE,
    "classifier {classifier} is down (fail: {mode}): {reason}",
    failover=Failover.BLOCKED,
)
CLASSIFIER_FAILED = Kind(
    "classifier_failed",
    FAILURE,
    "classifier {classifier} gave no verdict on some packets (fail: {mode}): {reason}",
    failover=Failover.UNAFFECTED,
)
CLASSIFIER_OUTDATED = Kind(
    "classifier_outdated",
    FAILURE,
    "classifier {classifier} runs its previous code, because the changed code cannot start: "
    "{reason}",
    failover=Failover.UNAFFECTED,
)
CLASSIFIER_NO_QUEUE = Kind(
    "classifier_no_queue",
    FAILURE,
    "classifier {classifier} has no queue: {error}",
    failover=Failover.BLOCKED,
)
