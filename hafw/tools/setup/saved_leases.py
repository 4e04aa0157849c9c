"""Write dnsmasq's DHCP leases at a restore. Shell."""

from __future__ import annotations

from collections.abc import Iterable
from pathlib import Path

from hafw.base.errors import StateError
from hafw.config.model import ClusterConfig
from hafw.features.services import dhcp_file
from hafw.features.services.current_leases import current_leases, lease_file, read_lines
from hafw.features.services.dhcp_table import render_leases


def write_leases(config: ClusterConfig, node: str, saved: Iterable[str]) -> list[Path]:
    """Add saved leases to a gateway's lease file, and return the path if it was written.

    A lease that the file has already stays. Raises OSError or StateError.
    """
    lines = [line.encode() for line in saved]
    path = lease_file(config, node)
    if path is None or not lines:
        return []
    leases = current_leases(lines + read_lines(path))
    try:
        dhcp_file.write_lease_file(path, render_leases(leases))
    except OSError as error:
        raise StateError(f"cannot write the DHCP leases to {path}: {error.strerror}") from None
    return [path]
