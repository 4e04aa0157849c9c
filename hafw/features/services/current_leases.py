"""Read dnsmasq's DHCP leases for a backup or a command. Shell."""

from __future__ import annotations

import re
import time  # noqa: TID251 - a shell
from collections.abc import Iterable
from ipaddress import IPv4Address
from pathlib import Path

from hafw.base.frames import mac_octets
from hafw.config.model import ClusterConfig
from hafw.features.services import dhcp_file
from hafw.features.services.dhcp_table import DhcpLease, complete_lines, parse_lease

REREAD_S = 0.1
"""dnsmasq empties its file for every change, so a single read may see only the beginning."""
_ETHERNET = re.compile("[0-9a-f]{2}(:[0-9a-f]{2}){5}")


def read_leases(config: ClusterConfig, node: str) -> list[str]:
    """Return the lines of the leases that a gateway replicates. Raises OSError or StateError."""
    path = lease_file(config, node)
    if path is None:
        return []
    lines = read_lines(path)
    time.sleep(REREAD_S)
    lines += read_lines(path)
    return [lease.line.decode() for lease in current_leases(lines)]


def leased_macs(config: ClusterConfig, node: str) -> dict[bytes, bytes]:
    """Return the MAC of each IPv4 address with a current lease. Raises OSError or StateError."""
    found = {}
    for line in read_leases(config, node):
        _, mac, address, *_ = [*line.split(), ""]
        if _ETHERNET.fullmatch(mac):
            found[IPv4Address(address).packed] = mac_octets(mac)
    return found


def lease_file(config: ClusterConfig, node: str) -> Path | None:
    """Return the lease file that dnsmasq's options name, if hafw replicates one."""
    for service in config.services_of(node).values():
        if service.preset.has_dhcp_leases and service.is_active_only:
            files = dhcp_file.option_files(service.files + service.node_files)
            settings = dhcp_file.parse_settings(map(Path.read_bytes, files))
            return None if settings.is_read_only else settings.path
    return None


def read_lines(path: Path) -> list[bytes]:
    """Return the complete lines of a lease file, which may be missing."""
    return complete_lines(dhcp_file.read_lease_file(path) or b"")


def current_leases(lines: Iterable[bytes]) -> list[DhcpLease]:
    """Return the last lease of each address, without invalid lines and ended leases."""
    now = time.time()
    leases = {}
    for line in lines:
        lease = parse_lease(line)
        if lease and lease.ends > now:
            leases[lease.address] = lease
    return list(leases.values())
