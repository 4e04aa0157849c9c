"""Tell hafwd which ssh session makes a change, so that the change spares it (ADR 0067). Shell."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress

from hafw.base.errors import StateError
from hafw.base.paths import NodePaths
from hafw.kernel.logins import (
    SSH_PORT,
    Login,
    read_listening_ports,
    read_logins,
    ssh_clients,
    sshd_port,
)
from hafw.kernel.sshd import ssh_connection, sshd_ports
from hafw.ledger.pending_flows import store_sessions, take_sessions
from hafw.runtime.clients.namespace import node_namespace


def sessions_of(connection: str, logins: list[Login]) -> tuple[str, ...]:
    """Return the logins that a value of SSH_CONNECTION stands for, as `FlowOptions` names them.

    Under tmux the variable may be that of an earlier login. All logins of its client count then.
    """
    clients = ssh_clients(connection, ())
    own = [login for login in logins if login.client in clients]
    exact = [login for login in own if connection.split()[1:2] == [str(login.client_port)]]
    return tuple(f"{login.client} {login.client_port}" for login in exact or own)


def own_sessions(paths: NodePaths) -> tuple[str, ...]:
    """Return the ssh session in which this command runs, if any."""
    if not (connection := ssh_connection()):
        return ()
    with node_namespace(paths.node, paths):
        return sessions_of(connection, read_logins(sshd_port(connection)))


def ssh_logins(sessions: Collection[str]) -> list[Login]:
    """Return the ssh logins in this thread's network namespace.

    They are read from the kernel, so sudo does not hide them. The operator's own `sessions` count
    even on a port on which no ssh server is recognized.
    """
    ports = {SSH_PORT, *sshd_ports("")}
    return [
        login
        for login in read_logins(*sorted(ports | read_listening_ports("tcp")))
        if login.port in ports or f"{login.client} {login.client_port}" in sessions
    ]


@contextmanager
def sparing_own_session(paths: NodePaths) -> Iterator[None]:
    """Have the change of a list that hafwd makes during the block spare this command's session."""
    with suppress(StateError):  # A full /run must not prevent a change.
        store_sessions(paths, own_sessions(paths))
    try:
        yield
    except Exception:  # After an interruption, hafwd still makes the change.
        take_sessions(paths)
        raise
    take_sessions(paths)
