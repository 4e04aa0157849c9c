"""Test announcements with real FRR and BIRD, and the health port, in the routed lab."""

import json
import os
import signal
import socket
from contextlib import ExitStack, closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path

import pytest

from hafw.lab import bgp
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.files import Routing
from hafw.lab.lab import routed_lab
from hafw.lab.namespaces import call_in
from hafw.process.instance import running_pid
from hafw.roles.announce import STANDBY_METRIC
from hafw.roles.frr import FrrNetworks
from hafw.roles.health_port import CLIENTS_MAX, REQUEST_BYTES_MAX, read_port_errors
from tests.support.announcing import changed
from tests.support.changing_lab import ChangingLab
from tests.support.commands import hafwctl, well
from tests.support.probed_lab import on
from tests.support.waiting import wait_20s

pytestmark = pytest.mark.integration
VIPS = ("203.0.113.1", "2001:db8:f::1")
PREFIXES = ("203.0.113.1/32", "2001:db8:f::1/128")
READY_S = 60


@contextmanager
def started(kind, gateways=2, *, shards=False):
    with routed_lab(gateways, shards=shards) as lab:
        lab.up(heartbeat_ms=100, lease_ms=1000, routing=Routing(kind=kind))
        try:
            lab.wait_ready(READY_S)
            yield lab
        finally:
            lab.down()


def roles(lab):
    observer = ClusterObserver(lab)
    active = observer.holder().node
    return active, observer.others(active)[0]


def wait_routed_to(lab, *gateways, segment="wan", prefixes=PREFIXES):
    def found():
        routes = bgp.learned(lab.routing.kind, lab.config, segment)
        return [routes.get(prefix, set()) for prefix in prefixes]

    wait_20s(lambda: f"{found()} are {gateways}", lambda: found() == [{*gateways}] * len(prefixes))


def wait_reported(code):
    def codes():
        return [at["code"] for at in json.loads(hafwctl("status", "--json").stdout)["problems"]]

    wait_20s(lambda: f"{code} is in {codes()}", lambda: code in codes())


@contextmanager
def frozen_hafw(lab, node):
    spared = {bgp.pid_of(node, program) for program in bgp.PROGRAMS[lab.routing.kind]}
    pids = [pid for pid in lab.all_pids(node) if pid not in spared]
    with ExitStack() as thaw:
        for pid in pids:
            pidfd = os.pidfd_open(pid)
            thaw.callback(os.close, pidfd)
            signal.pidfd_send_signal(pidfd, signal.SIGSTOP)
            thaw.callback(signal.pidfd_send_signal, pidfd, signal.SIGCONT)
        yield


@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_routers_follow_a_frozen_hafw_and_a_dead_daemon(lab_alone, kind):
    with started(kind) as lab:
        first, second = roles(lab)
        assert set(bgp.announced_metrics(second).values()) == {STANDBY_METRIC}
        stale = bgp.announced_metrics(first)
        with frozen_hafw(lab, first):
            wait_routed_to(lab, second)
            assert bgp.announced_metrics(first) == stale
        lab.wait_ready(READY_S)
        speaker = bgp.pid_of(second, bgp.SPEAKERS[kind])
        assert speaker
        os.kill(speaker, signal.SIGKILL)
        wait_routed_to(lab, first)
        wait_reported("routing_daemon_down")
        wait_20s("the group moves", lambda: roles(lab)[0] == first)
        wait_20s("the unfit node withdraws", lambda: not bgp.announced_metrics(second))


@pytest.mark.long
@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_announcements_follow_repairs_revisions_maintenance_and_a_stop(lab_alone, kind):
    with started(kind) as lab:
        (active, backup), cluster, config = roles(lab), ChangingLab(lab, None), lab.config
        metrics, before = bgp.announced_metrics(active), ClusterObserver(lab).holder()
        roled = cluster.pids("roled")[active, "roled"]
        os.kill(roled, signal.SIGSTOP)  # Its watchdog ends it, and its successor repairs.
        on(active, "ip route flush table 7417; ip -6 route flush table 7417")
        if kind == "frr":
            other = FrrNetworks(config.routed.socket_of(active))

            def is_emptied():
                other.update({}, now=0)
                return not other.awaited

            wait_20s("bgpd has no statements", is_emptied)
        wait_routed_to(lab, backup)
        wait_routed_to(lab, active)
        assert bgp.announced_metrics(active) == metrics

        cluster.switch(changed(config, {"groups.main.announce.wan": ["198.18.0.0/24"]}))
        wait_routed_to(lab)
        wait_reported("nothing_announced")  # The export filter does not permit the new prefix.
        cluster.switch(changed(config, {"groups.main.announce": {}, "routed.daemon": None}))
        wait_routed_to(lab, segment="lan", prefixes=["0.0.0.0/0", "::/0"])
        cluster.switch(config)
        cluster.check_healthy()
        assert ClusterObserver(lab).holder() == before

        well("node", "maintenance", backup, "--yes")
        wait_20s("the node in maintenance withdraws", lambda: not bgp.announced_metrics(backup))
        lab.hold(active)
        FaultInjector(lab).restart(active)
        wait_routed_to(lab)


@pytest.mark.long
@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_ecmp_drops_a_frozen_gateway_whose_sessions_stay_up(lab_alone, kind):
    with started(kind, 4, shards=True) as lab:
        defaults, frozen = ["0.0.0.0/0", "::/0"], roles(lab)[0]
        wait_routed_to(lab, *lab.gateways, segment="lan", prefixes=defaults)
        with frozen_hafw(lab, frozen):
            wait_routed_to(lab, *{*lab.gateways} - {frozen}, segment="lan", prefixes=defaults)
        wait_routed_to(lab, *lab.gateways, segment="lan", prefixes=defaults)


def connect(address, port, host="r-wan", timeout_s=5.0):
    return call_in(f"hafw-{host}", lambda: socket.create_connection((address, port), timeout_s))


def http_status(address, port, host="r-wan"):
    with closing(HTTPConnection(address)) as client:
        client.sock = connect(address, port, host)
        client.request("GET", "/any")
        with client.getresponse() as response:
            return response.status


def check_only_the_active_node_answers(lab, port):
    active, backup = roles(lab)
    own = {
        n: [str(a.ip) for a in lab.config.nodes[n].segments["wan"].addresses] for n in lab.gateways
    }
    assert {http_status(address, port) for address in (*own[active], *VIPS)} == {200}
    for address in own[backup]:
        with pytest.raises(TimeoutError):
            connect(address, port, timeout_s=0.3)
    assert http_status("::1", port, backup) == 503


def check_slow_clients_are_bounded(port):
    with ExitStack() as stack:
        slow = [stack.enter_context(connect(VIPS[0], port)) for _ in range(CLIENTS_MAX + 1)]
        slow[0].settimeout(2)
        assert slow[0].recv(1) == b""
        assert http_status(VIPS[0], port) == 200
        slow[-1].sendall(b"x" * REQUEST_BYTES_MAX)
        slow[-1].settimeout(2)
        assert slow[-1].recv(1) == b""
        for byte in b"GET / HTTP/1.0\r\n\r\n":
            slow[-2].send(bytes([byte]))
        assert slow[-2].recv(12) == b"HTTP/1.1 200"
        slow[-3].settimeout(15)
        assert slow[-3].recv(1) == b""


def test_the_health_port_answers_on_the_active_node_even_without_hafwd(lab_alone):
    with started("static") as lab:
        (active, backup), cluster, faults = roles(lab), ChangingLab(lab, None), FaultInjector(lab)

        def listen_on(port):
            return all(read_port_errors(lab.paths(node)) == {port: 0} for node in lab.gateways)

        with call_in(f"hafw-{backup}", lambda: socket.create_server(("", 7420))):
            cluster.switch(changed(lab.config, {"groups.main.health_port": 7420}))
            wait_reported("health_port_closed")
        wait_20s("the port is open", lambda: listen_on(7420))
        check_only_the_active_node_answers(lab, 7420)
        check_slow_clients_are_bounded(7420)
        status = Path(f"/proc/{running_pid(lab.paths(active), 'healthd')}/status").read_text()
        assert "Uid:\t0" not in status
        assert "CapPrm:\t0000000000000000" in status

        cluster.switch(changed(lab.config, {"groups.main.health_port": 7421}))
        wait_20s("the new port is open", lambda: listen_on(7421))
        lab.wait_ready(READY_S)
        for node in lab.gateways:
            lab.hold(node)
            faults.kill(node, "hafwd")
        check_only_the_active_node_answers(lab, 7421)
        faults.kill(active, "leased")
        wait_20s("the group moves", lambda: roles(lab)[0] == backup)
        wait_20s("the router follows", lambda: lab.routers.next_hops("wan") == {backup})
        check_only_the_active_node_answers(lab, 7421)
