"""Open the ports of a gateway that has the cluster's newest policy."""

from __future__ import annotations

from hafw.kernel.nft import guard
from hafw.kernel.nft.tables import START_TABLE


def open_ports() -> None:
    """Remove the table hafw_start if it exists. Raises KernelError."""
    guard.open_ports(START_TABLE)
