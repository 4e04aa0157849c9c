"""Read and write the longest lease that this node may have granted or held (ADR 0005). Shell.

The file `NodePaths.longest_lease` contains a number of milliseconds and a newline. It exists only
while that number exceeds `LEASE_MS_MAX`. The next process waits that long before it votes,
whatever its own cluster.yaml says.
"""

from __future__ import annotations

import re
from pathlib import Path

from cluster.leased.era_file import write_durable
from hafw.config.sections import LEASE_MS_MAX, LONG_LEASE_MS_MAX


def read_longest_ms(path: Path) -> int:
    """Return the stored duration. An unusable file gives the longest lease that can be set."""
    try:
        with path.open("rb") as file:
            content = file.read(32)
    except (FileNotFoundError, NotADirectoryError):
        return LEASE_MS_MAX
    except OSError:
        return LONG_LEASE_MS_MAX
    is_valid = re.fullmatch(rb"\d+\n", content) and int(content) > LEASE_MS_MAX
    return min(int(content), LONG_LEASE_MS_MAX) if is_valid else LONG_LEASE_MS_MAX


def write_longest_ms(path: Path, longest_ms: int) -> None:
    """Store the duration durably, or remove the file if it is not needed. Raises OSError."""
    if longest_ms > LEASE_MS_MAX:
        write_durable(path, b"%d\n" % longest_ms)
    elif path.exists():
        path.unlink()
