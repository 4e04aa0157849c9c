"""Test that NAT with a range of ports loads, however many sets the policy has."""

import pytest

from hafw.kernel.nft.event_masks import with_listable_masks
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.shared_sets import ANONYMOUS_SETS_MAX
from hafw.policy.loader.dry_run import DryRun
from tests.support.random_policies import CLUSTERS, Policies

pytestmark = [pytest.mark.integration, pytest.mark.quick]


@pytest.mark.parametrize("cluster", ["site", "providers"])
def test_translated_ports_load_beside_many_sets(cluster, tmp_path):
    policies = Policies(None, CLUSTERS[cluster], tmp_path)
    way = {"from": "lan", "to": "wan" if cluster == "site" else ["cable", "dsl"]}
    ports = [[port, port + 2] for port in range(1, ANONYMOUS_SETS_MAX + 2)]
    nat = {
        "snat": [way | {"address": "198.18.9.200", "ports": "40000-60000"}],
        "masquerade": [way | {"ports": "1024-40000"}],
        "dnat": [{"from": way["to"], "to": "192.0.2.9:53", "services": "dns"}],
    }
    rules = [{"tcp": pair, "action": "accept", "log": True} for pair in ports]
    document, policy = policies.read({"zones": policies.zones, "rules": rules, "nat": nat})
    compiled = with_listable_masks(compile_policy(policy, policies.cluster, "gw1"))
    DryRun(document, policy, policies.cluster, "gw1").run(compiled)
