"""The entry point of ``hafw-syncd``, which replicates conntrack entries on each gateway. Shell.

This module starts the daemon and reports startup errors. The main loop is in `sync.loop`.
"""

from __future__ import annotations

import resource
import signal
from functools import partial
from pathlib import Path

from hafw.base.crypto.keyring import read_keyring
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.base.process.instance import claim_instance
from hafw.base.process.logs import configure_logs
from hafw.base.process.privileges import Capability, drop_privileges, needed_to_bind, user_of
from hafw.base.process.root_helper import start_helper
from hafw.config.daemon_main import daemon_main
from hafw.config.model import ClusterConfig
from sync.loop import Syncd

_FOR_BPF = (Capability.NET_ADMIN, Capability.BPF, Capability.PERFMON, Capability.SYS_ADMIN)
"""The capabilities that the root helper needs to load BPF programs and find existing ones."""


def _raise_descriptor_limit() -> None:
    """Raise the open file limit to its maximum.

    Each unauthenticated connection to the snapshot server uses a descriptor until it is closed.
    """
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    if soft != hard:
        resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))


def _give_up_root(config: ClusterConfig) -> None:
    """Drop root privileges, keeping NET_ADMIN for conntrack and NET_RAW for TCP probes."""
    user = user_of("syncd")
    sync = config.sync
    keep = [Capability.NET_ADMIN, Capability.NET_RAW]
    is_balanced = any(group.is_balanced for group in config.groups.values())
    start_helper("syncd", user, _FOR_BPF if is_balanced else ())
    drop_privileges(user, [*keep, *needed_to_bind(sync.port, sync.snapshot_port)])


def _run(config: ClusterConfig, name: str, file: Path) -> None:
    """Check that this node replicates flows, then run the daemon until a signal stops it."""
    if (role := config.nodes[name].role) != "gateway":
        raise StateError(f"{name} is a {role}: only gateways replicate flows")
    if not config.sync.enabled:
        raise StateError(f"{file}: sync.enabled is false")
    paths = NodePaths(name)
    ring = read_keyring(paths.sync_key)
    log = configure_logs("syncd", name)
    _raise_descriptor_limit()
    with claim_instance(paths, "syncd"):
        syncd = Syncd(config, name, ring, paths, log, partial(_give_up_root, config))
        signal.signal(signal.SIGTERM, syncd.stop)
        signal.signal(signal.SIGINT, syncd.stop)
        signal.signal(signal.SIGHUP, syncd.reload)
        try:
            syncd.run()
        finally:
            syncd.close()


def main() -> None:
    """Run ``hafw-syncd --node NAME --config FILE``, as root in the node's network namespace.

    SIGHUP reloads the sync keys.
    """
    daemon_main("hafw-syncd", "Replicates conntrack entries. Started by hafwd.", _run)


if __name__ == "__main__":
    main()
