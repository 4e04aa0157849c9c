"""Store what this node has learnt about the length of its leases (`cluster.lease.tuning`). Shell.

The file `NodePaths.lease_tuning` is JSON, and its times count back from its modification. If it is
missing or damaged, the tuning starts again. A wrong file or clock costs speed, and never safety.
"""

from __future__ import annotations

import time
from pathlib import Path

import msgspec
from msgspec.structs import replace

from cluster.lease.events import TuningRecord


def read_tuning(path: Path) -> TuningRecord | None:
    """Return the stored record with its present ages, or None if there is no valid one."""
    try:
        record = msgspec.json.decode(path.read_bytes(), type=TuningRecord)
        elapsed_ns = max(0, time.time_ns() - path.stat().st_mtime_ns)
    except (OSError, msgspec.DecodeError, UnicodeDecodeError, RecursionError):
        return None
    return _aged(record, elapsed_ns)


def _aged(record: TuningRecord, elapsed_ns: int) -> TuningRecord:
    """Return a record whose delays are older by `elapsed_ns`."""
    delays = {
        step_ms: replace(delay, age_ns=delay.age_ns + elapsed_ns)
        for step_ms, delay in record.delays.items()
    }
    return replace(record, delays=delays, wait=record.wait and _aged(record.wait, elapsed_ns))


def encode_tuning(record: TuningRecord) -> bytes:
    """Return the content of the file."""
    return msgspec.json.encode(record) + b"\n"
