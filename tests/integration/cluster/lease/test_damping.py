"""Test that damping limits failbacks when a cable flaps and preemption is on.

With damping, the group returns to its preferred node a few times and then stays where it is.
Without damping, it returns every time.
"""

import time
from contextlib import contextmanager

import pytest

from cluster.raft.state import SetGroup
from hafw.base.ipc.messages import ProposeReply
from hafw.features.membership.mover import BACK_SOON_S
from hafw.lab.drills.faults import FaultInjector
from hafw.lab.timeouts import WAIT_S_MAX, wait_until
from hafw.runtime.clients.raft import RaftClient
from tests.support.commands import hafwctl
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_15s as wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.long,
    pytest.mark.timeout(600),
    pytest.mark.usefixtures("lab_alone"),
    pytest.mark.early,
]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
FLAPS = 4
BACK_S = 10.0
UNPLUGGED_S = 0.3
"""Three heartbeats, so that gw2 learns of the fault and can name it."""


@contextmanager
def falling_back(folder, damping):
    """Yield a cluster whose group fails back to gw1 once gw1 has been healthy for a second."""
    with own_lab(folder, f"damping: {damping}\n{TIMERS}") as lab:
        cluster = Site(lab)
        raft = RaftClient(lab.paths("gw1"))
        wait_for("preempt", lambda: agreed(raft.propose(SetGroup("main", True, 1.0))), 20)
        wait_for("gw1 has it", lambda: cluster.holders() == ["gw1"], 30)
        yield cluster


def agreed(answer):
    return isinstance(answer, ProposeReply) and answer.ok


def flap(cluster, faults, most_s=WAIT_S_MAX):
    """Unplug and replug gw1's segment once, and return True if the group fails back."""
    faults.unplug("gw1", "lan0")
    wait_for("gw2 has it", lambda: cluster.holders() == ["gw2"], 15)
    time.sleep(UNPLUGGED_S)
    faults.plug_in("gw1", "lan0")
    return wait_until(BACK_S, lambda: cluster.holders() == ["gw1"], poll_s=0.05, most_s=most_s)


@pytest.mark.gate("features")
def test_it_goes_back_a_bounded_number_of_times_until_it_is_said_to_be_mended(tmp_path):
    with falling_back(tmp_path, "{losses: 2, quiet_s: 600}") as cluster:
        faults = FaultInjector(cluster.lab)
        assert flap(cluster, faults)
        assert not any(flap(cluster, faults, most_s=BACK_S) for _ in range(FLAPS - 1))
        told = " ".join(hafwctl("status", "--node", "gw2").stdout.split())
        assert " losses (segment lan: no carrier on " in told
        assert "hafwctl node undamp gw1" in told
        assert "damped after 2 losses" in hafwctl("cluster", "history", "--node", "gw2").stdout
        hafwctl("node", "undamp", "gw1", "--node", "gw2")
        wait_for("it goes back", lambda: cluster.holders() == ["gw1"], 20)
        wait_for("no alarm", lambda: not cluster.leased("gw2").damped)


def test_without_damping_it_goes_back_every_time(tmp_path):
    with falling_back(tmp_path, "{losses: 0}") as cluster:
        faults = FaultInjector(cluster.lab)
        for _ in range(FLAPS):
            time.sleep(BACK_SOON_S)  # An earlier return starts hafwd's own back-off.
            assert flap(cluster, faults)
