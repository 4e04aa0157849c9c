"""Test that the lease loop's sockets follow a recreated interface without a blocking call."""

import os
import threading
from collections import Counter
from contextlib import closing
from ipaddress import IPv4Address, ip_address

import pytest

from cluster.blocking_calls import BlockingCallExecutor
from cluster.leased.announcements import AnnouncementSender
from cluster.leased.heartbeat_paths import PathPlan
from cluster.leased.sockets import LinkSockets
from hafw.config.attraction.virtual_mac import announcement_frames, arp_frames
from hafw.kernel.netns import empty_namespace, entered
from tests.support.gate_env import announce_all
from tests.support.network import HERE, batch

pytestmark = [pytest.mark.integration, pytest.mark.quick]
MAKE = "link add a0 up type veth peer name b0\nlink set b0 up\n"
GROUP = "224.0.0.181"


@pytest.fixture(autouse=True)
def _space():
    with empty_namespace() as space, entered(space):
        batch(HERE, MAKE)
        yield


def test_a_path_leaves_and_joins_its_group_beside_the_loop():
    executor, lock_is_free = BlockingCallExecutor(), threading.Event()
    plans = [PathPlan("a", "a0", {})]
    links = LinkSockets(plans, multicast=GROUP, port=7000, counters=Counter(), executor=executor)
    links.check(1)
    (old,) = links.descriptors()
    executor.start(lambda: lock_is_free.wait(30))
    batch(HERE, f"link del a0\n{MAKE}")
    links.check(10**9)
    (new,) = links.descriptors()
    assert new != old, "the old one is still open"
    assert GROUP not in batch(HERE, "maddress show dev a0\n")
    lock_is_free.set()
    assert not executor.submit(os.path.exists, f"/proc/self/fd/{old}").result()
    assert GROUP in batch(HERE, "maddress show dev a0\n")
    links.close()


def test_announcements_keep_their_socket():
    frames = arp_frames("00:00:5e:00:01:01", IPv4Address("192.0.2.254"))
    with closing(AnnouncementSender({"a0": frames})) as announcer:
        assert announce_all(announcer) == 2
        first = announcer._sockets["a0"]
        batch(HERE, "link del a0\n")
        assert announce_all(announcer) == 0
        batch(HERE, MAKE)
        assert announce_all(announcer) == 2
        assert announcer._sockets["a0"] is first


@pytest.mark.parametrize("first", ["192.0.2.1", "2001:db8::1"])
def test_a_refresh_is_one_frame_for_any_number_of_vips(first):
    vips = [ip_address(first) + offset for offset in range(100)]
    frames = announcement_frames("00:00:5e:00:01:01", vips)
    with closing(AnnouncementSender({"a0": frames})) as announcer:
        announcer.refresh()
        assert announcer.pending
        assert announcer.send_batch() == 1
        assert not announcer.pending
