"""Test that a lab renews its lease in native code, and notices faults meanwhile."""

import pytest

from tests.support.own_lab import TOLERANT_TIMERS, own_lab
from tests.support.running import Running, dropped_in_switch
from tests.support.time_bounds import assert_lease_kept
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(600)]
RENEWALS = 20
PATIENCE_S = 60


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    """Yield a private lab, because the nodes remember flapping paths for minutes."""
    with own_lab(tmp_path_factory.mktemp("lab"), f"lease: {TOLERANT_TIMERS}") as made:
        yield made


def rests(cluster, node):
    """Return True if few of the next renewals come with a heartbeat. The gate must stay open."""

    def counts():
        assert cluster.announces(node)
        status = cluster.leased(node)
        return status.groups[0].renewals, status.counters["heartbeats_sent"]

    renewals, heartbeats = counts()
    wait_for("renewals", lambda: counts()[0] >= renewals + RENEWALS)
    return counts()[1] - heartbeats < RENEWALS / 3


@pytest.mark.parametrize("cut", [["sync0"], ["sync0", "sync1"], ["wan"]], ids="-".join)
def test_a_silent_path_ends_the_rest_and_not_the_lease(lab, cut):
    cluster = Running(lab)
    active = cluster.active()
    node, epoch = lab.config.nodes[active], cluster.epoch(active)
    addresses = {name: link.address for name, link in node.links.items()}
    addresses["wan"] = node.segments["wan"].ipv4
    networks = ", ".join(str(addresses[name].network) for name in cut)

    def silent():
        return {
            at.name for peer in cluster.leased(active).peers for at in peer.links if not at.alive
        }

    wait_for("the rest", lambda: rests(cluster, active), PATIENCE_S)
    wait_for("every path is alive", lambda: not silent())
    with dropped_in_switch(f"ip saddr {{ {networks} }} udp dport {lab.config.lease.port}"):
        wait_for("the silent paths", lambda: silent() == {*cut})
        assert not rests(cluster, active)
    wait_for("the next rest", lambda: rests(cluster, active), PATIENCE_S)
    assert_lease_kept(cluster.epoch(active) == epoch)
