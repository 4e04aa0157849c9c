"""Test a BACKUP's transit interfaces and routes in one namespace."""

import json
from pathlib import Path

import pytest

from hafw.base.errors import ConfigError
from hafw.config.load import parse_cluster
from hafw.features.providers import transit_path
from hafw.features.providers.transit_path import Way
from hafw.kernel.device_list import mtu_of
from hafw.kernel.netns import empty_namespace, entered
from tests.support.network import shell
from tests.support.provider_lab import provider_cluster

pytestmark = pytest.mark.integration
FIXED = {"segment": "wan", "address": "198.51.100.254/24", "router": "198.51.100.1"}
DSL = {"segment": "modem", "pppoe": {"user": "office", "password_file": "/etc/hafw/dsl.secret"}}
BY_CABLE = Way("cable", "gw1", (4,))
BY_DSL = Way("dsl", "gw1", (4,))
FAR = "203.0.113.1"


def two_lines():
    cluster = provider_cluster(FIXED, {"providers": {"dsl": DSL}})
    for name in ("gw1", "gw2"):
        cluster["nodes"][name]["segments"]["modem"] = {"device": "modem0"}
    return cluster


def parsed(cluster):
    return parse_cluster(Path("cluster.yaml"), json.dumps(cluster))


def device_for(packet):
    return json.loads(shell(f"ip -json route get {packet}"))[0]["dev"]


@pytest.fixture
def route():
    config = parsed(two_lines())

    def route(*ways, down=()):
        routes = transit_path.wanted_routes(config, "gw2", ways, down)
        return transit_path.set_routes(routes, [51820])

    with empty_namespace() as namespace, entered(namespace):
        shell("""
            for port in wan0 modem0 other0; do
                ip link add $port up type veth peer far-$port
                ip link set far-$port up
            done
            ip link set lo up
            sysctl -qw net.ipv4.ip_forward=1 net.ipv4.conf.all.rp_filter=0
            ip address add 192.0.2.2/24 dev other0
            ip link add hp-cable up link wan0 type macvlan
            ip address add 198.51.100.254/24 dev hp-cable
            ip route add default via 198.51.100.1 metric 141 proto 141
        """)
        transit_path.set_up_interfaces(config, "gw2", ["cable", "dsl"])
        yield route


def test_only_own_packets_leave_the_line_and_only_on_a_backup(route):
    before = shell("ip rule; ip route show table all")
    assert route(BY_CABLE, BY_DSL)
    assert not route(BY_CABLE, BY_DSL)
    assert device_for(FAR) == device_for("198.51.100.1") == "hb-cable"
    assert device_for("192.0.2.10") == "other0"
    assert device_for(f"{FAR} from 192.0.2.10 iif other0") == "hp-cable"
    assert device_for(f"{FAR} ipproto udp sport 51820") == "hp-cable"
    route()
    assert shell("ip rule; ip route show table all") == before


def test_the_best_line_gets_the_default_route_with_its_mtu(route):
    route(BY_CABLE, BY_DSL)
    route(BY_DSL, BY_CABLE)
    assert (device_for(FAR), device_for("198.51.100.1")) == ("hb-dsl", "hb-cable")
    assert (mtu_of("hb-dsl"), mtu_of("hb-cable")) == (1492, 1500)
    shell("ip route del default")
    route(BY_DSL)
    assert device_for(FAR) == "hb-dsl"


def test_an_own_way_is_kept_while_it_works(route):
    shell("ip route add default via 192.0.2.99")
    route(BY_CABLE)
    assert device_for(FAR) == "other0"
    route(BY_CABLE, down=["other0"])
    assert device_for(FAR) == "hb-cable"


def test_the_removal_leaves_nothing(route):
    route(BY_CABLE)
    assert transit_path.remove_transit() == ["removed hb-cable", "removed hb-dsl"]
    assert "74099" not in shell("ip rule; ip route show table all")


def test_a_network_of_the_site_must_not_overlap_the_transit_addresses():
    cluster = two_lines()
    for node in cluster["nodes"].values():
        node["links"]["sync0"]["address"] = f"169.254.0.{node['id']}/16"
    with pytest.raises(ConfigError, match=r"169\.254\.144\.0/21"):
        parsed(cluster)
