"""What hafw needs to know about systemd on this node's machine. Shell."""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path

PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
"""The search path of a systemd service, which the operator's commands get too."""


def has_systemd() -> bool:
    """Return True if systemd runs this machine. A node of a lab does not own its host's units."""
    if not Path("/run/systemd/system").is_dir():
        return False
    with suppress(OSError):
        return Path("/proc/1/ns/net").samefile("/proc/self/ns/net")
    return True
