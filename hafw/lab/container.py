"""The init process of each container of ``docker-compose.yml``.

``python -m hafw.lab.container gw1`` turns its container into a lab host by renaming the interfaces
as in cluster.yaml. A node then runs its own labd, while client and server wait idle. As in any
lab, the nodes share the directories for keys, state, sockets and BPF pins.
"""

from __future__ import annotations

import ctypes
import errno
import fcntl
import os
import shutil
import signal
import sys
from pathlib import Path

from hafw.base.errors import HafwError, KernelError
from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.lab import topology, wipe
from hafw.lab.builder import make_keys
from hafw.lab.labd import Labd

CONFIG = Path("/etc/hafw/cluster.yaml")
_MNT_DETACH = 2
_libc = ctypes.CDLL(None, use_errno=True)


def main() -> None:
    """Configure this container as the lab host named on the command line, and run until
    stopped.
    """
    (name,) = sys.argv[1:]
    try:
        config = load_cluster(CONFIG)
        topology.configure_container_host(topology.plan(config, str(CONFIG)).host(name))
        node = config.nodes.get(name)
        if node is None:
            signal.sigwait({signal.SIGTERM, signal.SIGINT})
            return
        paths = NodePaths(name)
        wipe.remove_pins(paths)  # The interfaces vanished with the previous container.
        shutil.rmtree(paths.run, ignore_errors=True)
        if node.role == "gateway":
            _open_sysctls()
        with (CONFIG.parent / ".lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX)
            make_keys(config)
        Labd([name], CONFIG, dict(os.environ), here=True).run()
    except HafwError as error:
        sys.exit(f"{name}: error: {error}")


def _open_sysctls() -> None:
    """Make /proc/sys writable by unmounting the read-only mount that Docker puts over it."""
    if _libc.umount2(b"/proc/sys", _MNT_DETACH) and ctypes.get_errno() != errno.EINVAL:
        raise KernelError(ctypes.get_errno(), "umount", "/proc/sys", "it needs CAP_SYS_ADMIN")


if __name__ == "__main__":
    main()
