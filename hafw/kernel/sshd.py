"""Find the ports on which the ssh server listens.

SSH_CONNECTION is not enough: sudo removes it, and it names one port of possibly several. The
sources are the server's own sockets, the sockets that systemd holds for it, and that variable.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from hafw.base.process.descendants import ancestors
from hafw.base.process.runner import ProcessSpec, run_process
from hafw.kernel.logins import SSH_PORT, TcpSocket, read_tcp_sockets, sshd_port

_PROC = Path("/proc")
_BOOTED = Path("/run/systemd/system")
_SERVER = re.compile(r"(?:sshd(?:-session)?|dropbear|tinysshd)(?:[.:]\w*)?")
_SESSION_TITLE = re.compile(r"sshd(?:-session)?: (?!.*\[listener\])")
"""OpenSSH renames the process of each login, for example to ``sshd: alice@pts/0``."""
_SOCKET_UNITS = ("ssh.socket", "sshd.socket", "dropbear.socket", "tinysshd.socket")
_SYSTEMCTL_S = 5.0
_ANCESTORS_MAX = 32


def sshd_ports(connection: str) -> tuple[int, ...]:
    """Return the ports in the calling thread's network namespace; 22 if no server is found.

    `connection` is the value of SSH_CONNECTION, or empty. Its port comes first.
    """
    own = [sshd_port(connection)] if connection else []
    found = ports_of(read_tcp_sockets(), _server_processes(), _activated_ports())
    return tuple(dict.fromkeys([*own, *found])) or (SSH_PORT,)


def ports_of(
    sockets: Iterable[TcpSocket], servers: Iterable[tuple[str, set[int]]], activated: set[int]
) -> list[int]:
    """Select the ports that take ssh logins from other machines.

    `servers` has the command line and the socket inodes of each process of an ssh server.
    `activated` are the ports of systemd's socket units for ssh.
    """
    of_listeners = set[int]()
    of_sessions = set[int]()
    for command, inodes in servers:
        (of_sessions if _SESSION_TITLE.match(command) else of_listeners).update(inodes)
    remote = [sock for sock in sockets if not sock.address.is_loopback]
    # A session listens only for the forwardings of its user (ssh -R, X11).
    listening = {
        sock.port
        for sock in remote
        if sock.listens and sock.inode not in of_sessions - of_listeners
    }
    # Under inetd or Accept=yes the server has only the accepted socket.
    of_servers = of_listeners | of_sessions
    served = {sock.port for sock in remote if sock.inode in of_servers}
    return sorted(listening & (served | activated))


def ssh_connection() -> str:
    """Return SSH_CONNECTION of this process, or of the shell that started it through sudo."""
    if connection := os.environ.get("SSH_CONNECTION"):
        return connection
    with suppress(OSError):
        own = (_PROC / "thread-self/ns/net").readlink()
        for pid in islice(ancestors(), _ANCESTORS_MAX):
            process = _PROC / str(pid)
            if (process / "ns/net").readlink() != own:
                break
            for entry in (process / "environ").read_bytes().split(b"\0"):
                if entry.startswith(b"SSH_CONNECTION="):
                    return entry.partition(b"=")[2].decode(errors="replace")
    return ""


def _server_processes() -> Iterator[tuple[str, set[int]]]:
    """Yield the command line and the socket inodes of each process of an ssh server."""
    for process in _PROC.glob("[0-9]*"):
        with suppress(OSError):  # The process has ended.
            command = (process / "cmdline").read_bytes().decode(errors="replace")
            words = command.replace("\0", " ").split()
            # The second word is the program if the first is an interpreter or a wrapper.
            if any(_SERVER.fullmatch(word.rpartition("/")[2]) for word in words[:2]):
                yield " ".join(words), set(_socket_inodes(process))


def _socket_inodes(process: Path) -> Iterator[int]:
    """Yield the inodes of the sockets that a process has open, given its directory in /proc."""
    for descriptor in (process / "fd").iterdir():
        with suppress(OSError):
            if found := re.fullmatch(r"socket:\[(\d+)\]", os.readlink(descriptor)):
                yield int(found[1])


def _activated_ports() -> set[int]:
    """Return the ports of systemd's socket units for ssh, whose server may not have started
    yet.
    """
    if not _BOOTED.is_dir():
        return set()
    command = ["systemctl", "show", "--property=Listen", *_SOCKET_UNITS]
    shown = run_process(ProcessSpec(command, _SYSTEMCTL_S))
    return {int(port) for port in re.findall(r"(?m)^Listen=\S*:(\d+) \(Stream\)$", shown.text)}
