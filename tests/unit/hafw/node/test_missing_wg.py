"""Test that a gateway without the wg program warns that its tunnels will not fail over."""

import asyncio

import pytest
import structlog

from hafw.base.paths import NodePaths
from hafw.config.load import load_cluster
from hafw.features.tunnels import takeover as tunnels
from hafw.kernel.device_list import DeviceState
from tests.support.node_facts import ROOT


@pytest.mark.parametrize(("kind", "alarms"), [("wireguard", 1), ("ppp", 0)])
def test_the_alarm_is_about_wireguard_alone_and_ends_with_the_installation(
    kind, alarms, tmp_path, monkeypatch
):
    file = tmp_path / "cluster.yaml"
    lab = (ROOT / "hafw/lab/cluster.yaml").read_text()
    file.write_text(f"{lab}devices: {{vpn: {{device: vpn0, group: main}}}}\n")
    made = tunnels.TunnelTakeover(
        load_cluster(file), "gw1", NodePaths("gw1"), structlog.get_logger()
    )
    monkeypatch.setattr(tunnels.shutil, "which", lambda _name: None)
    monkeypatch.setattr(
        tunnels, "read_devices", lambda: [DeviceState("vpn0", 7, True, "", kind, "", 0)]
    )
    asyncio.run(made.reconcile())
    assert [condition.code for condition in made.conditions()] == ["wg_missing"] * alarms
    monkeypatch.setattr(tunnels.shutil, "which", lambda _name: "/usr/bin/wg")
    monkeypatch.setattr(made, "_active_groups", frozenset)
    asyncio.run(made.reconcile())
    assert made.conditions() == []
