"""Test that plain flows survive a power cut, and a failover followed by a failback.

The flows are ping, ICMP errors, one-way and two-way UDP, idle TCP, and TCP whose ACKs are lost in
the fault. Without replication, every one of them ends.
"""

from __future__ import annotations

import time
from contextlib import ExitStack

import pytest

from tests.support.helper_fixture import helper_world
from tests.support.plain_flows import EVERY_FLOW, AcksDie, IdleTcp, broken, opened

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600)]


def test_every_flow_survives_a_power_cut_and_the_return_of_the_node():
    with helper_world() as world, ExitStack() as stack:
        flows = opened(world, stack)
        world.replicated()
        for flow in flows:
            flow.before_cut()
        world.power_cut()
        assert broken(flows) == {}
        for flow in flows:
            flow.after_cut()
        world.back_after_power_cut()
        assert broken(flows) == {}, "when the node is back"


class MinuteIdleTcp(IdleTcp):
    idle_s = 60.0


@pytest.mark.long
def test_tcp_that_is_silent_for_a_minute_survives_a_power_cut_in_it():
    """In CI, the connection is idle for only a second (`IdleTcp`)."""
    with helper_world() as world, ExitStack() as stack:
        flows = opened(world, stack, [MinuteIdleTcp])
        time.sleep(20)
        world.power_cut()
        assert broken(flows) == {}


def test_every_flow_survives_there_and_back():
    kinds = [kind for kind in EVERY_FLOW if kind is not AcksDie]
    with helper_world() as world, ExitStack() as stack:
        flows = opened(world, stack, kinds)
        for counter, number in enumerate((2, 1, 2, 1), 2):
            world.replicated(3 - number)
            world.move(number, counter)
            assert broken(flows) == {}, f"at gw{number}"


def test_without_sync_every_one_of_them_ends():
    with helper_world() as world, ExitStack() as stack:
        for link in (0, 1):
            world.cluster.cut(link)
        flows = opened(world, stack)
        for flow in flows:
            flow.before_cut()
        world.power_cut()
        assert broken(flows).keys() == {flow.name for flow in flows}


@pytest.mark.long
def test_with_strict_replicas_acks_that_died_hold_the_flow_up():
    with helper_world(strict_replicas=True) as world, ExitStack() as stack:
        flows = opened(world, stack, [AcksDie, IdleTcp])
        world.replicated()
        for flow in flows:
            flow.before_cut()
        world.power_cut()
        assert broken(flows).keys() == {f.name for f in flows if isinstance(f, AcksDie)}
