"""The file in /run in which a gateway keeps the rolling restart that it leads. Shell.

The file outlasts hafwd, but not a boot: nodes must not restart because of a command of long ago.
"""

from __future__ import annotations

import time
from contextlib import suppress

import msgspec

from hafw.durable import write_atomically
from hafw.node.restart.roll import Roll
from hafw.paths import NodePaths

FILE_NAME = "restart.json"


def boot_seconds() -> float:
    """Return the seconds since the boot, in which a roll's deadline is given."""
    return time.clock_gettime(time.CLOCK_BOOTTIME)


def read_roll_file(paths: NodePaths) -> Roll | None:
    """Return the stored rolling restart, or None if there is none or its file is damaged."""
    with suppress(OSError, ValueError, msgspec.MsgspecError):
        return msgspec.json.decode((paths.run / FILE_NAME).read_bytes(), type=Roll)
    return None


def write_roll_file(paths: NodePaths, roll: Roll) -> None:
    """Store a rolling restart. Raises StateError."""
    write_atomically(paths.run / FILE_NAME, msgspec.json.encode(roll), mode=0o600)
