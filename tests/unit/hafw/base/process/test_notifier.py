"""Test the notifications that hafwd sends to systemd, using sockets that the tests create."""

import os
import socket
import subprocess
import sys
from contextlib import suppress

import pytest

from hafw.base.process.notifier import Notifier


@pytest.fixture(params=["path", "abstract"])
def manager(request, tmp_path):
    """Yield a value for NOTIFY_SOCKET, and the socket that listens at that address."""
    name = str(tmp_path / "notify") if request.param == "path" else f"@hafw-test-{os.getpid()}"
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listening:
        listening.bind(name.replace("@", "\0", 1))
        listening.setblocking(False)
        yield name, listening


def heard(listening):
    datagrams = []
    while True:
        try:
            datagrams.append(listening.recv(4096).decode().splitlines())
        except BlockingIOError:
            return datagrams


def test_states_and_what_has_changed(manager):
    address, listening = manager
    notifier = Notifier({"NOTIFY_SOCKET": address})
    notifier.ready()
    notifier.update("BACKUP")
    notifier.update("BACKUP")
    notifier.update("ACTIVE for main")
    notifier.reloading()
    notifier.stopping()
    *said, (reloading, since), stopping = heard(listening)
    assert said == [["READY=1"], ["STATUS=BACKUP"], ["STATUS=ACTIVE for main"]]
    assert reloading == "RELOADING=1"
    assert int(since.removeprefix("MONOTONIC_USEC=")) > 0
    assert stopping == ["STOPPING=1"]


@pytest.mark.parametrize(
    ("pid", "beats"),
    [(None, 1), (str(os.getpid()), 1), ("1", 0)],
    ids=["any", "ours", "another's"],
)
def test_the_watchdog_is_fed_three_times_in_its_time(manager, pid, beats, monkeypatch):
    address, listening = manager
    now = 100.0
    monkeypatch.setattr("hafw.base.process.notifier.time.monotonic", lambda: now)
    environment = {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "30000000"}
    notifier = Notifier(environment | ({"WATCHDOG_PID": pid} if pid else {}))
    for now in (100.0, 101.0, 109.9, 110.0, 119.0, 120.0):  # noqa: B007 read by the lambda
        notifier.update("")
    assert heard(listening) == [["WATCHDOG=1"]] * 3 * beats


def test_children_inherit_nothing(manager):
    address, _ = manager
    environment = {"NOTIFY_SOCKET": address, "WATCHDOG_USEC": "1", "WATCHDOG_PID": "1", "A": "b"}
    Notifier(environment)
    assert environment == {"A": "b"}


@pytest.mark.parametrize("address", ["", "vsock:2:1234", "/nonexistent/notify"])
def test_where_nobody_listens_nothing_happens(address):
    notifier = Notifier({"NOTIFY_SOCKET": address} if address else {})
    notifier.ready()
    notifier.update("BACKUP")


def test_what_a_full_socket_refuses_is_said_later(manager):
    address, listening = manager
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as busy:
        busy.setblocking(False)
        busy.connect(address.replace("@", "\0", 1))
        with suppress(BlockingIOError):
            while True:
                busy.send(b"x")
        notifier = Notifier({"NOTIFY_SOCKET": address})
        notifier.reloading()
        notifier.ready()
    heard(listening)
    notifier.update("BACKUP")
    assert heard(listening) == [["READY=1", "STATUS=BACKUP"]]


def test_the_boot_guard_imports_no_framework():
    """It runs for as long as the gateway does, and these would almost triple its memory."""
    code = "import sys, hafw.node.boot_guard; print(*sys.modules)"
    modules = subprocess.check_output([sys.executable, "-c", code], text=True).split()
    assert {"asyncio", "pydantic", "structlog"}.isdisjoint(modules)
