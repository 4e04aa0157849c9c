"""The audit log of the HTTP API: JSON lines in a file that only root can read or write. Shell."""

from __future__ import annotations

import fcntl
import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

from hafw.base.errors import StateError
from hafw.base.paths import NodePaths

FILE_BYTES_MAX = 16 << 20
"""The size at which the log is rotated. One older file is kept."""


def audit_file(paths: NodePaths) -> Path:
    """Return the path of a node's audit log."""
    return paths.lib / "log" / "api-audit.log"


@contextmanager
def locked_directory(directory: Path) -> Iterator[None]:
    """Create a directory if necessary, and hold its flock during the block. Raises OSError."""
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    fd = os.open(directory, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
    try:
        fcntl.flock(fd, fcntl.LOCK_EX)
        yield
    finally:
        os.close(fd)


def record(paths: NodePaths, event: str, **facts: object) -> None:
    """Append a record to the audit log, and wait until it is on disk. Raises StateError."""
    now = datetime.now(UTC).isoformat(timespec="milliseconds")
    file = audit_file(paths)
    line = json.dumps({"time": now, "node": paths.node, "event": event, **facts}).encode() + b"\n"
    flags = os.O_RDWR | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
    try:
        with locked_directory(file.parent), open(os.open(file, flags, 0o600), "ab") as log:
            size = os.fstat(log.fileno()).st_size
            is_torn = size and os.pread(log.fileno(), 1, size - 1) != b"\n"
            log.write(b"\n" + line if is_torn else line)
            log.flush()
            os.fdatasync(log.fileno())
            if size + len(line) >= FILE_BYTES_MAX:
                file.replace(file.with_suffix(".log.1"))
    except OSError as error:
        raise StateError(f"cannot write the audit log {file}: {error.strerror}") from None


def read_records(paths: NodePaths) -> Iterator[dict[str, Any]]:
    """Yield a node's records, oldest first, without lines that a power cut has damaged."""
    file = audit_file(paths)
    for part in (file.with_suffix(".log.1"), file):
        with suppress(FileNotFoundError), part.open("rb") as lines:
            for line in lines:
                with suppress(ValueError):
                    if isinstance(found := json.loads(line), dict) and "time" in found:
                        yield found
