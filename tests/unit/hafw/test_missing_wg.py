"""A gateway without the program wg says that its tunnels are not taken over."""

import asyncio

import pytest
import structlog

from hafw.config.load import load_cluster
from hafw.kernel.device_list import DeviceState
from hafw.node.machine import tunnels
from hafw.node.status.remedies import LOOK, remedy_of
from hafw.paths import NodePaths
from tests.unit.hafw.node_facts import ROOT


@pytest.mark.parametrize(("kind", "alarms"), [("wireguard", 1), ("ppp", 0)])
def test_the_alarm_is_about_wireguard_alone_and_ends_with_the_installation(
    kind, alarms, tmp_path, monkeypatch
):
    file = tmp_path / "cluster.yaml"
    lab = (ROOT / "hafw/lab/cluster.yaml").read_text()
    file.write_text(f"{lab}devices: {{vpn: {{device: vpn0, group: main}}}}\n")
    made = tunnels.Tunnels(load_cluster(file), "gw1", NodePaths("gw1"), structlog.get_logger())
    raised = []

    def which(_name):
        raised.append(made.alarms)
        return "/usr/bin/wg" if len(raised) > 1 else None

    def stop():
        raise EOFError

    monkeypatch.setattr(tunnels, "MISSING_S", 0)
    monkeypatch.setattr(tunnels.shutil, "which", which)
    monkeypatch.setattr(
        tunnels, "read_devices", lambda: [DeviceState("vpn0", 7, True, "", kind, "", 0)]
    )
    monkeypatch.setattr(made, "_active_groups", stop)
    with pytest.raises(EOFError):
        asyncio.run(made.run())
    assert [remedy_of(alarm)[0] for alarm in raised[-1]] == [LOOK] * alarms
    assert made.alarms == []
