"""The memory that one node would need on a machine of its own.

PSS understates it in a lab, because all nodes share the pages of the same libraries.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection
from pathlib import Path

_MAPPING = re.compile(
    r"^[0-9a-f]+-[0-9a-f]+ \S+ \S+ (\S+ \d+).*?^Rss: +(\d+).*?^Anonymous: +(\d+)",
    re.MULTILINE | re.DOTALL,
)


def node_memory_mib(pids: Collection[int], proc: Path = Path("/proc")) -> tuple[float, float]:
    """Return the anonymous memory of a node's processes, and the memory of their mapped files.

    A file counts with the largest part that one process has resident. Pages that only the other
    processes use are missed, so the second figure is a lower bound.
    """
    anonymous_kib = 0
    files: Counter[str] = Counter()
    for pid in pids:
        rollup = (proc / str(pid) / "smaps_rollup").read_text()
        anonymous_kib += int(rollup.partition("Pss_Anon:")[2].split()[0])
        own: Counter[str] = Counter()
        for inode, resident, copied in _MAPPING.findall((proc / str(pid) / "smaps").read_text()):
            own[inode] += int(resident) - int(copied)
        files |= own
    return anonymous_kib / 1024, files.total() / 1024
