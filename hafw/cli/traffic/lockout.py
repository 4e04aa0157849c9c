"""Whom a policy would not let in again, of those who are logged in by ssh.

An established session goes on under any policy, so nothing shows the slip until the next login.
The first packet of each session is sent through a twin of the gateway.
"""

from __future__ import annotations

from pathlib import Path

from hafw.cli.where import Scope
from hafw.flow import AF_INET, AF_INET6, IPPROTO_TCP, FlowEntry, FlowKey, Tuple, inverse
from hafw.kernel.logins import SSH_PORT, Login, read_logins
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.node.status.gather import inside
from hafw.paths import NodePaths


def locked_out(scope: Scope, paths: NodePaths, policy: Path) -> list[Login]:
    """Of one gateway. Raises HafwError."""
    connection = ssh_connection()
    with inside(paths.node, paths):
        logins = read_logins(SSH_PORT, *sorted(set(sshd_ports(connection)) - {SSH_PORT}))
    if not logins:
        return []
    # Slow to import.
    from hafw.cli.traffic.gateways import Cluster
    from hafw.trace.changed import refused_flows
    from hafw.trace.twin import live_elements

    with inside(paths.node, paths):
        lists = live_elements()
    table = Cluster(scope).table(paths.node)
    # The kernel's entry tells to which address and port a translated session was sent.
    flows = {
        login: next(iter(table.get([FlowKey(0, answer)])), None)
        or FlowEntry(FlowKey(0, inverse(answer)), answer, 0)
        for login, answer in zip(logins, map(_answer, logins), strict=True)
    }
    refused = refused_flows(
        scope.config(), paths.node, flows.values(), policy, list(table.network()), lists
    )
    return [login for login, entry in flows.items() if entry in refused]


def _answer(login: Login) -> Tuple:
    family = AF_INET if login.client.version == 4 else AF_INET6
    ends = login.server.packed, login.client.packed, login.port, login.client_port
    return Tuple(family, IPPROTO_TCP, *ends)
