"""Test that a lab sends one heartbeat on each path, and survives the loss of that multicast."""

import subprocess
from contextlib import contextmanager

import pytest

from hafw.lab.namespaces import SWITCH, namespace_of
from tests.support.running import Running
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(600)]
RENEWALS = 25
PATIENCE_S = 60


@contextmanager
def multicast_dropped(cluster, match):
    """Drop the multicast heartbeats that `match` selects in the lab's switch."""
    nft = ["ip", "netns", "exec", namespace_of(SWITCH), "nft"]
    rule = f"{match} ip daddr {cluster.lab.config.lease.multicast} drop"
    table = "table bridge no_multicast"
    chain = f"chain forward {{ type filter hook forward priority 0; {rule}; }}"
    subprocess.run([*nft, f"{table} {{\n{chain}\n}}"], check=True)
    try:
        yield
    finally:
        subprocess.run([*nft, f"delete {table}"], check=True)


def copies(cluster, active, backup):
    """Return how many copies of each of the ACTIVE node's heartbeats the BACKUP gets, by path."""
    node_id = cluster.lab.config.nodes[active].id

    def received():
        peer = next(peer for peer in cluster.leased(backup).peers if peer.node_id == node_id)
        return {link.name: link.received for link in peer.links}

    before, first = received(), cluster.group(active).renewals
    wait_for("the lease is renewed", lambda: cluster.group(active).renewals >= first + RENEWALS)
    beats, after = cluster.group(active).renewals - first, received()
    return {name: round((after[name] - before[name]) / beats) for name in after}


@pytest.mark.parametrize("lossy", [["lan"], ["sync0", "sync1", "lan", "wan"]], ids=["one", "all"])
def test_unicast_copies_are_sent_only_while_multicast_is_lost(shared_lab, lossy):
    cluster = Running(shared_lab)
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
    with multicast_dropped(cluster, match):
        both = {name: 1 if name in lossy else 2 for name in single}
        wait_for_copies("unicast copies arrive on every path", both)
    assert (cluster.holders(), lost_leases()) == ([active], lost)
    wait_for_copies("the unicast copies stop again", single)
