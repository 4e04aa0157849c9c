"""Test which bridges hafwd takes br_netfilter away from."""

import asyncio

import pytest
import structlog

from hafw.features.network import bridge_netfilter
from hafw.kernel import sysctl
from hafw.kernel.bridges import SYSCTLS, TAGGED_SYSCTL, Bridge
from hafw.runtime.repair_log import RepairLog
from tests.support.node_facts import CONFIG


@pytest.mark.parametrize(("tagged", "left_on"), [("0", "1"), ("1", "0")])
def test_a_bridge_below_a_vlan_stays_filtered_unless_tagged_frames_are(
    monkeypatch, tmp_path, tagged, left_on
):
    node = CONFIG.nodes["gw1"]
    trunk = Bridge(5, "br0", frozenset(), vlans=(node.segments["lan"].device,))
    values = dict.fromkeys(SYSCTLS.values(), "1") | {TAGGED_SYSCTL: tagged}
    monkeypatch.setattr(sysctl, "read", values.__getitem__)
    monkeypatch.setattr(sysctl, "write", values.__setitem__)
    monkeypatch.setattr(bridge_netfilter, "read_bridges", lambda: [trunk])
    component = bridge_netfilter.BridgeNetfilter(
        node, tmp_path, RepairLog(), structlog.get_logger()
    )
    asyncio.run(component.reconcile())
    assert [values[key] for key in SYSCTLS.values()] == [left_on, left_on]
