"""Find the ssh clients whose next login a configuration would refuse. Shell.

The session that makes a change is spared, so the mistake would go unnoticed until the next login.
The first packet of each session is therefore sent through a copy of the gateway. That needs no
daemon, and happens in the calling thread's network namespace.
"""

from __future__ import annotations

import os
from collections.abc import Sequence
from contextlib import closing
from pathlib import Path

from hafw.base.errors import ConfigError, HafwError
from hafw.base.flow import AF_INET, AF_INET6, IPPROTO_TCP, FlowEntry, FlowKey, Tuple, inverse
from hafw.base.human import first_few
from hafw.base.paths import NodePaths
from hafw.config.model import ClusterConfig
from hafw.features.operations.sessions import own_sessions, ssh_logins
from hafw.kernel.logins import SSH_PORT, Login
from hafw.policy.reader import load_policy
from hafw.policy.trace.changed import GatewayCopy, PolicyVersion, refused_flows
from hafw.policy.trace.reach import looked_up_addresses
from hafw.policy.trace.sandbox import live_elements
from hafw.runtime.clients.namespace import node_namespace
from sync.conntrack.table import LocalConntrackTable


def lockout_here(
    paths: NodePaths, running: ClusterConfig, new: ClusterConfig, policy: bytes
) -> list[str]:
    """Return `lockout_risks` for a command that changes a gateway without its hafwd."""
    sessions = own_sessions(paths)
    with node_namespace(paths.node, paths), os.fdopen(os.memfd_create("policy"), "wb", 0) as file:
        file.write(policy)
        version = PolicyVersion(Path(f"/proc/self/fd/{file.fileno()}"), new)
        return lockout_risks(paths.node, running, version, ssh_logins(sessions))


def lockout_risks(
    node: str, running: ClusterConfig, new: PolicyVersion, logins: Sequence[Login]
) -> list[str]:
    """Return a sentence if a configuration locks any of these logins out, or if it may."""
    try:
        refused = locked_out(node, running, new, logins)
    except ConfigError:
        return []  # The test of the policy refuses it, and gives the reason.
    except HafwError as error:
        return [f"it is not known whether ssh still gets in: {error}"]
    if not refused:
        return []
    clients = list(dict.fromkeys(str(login.client) for login in refused))
    remedy = "ssh_from" if refused[0].port == SSH_PORT else "a rule to self"
    return [
        f"this configuration lets no new ssh login from {first_few(clients)} reach {node} at "
        f"{refused[0].server}: keep that address, and allow the client with {remedy}"
    ]


def locked_out(
    node: str, running: ClusterConfig, new: PolicyVersion, logins: Sequence[Login]
) -> list[Login]:
    """Return those of a gateway's logins that `new` would not allow again. Raises HafwError."""
    if not logins:
        return []
    with closing(LocalConntrackTable()) as table:
        flows = {login: _flow_of(table, login) for login in logins}
        network = list(table.network())
    packets = [entry.key.orig for entry in flows.values()]
    lists = live_elements(lambda: looked_up_addresses(load_policy(new.file), packets))
    refused = refused_flows(GatewayCopy(running, node, network, lists), flows.values(), new)
    removed = _vips(running) - _vips(new.cluster)
    return [
        login
        for login, entry in flows.items()
        if entry in refused or entry.key.orig.dst in removed
    ]


def _flow_of(table: LocalConntrackTable, login: Login) -> FlowEntry:
    """Return a login's conntrack entry, which has the address that it was first sent to."""
    family = AF_INET if login.client.version == 4 else AF_INET6
    ends = login.server.packed, login.client.packed, login.port, login.client_port
    reply = Tuple(family, IPPROTO_TCP, *ends)
    untracked = FlowEntry(FlowKey(0, inverse(reply)), reply, 0)
    return next(iter(table.get([FlowKey(0, reply)])), untracked)


def _vips(cluster: ClusterConfig) -> set[bytes]:
    """Return the packed VIPs of all groups."""
    groups = cluster.groups.values()
    return {vip.packed for group in groups for vips in group.vips.values() for vip in vips}
