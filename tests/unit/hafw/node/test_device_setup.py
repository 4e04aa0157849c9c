"""Test which corrections of the devices are reported as repairs."""

import asyncio

import pytest
import structlog

from cluster.gate.device_plan import SetMtu
from hafw.features.network.devices import DeviceSetup
from hafw.features.network.node_setup import _describe_fault

SMALL_MTU = _describe_fault(SetMtu("hv1-lan", 9000))
DOWN = "hv1-lan is not up"


@pytest.mark.parametrize(("found", "reported"), [([SMALL_MTU], ""), ([SMALL_MTU, DOWN], DOWN)])
def test_following_the_mtu_of_the_parent_is_no_repair(found, reported):
    checks = iter([([], []), (found, [])])
    setup = DeviceSetup(lambda: next(checks), ["/bin/true"], frozenset(), structlog.get_logger())

    async def check_twice():
        await setup.check_and_repair()
        return await setup.check_and_repair()

    assert asyncio.run(check_twice()) == reported
    assert setup.setups == 1
