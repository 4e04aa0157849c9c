"""Test which VLAN interfaces hafwd creates, repairs and deletes. `make vm-vlan` has a kernel."""

from dataclasses import replace
from types import SimpleNamespace

import pytest

from cluster.gate.device_plan import AddAddress, DeleteDevice, RemoveAddress, SetMtu
from hafw.base.errors import StateError
from hafw.base.ipc.messages import LinkStatus
from hafw.features.network.vlans import (
    OWN_GROUP,
    CreateVlan,
    SetVlanUp,
    VlanMonitor,
    new_vlan_problems,
    plan_vlans,
    require_free_vlan_names,
    vlan_conditions,
)
from hafw.kernel.device_list import AddressState, DeviceState
from tests.support.config_edits import edited

GUEST = {"vlans.guest": {"id": 30, "on": "lan", "vip": ["10.0.2.254/24", "fd00::fe/64"]}}
WITH, WITHOUT = edited(GUEST), edited()


def addresses(*texts):
    return tuple(AddressState(text, settled=True) for text in texts)


PORT = DeviceState("lan0", 2, True, "", "", "", 0, addresses("192.0.2.1/24"), mtu=1500)
OWN = DeviceState(
    "hq-guest", 9, True, "", "vlan", "", 2, addresses("10.0.2.1/24", "fd00::1/64", "fe80::9/64"),
    mtu=1500, group=OWN_GROUP, vlan_id=30,
)  # fmt: skip
SYSTEMS = replace(OWN, name="lan0.30", group=0, addresses=())
CREATION = [
    CreateVlan("hq-guest", "lan0", 30),
    SetVlanUp("hq-guest"),
    AddAddress("hq-guest", "10.0.2.1/24"),
    AddAddress("hq-guest", "fd00::1/64"),
]


def test_a_vlan_is_created_once_and_goes_with_its_entry():
    assert plan_vlans(WITH, "gw1", [PORT]) == CREATION
    assert plan_vlans(WITH, "gw1", [PORT, OWN]) == []
    assert list(new_vlan_problems(WITHOUT, WITH, "gw1", [PORT])) == []
    (step,) = plan_vlans(WITHOUT, "gw1", [PORT, OWN])
    assert (type(step), step.name) == (DeleteDevice, "hq-guest")


@pytest.mark.parametrize("wrong", [{"vlan_id": 31}, {"parent_ifindex": 3}])
def test_another_id_or_port_needs_a_new_interface(wrong):
    first, *rest = plan_vlans(WITH, "gw1", [PORT, replace(OWN, **wrong)])
    assert isinstance(first, DeleteDevice)
    assert rest == CREATION


def test_addresses_and_the_mtu_are_repaired_but_a_groups_address_stays():
    active = {"groups.main.addresses": [{"address": "10.9.9.9/32", "device": "guest"}]}
    drifted = replace(OWN, addresses=addresses("10.0.2.7/24", "10.0.2.1/24", "10.9.9.9/32"))
    assert plan_vlans(edited(GUEST, active), "gw1", [replace(PORT, mtu=9000), drifted]) == [
        SetMtu("hq-guest", 9000),
        RemoveAddress("hq-guest", "10.0.2.7/24"),
        *CREATION[2:],
    ]


@pytest.mark.parametrize(
    "devices",
    [
        [],
        [replace(PORT, kind="vlan")],
        [PORT, SYSTEMS],
        [PORT, replace(OWN, group=0)],
        [replace(PORT, up=False), replace(OWN, up=False)],
    ],
    ids=["no port", "on a VLAN", "same ID", "same name", "port down"],
)
def test_the_systems_interfaces_are_never_touched_and_the_obstacle_is_named(devices):
    assert plan_vlans(WITH, "gw1", devices) == []
    assert [fault.code for fault in vlan_conditions(WITH, "gw1", devices)] == ["vlan_not_set_up"]
    assert len(list(new_vlan_problems(WITHOUT, WITH, "gw1", devices))) == 1
    assert list(new_vlan_problems(WITH, WITH, "gw1", devices)) == []


def test_a_foreign_interface_with_the_name_is_neither_used_nor_deleted():
    devices = [PORT, replace(OWN, group=0)]
    assert plan_vlans(WITHOUT, "gw1", devices) == []
    with pytest.raises(StateError):
        require_free_vlan_names(WITH, "gw1", devices)


def test_a_network_that_the_system_uses_is_refused():
    management = replace(PORT, name="mgmt0", ifindex=5, addresses=addresses("10.0.0.5/16"))
    (problem,) = new_vlan_problems(WITHOUT, WITH, "gw1", [PORT, management])
    assert "mgmt0" in problem


@pytest.mark.parametrize(
    ("is_running", "silent", "count"), [(True, "guest", 1), (True, "lan", 0), (False, "guest", 0)]
)
def test_a_vlan_without_the_heartbeats_of_a_running_peer_is_named(is_running, silent, count):
    paths = [LinkStatus(name, name != silent, None, 0) for name in ("sync0", "lan", "guest")]
    status = SimpleNamespace(peers=[SimpleNamespace(node_id=2, alive=is_running, links=paths)])
    found = VlanMonitor(WITH, lambda: status).conditions()
    wanted = {"segment": "guest", "vlan": 30, "peer": "gw2"}
    assert [fault.fields for fault in found] == [wanted] * count
