"""Test that the pause sampler reports a pause once, and only with real-time priority."""

import os
import signal
import subprocess
import time
from contextlib import closing

import pytest

from hafw.base.errors import StateError
from hafw.config.cpus import usable_cpus
from hafw.lab import pause_watch
from hafw.lab.pause_watch import PauseWatch
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]


def pause(watch):
    os.kill(watch.sampler.pid, signal.SIGSTOP)
    time.sleep(0.4)
    os.kill(watch.sampler.pid, signal.SIGCONT)


def test_a_pause_is_reported_and_then_forgotten():
    with closing(PauseWatch(lease_ms=400)) as watch:
        pause(watch)
        assert watch.take_ms() >= 200
        wait_for("the pause is forgotten", lambda: watch.take_ms() == 0)


def test_a_pause_under_half_a_lease_is_no_stall():
    with closing(PauseWatch(lease_ms=60_000)) as watch:
        pause(watch)
        assert watch.take_ms() == 0


def test_each_cpu_has_a_sampler_that_no_daemon_can_preempt():
    with closing(PauseWatch(lease_ms=100)) as watch:
        threads = [int(thread) for thread in os.listdir(f"/proc/{watch.sampler.pid}/task")]
        assert {os.sched_getparam(thread).sched_priority for thread in threads} == {99}

        def are_pinned():
            affinities = [os.sched_getaffinity(thread) for thread in threads]
            return all({cpu} in affinities for cpu in usable_cpus())

        wait_for("a thread on each CPU", are_pinned)


def test_a_sampler_without_real_time_priority_excuses_nothing(monkeypatch):
    def spawn_without_priority(_host, argv, options):
        limits = ["prlimit", "--rtprio=0", "setpriv", "--bounding-set=-sys_nice"]
        return subprocess.Popen([*limits, "--inh-caps=-sys_nice", *argv], **options)

    monkeypatch.setattr(pause_watch, "spawn_here", spawn_without_priority)
    with closing(PauseWatch(lease_ms=0)) as watch:
        assert watch.take_ms() == 0
        with pytest.raises(StateError, match="without SCHED_FIFO"):
            watch.sampler.ask(b"", timeout_s=10)
