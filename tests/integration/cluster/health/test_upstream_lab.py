"""Test that no group moves when the upstream check fails on every gateway.

The move of a group away from a dead segment is tested by the drill `segment`.
"""

import time

import pytest

from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.timeouts import wait_until
from tests.support.own_lab import STARTING_TIMERS, own_lab
from tests.support.time_bounds import assert_lease_kept

pytestmark = [
    pytest.mark.integration, pytest.mark.timed, pytest.mark.long, pytest.mark.timeout(600),
]  # fmt: skip
CLIENT = "192.0.2.10"
LOOK_S = 3.0


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    check = f"    upstream: {{lan: {{address: {CLIENT}}}}}"
    with own_lab(tmp_path_factory.mktemp("lab"), f"{check}\nlease: {STARTING_TIMERS}") as lab:
        yield lab


def alarmed(sight, nodes):
    return [bool(sight.leased_conditions(node, "upstream_check_fails")) for node in nodes]


def mute(lab, on):
    command = f"echo {int(on)} > /proc/sys/net/ipv4/icmp_echo_ignore_all"
    with lab.spawn("client", ["sh", "-c", command]) as done:
        assert done.wait(5) == 0


def test_a_router_that_answers_nobody_moves_nothing(lab):
    sight = ClusterObserver(lab)
    before = sight.holder()
    mute(lab, True)
    try:
        assert wait_until(10, lambda: all(alarmed(sight, lab.gateways)))
        time.sleep(LOOK_S)
        assert_lease_kept(sight.holder() == before)
    finally:
        mute(lab, False)
    assert wait_until(10, lambda: not any(alarmed(sight, lab.gateways)))
    time.sleep(LOOK_S)
    assert_lease_kept(sight.holder() == before)
