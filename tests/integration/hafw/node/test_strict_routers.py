"""Test a gateway behind a router that answers ARP only for senders to which it has a route.

On the router's segment, the gateway has a private address and a public VIP.
"""

import asyncio
import os
import socket
import subprocess
import threading
from contextlib import closing, contextmanager, suppress
from ipaddress import ip_address
from pathlib import Path

import pytest

from cluster.blocking_calls import BlockingCallExecutor
from cluster.health.look_sockets import LookSockets, plan_looks
from cluster.lease.events import LookRound
from cluster.leased.router_updates import RouterUpdates
from hafw.base.frames import NO_ADDRESS, request_frame
from hafw.config.document import parse_document, validate
from hafw.config.model import ClusterConfig
from hafw.features.network import strict_routers
from hafw.features.network.strict_routers import resolve_neighbours, strict_senders
from hafw.features.selftest.hosts import SegmentHosts
from hafw.features.selftest.ports import HostAnswered, SolicitHosts
from hafw.features.selftest.wire import HostsHeard
from hafw.kernel.neighbours import asking
from hafw.kernel.neighbours.asking import (
    QUIET_S,
    RETRY_S,
    NeighbourAsker,
    find_routers,
    group_senders,
    segment_network,
)
from hafw.kernel.netns import entered
from tests.support.arp_budgets import endless_budget
from tests.support.network import Port, batch, cable, namespaces, run, sysctl
from tests.support.policy_namespaces import LAB
from tests.support.waiting import wait_5s

pytestmark = [pytest.mark.integration, pytest.mark.usefixtures("spaces")]
GATEWAY, ROUTER = (f"hafw-t-strict-{os.getpid()}-{end}" for end in "gr")
ROUTER4, ROUTER6 = ip_address("198.51.100.10"), ip_address("2001:db8:2::10")
MAC, ROUTER_MAC, VIRTUAL_MAC = "02:00:00:00:00:01", "02:00:00:00:00:10", "00:00:5e:00:01:01"


@pytest.fixture
def spaces():
    with namespaces(GATEWAY, ROUTER):
        cable(
            Port(GATEWAY, "wan0", ["10.255.0.1/24"], f"address {MAC}"),
            Port(ROUTER, "eth0", [f"{ROUTER6}/64", "198.51.100.10/24"], f"address {ROUTER_MAC}"),
        )
        batch(
            GATEWAY,
            "link add hv1-wan link wan0 address 00:00:5e:00:01:01 up type macvlan",
            "addr add 198.51.100.254/32 dev hv1-wan",
            "route add 198.51.100.0/24 dev wan0",
            f"route add default via {ROUTER4}",
            f"route add default via {ROUTER6} dev wan0 onlink",
        )
        sysctl(ROUTER, "net.ipv4.conf.all.rp_filter=1")
        for scope in ("all", "wan0", "hv1-wan"):
            sysctl(GATEWAY, f"net.ipv4.conf.{scope}.rp_filter=0")
        sysctl(GATEWAY, "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2")
        yield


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


def _config():
    text = (LAB / "cluster.yaml").read_text()
    for host in (1, 2):
        text = text.replace(f"198.51.100.{host}/24", f"10.255.0.{host}/24")
    return validate(parse_document("c", text), ClusterConfig)


@contextmanager
def _resolver():
    """Run the resolver in a thread, and yield its event loop."""
    loop = asyncio.new_event_loop()
    task = loop.create_task(resolve_neighbours(strict_senders(_config(), "gw1")))

    def answer():
        with entered(GATEWAY), suppress(asyncio.CancelledError):
            loop.run_until_complete(task)

    thread = threading.Thread(target=answer)
    thread.start()
    try:
        wait_5s("it listens", _is_heard)
        yield loop
    finally:
        loop.call_soon_threadsafe(task.cancel)
        thread.join()
        loop.close()


def _packet_socket(space, device):
    with entered(space):
        sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK, 0)
        sock.bind((device, 0x0806))
    return sock


def _senders_seen(sock):
    """Return the sender of each ARP request for the router that has arrived."""
    senders = []
    with suppress(BlockingIOError):
        while frame := sock.recv(42):
            if frame[38:] == ROUTER4.packed:
                senders.append(str(ip_address(frame[28:32])))
    return senders


def test_the_router_is_found_and_learns_the_virtual_mac():
    assert not _pings()
    run("ip", "-n", GATEWAY, "neigh", "flush", "dev", "wan0")
    with _resolver():
        assert _pings()
    assert VIRTUAL_MAC in run("ip", "-n", ROUTER, "neigh", "show", "198.51.100.254")
    assert "10.255.0.1" not in run("ip", "-n", ROUTER, "neigh")


@pytest.mark.parametrize("queue_bytes", [1 << 20, 1], ids=["queued", "lost"])
def test_the_router_does_not_wait_behind_absent_hosts(monkeypatch, queue_bytes):
    monkeypatch.setattr(strict_routers, "_QUEUE_BYTES", queue_bytes)
    # The kernel asks only once, so that a later request cannot hide the loss of the first.
    sysctl(GATEWAY, "net.ipv4.neigh.wan0.retrans_time_ms=60000")
    swept = threading.Event()
    with _resolver() as loop, entered(GATEWAY), socket.socket(type=socket.SOCK_DGRAM) as sweep:
        loop.call_soon_threadsafe(swept.wait, 5)
        for host in (*range(11, 111), 10):
            sweep.sendto(b"?", (f"198.51.100.{host}", 9))
        swept.set()
        show = ("ip", "-n", GATEWAY, "neigh", "show", str(ROUTER4))
        wait_5s("the router is resolved", lambda: ROUTER_MAC in run(*show))


def test_a_new_holder_updates_a_router_that_ignores_announcements():
    addresses = ("198.51.100.254", "2001:db8:2::fe", "fe80::200:5eff:fe00:101")
    for address in addresses:
        old = (address, "dev", "eth0", "lladdr", "02:00:00:00:00:02", "nud", "stale")
        run("ip", "-n", ROUTER, "neigh", "replace", *old)

    def send(group, *, is_burst):
        updates.ask(group, is_burst=is_burst)
        for _, frames, _ in updates.finished():
            for interface, frame in frames:
                with _packet_socket(GATEWAY, interface) as sender:
                    sender.send(frame)

    def has_learnt():
        send(1, is_burst=True)
        return run("ip", "-n", ROUTER, "neigh").count(VIRTUAL_MAC) == len(addresses)

    with entered(GATEWAY), closing(RouterUpdates(BlockingCallExecutor())) as updates:
        updates.senders = group_senders(_config(), "gw1")
        with _packet_socket(ROUTER, "eth0") as wire:
            send(1, is_burst=False)
            send(2, is_burst=True)
            assert _senders_seen(wire) == []
        wait_5s("the router has the new MAC", has_learnt)


def test_the_routers_of_uplinks_and_of_cluster_yaml_are_found():
    run("ip", "-n", GATEWAY, "route", "add", "default", "via", "198.51.100.11", "table", "7")
    run("ip", "-n", GATEWAY, "rule", "add", "fwmark", "7", "lookup", "7")
    named = tuple(ip_address(text).packed for text in ("198.51.100.12", "203.0.113.1"))
    network = asking.SegmentNetwork("wan0", named=named)
    absent = asking.SegmentNetwork("gone0", named=named)
    with entered(GATEWAY):
        found = find_routers([network, absent])
    assert found[network].default == [ROUTER4, ROUTER6, ip_address("198.51.100.11")]
    assert found[network].all == [*found[network].default, ip_address("198.51.100.12")]
    assert found[absent].all == []


def test_a_router_is_probed_only_when_it_does_not_test_its_address():
    asker = NeighbourAsker(segment_network(_config(), "gw1", "wan"))
    own_probe = request_frame(bytes.fromhex("020000000010"), NO_ADDRESS, ROUTER4)
    host = ip_address("198.51.100.77")

    def probes(now):
        with entered(GATEWAY):
            frames = asker.requests(MAC, [ROUTER4], [host], now=now)
        return [frame for frame in frames if frame[28:32] == NO_ADDRESS.packed]

    def has_arrived():
        with suppress(BlockingIOError):
            return gateway.recv(42)

    with closing(asker), _packet_socket(GATEWAY, "wan0") as gateway:
        assert not probes(0)
        with _packet_socket(ROUTER, "eth0") as router:
            for now in (2, 4, 6):
                router.send(own_probe)
                wait_5s("the router's probe arrives", has_arrived)
                assert not probes(now)
            assert not probes(8)
            [probe] = probes(6 + QUIET_S)
            assert not probes(5 + QUIET_S + RETRY_S)
            router.send(probe)  # Another gateway's probe holds nothing up.
            wait_5s("the gateway's probe arrives", has_arrived)
        assert probes(6 + QUIET_S + RETRY_S) == [probe]
        gateway.send(probe)
        wait_5s("the router answers", has_arrived)
        assert probes(7 + QUIET_S + RETRY_S) == [probe]


def test_a_look_listens_before_it_probes_and_then_finds_the_router(monkeypatch):
    plans = plan_looks(_config(), "gw1")

    def finds_neighbour():
        look.begin(LookRound(1, ("wan",), 1, True, True), plans, 0)
        return next(look.finished(1)).neighbour

    run("ip", "-n", GATEWAY, "-6", "route", "del", "default")
    run("ip", "-n", ROUTER, "-6", "address", "flush", "dev", "eth0")
    monkeypatch.setattr(asking, "QUIET_S", 0.5)
    with (
        entered(GATEWAY),
        closing(LookSockets(1, BlockingCallExecutor(), endless_budget())) as look,
    ):
        with _packet_socket(ROUTER, "eth0") as wire:
            assert not finds_neighbour()
            assert wait_5s("a request arrives", lambda: _senders_seen(wire)) == ["10.255.0.1"]
        wait_5s("the router answers", finds_neighbour)
    assert not run("ip", "-n", ROUTER, "-4", "neigh", "show", "198.51.100.254")


@pytest.mark.parametrize("answering", [(), (ROUTER4,)], ids=["after listening", "after a peer"])
def test_the_self_test_gets_an_answer_from_the_router(monkeypatch, answering):
    monkeypatch.setattr(asking, "QUIET_S", 60 if answering else 0.2)
    hosts = SegmentHosts(_config(), "gw1", endless_budget())

    def is_answered():
        assert hosts.solicit(SolicitHosts("wan", (ROUTER4,), (), HostsHeard(1, ()), answering))
        return HostAnswered("wan", ROUTER4) in list(hosts.read_answers())

    with entered(GATEWAY):
        assert hosts.draw("wan")[:2] == [ROUTER4, ROUTER6]
        wait_5s("the router answers", is_answered)
        monkeypatch.setattr("hafw.features.selftest.hosts.LISTEN_S", 0)
        is_answered()  # This round closes the sockets.
