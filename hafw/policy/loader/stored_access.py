"""``LIB/access.json``: who may reach a gateway that has no policy, or an outdated one. Shell.

Each load writes the file, so that the guards need neither the compiler nor a valid configuration.
"""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address
from typing import TYPE_CHECKING

import msgspec
from msgspec.structs import replace

from hafw.base.durable import write_atomically
from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.kernel.logins import SSH_PORT
from hafw.kernel.nft.guard import Opening, close_ports

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig

_ANYWHERE = ("0.0.0.0", "255.255.255.255"), ("::", ":".join(["ffff"] * 8))


class Access(msgspec.Struct, frozen=True):
    """The ports that stay open to `ssh_from`, and those that stay open to the other nodes."""

    ssh: Opening = Opening()
    live_lists: tuple[str, ...] = ()
    """The lists in `ssh_from` that get entries at run time."""
    nodes: Opening = Opening()


_BEFORE_FIRST_LOAD = Access(Opening(_ANYWHERE, tcp=(SSH_PORT,)))


def as_sources(family: int, ranges: Iterable[tuple[int, int]]) -> tuple[tuple[str, str], ...]:
    """Convert ranges of numbers to the sources of an `Opening`."""
    address = IPv4Address if family == 4 else IPv6Address
    return tuple((str(address(first)), str(address(last))) for first, last in ranges)


def opening_for_nodes(cluster: ClusterConfig) -> Opening:
    """Return the nodes' addresses, and the ports of the cluster's authenticated protocols."""
    addresses = set()
    for node in cluster.nodes.values():
        addresses |= {str(link.address.ip) for link in node.links.values()}
        for port in node.segments.values():
            addresses |= {str(address.ip) for address in port.addresses}
    return Opening(
        tuple((address, address) for address in sorted(addresses)),
        tcp=(cluster.raft.port, cluster.sync.snapshot_port),
        udp=(cluster.lease.port, cluster.sync.port, cluster.raft.port, cluster.self_test.port),
    )


def write_access(paths: NodePaths, access: Access) -> None:
    """Store the access of the policy just loaded, unless it is unchanged or the disk fails."""
    if access != _read_access(paths):
        with suppress(StateError):  # The policy is in force regardless.
            write_atomically(paths.access, msgspec.json.encode(access), mode=0o600)


def _read_access(paths: NodePaths) -> Access:
    """Return the stored access. Without one, ssh is open to all, and no other port is."""
    with suppress(OSError, ValueError):
        return msgspec.json.decode(paths.access.read_bytes(), type=Access)
    return _BEFORE_FIRST_LOAD


def close_gateway(table: str, paths: NodePaths, cluster: ClusterConfig | None = None) -> None:
    """Load a table of `hafw.kernel.nft.guard` with the stored access. Raises KernelError.

    The nodes of a `cluster` take the place of the stored ones.
    """
    access = _read_access(paths)
    nodes = opening_for_nodes(cluster) if cluster else access.nodes
    close_ports(table, {"ssh": access.ssh, "nodes": nodes})
    if access.live_lists:  # Reading them may take a second, so the gateway is closed first.
        ssh = replace(access.ssh, sources=access.ssh.sources + _listed(paths, access.live_lists))
        close_ports(table, {"ssh": ssh, "nodes": nodes})


def _listed(paths: NodePaths, names: Iterable[str]) -> tuple[tuple[str, str], ...]:
    """Return the current entries of live lists."""
    from hafw.ledger.files import PolicyStore
    from hafw.lists.refreshes import set_names
    from hafw.lists.spans import active_spans, range_of
    from hafw.policy.sets.clock import ClusterClock
    from hafw.policy.sets.kernel_sets import read_lists

    store = PolicyStore(paths)
    now_ms = ClusterClock(store).now_ms()
    lists = read_lists(store)
    found: tuple[tuple[str, str], ...] = ()
    for name in names:
        for family, key in set_names(name).items():
            spans = active_spans(lists.get(key, []), now_ms)
            found += as_sources(family, map(range_of, spans))
    return found
