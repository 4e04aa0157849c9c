"""Find ssh logins and listening ports in the kernel's tables of sockets, such as /proc/net/tcp."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

SSH_PORT = 22
_ESTABLISHED = "01"
_LISTEN = "0A"
_UNCONNECTED = "07"


class Login(NamedTuple):
    """A connection to sshd."""

    client: IPv4Address | IPv6Address
    client_port: int
    server: IPv4Address | IPv6Address
    port: int


class TcpSocket(NamedTuple):
    """The local end of a listening or connected socket."""

    address: IPv4Address | IPv6Address
    port: int
    listens: bool
    inode: int


def read_logins(port: int, *more_ports: int) -> list[Login]:
    """Return the established connections from other machines to these local ports."""
    lines = _read_tables()
    return [
        login for server_port in (port, *more_ports) for login in logins_in(lines, server_port)
    ]


def read_tcp_sockets() -> list[TcpSocket]:
    """List the sockets of both families in the calling thread's network namespace."""
    return [
        TcpSocket(*_parse_endpoint(row[1]), row[3] == _LISTEN, int(row[9]))
        for row in map(str.split, _read_tables())
        if row[3] in (_ESTABLISHED, _LISTEN)
    ]


def read_listening_ports(protocol: str) -> set[int]:
    """Return the ports of "tcp" or "udp" that other machines can reach, in either family."""
    wanted_state = _LISTEN if protocol == "tcp" else _UNCONNECTED
    ports = set()
    for name in (protocol, f"{protocol}6"):
        with suppress(FileNotFoundError), Path("/proc/thread-self/net", name).open() as table:
            table.readline()
            for row in map(str.split, table):
                if row[3] == wanted_state:
                    address, port = _parse_endpoint(row[1])
                    if not address.is_loopback:
                        ports.add(port)
                elif protocol == "tcp":
                    break  # Listeners come first (tcp_get_idx), and a proxy has many connections.
    return ports


def _read_tables() -> list[str]:
    """Return the rows of /proc/net/tcp and tcp6, without their headings."""
    lines: list[str] = []
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            lines += Path("/proc/thread-self/net", table).read_text().splitlines()[1:]
    return lines


def sshd_port(connection: str) -> int:
    """Return the server port in a value of SSH_CONNECTION, or 22 if there is none."""
    with suppress(ValueError, IndexError):
        return int(connection.split()[3])
    return SSH_PORT


def ssh_clients(connection: str, logins: Iterable[Login]) -> tuple[IPv4Address | IPv6Address, ...]:
    """Return the distinct remote addresses of ssh clients.

    The client in `connection` (SSH_CONNECTION) comes first: under mosh or tmux it has no socket.
    """
    found = [login.client for login in logins]
    with suppress(ValueError, IndexError):
        found.insert(0, _unmapped(ip_address(connection.split()[0].partition("%")[0])))
    return tuple(filter(_is_remote, dict.fromkeys(found)))


def logins_in(lines: Iterable[str], port: int) -> list[Login]:
    """Parse the established connections to a port from rows of /proc/net/tcp.

    Clients with loopback or link-local addresses are left out, because no policy names them.
    """
    rows = (line.split()[1:4] for line in lines)
    found = (
        Login(*_parse_endpoint(remote), *_parse_endpoint(local))
        for local, remote, state in rows
        if state == _ESTABLISHED and _parse_endpoint(local)[1] == port
    )
    return [login for login in found if _is_remote(login.client)]


def _is_remote(address: IPv4Address | IPv6Address) -> bool:
    """Return True unless the address is a loopback or link-local address."""
    return not address.is_loopback and not address.is_link_local


def _parse_endpoint(text: str) -> tuple[IPv4Address | IPv6Address, int]:
    """Parse an address and port of /proc/net/tcp. The address is 32-bit words in host order."""
    digits, _, port = text.partition(":")
    words = [int(digits[offset : offset + 8], 16) for offset in range(0, len(digits), 8)]
    return _unmapped(ip_address(struct.pack(f"={len(words)}I", *words))), int(port, 16)


def _unmapped(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """Convert an IPv4-mapped IPv6 address to IPv4, and return other addresses unchanged."""
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address
