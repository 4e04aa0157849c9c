"""Name what a gateway lacks for its providers' lines, with the command that adds it. Shell."""

from __future__ import annotations

import errno
import socket

from hafw.config.model import ClusterConfig
from hafw.providers.programs import missing_programs

_AF_PPPOX = 24
_PX_PROTO_OE = 0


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
