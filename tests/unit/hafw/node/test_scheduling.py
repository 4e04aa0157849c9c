"""Test that hafwd restores the lease loop's CPU and scheduling class after a foreign change."""

from __future__ import annotations

import os
import subprocess
from dataclasses import dataclass
from typing import cast

import pytest

from cluster.leased.realtime import FIFO_PRIORITY
from hafw.base.ipc.messages import LeasedStatus
from hafw.config.cpus import usable_cpus
from hafw.features.network.scheduling import restore_scheduling


@dataclass
class Said:
    """The fields of a `LeasedStatus` that the code under test reads."""

    pid: int
    realtime: bool = True


def status(pid, *, realtime=True):
    return cast(LeasedStatus, Said(pid, realtime))


@pytest.fixture
def pid():
    process = subprocess.Popen(["sleep", "60"])
    yield process.pid
    process.kill()
    process.wait()


def test_class_and_cpu_are_put_back_once(pid):
    cpu = max(usable_cpus())
    assert restore_scheduling(status(pid), cpu)[0] == "it was not SCHED_FIFO"
    assert os.sched_getscheduler(pid) == os.SCHED_FIFO
    assert os.sched_getparam(pid).sched_priority == FIFO_PRIORITY
    assert os.sched_getaffinity(pid) == {cpu}
    assert restore_scheduling(status(pid), cpu) == []


def test_a_loop_that_was_refused_real_time_is_left_alone(pid):
    before = os.sched_getaffinity(pid)
    assert restore_scheduling(status(pid, realtime=False), max(usable_cpus())) == []
    assert os.sched_getaffinity(pid) == before


def test_one_that_has_ended_is_no_error():
    process = subprocess.Popen(["true"])
    process.wait()
    assert restore_scheduling(status(process.pid), 0) == []
