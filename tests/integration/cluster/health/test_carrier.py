"""Test how a running cluster reacts when a segment loses its carrier."""

import time

import pytest

from hafw.base.conditions.fitness import NO_CARRIER
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.probes.plan import ProbeSet, lab_addresses, plan_probes
from hafw.lab.probes.record import lost_reason, outage_ns
from tests.support.network import ip
from tests.support.site import Site, boottime_ns
from tests.support.time_bounds import assert_in_time, assert_lease_kept, assert_still_holder
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(600)]


@pytest.fixture(scope="module")
def cluster(shared_lab):
    return Site(shared_lab)


def test_group_leaves_a_node_without_carrier_and_its_flows_go_on(cluster):
    lab, node, other = cluster.lab, cluster.active(), cluster.backup()
    addresses = lab_addresses(lab.config)
    kinds = frozenset({"snat icmp", "snat tcp-echo"})
    probes = ProbeSet(
        lambda host, argv, options: lab.spawn(host, argv, **options),
        addresses,
        plan_probes(addresses, octets_s=1_000_000, kinds=kinds),
    )
    try:
        probes.start()
        wait_for(
            "the flows are open",
            lambda: all(flow.exchanges > 3 for flow in probes.snapshot().flows.values()),
        )
        time.sleep(1)  # Let the flows be replicated.
        before, begun_ns = probes.snapshot(), boottime_ns()
        ip("hafw-sw", f"link set {node}-lan0 down")
        wait_for("the other is ACTIVE", lambda: cluster.holders() == [other])
        dead = NO_CARRIER(segment="lan", interface=lab.config.nodes[node].segments["lan"].device)
        assert dead in cluster.leased(node).conditions
        why = dead.text
        wait_for(  # The reason arrives with the next heartbeat.
            "the other knows why",
            lambda: any(why in peer.reasons.values() for peer in cluster.leased(other).peers),
        )
        time.sleep(2)
        after = probes.snapshot()
        for probe in probes.probes:
            flow = probe.spec.flow
            reason = lost_reason(before.flows[flow], after.flows[flow], exchanges=5, bound_s=2)
            assert not reason, f"{probe.name}: {reason}"
        for probe in probes.probes:
            outage_ms = outage_ns(after.flows[probe.spec.flow], begun_ns, after.taken_ns) / 1e6
            assert_in_time(outage_ms < 1000, f"{probe.name}: {outage_ms:.0f} ms")
        ip("hafw-sw", f"link set {node}-lan0 up")
        time.sleep(1)
        assert_still_holder(cluster.holders(), other)  # There is no failback.
    finally:
        ip("hafw-sw", f"link set {node}-lan0 up")
        probes.close()


def test_holder_stays_when_no_node_has_carrier(cluster):
    cluster.heal()
    node, held = cluster.active(), ClusterObserver(cluster.lab).holder()
    try:
        ip("hafw-sw", f"link set {cluster.backup()}-lan0 down")
        wait_for("the holder knows", lambda: "no carrier" in str(cluster.leased(node).peers))
        ip("hafw-sw", f"link set {node}-lan0 down")
        wait_for("it has none", lambda: "no carrier" in str(cluster.leased(node).unfit))
        time.sleep(1)
        assert_still_holder(cluster.holders(), node)
        assert_lease_kept(ClusterObserver(cluster.lab).holder().has_held_since(held))
    finally:
        for gateway in cluster.gateways:
            ip("hafw-sw", f"link set {gateway}-lan0 up")
