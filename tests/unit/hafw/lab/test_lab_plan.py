"""Test the lab's network plan, nft input, configuration and restart delays, without a kernel."""

import pytest

from hafw.base.errors import ConfigError, StateError
from hafw.config.load import load_cluster
from hafw.lab.config_files import (
    default_config_file,
    generate_cluster_yaml,
    render_config,
    with_upstream,
)
from hafw.lab.files import LabState
from hafw.lab.labd import BACKOFF_S_MAX, Backoff
from hafw.lab.switch import fault_commands, heal_commands
from hafw.lab.topology import plan, port_name

CONFIG = load_cluster(default_config_file())


def altered(tmp_path, old, new):
    text = default_config_file().read_text()
    assert old in text
    file = tmp_path / "cluster.yaml"
    file.write_text(text.replace(old, new))
    return load_cluster(file)


def wanted(**asked):
    state: dict[str, object] = {
        "complete": False, "bare": False, "heartbeat_ms": None, "lease_ms": None,
        "without": (), "source": "x", "nodes": ("gw1",),
    }  # fmt: skip
    return LabState(**(state | asked))  # type: ignore[arg-type]


class TestPlan:
    def test_namespaces_are_those_of_the_design(self):
        assert set(plan(CONFIG).namespaces) == {
            "hafw-sw", "hafw-gw1", "hafw-gw2", "hafw-wit", "hafw-client", "hafw-server",
        }  # fmt: skip

    def test_ports_are_named_after_host_and_device(self):
        ports = {port.port: port.bridge for host in plan(CONFIG).hosts for port in host.ports}
        assert ports == {
            "gw1-lan0": "lan", "gw1-wan0": "wan", "gw1-sync0": "sync0", "gw1-sync1": "sync1",
            "gw2-lan0": "lan", "gw2-wan0": "wan", "gw2-sync0": "sync0", "gw2-sync1": "sync1",
            "wit-sync0": "sync0", "wit-sync1": "sync1",
            "client-lan0": "lan", "server-wan0": "wan",
        }  # fmt: skip

    def test_indexes_and_macs_are_unique(self):
        ports = [port for host in plan(CONFIG).hosts for port in host.ports]
        assert len({port.port_index for port in ports}) == len(ports)
        assert len({port.mac for port in ports}) == len(ports)

    def test_third_gateway_gets_ports(self, tmp_path):
        third = (
            "  gw3:\n    id: 3\n    segments:\n"
            '      lan: {device: lan0, addresses: [192.0.2.3/24, "2001:db8:1::3/64"]}\n'
            '      wan: {device: wan0, addresses: [198.51.100.3/24, "2001:db8:2::3/64"]}\n'
            "    links:\n      sync0: {device: sync0, address: 203.0.113.3/25}\n"
            "      sync1: {device: sync1, address: 203.0.113.131/25}\n  wit:\n"
        )
        topology = plan(altered(tmp_path, "  wit:\n", third))
        assert "hafw-gw3" in topology.namespaces
        assert [port.port for port in topology.host("gw3").ports] == [
            "gw3-lan0", "gw3-wan0", "gw3-sync0", "gw3-sync1",
        ]  # fmt: skip

    def test_a_long_device_name_gets_a_port_name_that_the_kernel_takes(self, tmp_path):
        config = altered(tmp_path, "device: sync0, address: 203.0.113.9", "device: backbone-left-0, address: 203.0.113.9")  # noqa: E501  # fmt: skip
        port = plan(config).host("wit").ports[0]
        assert (port.device, len(port.port)) == ("backbone-left-0", 15)
        assert port.port == port_name("wit", port.device) != port_name("wit", "backbone-left-1")

    @pytest.mark.parametrize("name", ["client", "server", "sw", "lab"])
    def test_node_with_a_name_of_the_labs_own(self, tmp_path, name):
        with pytest.raises(ConfigError, match=rf"nodes\.{name}: the lab uses this name"):
            plan(altered(tmp_path, "  wit:\n", f"  {name}:\n"))

    def test_config_without_a_wan(self, tmp_path):
        config = altered(tmp_path, '      wan: [198.51.100.254, "2001:db8:2::fe"]', "")
        with pytest.raises(ConfigError, match="VIPs on segment wan"):
            plan(config)

    def test_client_and_server_sit_in_the_networks_of_the_file(self, tmp_path):
        file = tmp_path / "cluster.yaml"
        text = default_config_file().read_text()
        text = text.replace("192.0.2.", "10.7.0.").replace("2001:db8:1:", "2001:db8:a:")
        text = text.replace("198.51.100.254", "203.0.114.3").replace(
            '/24, "2001:db8:2', '/29, "2001:db8:2'
        )
        text = text.replace("198.51.100.", "203.0.114.").replace("10.7.0.1/24", "10.7.0.1/16")
        text = text.replace("10.7.0.2/24", "10.7.0.2/16")
        file.write_text(with_upstream(text, "main", "wan", "203.0.114.6"))
        topology = plan(load_cluster(file))
        client, server = topology.host("client"), topology.host("server")
        assert [str(a) for a in client.ports[0].addresses] == [
            "10.7.0.3/16", "10.7.0.4/16", "2001:db8:a::3/64", "2001:db8:a::4/64",
        ]  # fmt: skip
        assert [(to, str(vip)) for to, vip in client.routes] == [
            ("", "10.7.0.254"), ("", "2001:db8:a::fe"),
        ]  # fmt: skip
        assert [str(a) for a in server.ports[0].addresses] == [
            "203.0.114.6/29",
            "2001:db8:2::10/64",
        ]

    def test_a_vip_outside_the_own_networks_has_the_server_beside_it(self, tmp_path):
        config = altered(tmp_path, "wan: [198.51.100.254", "wan: [203.0.114.7")
        assert str(plan(config).host("server").ports[0].addresses[0]) == "203.0.114.1/24"

    def test_a_full_network_is_named(self, tmp_path):
        text = default_config_file().read_text().replace("198.51.100.254", "10.9.0.3")
        text = text.replace("198.51.100.1/24", "10.9.0.1/30").replace(
            "198.51.100.2/24", "10.9.0.2/30"
        )
        file = tmp_path / "cluster.yaml"
        file.write_text(text)
        with pytest.raises(ConfigError, match=r"10\.9\.0\.0/30 has no address left"):
            plan(load_cluster(file))

    def test_groups_whose_vips_no_client_reaches_at_once(self, tmp_path):
        file = tmp_path / "cluster.yaml"
        file.write_text(
            generate_cluster_yaml(2, 2).replace("lan: [192.0.2.253", "lan: [10.7.0.253")
        )
        with pytest.raises(ConfigError, match=r"192\.0\.2\.0/24 and .*VIP 10\.7\.0\.253 is not"):
            plan(load_cluster(file))

    def test_unknown_host(self):
        with pytest.raises(StateError, match="no host gw9; there are gw1, gw2, wit"):
            plan(CONFIG).host("gw9")


class TestFaultCommands:
    def test_all_ports_both_ways_in_one_transaction(self):
        text = fault_commands("gw1", ["gw1-wan0", "gw1-lan0"])
        devices = 'devices = { "gw1-lan0", "gw1-wan0" }'
        assert text.splitlines() == [
            "add table netdev hafw_fault_gw1",
            "delete table netdev hafw_fault_gw1",
            "add table netdev hafw_fault_gw1",
            f"add chain netdev hafw_fault_gw1 from_it {{ type filter hook ingress {devices} "
            "priority -2000000000; policy drop; }",
            f"add chain netdev hafw_fault_gw1 to_it {{ type filter hook egress {devices} "
            "priority -2000000000; policy drop; }",
            # Frames that a checker injects into the port still pass.
            "add rule netdev hafw_fault_gw1 to_it meta mark 0x68616677 accept",
        ]

    @pytest.mark.parametrize(
        ("direction", "present", "absent"),
        [("from", "ingress", "egress"), ("to", "egress", "ingress")],
    )
    def test_one_way(self, direction, present, absent):
        text = fault_commands("gw1", ["gw1-lan0"], direction)  # type: ignore[arg-type]
        assert f"hook {present}" in text
        assert f"hook {absent}" not in text

    def test_dashes_become_underscores(self):
        assert "hafw_fault_edge_a" in fault_commands("edge-a", ["p"])
        assert heal_commands("edge-a").splitlines()[-1] == "delete table netdev hafw_fault_edge_a"


class TestRenderedConfig:
    def load(self, tmp_path, state):
        file = tmp_path / "cluster.yaml"
        file.write_text(render_config(default_config_file(), CONFIG, state))
        return load_cluster(file)

    def test_nothing_asked_for_changes_nothing(self, tmp_path):
        assert self.load(tmp_path, wanted()) == CONFIG

    def test_timers(self, tmp_path):
        lease = self.load(tmp_path, wanted(heartbeat_ms=10, lease_ms=40)).lease
        assert (lease.heartbeat_ms, lease.lease_ms) == (10, 40)

    def test_without_sync(self, tmp_path):
        assert CONFIG.sync.enabled
        assert not self.load(tmp_path, wanted(without=("sync",))).sync.enabled

    def test_timers_that_do_not_fit(self, tmp_path):
        with pytest.raises(ConfigError, match=r"lease: as overridden: .*50 \* 3 > 100"):
            self.load(tmp_path, wanted(heartbeat_ms=50))


class TestBackoff:
    def test_doubles_up_to_its_bound(self):
        backoff = Backoff()
        waits = [backoff.after(0.1) for _ in range(6)]
        assert waits == [0.2, 0.4, 0.8, 1.6, BACKOFF_S_MAX, BACKOFF_S_MAX]

    def test_a_steady_life_forgives(self):
        backoff = Backoff()
        for _ in range(5):
            backoff.after(0.1)
        assert backoff.after(5.0) == 0.2
        assert backoff.after(0.1) == 0.4


def test_an_upstream_check_is_added_to_one_group_and_nothing_else(tmp_path):
    file = tmp_path / "cluster.yaml"
    file.write_text(with_upstream(generate_cluster_yaml(2, 2), "group2", "lan", "192.0.2.10"))
    checked = load_cluster(file)
    file.write_text(generate_cluster_yaml(2, 2))
    plain = load_cluster(file)
    check = checked.groups["group2"].upstream["lan"]
    assert (str(check.address), check.interval_ms, check.count) == ("192.0.2.10", 200, 3)
    assert checked.groups["main"] == plain.groups["main"]
    assert checked.nodes == plain.nodes
