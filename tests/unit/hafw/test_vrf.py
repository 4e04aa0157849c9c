"""Test what a VRF means for the parts that need no kernel. `make vm-vrf` tests the rest."""

import json
import struct

import pytest
from ruamel.yaml import YAML

from cluster.gate.device_plan import DeleteDevice, ObservedDevices, plan
from cluster.health.needs import ForwardingRequirements, InterfaceModel
from hafw.config.attraction import group_interfaces
from hafw.config.model import ClusterConfig
from hafw.kernel import uapi
from hafw.kernel.device_list import DeviceState
from hafw.kernel.netlink import attribute, string, u32
from hafw.kernel.rtnetlink import LinkMessage, parse_link
from hafw.policy.compiler.compile import compile_policy
from hafw.policy.schema.model import Policy
from hafw.revisions.validation import check_file
from tests.support.paths import ROOT

LAB = YAML(typ="safe").load(ROOT / "hafw/lab/cluster.yaml")
POLICY = YAML(typ="safe").load(ROOT / "hafw/lab/policy.yaml")
BLUE = 9


def cluster(*, vrf):
    return ClusterConfig.model_validate(LAB | {"vrf": vrf})


@pytest.mark.parametrize(("master", "found"), [("vrf", (BLUE, 10)), ("bond", (0, 0))])
def test_only_a_master_that_is_a_vrf_counts(master, found):
    port = string(uapi.IFLA_INFO_SLAVE_KIND, master)
    port += attribute(uapi.IFLA_INFO_SLAVE_DATA, u32(uapi.IFLA_VRF_PORT_TABLE, 10))
    body = struct.pack("=BxHiII", 0, 1, 2, 0, 0) + string(uapi.IFLA_IFNAME, "lan0")
    link = parse_link(body + u32(uapi.IFLA_MASTER, BLUE) + attribute(uapi.IFLA_LINKINFO, port))
    assert (link.vrf_index, link.vrf_table) == found


@pytest.mark.parametrize(
    ("allowed", "inside", "codes"),
    [
        (False, [], set()),
        (False, ["lan0", "hv1-lan"], {"vrf_not_enabled"}),
        (True, ["lan0", "hv1-lan"], set()),
        (True, ["lan0"], {"vmac_wrong_vrf"}),
        (True, ["hv1-lan"], {"vmac_wrong_vrf"}),
    ],
)
def test_a_gateway_is_unfit_if_its_vrfs_cannot_work(allowed, inside, codes):
    model = InterfaceModel(ForwardingRequirements.from_config(cluster(vrf=allowed), "gw1"))
    model.take(
        LinkMessage(index, name, True, True, master_index=BLUE, vrf_table=10 * (name in inside))
        for index, name in enumerate(("lan0", "hv1-lan"), 2)
    )
    assert {why.code for _, why in model.unfit_reasons() if "vrf" in why.code} == codes


@pytest.mark.parametrize(("own_vrf", "deleted"), [(BLUE, []), (0, ["hv1-lan"])])
def test_a_group_interface_follows_its_parent_into_a_vrf(own_vrf, deleted):
    [wanted] = [at for at in group_interfaces(cluster(vrf=True), "gw1") if at.parent == "lan0"]
    devices = (
        DeviceState("lan0", 2, True, "", "", "", 0, vrf_index=BLUE),
        DeviceState(wanted.name, 3, False, wanted.mac, wanted.kind, wanted.mode, 2, (), own_vrf),
    )
    steps = plan([wanted], ObservedDevices(devices, {"lan0": 2}, frozenset(), (), ()))
    assert [step.name for step in steps if isinstance(step, DeleteDevice)] == deleted


@pytest.mark.parametrize("vrf", [False, True])
def test_the_ruleset_changes_only_with_the_key(vrf):
    ruleset = compile_policy(Policy.model_validate(POLICY), cluster(vrf=vrf), "gw1")
    assert ("sdifname" in json.dumps(ruleset)) == vrf


@pytest.mark.parametrize(
    "more",
    [
        {"notrack": [{"from": "lan", "to": "wan", "udp": 53}], "nat": {}},
        {"rules": [{"from": "lan", "to": "wan", "tcp": 80, "action": "accept", "synproxy": True}]},
    ],
)
def test_check_refuses_what_cannot_work_in_a_vrf(tmp_path, more):
    (tmp_path / "cluster.yaml").write_text(json.dumps(LAB | {"vrf": True}))
    (tmp_path / "policy.yaml").write_text(json.dumps(POLICY | more))
    assert "cannot be used with vrf: true" in str(check_file(tmp_path / "policy.yaml"))
