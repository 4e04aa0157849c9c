"""Test how the lab's timeouts stretch on a busy machine while staying bounded."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
import time
from dataclasses import dataclass

import pytest

from hafw.base.errors import StateError
from hafw.lab import timeouts
from hafw.lab.probes.process import LineProcess
from hafw.lab.timeouts import WAIT_S_MAX, IdleTimeout, run_with_idle_timeout


@dataclass
class Machine:
    """A fake machine with two CPUs, a clock and a counter of idle time."""

    now: float = 100.0
    idle: float = 50.0

    def pass_s(self, seconds, *, idle):
        self.now += seconds
        self.idle += seconds * idle


@pytest.fixture
def machine(monkeypatch):
    made = Machine()
    monkeypatch.setattr(time, "monotonic", lambda: made.now)
    monkeypatch.setattr(timeouts, "idle_cpu_seconds", lambda: made.idle)
    return made


def test_on_an_idle_machine_the_bound_is_a_time(machine):
    wait = IdleTimeout(20)
    machine.pass_s(19, idle=2)
    assert not wait.is_over
    machine.pass_s(2, idle=2)
    assert wait.is_over


def test_time_without_an_idle_cpu_does_not_count(machine):
    wait = IdleTimeout(20)
    machine.pass_s(100, idle=0)
    assert not wait.is_over
    machine.pass_s(19, idle=1)
    assert not wait.is_over
    machine.pass_s(2, idle=1)
    assert wait.is_over


def test_no_wait_is_for_ever(machine):
    wait = IdleTimeout(20)
    machine.pass_s(WAIT_S_MAX + 1, idle=0)
    assert wait.is_over


def test_a_command_that_takes_longer_than_a_look_loses_nothing(monkeypatch):
    monkeypatch.setattr(timeouts, "COMMAND_POLL_S", 0.01)
    program = "import sys, time; time.sleep(0.1); print(len(sys.stdin.read()))"
    done = run_with_idle_timeout([sys.executable, "-c", program], 300, stdin="x" * 1_000_000)
    assert (done.returncode, done.stdout) == (0, "1000000\n")


def test_a_command_that_never_ends_is_an_error_that_names_it(monkeypatch):
    monkeypatch.setattr(timeouts, "COMMAND_POLL_S", 0.01)
    monkeypatch.setattr(IdleTimeout, "is_over", True)
    monkeypatch.setattr(IdleTimeout, "waited_s", 7.0)
    with pytest.raises(StateError, match=r"^sleep 1000 did not end in 7 s$"):
        run_with_idle_timeout(["sleep", "1000"], 1)


@pytest.fixture
def slow_child():
    """Yield a child that echoes a line after a second."""
    child = LineProcess(
        lambda _host, _argv, options: subprocess.Popen(["sh", "-c", "sleep 1; cat"], **options),
        "",
        "slow",
    )
    yield child
    child.close()


def test_a_child_may_start_slowly_while_no_cpu_is_idle(slow_child, monkeypatch):
    monkeypatch.setattr(timeouts, "idle_cpu_seconds", lambda: 0.0)
    assert slow_child.ask(b"ping", timeout_s=0.1) == b"ping"


def test_a_silent_child_times_out_on_an_idle_machine(slow_child, monkeypatch):
    monkeypatch.setattr(timeouts, "idle_cpu_seconds", time.monotonic)
    os.kill(slow_child.pid, signal.SIGSTOP)
    with pytest.raises(StateError, match="did not answer"):
        slow_child.ask(b"ping", timeout_s=0.1)
    os.kill(slow_child.pid, signal.SIGKILL)
