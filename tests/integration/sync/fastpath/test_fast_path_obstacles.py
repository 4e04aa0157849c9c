"""Test which chains of other programs keep the fast path off."""

import pytest

from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.lab.bench.forward import LAB_CLUSTER, forwarding_testbed, gateway_rules
from hafw.lab.bench.harness import load_nft, run_in
from hafw.node.fast_path import foreign_obstacle

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def gateway():
    with forwarding_testbed() as testbed:
        testbed.use_hafw(gateway_rules(2))
        yield testbed.gateway


@pytest.mark.parametrize(
    ("family", "chain", "is_obstacle"),
    [
        ("ip", "type filter hook forward priority 0; counter", True),
        ("ip6", "type filter hook prerouting priority 0; counter", True),
        ("inet", "type filter hook postrouting priority 0; policy drop", True),
        ("netdev", 'type filter hook ingress device "hv1-lan" priority 0; counter', True),
        ("netdev", 'type filter hook ingress device "lan0" priority 0; counter', False),
        ("netdev", 'type filter hook egress device "wan0" priority 0; counter', False),
        ("ip", "type filter hook forward priority 0", False),
        ("ip", "type filter hook input priority 0; counter", False),
        ("ip", "type nat hook postrouting priority 100; counter", False),
        ("bridge", "type filter hook forward priority 0; counter", False),
    ],
)
def test_only_a_chain_that_it_would_bypass_is_an_obstacle(gateway, family, chain, is_obstacle):
    load_nft(gateway, f"table {family} theirs {{ chain own {{ {chain}; }}; }}\n")
    try:
        with entered(gateway):
            found = foreign_obstacle(load_cluster(LAB_CLUSTER), "gw1")
    finally:
        run_in(gateway, "nft", "delete", "table", family, "theirs")
    assert (f"{family} theirs own" in found, bool(found)) == (is_obstacle, is_obstacle)
