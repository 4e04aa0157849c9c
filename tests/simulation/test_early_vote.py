"""The only gateway votes for itself before its restart wait has ended (ADR 0083)."""

from contextlib import nullcontext
from functools import partial
from random import Random

import pytest

from cluster.lease.events import LeaseParams
from tests.simulation import lease_world
from tests.simulation.lease_node import LEASE_NS, MS, ViolationError
from tests.simulation.pledge_schedule import PARAMS, PledgeWorld
from tests.simulation.runs import patched
from tests.simulation.test_pledges import GW1, GW2, PATIENT, WITNESS

WAIT_NS = 2000 * MS


@pytest.fixture(autouse=True)
def real_waits(monkeypatch):
    monkeypatch.setattr(lease_world, "RESTART_WAIT_NS", WAIT_NS)
    monkeypatch.setattr(lease_world, "LEASE_NS_MAX", 1000 * MS)


class BootingSite(PledgeWorld):
    """Two gateways and a witness that have elected gw1."""

    def __init__(self, pledges=PATIENT, seed=1):
        super().__init__(Random(seed), gateways=(GW1, GW2), witnesses=(WITNESS,))
        self.pledges = pledges
        for node in self.nodes.values():
            self.start(node)
        self.wait(WAIT_NS + 4 * LEASE_NS)
        self.hand_to(GW1)

    def wait(self, duration_ns):
        self.run(self.now + duration_ns)

    def hand_to(self, node_id):
        self.move(self.nodes[node_id], node_id, 0)
        self.wait(4 * LEASE_NS)
        assert self.served_by([node_id])

    def reboot(self, node_id, down_ns, *, overstated_ns=0):
        """Cut a node's power, and start it later with the downtime that its clock has measured."""
        node = self.nodes[node_id]
        self.power_cut(node)
        since_ns = node.local(self.now)
        self.wait(down_ns)
        downtime_ns = node.local(self.now) - since_ns + overstated_ns
        with patched(lease_world, "LeaseParams", partial(LeaseParams, downtime_ns=downtime_ns)):
            self.start(node)

    def time_until_served_ns(self):
        since_ns = self.now
        assert self.run_until(lambda: self.served_by(self.gateways), 50)
        return self.now - since_ns


@pytest.mark.parametrize(("down_ms", "waits_ms"), [(0, 2000), (1200, 800), (3000, 490)])
def test_the_only_gateway_counts_its_downtime(down_ms, waits_ms):
    site = BootingSite()
    site.power_cut(site.nodes[GW2])
    site.reboot(GW1, down_ms * MS)
    assert waits_ms * MS <= site.time_until_served_ns() < (waits_ms + 100) * MS


def test_the_lease_outlasts_the_other_gateways_return_and_the_end_of_the_wait():
    site = BootingSite()
    site.power_cut(site.nodes[GW2])
    site.reboot(GW1, WAIT_NS)
    site.time_until_served_ns()
    gateway = site.nodes[GW1]
    assert not gateway.core.view.may_renew(gateway.local(site.now)), "it votes for no other node"
    site.start(site.nodes[GW2])
    assert not site.run_until(lambda: not site.served_by([GW1]), 30)


@pytest.mark.parametrize("reason", ["gateway_heard", "pledge", "failed_disk"])
def test_the_whole_wait_applies(reason):
    site = BootingSite(PARAMS if reason == "pledge" else PATIENT)
    if reason == "gateway_heard":
        site.cut({(GW1, GW2), (GW2, WITNESS)})
    else:
        site.power_cut(site.nodes[GW2])
    site.wait(10 * LEASE_NS)
    site.nodes[GW1].disk_fails = reason == "failed_disk"
    site.reboot(GW1, WAIT_NS)
    core = site.nodes[GW1].core
    assert not site.run_until(lambda: core.params.votes_early, WAIT_NS // LEASE_NS)


@pytest.mark.parametrize("overstated_ns", [0, WAIT_NS], ids=["measured", "planted_mistake"])
def test_a_long_lease_that_only_the_rebooted_gateway_has_granted_ends_first(overstated_ns):
    site = BootingSite()
    site.hand_to(GW2)
    site.cut({(GW2, WITNESS), (WITNESS, GW2)})
    site.heavy(site.nodes[GW2], 5000 * MS)
    site.wait(4 * LEASE_NS)
    site.isolate(GW2)
    with pytest.raises(ViolationError, match="both a") if overstated_ns else nullcontext():
        site.reboot(GW1, 100 * MS, overstated_ns=overstated_ns)
        site.wait(WAIT_NS + 2 * LEASE_NS)
        assert site.served_by([GW1])
