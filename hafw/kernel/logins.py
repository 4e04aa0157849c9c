"""Who is logged in by ssh, as the kernel's tables of TCP sockets show it."""

from __future__ import annotations

import struct
from collections.abc import Iterable
from contextlib import suppress
from ipaddress import IPv4Address, IPv6Address, ip_address
from pathlib import Path
from typing import NamedTuple

SSH_PORT = 22
_ESTABLISHED, _LISTEN = "01", "0A"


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
    """In the calling thread's network namespace."""
    lines = _read_tables()
    return [login for one in (port, *more_ports) for login in logins_in(lines, one)]


def read_tcp_sockets() -> list[TcpSocket]:
    """List the sockets of both families in the calling thread's network namespace."""
    return [
        TcpSocket(*_end(row[1]), row[3] == _LISTEN, int(row[9]))
        for row in map(str.split, _read_tables())
        if row[3] in (_ESTABLISHED, _LISTEN)
    ]


def _read_tables() -> list[str]:
    lines: list[str] = []
    for table in ("tcp", "tcp6"):
        with suppress(OSError):
            lines += Path("/proc/thread-self/net", table).read_text().splitlines()[1:]
    return lines


def sshd_port(connection: str) -> int:
    """By SSH_CONNECTION, which sudo takes away."""
    with suppress(ValueError, IndexError):
        return int(connection.split()[3])
    return SSH_PORT


def clients(connection: str, logins: Iterable[Login]) -> tuple[IPv4Address | IPv6Address, ...]:
    """First that of SSH_CONNECTION, which under mosh or tmux outlasts its socket."""
    found = [login.client for login in logins]
    with suppress(ValueError, IndexError):
        found.insert(0, _plain(ip_address(connection.split()[0].partition("%")[0])))
    return tuple(filter(_is_remote, dict.fromkeys(found)))


def logins_in(lines: Iterable[str], port: int) -> list[Login]:
    """Without those from loopback and link-local addresses, which no policy names."""
    rows = (line.split()[1:4] for line in lines)
    found = (
        Login(*_end(remote), *_end(local))
        for local, remote, state in rows
        if state == _ESTABLISHED and _end(local)[1] == port
    )
    return [one for one in found if _is_remote(one.client)]


def _is_remote(address: IPv4Address | IPv6Address) -> bool:
    return not address.is_loopback and not address.is_link_local


def _end(text: str) -> tuple[IPv4Address | IPv6Address, int]:
    """The address is in words of 32 bits, each in the machine's byte order."""
    digits, _, port = text.partition(":")
    words = [int(digits[at : at + 8], 16) for at in range(0, len(digits), 8)]
    return _plain(ip_address(struct.pack(f"={len(words)}I", *words))), int(port, 16)


def _plain(address: IPv4Address | IPv6Address) -> IPv4Address | IPv6Address:
    """An IPv4 client of a socket that serves both families."""
    mapped = address.ipv4_mapped if isinstance(address, IPv6Address) else None
    return mapped or address
