"""Test how SSH sessions are found in /proc/net/tcp and /proc/net/tcp6."""

from ipaddress import ip_address

import pytest

from hafw.kernel.logins import Login, logins_in, sshd_port
from hafw.tools.setup.discovery import read_machine

LINES = [
    "   0: 010200C0:0016 320200C0:D431 01 00000000:00000000",
    "   1: 00000000:0016 00000000:0000 0A 00000000:00000000",
    "   2: 010200C0:1F90 330200C0:D431 01 00000000:00000000",
    "   3: 0100007F:0016 0100007F:D431 01 00000000:00000000",
    "   0: 0000000000000000FFFF0000010200C0:0016 0000000000000000FFFF0000077100CB:D431 01 0",
]
"""Lines of the kernel's socket tables, with words in the byte order of x86 and ARM."""


@pytest.mark.parametrize(
    ("connection", "clients", "port"),
    [
        ("", ["192.0.2.50", "203.0.113.7"], 22),  # As under sudo.
        ("192.0.2.51 54321 192.0.2.1 8080", ["192.0.2.51"], 8080),
    ],
)
def test_sessions_are_those_established_to_the_port_of_sshd(connection, clients, port):
    assert logins_in(LINES, sshd_port(connection)) == [
        Login(ip_address(client), 54321, ip_address("192.0.2.1"), port) for client in clients
    ]


def test_setup_knows_a_client_whose_socket_is_gone(monkeypatch):
    """This happens under mosh."""
    monkeypatch.setenv("SSH_CONNECTION", "::ffff:192.0.2.51 54321 192.0.2.1 22")
    assert read_machine().ssh[:1] == (ip_address("192.0.2.51"),)
