"""Find the device that has an address now: by its answer, or else by its DHCP lease. Shell."""

from __future__ import annotations

from contextlib import closing, suppress

from hafw.base.errors import HafwError, RefusedError
from hafw.config.fields import Address
from hafw.config.model import ClusterConfig
from hafw.features.services.current_leases import leased_macs
from hafw.kernel.neighbours.hosts import Neighbours
from sync.conntrack.table import LocalConntrackTable


def local_neighbours() -> Neighbours:
    """Return the networks, routes and neighbours of this thread's network namespace."""
    neighbours = Neighbours()
    with closing(LocalConntrackTable()) as table:
        neighbours.add(table.network())
    return neighbours


def present_mac(config: ClusterConfig, node: str, address: Address) -> int | None:
    """Return the MAC that has an address now, or None. Raises HafwError.

    The calling thread must be in the network namespace of `node`.
    """
    neighbours = local_neighbours()
    if neighbours.ask(config, node, [address.packed]):
        return int.from_bytes(neighbours.macs[address.packed])
    with suppress(HafwError, OSError):
        if mac := leased_macs(config, node).get(address.packed):
            return int.from_bytes(mac)
    return None


def device_at(config: ClusterConfig, node: str, address: Address) -> int:
    """Return what `present_mac` does. Raises RefusedError if there is no such device."""
    if (mac := present_mac(config, node, address)) is None:
        raise RefusedError(
            f"no device on a segment answers for {address} or has a DHCP lease for it. Give the "
            "host's name or MAC instead: hafwctl host list"
        )
    return mac
