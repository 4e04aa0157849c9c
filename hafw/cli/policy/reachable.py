"""What `hafwctl set` must not block unasked: the cluster's networks, routers and ssh clients."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network

from hafw.cli.policy.asking import gateways_of, warn
from hafw.cli.where import Scope
from hafw.errors import KernelError
from hafw.kernel.logins import SSH_PORT, clients, read_logins
from hafw.kernel.routes import Route, read_local_routes
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.node.status.gather import inside
from hafw.paths import NodePaths
from hafw.policy.checks.own_networks import OwnNetwork, own_host, own_networks


def must_stay_reachable(scope: Scope) -> list[OwnNetwork]:
    """List the networks that `hafwctl set` must not block without confirmation.

    These are the cluster's networks, and the routes and ssh clients of the local gateways.
    """
    found = own_networks(scope.config())
    connection = ssh_connection()
    for name in gateways_of(scope):
        with inside(name, NodePaths(name)):
            logins = read_logins(*{SSH_PORT, *sshd_ports(connection)})
            try:
                found += routed_networks(read_local_routes())
            except KernelError as error:
                warn(f"the next hops of {name} are not known: {error}")
        found += [own_host(client, "ssh client") for client in clients(connection, logins)]
    # `blocked` never drops packets from a link-local IPv6 address.
    return [one for one in found if not (one.network.version == 6 and one.network.is_link_local)]


def routed_networks(routes: Iterable[Route]) -> Iterator[OwnNetwork]:
    """Yield the next hops, and the private networks that lie behind a router or a tunnel."""
    for route in (route for route in routes if not route.kind):
        if not route.on_link:
            yield from (own_host(ip_address(via), "next hop") for via in route.via if via)
        network = ip_network(route.to)
        if network.prefixlen >= 7 and not network.is_global:  # fc00::/7 is the widest of them.
            yield OwnNetwork(network, "routed network")
