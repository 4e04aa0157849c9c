"""Test what systemd and the children see when hafwd replaces itself. The children are stubs."""

import os
import signal
import socket
from contextlib import suppress
from pathlib import Path

import pytest

from hafw.config.load import load_cluster
from hafw.config.running import recorded_config
from tests.support.hafwd_fixture import LAB_CONFIG, hafwd_world
from tests.support.local_revisions import store_locally
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("daemons"), pytest.mark.early]


@pytest.fixture
def world(monkeypatch):
    with hafwd_world(monkeypatch) as one:
        yield one


def edit(world, number):
    world.config.write_text(f"{LAB_CONFIG.read_text()}metrics: {{rules_max: {number}}}\n")
    store_locally(world.paths, world.config)
    return load_cluster(world.config)


def test_systemd_sees_one_process_that_never_stops(world, monkeypatch):
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as manager:
        manager.bind(str(world.folder / "notify"))
        monkeypatch.setenv("NOTIFY_SOCKET", manager.getsockname())
        monkeypatch.setenv("WATCHDOG_USEC", "3000000")
        hafwd, told = world.start(), []
        children = world.pids()

        def has_taken(config, starts):
            assert world.pid("hafwd") == hafwd.pid  # The lock is never free.
            with suppress(BlockingIOError):
                told.extend(manager.recv(4096).decode().splitlines())
            is_watched = told.count("READY=1") == starts and told[-1] == "WATCHDOG=1"
            return is_watched and recorded_config(world.paths, "hafwd") == config

        for starts in (2, 3):
            config = edit(world, starts)
            hafwd.send_signal(signal.SIGUSR2)
            wait_for(lambda: str(told), lambda c=config, n=starts: has_taken(c, n))
        assert "STOPPING=1" not in told
    assert world.pids() == children
    os.kill(children[1], signal.SIGKILL)
    wait_for("the child is reaped", lambda: not Path(f"/proc/{children[1]}").exists())
    environment = Path(f"/proc/{world.pids()[1]}/environ").read_bytes()
    assert b"NOTIFY_SOCKET" not in environment
    assert b"HAFW_HAFWD" not in environment


def test_a_stop_during_the_exec_is_not_lost(world):
    hafwd = world.start()
    world.pids()
    edit(world, 1)
    hafwd.send_signal(signal.SIGUSR2)
    environment = Path(f"/proc/{hafwd.pid}/environ")
    wait_for("the exec", lambda: b"HAFW_HAFWD_LOCK" in environment.read_bytes())
    hafwd.terminate()
    assert hafwd.wait(timeout=90) == 0
    assert [world.pid(name) for name in ("leased", "syncd", "raftd")] == [None] * 3
