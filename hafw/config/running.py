"""Record which configuration a daemon runs, and offer it another. Shell.

``RUN/DAEMON.config`` has the configuration as `hafw.config.inherited` encodes it. hafwd writes the
file before it starts the daemon. To change the configuration of a running daemon, hafwd writes
``RUN/DAEMON.offer``, and the daemon renames that file to its record when it takes it.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path

from hafw.base.durable import write_atomically
from hafw.base.errors import HafwError, StateError
from hafw.base.paths import NodePaths
from hafw.base.process.root_helper import AsRoot, Descriptor
from hafw.config.inherited import decode_cluster, encode_cluster
from hafw.config.model import ClusterConfig

RECORDED = ("syncd", "raftd", "roled")
"""The children whose records a switch needs. hafwd and hafw-healthd have a record too."""


def _record_file(paths: NodePaths, daemon: str) -> Path:
    """Return the path of the configuration that a daemon runs."""
    return paths.run / f"{daemon}.config"


def _offer_file(paths: NodePaths, daemon: str) -> Path:
    """Return the path of the configuration that a daemon is to take."""
    return paths.run / f"{daemon}.offer"


def record_config(paths: NodePaths, daemon: str, config: ClusterConfig) -> None:
    """Record a daemon's configuration. If /run is full, the daemon is left without a record."""
    with suppress(OSError, StateError):
        _offer_file(paths, daemon).unlink(missing_ok=True)
        try:
            write_atomically(_record_file(paths, daemon), encode_cluster(config), mode=0o600)
        except StateError:
            _record_file(paths, daemon).unlink(missing_ok=True)


def recorded_config(paths: NodePaths, daemon: str) -> ClusterConfig | None:
    """Return a daemon's configuration, or None if it has no record that this release can read."""
    with suppress(OSError, ValueError, TypeError, HafwError):
        found = decode_cluster(_record_file(paths, daemon).read_bytes())
        return found if isinstance(found, ClusterConfig) else None
    return None


def offer_config(paths: NodePaths, daemon: str, config: ClusterConfig) -> None:
    """Leave a configuration for a running daemon to take. Raises StateError."""
    write_atomically(_offer_file(paths, daemon), encode_cluster(config), mode=0o600)


def withdraw_offer(paths: NodePaths, daemon: str) -> None:
    """Remove an offer that the daemon has not taken."""
    with suppress(OSError):
        _offer_file(paths, daemon).unlink()


class ConfigOffers:
    """A daemon's access to hafwd's offers. Create it before the daemon gives up root."""

    def __init__(self, paths: NodePaths, daemon: str) -> None:
        self._offer = _offer_file(paths, daemon)
        self._record = _record_file(paths, daemon)
        self._accept = AsRoot(self._accept_as_root)

    def take(self) -> ClusterConfig | None:
        """Return the offered configuration, which the daemon must then use; None without one."""
        try:
            with os.fdopen(self._accept(), "rb") as file:
                return decode_cluster(file.read())
        except OSError:
            return None

    def _accept_as_root(self) -> Descriptor:
        """Make the offer the daemon's record, and open it. Raises OSError."""
        self._offer.rename(self._record)
        return Descriptor(os.open(self._record, os.O_RDONLY | os.O_CLOEXEC))
