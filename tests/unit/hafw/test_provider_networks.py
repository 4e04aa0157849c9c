"""Test what link-local VIPs, `proxy_arp`, `send_from_virtual_mac`, `quiet_segments` and
`active_only` mean for the parts that read cluster.yaml.
"""

import json
import re
from ipaddress import ip_address

import pytest
from hypothesis import given
from hypothesis import strategies as st
from ruamel.yaml import YAML

from cluster.gate.device_plan import ObservedDevices, RemoveAddress, plan
from cluster.health.needs import ForwardingRequirements
from cluster.leased.heartbeat_paths import plan_paths
from hafw.config.attraction import group_interfaces, node_methods
from hafw.config.attraction.virtual_mac import solicited_node
from hafw.config.balance import balance_notes, dispatch_tag
from hafw.config.model import ClusterConfig
from hafw.config.segments import segment_paths
from hafw.features.network.group_devices import role_fault
from hafw.features.network.node_setup import vips_of
from hafw.kernel.device_list import AddressState, DeviceState
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.compiler.gateway_view import GatewayView
from hafw.policy.schema.model import Policy
from hafw.revisions.validation import check_file
from sync.handoff.settings import HandoffSettings
from tests.support.booted_lab import added
from tests.support.paths import ROOT

LAB = YAML(typ="safe").load(ROOT / "hafw/lab/cluster.yaml")
POLICY = YAML(typ="safe").load(ROOT / "hafw/lab/policy.yaml")
HOST = {"address": "198.51.100.50", "segment": "lan", "answer_on": "wan"}
ISP = {"device": "isp0", "group": "main", "active_only": True}
LINK_LOCAL = {"vips": {"lan": ["fe80::1"]}}
SECOND = {"index": 2, "vrid": 2, "order": ["gw2", "gw1"]}


def main(**keys):
    return {"groups": {"main": keys}}


def cluster(more):
    return ClusterConfig.model_validate(added(LAB, more))


def ruleset(more, policy=POLICY):
    return compile_policy(Policy.model_validate(policy), cluster(more), "gw1")


def checked(folder, whole, policy=POLICY):
    for name, content in (("cluster.yaml", whole), ("policy.yaml", policy)):
        (folder / name).write_text(json.dumps(content, indent=1))
    return check_file(folder / "cluster.yaml"), check_file(folder / "policy.yaml")


def own_address(segment, address):
    return {"nodes": {"gw1": {"segments": {segment: {"addresses": [address]}}}}}


@pytest.mark.parametrize(
    ("more", "path"),
    [
        (main(vips={"lan": ["fe80::1%lan0"]}), "groups.main.vips.lan.2"),
        (main(vips={"lan": ["fe80::200:5eff:fe00:101"]}), "groups.main.vips.lan.2"),
        (
            main(vips={"lan": ["fe80::1"]}) | own_address("lan", "fe80::1/64"),
            "groups.main.vips.lan.2",
        ),
        (
            {"groups": {"main": LINK_LOCAL, "b": SECOND | LINK_LOCAL}},
            "groups.b.vips.lan.0",
        ),
        (
            main(vips={"wan": ["fe80::1"]}, upstream={"wan": {"address": "fe80::1"}}),
            "groups.main.upstream.wan.address",
        ),
        *(
            (main(proxy_arp=[HOST | {"address": address}]), "groups.main.proxy_arp.0.address")
            for address in (
                "198.51.100.1", "198.51.100.254", "203.0.113.50", "224.0.0.9", "0.0.0.0", "::1",
                "fe80::9", "2001:db8::9%lan0",
            )
        ),
        (main(proxy_arp=[HOST | {"segment": "dmz"}]), "groups.main.proxy_arp.0.segment"),
        (main(proxy_arp=[HOST | {"answer_on": "dmz"}]), "groups.main.proxy_arp.0.answer_on"),
        (main(proxy_arp=[HOST | {"answer_on": "lan"}]), "groups.main.proxy_arp.0.answer_on"),
        (main(proxy_arp=[HOST, HOST]), "groups.main.proxy_arp.1"),
        (
            main(proxy_arp=[HOST, HOST | {"segment": "wan", "answer_on": "lan"}]),
            "groups.main.proxy_arp.1.segment",
        ),
        (main(send_from_virtual_mac=["dmz"]), "groups.main.send_from_virtual_mac.0"),
        ({"quiet_segments": ["sync0"]}, "quiet_segments.0"),
        ({"quiet_segments": ["wan"], "sync": {"segments": ["wan"]}}, "quiet_segments.0"),
        ({"devices": {"isp": ISP | {"group": None}}}, "devices.isp.active_only"),
        ({"devices": {"isp": ISP | {"device_on": {"gw2": "isp*"}}}}, "devices.isp.active_only"),
    ],
)  # fmt: skip
def test_a_mistake_is_refused_at_its_key(tmp_path, more, path):
    assert [problem.path for problem in checked(tmp_path, added(LAB, more))[0].problems] == [path]


@pytest.mark.parametrize(("quiet", "refused"), [(["wan"], False), (["lan", "wan"], True)])
def test_two_nodes_keep_a_segment_for_heartbeats(tmp_path, quiet, refused):
    nodes = {name: LAB["nodes"][name] for name in ("gw1", "gw2")}
    report, _ = checked(
        tmp_path, LAB | {"nodes": nodes, "quorum": "two-node", "quiet_segments": quiet}
    )
    assert [problem.path for problem in report.problems] == ["quiet_segments"] * refused


def test_a_file_without_the_keys_is_as_it_was():
    dumped = json.dumps(cluster({"devices": {"vpn": {"device": "wg0"}}}).model_dump(mode="json"))
    assert not re.search("proxy_arp|send_from_virtual_mac|quiet_segments|active_only", dumped)


def test_the_examples_of_the_page_pass_without_a_word(tmp_path):
    ports = {n: {"device": "dmz0", "addresses": [f"10.0.3.{n}/24"]} for n in (1, 2)}
    files = {
        "cluster": added(
            LAB, {"nodes": {f"gw{n}": {"segments": {"dmz": ports[n]}} for n in ports}}
        ),
        "policy": POLICY | {"ssh_from": ["192.0.2.0/24"]},
    }
    page = (ROOT / "docs/reference/network.md").read_text()
    page = page[page.index("## Send from the virtual MAC") :]
    blocks = re.findall(r"(?ms)^```yaml\n# (\w+).yaml\n(.*?)^```", page)
    assert len(blocks) == page.count("```yaml")
    for name, text in blocks:
        files[name] = added(files[name], YAML(typ="safe").load(text))
    for report in checked(tmp_path, files["cluster"], files["policy"]):
        assert (report.problems, report.warnings, report.notes) == ([], [], []), report.file


# ---- link-local VIPs ---------------------------------------------------------------------------


def test_a_link_local_vip_changes_no_rule_even_as_the_first_vip():
    first = {name: ["fe80::1", *vips] for name, vips in LAB["groups"]["main"]["vips"].items()}
    config = ClusterConfig.model_validate(LAB | main(**LAB["groups"]["main"] | {"vips": first}))
    assert compile_policy(Policy.model_validate(POLICY), config, "gw1") == ruleset({})
    assert vips_of(config, "gw1") == vips_of(cluster({}), "gw1")
    assert all("fe80::1/128" in device.addresses for device in group_interfaces(config, "gw1"))


def test_other_networks_may_use_the_same_link_local_address():
    tunnel = {"address": "fe80::1/64", "device": "wg0"}
    more = main(
        vips={"lan": ["fe80::1"]}, upstream={"wan": {"address": "fe80::1"}}, addresses=[tunnel]
    )
    has = (AddressState("fe80::1/64", settled=True),)
    devices = tuple(
        DeviceState(name, index, True, "", "", "", 0, has)
        for index, name in enumerate(("lan0", "wan0", "wg0"), 2)
    )
    found = ObservedDevices(devices, {at.name: at.ifindex for at in devices}, frozenset(), (), ())
    steps = plan(group_interfaces(cluster(more), "gw1"), found)
    assert [step.name for step in steps if isinstance(step, RemoveAddress)] == ["lan0"]


# ---- proxy ARP ---------------------------------------------------------------------------------


@pytest.mark.system
@given(st.sampled_from(["198.51.100.0", "2001:db8:2::"]), st.sets(st.integers(3, 253), max_size=9))
def test_each_address_belongs_to_one_segment(network, numbers):
    first = ip_address(network)
    hosts = [HOST | {"address": str(first + number)} for number in sorted(numbers)]
    site = GatewayView(Policy.model_validate(POLICY), cluster(main(proxy_arp=hosts)), "gw1")
    for number in range(256):
        found = [at for at in site.segments for net in site.networks(at) if first + number in net]
        assert found == ["lan" if number in numbers else "wan"]


def test_a_snooping_switch_learns_the_group_of_a_proxied_host():
    address = ip_address("2001:db8:2::50")
    config = cluster(main(proxy_arp=[HOST | {"address": str(address)}]))
    frames = node_methods(config, "gw1")["main"].announcements(config.nodes["gw1"])
    joined = [name for name in frames if solicited_node(address).packed in b"".join(frames[name])]
    assert joined == ["hv1-wan"]


# ---- quiet segments and the source MAC ---------------------------------------------------------


def test_a_quiet_segment_has_no_path_and_admits_no_peer():
    config = cluster({"quiet_segments": ["wan"]})
    assert [path.name for path in plan_paths(config, "gw1")] == ["sync0", "sync1", "lan"]
    assert [path.segment for path in segment_paths(config, "gw1")] == ["lan"]
    assert "peers4" in sets_with_wan_peer({})
    # This set admits nothing. It only selects the forwarded packets whose TTL is raised.
    assert sets_with_wan_peer({"quiet_segments": ["wan"]}) == ["adjacent_gateways4"]


def sets_with_wan_peer(more):
    peer = json.dumps(["wan0", "198.51.100.2"])
    found = [command for command in ruleset(more)["nftables"] if peer in json.dumps(command)]
    return [command["add"]["set"]["name"] for command in found]


@pytest.mark.parametrize(
    "more", [{"quiet_segments": ["wan"]}, main(send_from_virtual_mac=["wan"])]
)
def test_flows_through_such_a_segment_are_not_handed_off(more):
    config, plain = cluster(added(main(balance="syn-owner"), more)), cluster({})
    assert [at.device for at in HandoffSettings(config, "gw1", "main").segments] == ["lan0"]
    assert dispatch_tag(config, config.groups["main"]) != dispatch_tag(plain, plain.groups["main"])
    assert len(list(balance_notes(config, "main"))) == 1


# ---- DHCP --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("routes", "excused"),
    [(["0.0.0.0/0"], {4}), (["::/0", "10.0.0.0/8"], {6}), (["0.0.0.0/1", "2000::/3"], set())],
)
def test_a_default_route_that_may_differ_is_not_needed(routes, excused):
    config = cluster({"may_differ": {"routes": routes}, "devices": {"isp": ISP}})
    assert ForwardingRequirements.from_config(config, "gw1").routed_by_role == excused


@pytest.mark.parametrize("devices", [{}, {"isp": ISP | {"active_only": False}}])
def test_without_an_active_only_device_a_default_route_that_may_differ_is_needed(devices):
    config = cluster({"may_differ": {"routes": ["0.0.0.0/0", "::/0"]}, "devices": devices})
    assert not ForwardingRequirements.from_config(config, "gw1").routed_by_role


@pytest.mark.parametrize("active_only", [True, False])
def test_masquerade_takes_the_address_of_an_active_only_device(tmp_path, active_only):
    more = {
        "devices": {"isp": ISP | {"active_only": active_only}},
        "groups": {"b": SECOND | {"vips": {"lan": ["192.0.2.253"], "wan": ["198.51.100.253"]}}},
    }
    nat = {"masquerade": [{"from": "lan", "to": "isp"}]}
    policy = added(POLICY, {"zones": {"isp": ["isp"]}}) | {"nat": nat}
    _, report = checked(tmp_path, added(LAB, more), policy)
    assert [problem.path for problem in report.problems] == ["nat.masquerade.0.to"] * (
        not active_only
    )
    if active_only:
        assert not report.warnings
        assert '{"masquerade": null}' in json.dumps(ruleset(more, policy))


@pytest.mark.parametrize(
    ("up", "mac", "address", "right_when_active", "right_on_a_backup"),
    [
        (None, "", "", False, True),
        (False, "02:00:00:00:05:05", "100.64.0.2/24", False, True),
        (True, "02:00:00:00:05:05", "100.64.0.2/24", True, False),
        (True, "02:00:00:00:05:05", "fe80::5/64", False, False),
        (True, "", "fe80::5/64", True, False),
    ],
)
def test_an_active_only_device_is_judged_by_the_role(
    up, mac, address, right_when_active, right_on_a_backup
):
    has = (AddressState(address, settled=True),)
    found = None if up is None else DeviceState("isp0", 9, up, mac, "", "", 0, has)
    right = [not role_fault("isp0", found, active=active) for active in (True, False)]
    assert right == [right_when_active, right_on_a_backup]
