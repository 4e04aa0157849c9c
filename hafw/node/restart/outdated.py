"""Find the processes that still run code which an update has replaced on the disk. Shell."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path

PROCESSES = Path("/proc")
_REPLACED_CODE = re.compile(
    rb"^\S+ ..x. \S+ \S+ \d+ +/(?:usr|lib\w*|s?bin|opt)/.* \(deleted\)$", re.MULTILINE
)
"""An executable mapping of an installed file that no longer has a name, see proc_pid_maps(5)."""
_SERVICE = re.compile(r"/system\.slice/(?:.*/)?([^/\n]+\.service)")


def outdated_programs() -> set[str]:
    """Return the systemd service of each such process, or else its name."""
    found = set()
    for process in PROCESSES.glob("[0-9]*"):
        with suppress(OSError):  # The process may have ended.
            if _REPLACED_CODE.search((process / "maps").read_bytes()):
                service = _SERVICE.search((process / "cgroup").read_text(errors="replace"))
                name = (process / "comm").read_text(errors="replace").strip()
                found.add(service[1] if service else name)
    return found
