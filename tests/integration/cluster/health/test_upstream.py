"""Test the echo requests of the upstream check between two namespaces."""

import os
import subprocess
import time

import pytest

from cluster.health.upstream import UpstreamPlan
from cluster.health.upstream_sockets import UpstreamSockets
from hafw.kernel.netns import entered
from tests.support.network import Port, cable, namespaces, run, sysctl
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.quick]
NODE, FAR = f"hafw-t-up-n{os.getpid()}", f"hafw-t-up-f{os.getpid()}"
FAR4, FAR6 = "192.0.2.10", "2001:db8:1::10"
EACH_NS = 50_000_000
WAIT_S = 10.0


def wire():
    cable(
        Port(FAR, "far0", [f"{FAR4}/24", f"{FAR6}/64"]),
        Port(NODE, "lan0", ["192.0.2.1/24", "2001:db8:1::1/64"]),
    )


@pytest.fixture
def segment():
    with namespaces(NODE, FAR):
        wire()
        yield


def mute(on):
    """Make the far side ignore echo requests, or answer them again."""
    for key in ("ipv4.icmp_echo_ignore_all", "ipv6.icmp.echo_ignore_all"):
        sysctl(FAR, f"net.{key}={int(on)}")


def run_until(sockets, wanted):
    begun = time.monotonic()
    while True:
        now_ns = time.monotonic_ns()
        if wanted(sockets.turn(now_ns)):
            return
        assert time.monotonic() - begun < WAIT_S, "not in time"
        time.sleep(EACH_NS / 1e9 / 4)


@pytest.mark.parametrize("address", [FAR4, FAR6])
@pytest.mark.usefixtures("segment")
def test_silence_is_seen_and_its_end_and_a_new_device_is_taken(address):
    plan = UpstreamPlan(1, "lan", "lan0", address, EACH_NS, 3)
    with entered(NODE):
        # The kernel activates a new link up to a second late (net/core/link_watch.c).
        ping = ["ping", "-c1", "-W1", address]
        wait_for(
            "the link works",
            lambda: subprocess.run(ping, check=False, capture_output=True).returncode == 0,
        )
        sockets = UpstreamSockets([plan], time.monotonic_ns())
        for _ in range(40):
            assert sockets.turn(time.monotonic_ns()) == frozenset(), "it answers"
            time.sleep(EACH_NS / 1e9 / 4)
        mute(True)
        run_until(sockets, lambda failing: failing == frozenset({(1, "lan")}))
        mute(False)
        run_until(sockets, lambda failing: not failing)
        run("ip", "-n", FAR, "link", "del", "far0")
        run_until(sockets, lambda failing: bool(failing))
        wire()
        run_until(sockets, lambda failing: not failing)
        assert len(sockets.descriptors()) == 1
        sockets.close()
        assert sockets.descriptors() == []


@pytest.mark.usefixtures("segment")
def test_the_address_on_another_segment_is_no_answer():
    plan = UpstreamPlan(1, "lan", "lo", FAR4, EACH_NS, 2)
    with entered(NODE):
        sockets = UpstreamSockets([plan], time.monotonic_ns())
        run_until(sockets, lambda failing: bool(failing))
        sockets.close()
