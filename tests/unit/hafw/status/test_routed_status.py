"""Test what status, check and timers say about routed clusters."""

from msgspec.structs import replace

from hafw.base.ipc.messages import LinkStatus
from hafw.kernel.routes import KernelRoute
from hafw.revisions.validation import check_file
from hafw.status import host
from hafw.status.survival import survival_rows
from hafw.status.worst_case import MeasuredDelays, relations, votes_of, worst_cases
from tests.support.node_facts import leased
from tests.support.routed_config import routed_config

TWO_NODES = ("  wit: ", "quorum: two-node\n# ")


def test_routes_are_compared_by_their_destination_only(tmp_path, monkeypatch):
    config = routed_config(tmp_path)
    monkeypatch.setattr(host, "index_of", lambda _device: 2)

    def words(node, router, *destinations):
        routes = [KernelRoute(4, to, (router,), "static", ifindex=2) for to in destinations]
        routes.append(KernelRoute(4, f"{router}/32", ("eth0",), "boot", on_link=True, ifindex=2))
        return host.HostReader(config, None, node).words(routes, [])

    first = words("gw1", "10.1.1.1", "0.0.0.0/0", "192.0.2.0/24", "10.9.2.0/24")
    assert first == words("gw2", "10.1.2.1", "0.0.0.0/0", "192.0.2.0/24", "10.1.1.0/24")
    assert first != words("gw2", "10.1.2.1", "0.0.0.0/0")


def survived(config, **changes):
    status, links = leased("gw1", active=True), [LinkStatus("sync", True, 3.0, 7)]
    peers = [
        replace(at, votes=True, able=True, synced={2: True}, links=links) for at in status.peers
    ]
    status = replace(status, peers=peers, groups=[replace(status.groups[0], group=2)], **changes)
    rows = survival_rows(config, "gw1", status)
    return {row["losing"] for row in rows if row["survives"] and row["kind"] != "node"}


def test_the_only_link_is_needed_and_a_shared_interface_splits_two_nodes(tmp_path):
    assert survived(routed_config(tmp_path)) == {"lan", "wan"}
    assert survived(routed_config(tmp_path, TWO_NODES), two_node=True) == set()
    (warning,) = check_file(tmp_path / "cluster.yaml").warnings
    assert "no segment carries heartbeats" in warning


def test_timers_count_a_long_lease_and_the_loss_of_all_links(tmp_path):
    timers = "lease: {heartbeat_ms: 300, lease_ms: 10000}\nnodes:"
    config, delays = routed_config(tmp_path, ("nodes:", timers)), MeasuredDelays(0.0)
    assert all(relation.holds for relation in relations(config, delays))
    power_cut, *_, links_cut, cold_start = worst_cases(config, delays, votes_of(config))
    assert (power_cut.worst_ms, cold_start.worst_ms) == (10_100, 11_110 + 10_000 + 1000)
    assert links_cut.until
