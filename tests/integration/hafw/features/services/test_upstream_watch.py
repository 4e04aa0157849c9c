"""Test the watch of upstream name servers, with dnsmasq and a server that answers at once."""

import asyncio
import select
import socket
import subprocess
from contextlib import ExitStack, closing
from ipaddress import ip_address
from types import SimpleNamespace

import pytest

from hafw.features.services import upstream_watch
from hafw.features.services.probe_wire import dns_query
from hafw.features.services.upstream_check import Server
from hafw.kernel.netns import entered
from hafw.runtime.component import LeasedPolled
from tests.support.network import spaces
from tests.support.node_facts import leased
from tests.support.waiting import wait_for
from tests.unit.hafw.status.test_online import office

pytestmark = pytest.mark.integration
NXDOMAIN, SERVFAIL, REFUSED = 3, 2, 5


@pytest.mark.parametrize("address", ["127.0.0.2", "::1"])
@pytest.mark.parametrize("rcode", [SERVFAIL, REFUSED])
def test_servers_that_fail_at_once_are_reported_until_one_answers(monkeypatch, address, rcode):
    server = Server(ip_address(address), 5353)
    clock = SimpleNamespace(now=0)
    monkeypatch.setattr(upstream_watch, "time", SimpleNamespace(monotonic=lambda: clock.now))
    with ExitStack() as stack:
        (space,) = stack.enter_context(spaces("names"))
        stack.enter_context(entered(space))
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        upstream = stack.enter_context(socket.socket(family, socket.SOCK_DGRAM))
        upstream.bind((address, server.port))
        host = stack.enter_context(socket.socket(socket.AF_INET, socket.SOCK_DGRAM))
        options = f"-d -C /dev/null -R -h --server={address}#{server.port}"
        dnsmasq = stack.enter_context(subprocess.Popen(["dnsmasq", *options.split()]))
        stack.callback(dnsmasq.kill)
        wait_for("dnsmasq listens", lambda: subprocess.check_output(["ss", "-Hlun", "sport 53"]))
        watch = upstream_watch.UpstreamWatch(office(), "dns", lambda: frozenset({server}))
        stack.enter_context(closing(watch))
        watch.on_event(LeasedPolled(leased("gw1", active=True)))

        def codes_after(seconds, answer):
            for _ in range(seconds):
                clock.now += 1
                host.sendto(dns_query(1, f"host{clock.now}.example.org"), ("127.0.0.1", 53))
                answer_until_the_host_has_a_response(upstream, host, answer)
                asyncio.run(watch.reconcile())
            return [condition.code for condition in watch.conditions()]

        assert codes_after(12, NXDOMAIN) == []
        assert codes_after(12, rcode) == ["name_servers_silent"]
        assert codes_after(1, NXDOMAIN) == []


def answer_until_the_host_has_a_response(upstream, host, rcode):
    while host not in (ready := select.select([upstream, host], [], [], 10)[0]):
        assert ready, "dnsmasq is silent"
        query, sender = upstream.recvfrom(512)
        upstream.sendto(query[:2] + bytes([0x81, 0x80 | rcode]) + query[4:], sender)
    host.recv(512)
