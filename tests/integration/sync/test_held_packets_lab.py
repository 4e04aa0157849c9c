"""Test that a switchover loses no first packet that the policy accepts, and passes no other."""

import itertools
import socket
import threading
from contextlib import ExitStack

import pytest

from hafw.kernel.netns import entered
from hafw.kernel.uapi import SO_RCVBUFFORCE
from hafw.lab.namespaces import namespace_of
from tests.support.commands import well
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_15s as wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timed, pytest.mark.timeout(300)]
TIMERS = "lease: {heartbeat_ms: 100, lease_ms: 1000}"
SERVERS = {socket.AF_INET: "198.51.100.10", socket.AF_INET6: "2001:db8:2::10"}
REFUSED = 9
HELD_MIN = 6
MOVES_MAX = 20
RULE = f"  - {{from: lan, to: wan, udp: {REFUSED}, action: drop}}\n"


def udp(host, family):
    with entered(namespace_of(host)):
        return socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)


def start_flows(stop, sent):
    """Send a numbered datagram from a new port each millisecond. Every third is to be refused."""
    for number, family in enumerate(itertools.cycle(SERVERS)):
        if stop.wait(0.001):
            return
        port = REFUSED if number % 3 == 0 else 7
        with udp("client", family) as client:
            client.bind(("", 1024 + number % 60_000))
            client.sendto(number.to_bytes(4), (SERVERS[family], port))
        if port != REFUSED:
            sent.add(number)


def queued(server):
    found = set()
    while True:
        try:
            found.add(int.from_bytes(server.recv(4)))
        except BlockingIOError:
            return found


def test_first_packets_wait_for_the_next_holder(lab_alone, tmp_path):
    with own_lab(tmp_path, TIMERS) as lab, ExitStack() as stack:
        cluster = Site(lab)
        policy = (lab.config_file.parent / "policy.yaml").read_text()
        changed = tmp_path / "changed.yaml"
        changed.write_text(policy.replace("rules:\n", f"rules:\n{RULE}"))
        well("config", "apply", changed)
        servers = {port: stack.enter_context(udp("server", socket.AF_INET6)) for port in (7, 9)}
        for port, server in servers.items():
            server.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 64 << 20)
            server.bind(("::", port))
        for address in SERVERS.values():
            assert cluster.execute("client", "ping", "-c", "1", address)[0] == 0

        def held():
            return sum(cluster.syncd(n).counters.get("held_judged", 0) for n in cluster.gateways)

        stop = threading.Event()
        sent = set()
        sender = threading.Thread(target=start_flows, args=(stop, sent))
        sender.start()
        try:
            for _ in range(MOVES_MAX):
                well("group", "move", "main", cluster.backup(), "--yes", "--wait", "20")
                if held() >= HELD_MIN:
                    break
        finally:
            stop.set()
            sender.join()
        received = set()

        def have_all_arrived():
            received.update(queued(servers[7]))
            return received == sent

        wait_for(lambda: f"lost: {sorted(sent - received)}", have_all_arrived)
        assert held() >= HELD_MIN, "too few packets met a handover to show anything"
        assert queued(servers[REFUSED]) == set()
