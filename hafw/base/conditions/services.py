"""The conditions of hafw-acctd and hafw-classd."""

from __future__ import annotations

from hafw.base.conditions.model import FAILURE, WARNING, Kind

# ---- accounting --------------------------------------------------------------------------------

COLLECTOR_UNREACHABLE = Kind(
    "collector_unreachable", WARNING, "accounting: collector {address} port {port}: {error}"
)
ACCOUNTING_FILE_UNWRITABLE = Kind(
    "accounting_file_unwritable", FAILURE, "accounting: cannot write {file}: {error}"
)
ACCOUNTING_OVERRUN = Kind(
    "accounting_overrun",
    FAILURE,
    "accounting: {what} came too fast, and were left out: see {counter}",
)
ACCOUNTING_DUMP_FAILED = Kind(
    "accounting_dump_failed",
    FAILURE,
    "accounting: the table cannot be read for interim records: {error}",
)
ACCOUNTING_SYSCTL_FAILED = Kind("accounting_sysctl_failed", FAILURE, "accounting: {error}")
NFLOG_GROUP_FAILED = Kind(
    "nflog_group_failed", FAILURE, "accounting: NFLOG group {log_group}: {error}"
)

# ---- classifiers -------------------------------------------------------------------------------

CLASSIFIER_DOWN = Kind(
    "classifier_down", FAILURE, "classifier {classifier} is down (fail: {mode}): {reason}"
)
CLASSIFIER_FAILED = Kind(
    "classifier_failed",
    FAILURE,
    "classifier {classifier} gave no verdict on some packets (fail: {mode}): {reason}",
)
CLASSIFIER_OUTDATED = Kind(
    "classifier_outdated",
    FAILURE,
    "classifier {classifier} runs its previous code, because the changed code cannot start: "
    "{reason}",
)
CLASSIFIER_NO_QUEUE = Kind(
    "classifier_no_queue", FAILURE, "classifier {classifier} has no queue: {error}"
)
