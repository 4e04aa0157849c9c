"""The name and addresses of the host that runs the import, which may be one of the nodes.
Shell.
"""

from __future__ import annotations

import platform
from dataclasses import dataclass, field
from ipaddress import IPv4Interface, IPv6Interface, ip_interface
from pathlib import Path

from hafw.base.errors import KernelError

Interface = IPv4Interface | IPv6Interface

KEEPALIVED_DIRECTORY = Path("/etc/keepalived")


@dataclass(frozen=True, slots=True)
class LocalHost:
    """The short name of the host that runs the import, and its addresses by interface."""

    name: str = ""
    addresses: dict[str, list[Interface]] = field(default_factory=dict)


def read_local_host() -> LocalHost:
    """Return the local host's name and addresses. The addresses are empty if netlink fails."""
    from hafw.kernel.device_list import read_devices

    try:
        devices = read_devices()
    except (KernelError, OSError):
        devices = []
    return LocalHost(
        platform.node().partition(".")[0],
        {device.name: [ip_interface(a.text) for a in device.addresses] for device in devices},
    )


def is_local_keepalived_file(file: str) -> bool:
    """Return True if the file is under /etc/keepalived, where the local keepalived reads it."""
    return KEEPALIVED_DIRECTORY in Path(file).absolute().parents
