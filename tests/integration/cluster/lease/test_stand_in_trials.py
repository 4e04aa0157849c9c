"""Try stand-ins under many faults, with the default lease, bulk TCP and the fast path.

No stream may break or hang, no forbidden packet may pass, and no two gateways may announce. Each
fault is tried behind a Linux bridge, and with gw1 and the client behind an Open vSwitch.
"""

import os
import re
import signal
import subprocess
import time
from contextlib import ExitStack, contextmanager
from itertools import groupby, product

import pytest

from cluster.lease.move_budget import MOVES_MAX, WINDOW_S, WINDOW_VARIABLE
from cluster.lease.stand_in import WAIT_VARIABLE
from hafw.lab.checkers.overlap import MoveWindow
from hafw.lab.namespaces import SWITCH
from tests.support.open_vswitch import Hypervisor
from tests.support.own_lab import own_lab
from tests.support.site import boottime_ns
from tests.support.stand_ins import POLICY, count, outlook, suspect_falsely, traffic, wait_prepared
from tests.support.waiting import wait_20s as wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.gate("lab"),
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.timeout(1200),
]
SUSPICIONS = int(os.environ.get("SUSPICIONS", 20))
PAUSES_MS = (5, 10, 20, 40, 60, 80, 100, 150, 250, 500)
CUTS_MS = (30, 500)
VIRTUAL_MAC = "00:00:5e:00:01:01"


@contextmanager
def started(folder, switch="bridge", window_s=0):
    with ExitStack() as stack:
        patch = stack.enter_context(pytest.MonkeyPatch.context())
        patch.setenv(WAIT_VARIABLE, "4")
        patch.setenv(WINDOW_VARIABLE, str(window_s))
        site = Hypervisor(stack.enter_context(own_lab(folder, "", POLICY)), folder)
        if switch == "Open vSwitch":
            stack.enter_context(site.running("lan0", ("gw1", "client")))
        yield site


@pytest.fixture(params=["bridge", "Open vSwitch"])
def site(request, tmp_path):
    with started(tmp_path, request.param) as running:
        yield running


def pause(lab, node, duration_ms):
    """Make a gateway's kernel silent, and stop all its processes meanwhile."""
    pids = lab.all_pids(node)
    lab.silence(node)
    for pid in pids:
        os.kill(pid, signal.SIGSTOP)
    time.sleep(duration_ms / 1000)
    lab.heal(node)
    for pid in pids:
        os.kill(pid, signal.SIGCONT)


def test_false_suspicions(site):
    with traffic(site) as bulk:
        for _ in range(SUSPICIONS):
            suspect_falsely(site)
            wait_prepared(site)
            bulk.wait_progress()
    assert count(site, "moves_to_stand_in") >= SUSPICIONS / 10, "too few have carried packets"


def test_pauses_of_the_holder(site):
    with traffic(site) as bulk:
        for duration_ms in PAUSES_MS:
            pause(site.lab, wait_prepared(site)[0], duration_ms)
            wait_prepared(site)
            bulk.wait_progress()
    assert count(site, "stand_ins") >= len(PAUSES_MS) / 2


def test_cuts_in_one_direction(site):
    with traffic(site) as bulk:
        for role, direction, duration_ms in product((0, 1), ("from", "to"), CUTS_MS):
            node = wait_prepared(site)[role]
            site.lab.silence(node, direction=direction)
            time.sleep(duration_ms / 1000)
            site.lab.heal(node)
            wait_prepared(site)
            bulk.wait_progress()
    assert count(site, "stand_ins") >= 6


def test_a_split_that_leaves_the_hosts_with_the_backup(site):
    with traffic(site) as bulk:
        for duration_ms in CUTS_MS:
            holder, backup = wait_prepared(site)
            site.lab.silence(backup, devices=["sync0", "sync1"])
            site.lab.silence(holder, devices=["lan0", "wan0"])
            time.sleep(duration_ms / 1000)
            site.lab.heal_all()
            wait_prepared(site)
            bulk.wait_progress()
    assert count(site, "stand_ins") >= 1


def test_a_gateway_that_keeps_pausing_stays_within_the_budget_of_moves(tmp_path):
    """The wait is fixed, so only the budget protects the MAC. The operator even moves it back."""
    commanded = []
    with started(tmp_path, window_s=WINDOW_S) as site, traffic(site, commanded) as bulk:
        pausing, _ = wait_prepared(site)
        command = ["bridge", "monitor", "fdb"]
        monitor = site.lab.spawn(SWITCH, command, stdout=subprocess.PIPE, text=True)
        began = time.monotonic()
        try:
            pause(site.lab, pausing, 20)
            wait_for("the hand-over", lambda: site.holders() not in ([], [pausing]))
            start_ns = boottime_ns()
            site.move(pausing)
            lease_ns = outlook(site.lab, pausing).lease_ms * 1_000_000
            commanded.append(MoveWindow(start_ns, boottime_ns() + lease_ns, lease_ns))
            while time.monotonic() - began < 180:
                pause(site.lab, pausing, 20)
                bulk.wait_progress(200)
        finally:
            monitor.terminate()
        ports = re.findall(
            rf"^{VIRTUAL_MAC} dev (\S+-lan0)", monitor.communicate()[0], re.MULTILINE
        )
        moves = len(list(groupby([f"{pausing}-lan0", *ports]))) - 1
        assert 2 <= moves <= MOVES_MAX
        assert count(site, "stand_ins") == 1
