"""Test announcements with real FRR and BIRD, and the health port, in the routed lab."""

import json
import os
import re
import signal
import socket
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager, suppress
from http.client import HTTPConnection
from pathlib import Path

import pytest

from hafw.base.process.instance import running_pid
from hafw.features.roles.announce import STANDBY_METRIC
from hafw.features.roles.frr import REFRESH_COST_MAX, REFRESH_LIST, FrrNetworks
from hafw.features.roles.health_port import CLIENTS_MAX, REQUEST_BYTES_MAX, read_port_errors
from hafw.lab import bgp
from hafw.lab.drills.faults import ClusterObserver, FaultInjector
from hafw.lab.files import Routing
from hafw.lab.lab import routed_lab
from hafw.lab.namespaces import call_in
from tests.support.announcing import changed
from tests.support.changing_lab import ChangingLab
from tests.support.commands import hafwctl, well
from tests.support.network import on
from tests.support.paths import ROOT
from tests.support.policy_namespaces import SERVER
from tests.support.probed_lab import ProbedLab, planted
from tests.support.site import Site
from tests.support.waiting import wait_20s, wait_for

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


def status():
    return json.loads(hafwctl("status", "--json").stdout)


def codes():
    return [row["code"] for row in status()["problems"]]


def wait_reported(code):
    wait_for(lambda: f"{code} is in {codes()}", lambda: code in codes(), 45)


def resume(pidfd):
    with suppress(ProcessLookupError):
        signal.pidfd_send_signal(pidfd, signal.SIGCONT)


@contextmanager
def frozen_hafw(lab, node):
    spared = {bgp.pid_of(node, program) for program in bgp.PROGRAMS[lab.routing.kind]}
    pids = [pid for pid in lab.all_pids(node) if pid not in spared]
    with ExitStack() as thaw:
        for pid in pids:
            with suppress(ProcessLookupError):  # A worker has ended meanwhile.
                pidfd = os.pidfd_open(pid)
                thaw.callback(os.close, pidfd)
                signal.pidfd_send_signal(pidfd, signal.SIGSTOP)
                thaw.callback(resume, pidfd)
        yield


@pytest.mark.gate("faults")
@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_routers_follow_a_frozen_hafw_and_a_dead_daemon(lab_alone, kind):
    with started(kind) as lab:
        # The group may move to the gateway whose sessions come up first. Its old metric lingers.
        wait_20s(
            "both gateways are fit",
            lambda: not any(Site(lab).leased(node).unfit for node in lab.gateways),
        )
        wait_20s(
            "the BACKUP announces only the standby metric",
            lambda: set(bgp.announced_metrics(roles(lab)[1]).values()) == {STANDBY_METRIC},
        )
        first, second = roles(lab)
        wait_routed_to(lab, first)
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


def tell_frr(host, *lines):
    """Send configuration commands to bgpd, as vtysh does. Return its configuration."""
    with socket.socket(socket.AF_UNIX) as bgpd:
        bgpd.settimeout(10)
        bgpd.connect(str(bgp.directory_of(host) / "bgpd.vty"))
        ending = ("end", "clear bgp * soft out") if lines else ("end",)
        for line in ("enable", "configure terminal", *lines, *ending, "show running-config"):
            bgpd.send(line.encode() + b"\0")
            answer = bgpd.recv(65536)
            while answer[-4:-1] != bytes(3):
                more = bgpd.recv(65536)
                assert more, (line, (bgp.directory_of(host) / "log").read_text()[-3000:])
                answer += more
            assert answer[-1] == 0, (line, answer)
    return answer.decode()


@pytest.mark.gate("faults")
def test_a_takeover_refreshes_frr_only_while_its_table_is_small(lab_alone):
    def move_and_count_refreshes():
        backup = roles(lab)[1]
        standby = f"network ::/0 route-map hafw-{STANDBY_METRIC}"
        wait_20s("the BACKUP announces", lambda: standby in tell_frr(backup))
        tell_frr(backup, "debug bgp updates out")
        well("group", "move", "main", backup, "--yes", "--wait", "20")
        wait_routed_to(lab, backup)
        wait_20s("the clean-up", lambda: f"hafw-{STANDBY_METRIC}" not in tell_frr(backup))
        assert tell_frr(backup).count(f"access-list {REFRESH_LIST}") == 1
        log = (bgp.directory_of(backup) / "log").read_text()
        return log.count(f"announcing routes upon policy {REFRESH_LIST}")

    with started("frr") as lab, translated_stream():
        ChangingLab(lab, None).check_healthy()
        networks = [f"network 2001:db8:e:{n:x}::/64" for n in range(REFRESH_COST_MAX // 2)]
        tell_frr(roles(lab)[0], "router bgp 65000", "address-family ipv6 unicast", *networks)
        assert move_and_count_refreshes() > 0
        assert move_and_count_refreshes() == 0


def edit_bird(host, old, new):
    file = bgp.directory_of(host) / "bird.conf"
    assert old in file.read_text()
    file.write_text(file.read_text().replace(old, new))
    on(host, f"kill -HUP {bgp.pid_of(host, 'bird')}")


@contextmanager
def translated_stream():
    """Keep a TCP connection busy through the NAT, and fail if it stalls for five seconds."""
    stopping = threading.Event()
    listener = call_in("hafw-server", lambda: socket.create_server((SERVER[4], 0)))
    with listener, connect(*listener.getsockname(), "client") as client:
        server, source = listener.accept()
        server.settimeout(5)
        assert source[0] == VIPS[0]

        def exchange():
            server.send(b"x")
            client.send(client.recv(1))
            assert server.recv(1) == b"x"

        def repeat():
            while not stopping.wait(0.05):
                exchange()
            exchange()

        with server, ThreadPoolExecutor() as pool:
            running = pool.submit(repeat)
            try:
                yield
            finally:
                stopping.set()
            running.result()


@pytest.mark.long
@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_a_group_leaves_a_gateway_whose_filter_lacks_a_prefix(lab_alone, kind):
    with started(kind) as lab, translated_stream():
        first, second = roles(lab)
        if kind == "frr":
            tell_frr(first, f"no ipv6 prefix-list to-wan permit {PREFIXES[1]}")
            router = lab.config.nodes[second].segments["lan"].addresses[0].network[1]
            tell_frr(
                second, "route-map fixed permit 1", "set metric 7", "exit", "router bgp 65000",
                "address-family ipv4 unicast", f"neighbor {router} route-map fixed out",
            )  # fmt: skip
        else:
            edit_bird(first, f"{PREFIXES[1]}, ", "")
            edit_bird(second, "bgp_med = krt_metric;", "")
        wait_reported("prefix_not_announced")
        wait_20s("the group moves", lambda: roles(lab)[0] == second)
        wait_reported("metric_not_announced")
        refused = hafwctl("group", "move", "main", first, "--yes")
        assert refused.returncode
        assert PREFIXES[1] in refused.stderr
        assert {row["survives"] for row in status()["survival"] if row["losing"] == second} == {
            False
        }


@pytest.mark.long
@pytest.mark.parametrize("kind", ["frr", "bird"])
def test_a_router_that_ignores_the_metric_is_reported_and_follows_prepending(lab_alone, kind):
    page = (ROOT / "docs/operating/bgp.md").read_text()
    for_frr, for_bird = page.split("## Routers in another AS")[1].split("```")[1:4:2]
    with started(kind) as lab, translated_stream():
        well("group", "move", "main", "gw1", "--yes", "--wait", "20")
        if kind == "frr":
            tell_frr(
                "r-wan", "bgp route-map delay-timer 1", "route-map gateways permit 1",
                "set metric 1", "exit", "router bgp 65002", "bgp bestpath compare-routerid",
                "address-family ipv4 unicast", "maximum-paths 1",
            )  # fmt: skip
        else:
            fixed = "bgp_med = 2; if from = 10.2.1.10 then bgp_med = 1; accept;"
            edit_bird("r-wan", "import all", f"import filter {{ {fixed} }}")
        assert hafwctl("group", "move", "main", "gw2", "--yes", "--wait", "8").returncode
        assert roles(lab)[0] == "gw2"
        wait_reported("still_relaying")
        if kind == "frr":
            tell_frr("gw1", *for_frr.strip().splitlines())
        else:
            edit_bird("gw1", "  accept;", f"{for_bird} accept;")
        wait_routed_to(lab, "gw2", prefixes=PREFIXES[:1])
        wait_20s("the warning ends", lambda: "still_relaying" not in codes())
        well("group", "move", "main", "gw1", "--yes", "--wait", "20")


@pytest.mark.long
def test_a_connection_survives_a_reload_of_frr_on_one_gateway_and_on_all(lab_alone):
    """A reload removes whatever frr.conf lacks, which is all of hafw's statements."""
    with started("frr") as lab, translated_stream():
        before = ClusterObserver(lab).holder()
        for gateways in ([before.node], lab.gateways):
            for gateway in gateways:
                running = tell_frr(gateway)
                lines = ["router bgp 65000"]
                for statement in re.findall(r"network \S+ route-map \S+", running):
                    family = f"address-family ipv{6 if ':' in statement else 4} unicast"
                    lines += [family, f"no {statement}", "exit-address-family"]
                assert lines[1:]
                [metric] = set(bgp.announced_metrics(gateway).values())
                tell_frr(gateway, *lines, "exit", f"no route-map hafw-{metric}")
            wait_20s(
                "the repair",
                lambda: all("network ::/0" in tell_frr(name) for name in lab.gateways),
            )
            lab.wait_ready(READY_S)
        assert ClusterObserver(lab).holder() == before


@pytest.mark.long
def test_the_self_test_crosses_routers_and_moves_a_group(lab_alone):
    with started("static") as lab:
        probed = ProbedLab(lab)
        settings = {"enabled": True, "routed": True}
        ChangingLab(lab, None).switch(changed(lab.config, {"self_test": settings}))
        for number in (1, 2):
            on(f"gw{number}", f"ip route replace 10.1.0.0/16 via 10.1.{number}.1")
            on(f"gw{number}", f"ip route replace 2001:db8:a::/48 via 2001:db8:a:{number}::1")
        probed.settle()
        assert probed.report("gw1").conditions[0].fields["limit"] == 4
        rule = "ip rule {} to 10.1.0.0/16 ipproto udp dport 7416 blackhole".format
        with planted("r-lan", rule("add"), rule("del")):
            probed.alarm("gw1", "self_test_segment", segment="lan", family=4)
            probed.stays()
        rule = "ip -6 rule {} iif hr1-lan blackhole".format
        with planted("gw1", rule("add"), rule("del")):
            wait_for("the group moves", lambda: probed.holder() == "gw2", 30)
            assert probed.report("gw1").unfit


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
        process = Path(f"/proc/{running_pid(lab.paths(active), 'healthd')}/status").read_text()
        assert "Uid:\t0" not in process
        assert "CapPrm:\t0000000000000000" in process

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
