"""Test the compatibility adapters that talk to the kernel."""

from importlib import import_module

from hafw.config.load import load_cluster
from hafw.kernel.netns import entered
from hafw.kernel.nft.libnftables import Nftables
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.reader import load_policy
from tests.support.ct_namespaces import inside, spaces
from tests.support.policy_namespaces import LAB
from tests.support.running import wait_for

CLUSTER = load_cluster(LAB / "cluster.yaml")
POLICY = load_policy(LAB / "policy.yaml", CLUSTER)


def test_the_cluster_table_loads():
    released = import_module("hafw.policy.cluster_table")
    table = released.cluster_table(GatewayView(POLICY, CLUSTER, "gw1"))
    with spaces("compat") as (space,), entered(space), Nftables() as nft:
        nft.json_cmd({"nftables": table.replaced()})
        assert "spoofed" in inside(space, "nft", "list", "table", "inet", released.TABLE)


def test_a_listing_matches_its_document_and_its_hash_shows_drift():
    loaded = import_module("hafw.policy.loaded")
    document = compile_policy(POLICY, CLUSTER, "gw1")
    with spaces("compat") as (space,), entered(space), Nftables() as nft:
        nft.json_cmd(document)
        listing = loaded.list_tables(nft)
        assert loaded.kernel_counts(listing) == loaded.expected_counts(document)
        assert loaded.loaded_marker(nft) is not None
        nft.json_cmd(document)
        assert loaded.kernel_hash(loaded.list_tables(nft)) == loaded.kernel_hash(listing)
        inside(space, "nft", "insert", "rule", "inet", "hafw_policy", "forward", "accept")
        assert loaded.kernel_hash(loaded.list_tables(nft)) != loaded.kernel_hash(listing)


def test_the_carrier_watch_reports_each_change_once():
    with spaces("compat") as (space,), entered(space):
        inside(space, "ip", "link", "add", "lan0", "up", "type", "veth", "peer", "name", "far")
        watch = import_module("cluster.carrier").CarrierWatch({"lan": "lan0", "wan": "absent"})
        assert watch.behind
        assert watch.take() == {"lan", "wan"}
        assert watch.take() is None
        inside(space, "ip", "link", "set", "far", "up")
        wait_for("the LAN has carrier", lambda: watch.take() == {"wan"})
        watch.close()
