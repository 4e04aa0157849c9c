"""Test the tuned lease with real daemons."""

import os
import signal
import time

import pytest

from cluster.leased.tuning_file import read_tuning
from hafw.base.ipc.messages import LeaseLengthStatus, LeaseLimit
from hafw.config.sections import RESTART_WAIT_MS
from hafw.runtime.clients.client import LocalClient
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.alone, pytest.mark.timeout(120)]
PAUSE_S = 0.2


def length(lab, node):
    return LocalClient(lab.paths(node)).ask_lease_length(2.0)


def pause(lab, node):
    pid = lab.pids(node)["leased"]
    os.kill(pid, signal.SIGSTOP)
    time.sleep(PAUSE_S)
    os.kill(pid, signal.SIGCONT)
    # Its socket is full of the messages that have arrived meanwhile.
    wait_for("hafw-leased answers", lambda: isinstance(length(lab, node), LeaseLengthStatus))


def test_only_the_first_pause_costs_a_lease(lab_alone, tmp_path):
    with own_lab(tmp_path, "") as lab:
        site = Site(lab)
        time.sleep(RESTART_WAIT_MS / 1000)  # Until then, the start excuses a delay.
        first = site.active()
        pause(lab, first)
        wait_for("the loss is noticed", lambda: site.leased(first).counters.get("leases_lost"))
        wait_for("a long lease", lambda: length(lab, site.backup()).lease_ms >= 500)
        assert length(lab, first).limit == LeaseLimit.DELAY
        file = lab.paths(first).lease_tuning
        wait_for("it is stored", lambda: file.exists() and read_tuning(file).lease_ms >= 500)

        second = site.active()
        epoch = site.epoch(second)
        pause(lab, second)
        wait_for("the stall is noticed", lambda: site.leased(second).counters.get("stalls"))
        assert site.active() == second
        assert site.epoch(second) == epoch
