"""Name what a gateway lacks for its providers' lines, with the command that adds it. Shell."""

from __future__ import annotations

import errno
import os
import socket
from contextlib import suppress
from pathlib import Path

from hafw.config.model import ClusterConfig
from hafw.features.providers.programs import missing_programs
from hafw.features.providers.wire import SESSIONS

_AF_PPPOX = 24
_PX_PROTO_OE = 0
_MODULES = Path("/lib/modules", os.uname().release, "modules.dep")


def missing_for_lines(config: ClusterConfig, node: str) -> dict[str, str]:
    """Return a sentence for each thing that this machine lacks, and the command that adds it."""
    missing = {}
    for name, provider in config.providers_of(node).items():
        if packages := missing_programs(provider):
            problem = f"provider {name} needs {' and '.join(packages)}, which this machine lacks"
            missing[problem] = f"apt-get install {' '.join(packages)}"
        if provider.pppoe and not _has_pppoe():
            missing[f"provider {name} needs a kernel with PPPoE (CONFIG_PPPOE)"] = "modprobe pppoe"
    return missing


def _has_pppoe() -> bool:
    """Return False if the kernel has no PPPoE. Opening such a socket loads the module."""
    try:
        socket.socket(_AF_PPPOX, socket.SOCK_STREAM, _PX_PROTO_OE).close()
    except OSError as error:
        return error.errno not in (errno.EAFNOSUPPORT, errno.EPROTONOSUPPORT)
    return True


def is_pppoe_installed() -> bool:
    """Return True if the running kernel has PPPoE, or a module for it.

    This only reads files, because hafwd's unit may not open the socket that would tell.
    """
    with suppress(OSError):
        return SESSIONS.exists() or b"/pppoe.ko" in _MODULES.read_bytes()
    return False
