"""Test how differences between gateways are found in their reports and shown with a remedy."""

from typing import Any

import pytest

from hafw.base.conditions.checks import CHECK_FAILS
from hafw.base.conditions.hafwd import RELAY_BLOCKED
from hafw.cli.show.differences import print_differences
from hafw.config.load import load_cluster
from hafw.config.sections import DeviceConfig, MayDifferConfig
from hafw.kernel.routes import KernelRoute
from hafw.kernel.rules import RoutingRule
from hafw.status.condition_rows import problem_row
from hafw.status.differences import differences_of, different_releases, find_differences
from hafw.status.host import HostReader, format_route, format_routing_rule, is_compared
from tests.support.node_facts import CONFIG, ROOT

Row = dict[str, Any]
MAX = "net.netfilter.nf_conntrack_max"
DEFAULT4, DEFAULT6 = "default via 198.51.100.10", "default via 2001:db8:2::10"


def row(of, *, active=False, **changes):
    names = changes.pop("routes", [DEFAULT4, DEFAULT6])
    return {
        "of": of, "role": "witness" if of == "wit" else "gateway", "release": "1",
        "roles": {"main": "ACTIVE" if active else "BACKUP"}, "policy": "aa", "policy_source": "s",
        "cluster_hash": "cc", "cluster_file": "ff", "routes": len(names),
        "routes_hash": str(names), "route_names": names, "sizes": {MAX: 262_144},
        "macs": {"lan": f"{of}:lan", "sync0": f"{of}:sync0"}, **changes,
    }  # fmt: skip


def found(*rows):
    return [(one.node, one.text, one.do) for one in find_differences(rows)]


def test_a_shaper_that_only_one_gateway_has_is_named_unless_the_other_does_not_tell():
    usual = row("gw1", active=True, shapers={"wan": "tbf at 8 Mbit/s"})
    [(node, text, _)] = found(usual, row("gw2", shapers={}))
    assert (node, text) == ("gw2", "on wan, gw2 has no shaper, but gw1 has tbf at 8 Mbit/s")
    assert found(usual, row("gw2")) == []


def test_equal_nodes_do_not_differ():
    assert found(row("gw1", active=True), row("gw2"), row("wit", policy=None, sizes={})) == []


@pytest.mark.parametrize(
    ("missing", "command"),
    [
        ("10.9.0.0/16 via 192.0.2.8", "ip route add 10.9.0.0/16 via 192.0.2.8"),
        ("2001:db8:9::/48 via 2001:db8::8", "ip -6 route add 2001:db8:9::/48 via 2001:db8::8"),
        (DEFAULT4, "ip route add default via 198.51.100.10"),
        (DEFAULT6, "ip -6 route add default via 2001:db8:2::10"),
        ("10.8.0.0/24 dev lan", "add the route 10.8.0.0/24 dev lan"),
        (
            "10.9.0.0/16 via 192.0.2.8 table 100",
            "ip route add 10.9.0.0/16 via 192.0.2.8 table 100",
        ),
    ],
)
def test_a_route_that_the_standby_lacks_is_named(missing, command):
    routes = [DEFAULT4, DEFAULT6, "10.1.0.0/16 via 192.0.2.7", missing]
    has, lacks = list(dict.fromkeys(routes)), [name for name in routes if name != missing]
    [(node, text, do)] = found(row("gw1", active=True, routes=has), row("gw2", routes=lacks))
    assert (node, text) == ("gw2", f"gw2 lacks the route {missing}, which gw1 has")
    assert do == f"on gw2: {command}, or name it in cluster.yaml (may_differ)"
    # If the ACTIVE node lacks the route, the remedy is to add it there.
    [(node, text, do)] = found(row("gw1", active=True, routes=lacks), row("gw2", routes=has))
    assert (node, text) == ("gw2", f"gw2 has the route {missing}, which gw1 lacks")
    assert do.startswith(f"on gw1: {command}")


@pytest.mark.parametrize(
    ("missing", "command"),
    [
        (
            "rule from 10.1.0.0/16 fwmark 0x1 lookup 100",
            "ip rule add from 10.1.0.0/16 fwmark 0x1 lookup 100",
        ),
        ("rule from all IPv6 lookup 100", "ip -6 rule add from all lookup 100"),
        (
            "rule from its own address on wan lookup 7",
            "add the rule from its own address on wan lookup 7",
        ),
        ("rule from all iif lan lookup 7", "add the rule from all iif lan lookup 7"),
    ],
)
def test_a_rule_that_the_standby_lacks_is_named(missing, command):
    has = [DEFAULT4, missing]
    [(node, text, do)] = found(row("gw1", active=True, routes=has), row("gw2", routes=[DEFAULT4]))
    assert (node, text) == ("gw2", f"gw2 lacks the {missing}, which gw1 has")
    assert do == f"on gw2: {command}, or name it in cluster.yaml (may_differ)"


def test_many_routes_are_counted_and_too_many_are_not_named():
    many = [f"10.{n}.0.0/16 via 192.0.2.8" for n in range(9)]
    [(_, text, _)] = found(row("gw1", active=True, routes=many), row("gw2", routes=[]))
    assert text.startswith("gw2 lacks 9 routes (10.0.0.0/16 via 192.0.2.8, 10.1")
    assert text.endswith(" and 6 more), which gw1 has")
    huge = row("gw1", active=True, routes=[]) | {"routes": 4000, "routes_hash": "x"}
    [(_, text, _)] = found(huge, row("gw2"))
    assert text == "gw2 has other routes than gw1 (2 and 4000)"


def test_of_many_gateways_the_odd_one_is_named_and_not_the_others():
    rows = [row(f"gw{n}", active=n == 3) for n in range(1, 17)]
    rows[2] = row("gw3", active=True, policy="bb", policy_source="t")
    assert [node for node, _, _ in found(*rows)] == ["gw3"]


def test_files_are_compared_by_what_they_say():
    other = row("gw2", policy="bb", policy_source="t", cluster_hash="dd", cluster_file="gg")
    assert [one.what for one in find_differences([row("gw1"), other])] == [
        "cluster.yaml",
        "policy",
    ]
    # Neither another layout of the same file nor another release's hash of it is a difference.
    assert found(row("gw1"), row("gw2", cluster_file="gg", policy_source="t")) == []
    upgraded = row("gw2", release="2", cluster_hash="dd", policy="bb")
    assert found(row("gw1"), upgraded) == []
    assert str(different_releases([row("gw1"), upgraded, row("wit")])) == (
        "the nodes run different releases of hafw: 1 on gw1 and wit, 2 on gw2"
    )
    assert different_releases([row("gw1"), row("gw2")]) is None


def test_only_a_route_that_is_missing_loses_flows():
    routes = [DEFAULT4, DEFAULT6, "10.1.0.0/16 via 192.0.2.7"]

    def losing(holders, own):
        rows = [row("gw1", routes=holders), row("gw2", routes=own, policy="b", policy_source="t")]
        return [one.loses for one in differences_of(rows, "gw2", "gw1")]

    assert losing(routes, routes[:2]) == [False, True]
    assert losing(routes[:2], routes) == [False, False]


def test_cloned_machines_have_the_same_mac_addresses():
    same = {"lan": "82:aa:ec:c4:0e:2c", "wan": "82:aa:ec:c4:0e:2c"}
    [(node, text, do)] = found(row("gw1", active=True, macs=same), row("gw2", macs=same))
    assert (node, text) == (
        "gw2",
        "gw2 has the same MAC address on lan as gw1, 82:aa:ec:c4:0e:2c: "
        "packets for one reach the other",
    )
    assert "systemd-machine-id-setup" in do
    # An earlier release does not report its MACs.
    assert found(row("gw1", macs={}), row("gw2", macs=same), row("gw3", macs={})) == []


def test_sizes_may_differ_a_little():
    assert found(row("gw1"), row("gw2", sizes={MAX: 260_000})) == []
    assert found(row("gw1"), row("gw2", sizes={})) == []
    [(_, text, do)] = found(row("gw1", active=True), row("gw2", sizes={MAX: 65_536}))
    assert text == f"on gw2 {MAX} is 65536; on gw1 262144"
    assert do == f"on gw2: sysctl -w {MAX}=262144, and in /etc/sysctl.d"


def test_a_move_is_asked_about_by_what_the_target_lacks():
    rows = [row("gw1"), row("gw2", routes=[DEFAULT4]), row("gw3"), row("wit")]
    [one] = differences_of(rows, "gw2", "gw1")
    assert one.text == f"gw2 lacks the route {DEFAULT6}, which gw1 has"
    assert differences_of(rows, "gw3", "gw1") == []
    assert differences_of(rows, "gw9", "gw1") == []


def test_a_planned_move_says_how_its_target_differs(capsys):
    rows = [row("gw1", active=True, age_ms=0.0), row("gw2", routes=[DEFAULT4], age_ms=900.0)]
    print_differences({"reports": rows}, "gw1", ["gw2", "gw3"])
    said = capsys.readouterr()
    assert said.out == ""
    assert said.err.startswith(f"differs: gw2 lacks the route {DEFAULT6}, which gw1 has (on gw2: ")
    print_differences({"reports": [rows[0], rows[1] | {"age_ms": 99_000.0}]}, "gw1", ["gw2"])
    assert capsys.readouterr().err == "", "what is old says nothing of now"


def test_a_planned_move_warns_of_a_failing_check_on_its_target(capsys):
    fails = CHECK_FAILS(check="cable", reason="no carrier")
    problems = [problem_row(node, fails, "hafwd") for node in ("gw2", "gw3")]
    print_differences({"reports": [], "problems": problems}, "gw1", ["gw2"])
    assert capsys.readouterr().err == "warning: gw2: check cable fails: no carrier\n"


def test_what_differs_on_purpose_is_not_compared():
    may = MayDifferConfig.model_validate({"routes": ["10.0.0.0/8", "::/0"]})
    config = CONFIG.model_copy(update={"may_differ": may})

    def compared(to):
        return is_compared(config, to)

    assert not compared("10.0.0.0/8")
    assert not compared("10.9.0.0/16")
    assert not compared("::/0")
    assert compared("2001:db8::/32")
    assert compared("0.0.0.0/0")
    assert compared("8.0.0.0/6")


def test_a_device_is_named_by_its_segment():
    config = load_cluster(ROOT / "hafw/lab/cluster.yaml")
    lan = config.nodes["gw1"].segments["lan"].device
    assert format_route(
        config, "gw1", KernelRoute(4, "10.8.0.0/24", (lan,), "boot", on_link=True)
    ) == ("10.8.0.0/24 dev lan")
    wg = DeviceConfig(device="wg0", device_on={"gw2": "wg-office"})
    config = config.model_copy(update={"devices": {"vpn": wg}})
    for node, device in (("gw1", "wg0"), ("gw2", "wg-office")):
        tunnel = KernelRoute(4, "10.7.0.0/24", (device,), "boot", on_link=True)
        assert format_route(config, node, tunnel) == "10.7.0.0/24 dev vpn"
    assert format_route(config, "gw1", KernelRoute(6, "::/0", ("fe80::1",), "ra")) == (
        "default via fe80::1"
    )
    other = KernelRoute(4, "0.0.0.0/0", ("192.0.2.8",), "boot", table=100)
    assert format_route(config, "gw1", other) == "0.0.0.0/0 via 192.0.2.8 table 100"
    blackhole = KernelRoute(4, "10.8.0.0/24", (), "static", "blackhole")
    assert format_route(config, "gw1", blackhole) == "blackhole 10.8.0.0/24"


def test_a_rule_is_the_same_on_gateways_that_have_their_own_devices_and_addresses():
    config = load_cluster(ROOT / "hafw/lab/cluster.yaml")

    def words(node):
        port = config.nodes[node].segments["wan"]
        own = next(address.ip for address in port.addresses if address.version == 4)
        return format_routing_rule(
            config, node, RoutingRule(4, 100, f"{own}/32", "10.0.0.0/8", iif=port.device)
        )

    assert words("gw1") == words("gw2")
    assert words("gw1") == "rule from its own address on wan to 10.0.0.0/8 iif wan lookup 100"
    marked = RoutingRule(6, 51820, mark="0x1", oif="eth9", inverted=True)
    assert format_routing_rule(config, "gw1", marked) == (
        "rule not from all IPv6 fwmark 0x1 oif eth9 lookup 51820"
    )


def test_a_segments_own_route_that_somebody_put_back_is_no_difference():
    config = load_cluster(ROOT / "hafw/lab/cluster.yaml")
    port = config.nodes["gw1"].segments["lan"]
    there = [KernelRoute(4, "10.8.0.0/24", (port.device,), "boot", on_link=True)]
    back = [
        KernelRoute(address.version, str(address.network), (port.device,), "boot", on_link=True)
        for address in port.addresses
    ]
    reader = HostReader(config, None, "gw1")
    assert reader.words(there + back, []) == ("10.8.0.0/24 dev lan",)


def test_segments_with_another_mtu_are_named():
    usual = row("gw1", active=True, mtus={"lan": 9000, "wan": 1500, "dmz": 1500})
    [(node, text, _)] = found(usual, row("gw2", mtus={"lan": 1500, "wan": 1500}))
    assert node == "gw2"
    assert "MTU than gw1 on lan (1500, not 9000):" in text


def test_the_mtus_of_segments_and_links_are_read(monkeypatch):
    monkeypatch.setattr("hafw.status.host.mtu_of", {"lan0": 1500, "wan0": 0, "sync0": 9000}.get)
    mtus = HostReader(load_cluster(ROOT / "hafw/lab/cluster.yaml"), None, "gw1").read().mtus
    assert mtus == {"lan": 1500, "sync0": 9000}


@pytest.mark.parametrize("mtus", [{}, {"lan": 9000}], ids=["earlier release", "missing interface"])
def test_an_unknown_mtu_is_no_difference(mtus):
    usual = row("gw1", active=True, mtus={"lan": 9000, "wan": 1500})
    assert found(usual, row("gw2", mtus=mtus)) == []


@pytest.mark.parametrize(("target", "warns"), [("gw2", True), ("gw3", False)])
def test_a_planned_move_warns_of_a_blocked_relay_to_its_target(capsys, target, warns):
    problems = [problem_row("gw1", RELAY_BLOCKED(peer="gw2", port=7417), "hafwd")]
    print_differences({"reports": [], "problems": problems}, "gw1", [target])
    assert ("routers send to gw1 will be lost" in capsys.readouterr().err) == warns
