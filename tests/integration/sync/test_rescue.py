"""Test that a rebooted holder gets its flows back from a peer that does not take the group."""

import signal

import pytest

from hafw.base.flow import IPPROTO_UDP
from hafw.base.ipc.messages import RoleChange
from sync.conntrack.requests import build_update
from tests.support.syncd_fixture import syncd_world
from tests.support.syncd_flows import mixed
from tests.support.waiting import wait_for

pytestmark = pytest.mark.integration
FLOWS = mixed(600)
"""Enough for the native adoption of a large table."""


@pytest.fixture
def pair(tmp_path):
    """Yield two gateways, of which gw1 held the group and has lost its power."""
    with syncd_world(tmp_path) as world:
        gw1, gw2 = world.gateways
        world.start()
        world.lead(1, 1)
        gw2.wait_synced()
        gw1.put(FLOWS)
        world.wait_equal(1, 2)
        gw2.follow(1, 1, lives=False)
        gw2.wait_synced()
        gw1.stop(signal.SIGKILL)
        gw1.flush()
        (gw1.paths.run / "syncd.clean").unlink(missing_ok=True)
        gw1.say(RoleChange(1, False, 0, 0, False))
        yield world


def boot_and_wait_for_the_flows(gateway):
    gateway.start()
    wait_for("the rescue", lambda: gateway.counter("rescued_entries") >= len(FLOWS), 30)


@pytest.mark.parametrize("fault", ["none", "peer restarted", "link cut"])
def test_the_rebooted_holder_takes_the_group_with_all_flows(pair, fault):
    gw1, gw2 = pair.gateways
    if fault == "peer restarted":
        gw2.stop(signal.SIGKILL)
        gw2.start()
    elif fault == "link cut":
        pair.cut(0)
    boot_and_wait_for_the_flows(gw1)
    pair.lead(1, 2)
    gw1.wait_synced()
    gw2.wait_synced(30)
    pair.wait_equal(1, 2)
    table = gw1.table()
    assert {key: entry.reply for key, entry in table.items()} == {
        entry.key: entry.reply for entry in FLOWS
    }
    # An adopted flow must not keep the 15 minutes of a replica.
    assert max(table[key].timeout_s for key in table if key.orig.proto == IPPROTO_UDP) <= 180


def test_a_rescued_flow_without_a_record_gets_its_mark_back(pair):
    gw1, gw2 = pair.gateways
    gw2.stop(signal.SIGKILL)
    gw2.start()
    boot_and_wait_for_the_flows(gw1)
    assert gw1.kernel.execute([build_update(FLOWS[0].key, mark=(0, 0xFFFFFFFF))]) == [0]
    wait_for("the mark", lambda: gw1.counter("replica_marks_restored"))


def test_the_peer_still_ranks_first_and_its_table_prevails(pair):
    gw1, gw2 = pair.gateways
    boot_and_wait_for_the_flows(gw1)
    assert not gw1.status().groups[0].synced
    assert gw2.status().groups[0].synced
    gw2.delete(FLOWS[:10])
    pair.lead(2, 2)
    gw1.wait_synced()
    pair.wait_equal(2, 1)
    assert len(gw1.table()) == len(FLOWS) - 10
