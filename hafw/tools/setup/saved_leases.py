"""Read dnsmasq's DHCP leases for a backup, and write them at a restore. Shell."""

from __future__ import annotations

import time  # noqa: TID251 - a shell
from collections.abc import Iterable
from pathlib import Path

from hafw.base.errors import StateError
from hafw.config.model import ClusterConfig
from hafw.features.services import dhcp_file
from hafw.features.services.dhcp_table import DhcpLease, complete_lines, parse_lease, render_leases

REREAD_S = 0.1
"""dnsmasq empties its file for every change, so a single read may see only the beginning."""


def read_leases(config: ClusterConfig, node: str) -> list[str]:
    """Return the lines of the leases that a gateway replicates. Raises OSError or StateError."""
    path = _lease_file(config, node)
    if path is None:
        return []
    lines = _read_lines(path)
    time.sleep(REREAD_S)
    lines += _read_lines(path)
    return [lease.line.decode() for lease in _current(lines)]


def write_leases(config: ClusterConfig, node: str, saved: Iterable[str]) -> list[Path]:
    """Add saved leases to a gateway's lease file, and return the path if it was written.

    A lease that the file has already stays. Raises OSError or StateError.
    """
    lines = [line.encode() for line in saved]
    path = _lease_file(config, node)
    if path is None or not lines:
        return []
    leases = _current(lines + _read_lines(path))
    try:
        dhcp_file.write_lease_file(path, render_leases(leases))
    except OSError as error:
        raise StateError(f"cannot write the DHCP leases to {path}: {error.strerror}") from None
    return [path]


def _lease_file(config: ClusterConfig, node: str) -> Path | None:
    """Return the lease file that dnsmasq's options name, if hafw replicates one."""
    for service in config.services_of(node).values():
        if service.preset.has_dhcp_leases and service.is_active_only:
            files = dhcp_file.option_files(service.files + service.node_files)
            settings = dhcp_file.parse_settings(map(Path.read_bytes, files))
            return None if settings.is_read_only else settings.path
    return None


def _read_lines(path: Path) -> list[bytes]:
    """Return the complete lines of a lease file, which may be missing."""
    return complete_lines(dhcp_file.read_lease_file(path) or b"")


def _current(lines: Iterable[bytes]) -> list[DhcpLease]:
    """Return the last lease of each address, without invalid lines and ended leases."""
    now = time.time()
    leases = {}
    for line in lines:
        lease = parse_lease(line)
        if lease and lease.ends > now:
            leases[lease.address] = lease
    return list(leases.values())
