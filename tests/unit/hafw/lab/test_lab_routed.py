"""Test the plans of routed labs, the choice of their drills, and the verdict on all shards."""

from ipaddress import ip_address, ip_network

import pytest
from click.testing import CliRunner

from hafw.base.errors import ConfigError, RefusedError
from hafw.cli.main import cli
from hafw.config.attraction.steering import Steering
from hafw.config.load import read_cluster
from hafw.lab import topology
from hafw.lab.checkers.gate_record import DeadlineRecord, DeviceRecord
from hafw.lab.checkers.overlap import DeadlineChange
from hafw.lab.checkers.processes import GateRecord
from hafw.lab.config_files import default_config_file, routed_cluster_yaml, routed_config_file
from hafw.lab.drills.catalogue import needs_met, plan_drills
from tests.bench.added_machines import with_added_gateway
from tests.bench.balance_load import sharded_addresses
from tests.bench.shard_drills import one_holder_each
from tests.support.routed_layouts import LAYOUTS

PAIR = routed_cluster_yaml(2)
MS = 1_000_000


def plan_of(text):
    return topology.plan(read_cluster(text))


def test_the_shipped_file_is_the_generated_pair():
    assert routed_config_file().read_text() == PAIR


@pytest.mark.parametrize("gateways", [2, 3, 8])
def test_only_routers_connect_the_hosts(gateways):
    plan = plan_of(routed_cluster_yaml(gateways, shards=True))
    assert plan.routers == ("r-lan", "r-wan", "r-sync0", "r-sync1")
    for bridge in plan.bridges:
        ends = [
            (of.is_router, at.mtu) for of in plan.hosts for at in of.ports if at.bridge == bridge
        ]
        mtu = 1600 if bridge.startswith("sync") else 1500
        assert sorted(ends) == [(False, mtu), (True, mtu)]


@pytest.mark.parametrize("gateways", [2, 4, 8])
def test_the_load_reaches_every_shard_in_both_directions(gateways):
    config = read_cluster(routed_cluster_yaml(gateways, shards=True))
    steering, (places, clients) = Steering(config), sharded_addresses(config)

    def group(source, destination):
        return steering.group_of("lan", ip_address(source), ip_address(destination))

    for place in places:
        assert place.inside in clients[place.family]
        assert group(place.inside, place.server) == group(place.server, place.vip)
    for place in places[:2]:
        hashed = clients[place.family][-128:]
        assert {group(client, place.server) for client in hashed} == config.groups.keys()


@pytest.mark.parametrize(
    ("layout", "router"), [("single-interface", "r-lan"), ("lan", "r-lan"), ("wan", "r-wan")]
)
def test_other_layouts_have_one_router_and_use_no_address_twice(layout, router):
    plan = plan_of(LAYOUTS[layout])
    assert plan.routers == (router,)
    addresses = [at.ip for host in plan.hosts for port in host.ports for at in port.addresses]
    assert len(set(addresses)) == len(addresses)


@pytest.mark.parametrize("network", ["10.1.0.0/16", "172.16.0.0/29", "172.16.0.7/32"])
def test_the_client_is_in_the_declared_networks(network):
    client = plan_of(PAIR.replace("192.0.2.0/24", network)).host("client")
    assert client.ports[0].addresses[0].ip in ip_network(network)


def test_files_that_leave_the_lab_no_room_are_refused():
    with pytest.raises(RefusedError, match="no free IPv4 network for its client"):
        plan_of(PAIR.replace("192.0.2.0/24", "10.1.1.0/24"))
    with pytest.raises(ConfigError, match="uses this name itself"):
        plan_of(PAIR.replace("gw2", "r-wan"))


@pytest.mark.parametrize(("gateways", "name"), [(4, "gw5"), (8, "gw10")])
def test_an_added_gateway_leaves_the_other_cables_as_they_are(gateways, name):
    def cables(text):
        ports = [port for host in plan_of(text).hosts for port in host.ports]
        return {(at.port, at.bridge, at.mac, at.addresses) for at in ports}

    text = routed_cluster_yaml(gateways, shards=True)
    added, grown = with_added_gateway(text, "main")
    assert added == name == read_cluster(grown).groups["main"].order[-1]
    assert cables(text) < cables(grown)


def test_each_lab_gets_the_drills_that_it_can_run():
    static, bgp = (needs_met(read_cluster(PAIR), kind) for kind in ("static", "bird"))
    ethernet, routed = (
        set(plan_drills(["all"], None, 1)),
        set(plan_drills(["all"], None, 1, static)),
    )
    assert {name for name, _ in routed - ethernet} == {"no-links", "late-routers", "asymmetric"}
    assert ("sync-links", "active") in ethernet - routed
    assert plan_drills(["segment"], None, 1, static) == [("segment", "checked")]
    with pytest.raises(RefusedError, match="needs shared Ethernet"):
        plan_drills(["segment"], "unchecked", 1, static)
    with pytest.raises(RefusedError, match="static routing"):
        plan_drills(["late-routers"], None, 1, bgp)


@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("--shards", "need --routed"),
        ("--routed --balance 2", "needs shared Ethernet"),
        ("--routed --routing frr --late 5", "need --routing static"),
        (f"--routed --config {default_config_file()}", "has no `routed`"),
    ],
    ids=["shards", "balance", "late", "config"],
)
def test_options_that_contradict_each_other_are_usage_errors(words, message):
    result = CliRunner().invoke(cli, ["lab", "up", *words.split()])
    assert result.exit_code == 2
    assert message in result.output


@pytest.mark.parametrize(
    ("old_holder", "clean"),
    [
        ([(0, 40, 40)], True),  # The lease expires first.
        ([(0, 100, 100), (45, 0, 100)], True),  # A planned move.
        ([(0, 100, 100)], False),
        ([(0, 40, 100)], False),  # It accepts packets without having released the lease.
    ],
)
def test_a_split_brain_in_any_shard_is_found(old_holder, clean):
    def changes(rows):
        return [DeadlineChange((at - 1) * MS, at * MS, a * MS, b * MS) for at, a, b in rows]

    gates = {
        "gw1": {"main": changes([(0, 100, 100)]), "group2": changes(old_holder)},
        "gw2": {"main": changes([(0, 0, 0)]), "group2": changes([(0, 0, 0), (50, 150, 150)])},
    }
    devices = DeviceRecord({node: {"main": [], "group2": []} for node in gates}, {}, 1, MS)
    record = GateRecord(DeadlineRecord(gates, 150 * MS, [MS]), devices, "main", 100 * MS)
    assert one_holder_each(record)[1] is clean
