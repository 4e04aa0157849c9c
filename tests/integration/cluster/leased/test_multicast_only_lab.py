"""Test that a lab sends one heartbeat on each path, and survives the loss of that multicast."""

import pytest

from tests.support.site import Site, dropped_in_switch
from tests.support.time_bounds import assert_lease_kept, assert_still_holder
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.timed,
    pytest.mark.timeout(600),
    pytest.mark.gate("generations"),
    pytest.mark.early,
]
HEARTBEATS = 8
PATIENCE_S = 180
"""Multicast is trusted after 100 heartbeats without a loss, which take 50 s at rest."""


def copies(cluster, active, backup):
    """Return how many copies of each of the ACTIVE node's heartbeats the BACKUP gets, by path."""
    node_id = cluster.lab.config.nodes[active].id

    def received():
        peer = next(peer for peer in cluster.leased(backup).peers if peer.node_id == node_id)
        return {link.name: link.received for link in peer.links}

    def sent():
        return cluster.leased(active).counters["heartbeats_sent"]

    before, first = received(), sent()
    wait_for("heartbeats are sent", lambda: sent() >= first + HEARTBEATS)
    beats, after = sent() - first, received()
    return {name: round((after[name] - before[name]) / beats) for name in after}


@pytest.mark.parametrize("lossy", [["lan"], ["sync0", "sync1", "lan", "wan"]], ids=["one", "all"])
def test_unicast_copies_are_sent_only_while_multicast_is_lost(shared_lab, lossy):
    cluster = Site(shared_lab)
    active, backup = cluster.active(), cluster.backup()
    node = shared_lab.config.nodes[active]
    single = dict.fromkeys([*node.links, *node.segments], 1)

    def wait_for_copies(what, wanted):
        wait_for(what, lambda: copies(cluster, active, backup) == wanted, PATIENCE_S)

    def lost_leases():
        return cluster.leased(active).counters.get("leases_lost", 0)

    wait_for_copies("each path carries one copy", single)
    lost = lost_leases()
    match = "" if len(lossy) > 1 else f"ip saddr {node.segments['lan'].ipv4.network}"
    with dropped_in_switch(f"{match} ip daddr {shared_lab.config.lease.multicast}"):
        both = {name: 1 if name in lossy else 2 for name in single}
        wait_for_copies("unicast copies arrive on every path", both)
    assert_still_holder(cluster.holders(), active)
    assert_lease_kept(lost_leases() == lost)
    wait_for_copies("the unicast copies stop again", single)
