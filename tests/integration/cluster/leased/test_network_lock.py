"""Test that the lease holds while another process holds the kernel's RTNL lock.

Every change of an interface takes this global lock, and a driver that resets its card holds it for
a second or two. The test holds it by removing thousands of bridges.
"""

import os
import subprocess
import time

import pytest

from hafw.kernel.netns import empty_namespace, entered
from tests.support.site import Site
from tests.support.time_bounds import assert_lease_kept, assert_still_holder

pytestmark = [pytest.mark.integration, pytest.mark.alone, pytest.mark.gate("lossless")]
CPU = str(min(os.sched_getaffinity(0)))
"""A CPU that the lease loop does not use."""
HELD_S = 1.3
"""Longer than the one-second interval at which the gate's programs are checked."""


def hold_the_lock(bridges):
    """Hold the RTNL lock by deleting this many bridges, and return the duration in seconds."""
    made = "".join(f"link add b{n} group 7 type bridge\n" for n in range(bridges))
    with empty_namespace() as space, entered(space):
        subprocess.run(["ip", "-batch", "-"], input=made, text=True, check=True)
        began = time.monotonic()
        subprocess.run(["taskset", "-c", CPU, "ip", "link", "del", "group", "7"], check=True)
        return time.monotonic() - began


def test_the_lease_holds_while_somebody_has_the_lock(shared_lab):
    cluster = Site(shared_lab)
    node = cluster.active()
    epoch = cluster.epoch(node)
    assert any(hold_the_lock(30 << n) > HELD_S for n in range(10))
    assert_still_holder(cluster.holders(), node)
    assert_lease_kept(cluster.epoch(node) == epoch)
