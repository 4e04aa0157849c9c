"""Test that hafwd reports a tunnel of a group that is missing or down."""

import asyncio
import subprocess
import threading
from contextlib import suppress
from functools import partial

import pytest
import structlog

from hafw.config.sections import DeviceConfig
from hafw.features.network.group_devices import GroupDevices
from tests.support.gate_env import built_net
from tests.support.waiting import wait_5s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.quick]


@pytest.fixture
def net(tmp_path_factory):
    for made in built_net(tmp_path_factory):
        with made.prepared("gw1"):
            yield made


def test_a_tunnel_that_is_missing_or_down_is_said(net):
    tunnels = {
        "site": DeviceConfig(device="vpn0", group="main"),
        "dialin": DeviceConfig(device="ppp*", group="main"),
    }
    config = net.config.model_copy(update={"devices": tunnels})
    devices = GroupDevices(config, "gw1", net.paths("gw1"), structlog.stdlib.get_logger())
    loop = asyncio.new_event_loop()
    task = loop.create_task(devices.run())

    def run():
        with net.inside("gw1"), suppress(asyncio.CancelledError):
            loop.run_until_complete(task)

    def says(what):
        return [at.text.split(",")[0] for at in devices.conditions()] == ([what] if what else [])

    thread = threading.Thread(target=run)
    thread.start()
    try:
        for command, said in (
            ("", "device site: there is no vpn0"),
            ("link add vpn0 type veth peer name far0", "device site: vpn0 is down"),
            ("link set vpn0 up", ""),
            ("link set vpn0 down", "device site: vpn0 is down"),
        ):
            if command:
                space = net.namespace("gw1")
                subprocess.run(["ip", "-n", space, *command.split()], check=True, timeout=10)
            wait_for(f"{said or 'nothing'} after {command}", partial(says, said))
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join()
        loop.close()
