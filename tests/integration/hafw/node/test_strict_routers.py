"""Test a gateway behind a router that answers ARP only for senders to which it has a route.

On the router's segment, the gateway has a private address and a public VIP.
"""

import asyncio
import os
import subprocess
import threading
from contextlib import suppress
from pathlib import Path

import pytest

from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.kernel.netns import entered
from hafw.node.network.strict_routers import resolve_neighbours, strict_ports
from tests.support.policy_namespaces import LAB, run
from tests.support.waiting import wait_5s

pytestmark = pytest.mark.integration
GATEWAY, ROUTER = (f"hafw-t-strict-{os.getpid()}-{end}" for end in "gr")


@pytest.fixture
def spaces():
    try:
        for space in (GATEWAY, ROUTER):
            run("ip", "netns", "add", space)
        run("ip", "link", "add", "wan0", "netns", GATEWAY, "type", "veth",
            "peer", "eth0", "netns", ROUTER)  # fmt: skip
        for space, words in (
            (ROUTER, "link set eth0 up"),
            (ROUTER, "addr add 198.51.100.10/24 dev eth0"),
            (GATEWAY, "link set wan0 up"),
            (GATEWAY, "addr add 10.255.0.1/24 dev wan0"),
            (GATEWAY, "link add hv1-wan link wan0 address 00:00:5e:00:01:01 type macvlan"),
            (GATEWAY, "link set hv1-wan up"),
            (GATEWAY, "addr add 198.51.100.254/32 dev hv1-wan"),
            (GATEWAY, "route add 198.51.100.0/24 dev wan0"),
        ):
            run("ip", "-n", space, *words.split())
        _sysctl(ROUTER, "net.ipv4.conf.all.rp_filter=1")
        for scope in ("all", "wan0", "hv1-wan"):
            _sysctl(GATEWAY, f"net.ipv4.conf.{scope}.rp_filter=0")
        _sysctl(GATEWAY, "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2")
        yield
    finally:
        for space in (GATEWAY, ROUTER):
            subprocess.run(["ip", "netns", "del", space], capture_output=True, timeout=30)


def _sysctl(space, *settings):
    run("ip", "netns", "exec", space, "sysctl", "-qw", *settings)


def _pings():
    command = ["ping", "-c", "1", "-W", "5", "-I", "198.51.100.254", "198.51.100.10"]
    with entered(GATEWAY):
        return subprocess.run(command, capture_output=True, timeout=30).returncode == 0


def _is_heard():
    """Return True if app_solicit is set and a socket listens on netlink group 3 (neighbours)."""
    with entered(GATEWAY):
        rows = Path("/proc/thread-self/net/netlink").read_text().splitlines()[1:]
        asks = Path("/proc/sys/net/ipv4/neigh/wan0/app_solicit").read_text().strip() == "1"
    return asks and any(row.split()[1] == "0" and int(row.split()[3], 16) & 4 for row in rows)


@pytest.mark.usefixtures("spaces")
def test_the_router_is_found_and_learns_the_virtual_mac():
    assert not _pings()
    run("ip", "-n", GATEWAY, "neigh", "flush", "dev", "wan0")
    text = (LAB / "cluster.yaml").read_text()
    for host in (1, 2):
        text = text.replace(f"198.51.100.{host}/24", f"10.255.0.{host}/24")
    ports = strict_ports(validate(parse_document("c", text), ClusterConfig), "gw1")
    loop = asyncio.new_event_loop()
    task = loop.create_task(resolve_neighbours(ports))

    def answer():
        with entered(GATEWAY), suppress(asyncio.CancelledError):
            loop.run_until_complete(task)

    thread = threading.Thread(target=answer)
    thread.start()
    try:
        wait_5s("it listens", _is_heard)
        assert _pings()
        learnt = run("ip", "-n", ROUTER, "neigh", "show", "198.51.100.254")
        assert "00:00:5e:00:01:01" in learnt
        assert "10.255.0.1" not in run("ip", "-n", ROUTER, "neigh")
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join()
        loop.close()
