"""Test in a lab that public feeds loaded by `hafwctl set` cannot cut off the site or its
operator.
"""

import pytest

from tests.integration.hafw.node.test_generations import Cluster, policy
from tests.support.own_lab import own_lab

pytestmark = [pytest.mark.integration, pytest.mark.gate("features")]
SLOW = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
FEED = "# level 1\n10.0.0.0/8\n192.0.2.0/24\n198.18.0.0/15\n2001:db8::/32\n"


@pytest.fixture(scope="module")
def cluster(lab_alone, tmp_path_factory):
    directory = tmp_path_factory.mktemp("lab")
    with own_lab(directory, SLOW, policy("first") + "ssh_from: 192.0.2.10\n") as lab:
        yield Cluster(lab, directory)


def test_a_feed_is_loaded_only_without_the_site_s_networks(cluster, tmp_path):
    feed = tmp_path / "feed"
    feed.write_text(FEED)
    route = ("ip", "route", "add", "10.9.0.0/16", "via", "192.0.2.20", "table", "9")
    assert cluster.execute("gw1", *route)[0] == 0
    said = cluster.type("gw1", f"set add blocked --from {feed}", 1)
    assert "segment lan (192.0.2.0/24), segment lan (2001:db8:1::/64)" in said
    assert "next hop (192.0.2.20)" in cluster.type("gw1", "set add blocked4 192.0.2.20", 1)
    with cluster.session("192.0.2.10", "192.0.2.1", 22):
        assert "ssh client" in cluster.type("gw1", "set add blocked 192.0.2.10", 1)
    cluster.type("gw1", f"set add blocked --from {feed} --except-local")
    entries = [row["entry"] for row in cluster.type("gw2", "set list blocked4 --json")]
    assert entries == ["10.0.0.0-10.8.255.255", "10.10.0.0-10.255.255.255", "198.18.0.0/15"]
    for server in ("198.51.100.10", "2001:db8:2::10"):
        assert cluster.execute("client", "ping", "-c1", "-w10", server)[0] == 0


def test_except_local_names_single_hosts_and_never_empties_a_list(cluster):
    replace = "set replace banned --except-local 192.0.2.77 2001:db8:1::77"
    assert "192.0.2.77, 2001:db8:1::77" in cluster.type("gw1", f"{replace} 198.19.0.9").replace(
        " and", ","
    )
    assert "leaves out all entries" in cluster.type("gw1", replace, 1)
    assert cluster.lists("gw1", "198.19.0.9")


def test_replace_leaves_the_new_entries_alone_on_every_gateway(cluster, tmp_path):
    feed = tmp_path / "feed"
    feed.write_text("")
    cluster.type("gw1", "set add banned 198.18.0.0/24 2001:db8:66::1")
    assert "would be emptied" in cluster.type("gw1", f"set replace banned --from {feed}", 1)
    feed.write_text("198.18.0.7\t3\n198.19.0.1\t2\n")
    cluster.type("gw1", f"set replace banned --from {feed}")
    asked = ("198.18.0.7", "198.19.0.1", "198.18.0.8", "2001:db8:66::1")
    for node in cluster.gateways:
        assert [cluster.lists(node, address) for address in asked] == [True, True, False, False]
