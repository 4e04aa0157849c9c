"""Test that the model and the kernel agree about random policies.

`tests.fuzz.policy_model` tries more of them.
"""

import random
from ipaddress import ip_address
from pathlib import Path

import pytest

from hafw.policy.testing.samples import Sample
from hafw.policy.trace.replay import Arrival
from tests.support.model_comparison import Comparison, compare
from tests.support.random_policies import CLUSTERS, SEEDS_OF_A_CLUSTER, Policies

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("seed", [SEEDS_OF_A_CLUSTER * n for n in range(len(CLUSTERS))])
def test_the_model_and_the_kernel_agree(seed, tmp_path):
    compare(seed, tmp_path)


@pytest.mark.parametrize("destination", ["192.0.2.1", "2001:db8:1::1"])
def test_a_packet_leaves_no_flow_that_could_decide_about_the_next_one(destination, tmp_path):
    policies = Policies(random.Random(0), CLUSTERS["site"], tmp_path)
    written = {"zones": policies.zones, "rules": [{"to": "self", "action": "accept"}]}
    comparison = Comparison(policies.rng, *policies.read(written), policies.cluster)
    address = ip_address(destination)
    packet = Sample("lan", "", int(address + 9), int(address), 17 << 16 | 53, 4000).packet
    with comparison.kernel(comparison.model.site) as (_, tester):
        [fate] = tester.fates([Arrival("lan0", packet)])
        assert fate.departures
        assert int(Path("/proc/sys/net/netfilter/nf_conntrack_count").read_text()) == 0
