"""Find the current ssh clients whose next login a policy would refuse.

The session that makes a change is spared, so the mistake would go unnoticed until the next login.
The first packet of each session is therefore sent through a copy of the gateway.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from hafw.base.flow import AF_INET, AF_INET6, IPPROTO_TCP, FlowEntry, FlowKey, Tuple, inverse
from hafw.base.paths import NodePaths
from hafw.cli.scope import Scope
from hafw.kernel.logins import SSH_PORT, Login, read_logins
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.runtime.clients.namespace import node_namespace

if TYPE_CHECKING:
    from hafw.config.model import ClusterConfig


def ssh_logins(paths: NodePaths) -> list[Login]:
    """Return a node's ssh logins. They are read from the kernel, so sudo does not hide them."""
    connection = ssh_connection()
    with node_namespace(paths.node, paths):
        return read_logins(SSH_PORT, *sorted(set(sshd_ports(connection)) - {SSH_PORT}))


def locked_out(
    scope: Scope, paths: NodePaths, policy: Path, cluster: ClusterConfig | None = None
) -> list[Login]:
    """Return the ssh logins on one gateway that `policy` would not allow again.

    `cluster` is the cluster.yaml that comes with the policy, if any. Raises HafwError.
    """
    if not (logins := ssh_logins(paths)):
        return []
    # These modules are slow to import.
    from hafw.cli.traffic.gateways import ClusterTables
    from hafw.policy.reader import load_policy
    from hafw.policy.trace.changed import GatewayCopy, PolicyVersion, refused_flows
    from hafw.policy.trace.reach import looked_up_addresses
    from hafw.policy.trace.sandbox import live_elements

    table = ClusterTables(scope).table(paths.node)
    # The conntrack entry has the address and port that a translated session was first sent to.
    flows = {
        login: next(iter(table.get([FlowKey(0, reply)])), None)
        or FlowEntry(FlowKey(0, inverse(reply)), reply, 0)
        for login, reply in zip(logins, map(_reply_tuple, logins), strict=True)
    }
    packets = [entry.key.orig for entry in flows.values()]
    with node_namespace(paths.node, paths):
        lists = live_elements(lambda: looked_up_addresses(load_policy(policy), packets))
    running = scope.config()
    gateway = GatewayCopy(running, paths.node, list(table.network()), lists)
    refused = refused_flows(gateway, flows.values(), PolicyVersion(policy, cluster or running))
    removed = _vips(running) - _vips(cluster or running)
    return [
        login
        for login, entry in flows.items()
        if entry in refused or entry.key.orig.dst in removed
    ]


def _vips(cluster: ClusterConfig) -> set[bytes]:
    """Return the packed VIPs of all groups."""
    groups = cluster.groups.values()
    return {vip.packed for group in groups for vips in group.vips.values() for vip in vips}


def _reply_tuple(login: Login) -> Tuple:
    """Return the reply tuple (server to client) of an ssh login."""
    family = AF_INET if login.client.version == 4 else AF_INET6
    ends = login.server.packed, login.client.packed, login.port, login.client_port
    return Tuple(family, IPPROTO_TCP, *ends)
