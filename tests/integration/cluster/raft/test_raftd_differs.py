"""Test when hafw-raftd reports that its cluster.yaml differs from what the cluster agreed on."""

import time

import pytest

from cluster.raft.daemon import DIFFERS_ALARM_S, PERIODIC_S
from tests.support.conditions import codes
from tests.support.raft_fixture import CONFIG, raft_world
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


def differs(member):
    status = member.status()
    return "raft_config_differs" in codes(status)


def test_not_of_a_node_that_waited_for_the_others_but_of_one_with_another_file(tmp_path):
    with raft_world(tmp_path) as world:
        first = world["wit"]
        first.start()
        wait_for("it answers", first.status)
        time.sleep(DIFFERS_ALARM_S + PERIODIC_S)
        for node in ("gw1", "gw2"):
            world[node].start()

        def agreed():
            assert not differs(first)
            return first.state().members

        wait_for("the first agreement", agreed)
        assert not differs(first)

        # A leader would impose its file, so take the follower that stands for election last.
        other = world["gw2" if world.wait_agreed() == "wit" else "wit"]
        other.stop()
        world.config.write_text(CONFIG.replace("[gw1, gw2]", "[gw2, gw1]"))
        other.start()
        wait_for("the alarm", lambda: differs(other))
