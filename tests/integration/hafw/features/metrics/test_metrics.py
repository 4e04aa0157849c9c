"""Test metrics, `top`, `watch` and the HTTP API against a lab, and a real Prometheus."""

import asyncio
import json
import os
import pty
import re
import select
import signal
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path
from urllib.parse import quote

import msgspec
import pytest

from hafw.features.metrics.catalogue import METRICS
from hafw.features.metrics.endpoint import CLIENTS_MAX
from hafw.features.metrics.rules import RuleCounters
from hafw.kernel import sysctl
from hafw.kernel.netns import empty_namespace, entered
from hafw.kernel.nft.tables import open_query_socket
from hafw.lab.drills.faults import FaultInjector
from hafw.node.web.server.routes import ROUTES
from tests.support.commands import hafwctl, table, well
from tests.support.own_lab import own_lab
from tests.support.site import Site
from tests.support.waiting import wait_20s as wait_for
from tests.support.web import example_path, fetch

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.early]
HAFWCTL = [sys.executable, "-c", "from hafw.cli.main import main; main()"]
MORE = """\
    balance: syn-owner
lease: {heartbeat_ms: 100, lease_ms: 1000}
fast_path: {enabled: true}
checks: {port: {interface: {device: lan0}, weight: 0}}
api: {enabled: true, listen: [127.0.0.1, lan]}
metrics: {listen: [127.0.0.1, lan], rules_max: 60, graphite: {host: "::1", each_s: 1}}"""
POLICY = """\
zones: {lan: [lan], wan: [wan]}
nat: {masquerade: [{from: lan, to: wan}]}
services:
  metrics: {tcp: [7414, 7417]}
rules:
  - {from: lan, to: self, services: [metrics], action: accept, comment: "für {us}"}
""" + "".join(
    f"  - {{from: lan, to: wan, destination: [198.51.100.{n}], action: accept, comment: {name}}}\n"
    for n, name in enumerate(["mapped", "other"] * 20, 10)
)


@pytest.fixture(scope="module")
def lab(lab_alone, tmp_path_factory):
    with own_lab(tmp_path_factory.mktemp("metrics"), MORE, POLICY) as made:
        yield made


def get(host="192.0.2.1", path="/metrics", port=7414):
    """Fetch a path over HTTP from the LAN client. Return "" if the connection fails."""
    with (
        suppress(ConnectionError),
        entered("hafw-client"),
        closing(HTTPConnection(host, port, timeout=20)) as asking,
    ):
        asking.request("GET", path)
        return asking.getresponse().read().decode()
    return ""


def problems(node):
    return str(json.loads(hafwctl("status", "--json", "--node", node).stdout)["problems"])


@contextmanager
def ended(process):
    with process:
        try:
            yield process
        finally:
            process.kill()


def read_until(fd, pattern, meanwhile=int):
    said = bytearray()

    def has_come():
        meanwhile()
        if select.select([fd], [], [], 0.1)[0]:
            said.extend(os.read(fd, 65536))
        return re.search(pattern, said.decode(errors="replace"))

    wait_for(pattern, has_come, 60)
    return said.decode(errors="replace")


@pytest.mark.gate("features")
def test_a_flow_shows_in_top_and_in_the_counter_of_its_rule(lab):
    active = Site(lab).active()
    with ExitStack() as stack:
        with entered("hafw-server"):
            stack.enter_context(socket.create_server(("198.51.100.10", 7777)))
        with entered("hafw-client"):
            near = stack.enter_context(socket.create_connection(("198.51.100.10", 7777), 20))
        ours, its = pty.openpty()
        for fd in (ours, its):
            stack.callback(os.close, fd)
        terminal = os.environ | {"TERM": "xterm", "COLUMNS": "100", "LINES": "30"}
        top = subprocess.Popen([*HAFWCTL, "top"], stdin=its, stdout=its, stderr=its, env=terminal)
        stack.enter_context(ended(top))
        row = r"[\d.]+k +\d+ +\S+  gw. ESTABLISHED tcp 192.0.2.10:\d+ to 198.51.100.10:7777"
        read_until(ours, row, lambda: near.send(bytes(100)))
        os.write(ours, b"q")
        read_until(ours, r"\[\?1049l")  # It leaves the alternate screen.
        assert top.wait(20) == 0
    counted = r'hafw_rule_packets_total.*rule="mapped"} [1-9]'
    wait_for("it is counted", lambda: re.search(counted, get(f"2001:db8:1::{active[-1]}")), 60)
    page = well("metrics", "show", "--node", active)
    assert 'rule="other"} 0' in page
    assert 'rule="für {us}"}' in page


def test_of_too_many_names_some_are_left_out_and_another_policy_is_searched_anew():
    async def read(counters):
        running = asyncio.create_task(counters.run())
        for chain, wanted in (("x", (["x"], 0)), ("y", (["x", "y"], 0)), ("z", (["x", "y"], 1))):
            rule = f'counter packets 2 bytes 9 comment "{chain}";'
            table = f"table ip6 hafw_nft_t {{ chain {chain} {{ {rule} {rule} }}; }}"
            subprocess.run(["nft", table], check=True)
            while not (tables := await counters.tables(chain)):
                assert not running.done()
                await asyncio.sleep(0.01)
            rules = tables["rules"]
            assert ([row["rule"] for row in rules], tables["walk"][0]["left_out"]) == wanted
            assert {(row["packets"], row["bytes"]) for row in rules} == {(4, 18)}

    with empty_namespace() as space, entered(space), open_query_socket() as kept:
        asyncio.run(read(RuleCounters(kept, 2)))


def test_slow_and_wrong_clients_keep_no_scraper_out(lab):
    with ExitStack() as stack, entered("hafw-gw1"):
        clients = [
            stack.enter_context(socket.create_connection(("127.0.0.1", 7414), 8))
            for _ in range(CLIENTS_MAX + 1)
        ]
        assert clients[0].recv(1) == b""
        clients[-1].send(b"\xff\n\n")
        assert clients[-1].recv(99).startswith(b"HTTP/1.1 400")
        clients[-2].send(b"x" * 9000)
        assert "hafw_fit{" in get()
        assert json.loads(get(path="/"))["error"] == "hafw's metrics are at /metrics"


def test_graphite_is_missed_and_then_fed(lab):
    wait_for("it is said", lambda: "Graphite at ::1 port 2003 is unreachable" in problems("gw1"))
    with entered("hafw-gw1"), socket.create_server(("::1", 2003), family=socket.AF_INET6) as door:
        door.settimeout(20)
        with door.accept()[0] as fed, fed.makefile() as lines:
            assert re.search(r"\nhafw.lab.gw1.link_up.gw2.sync0 [01] \d{10}\n", lines.read())
        wait_for("it is over", lambda: "Graphite" not in problems("gw1"))


def test_watch_tells_of_a_move_and_its_reason(lab):
    command = [*HAFWCTL, "watch", "--json", "--node", "wit"]
    wait_for(
        "Raft has the first take",
        lambda: "main" in hafwctl("cluster", "history", "--node", "wit").stdout,
    )
    lab.wait_ready(60)
    with ended(subprocess.Popen(command, stdout=subprocess.PIPE)) as watch:
        read_until(watch.stdout.fileno(), '"event": "cluster".*\n')
        target = Site(lab).backup()
        well("group", "move", "main", target, "--yes")
        said = read_until(watch.stdout.fileno(), "hafwctl group move.*\n")
    assert target in [json.loads(line).get("to") for line in said.splitlines()]


class Api:
    """A client of the nodes' APIs. It reaches the gateways from the LAN, over IPv4 and IPv6."""

    def __init__(self, lab):
        self.token = well("api", "token", "add", "test", "--scope", "write").strip()
        self._context = ssl.create_default_context()
        for node in lab.config.nodes:
            file = lab.paths(node).etc / "api.pem"
            wait_for("there is a certificate", file.exists)
            self._context.load_verify_locations(file)

    def ask(self, node, path, body=None):
        """Return the response, or None if the node cannot be reached yet."""
        host = {"gw1": "192.0.2.1", "gw2": "2001:db8:1::2", "wit": "127.0.0.1"}[node]
        with suppress(ConnectionError), entered("hafw-wit" if node == "wit" else "hafw-client"):
            connection = HTTPSConnection(host, 7417, timeout=60, context=self._context)
            return fetch(connection, path, self.token, body)
        return None

    def until(self, status, node, path, body=None):
        """Repeat a request until it has the status, and return its document."""
        last = []

        def has_status():
            last[:] = [self.ask(node, path, body)]
            return last[0] and last[0].status == status

        wait_for(lambda: f"{path} on {node} is {status}, not {last}", has_status, 60)
        return last[0].json


@pytest.fixture(scope="module")
def api(lab):
    return Api(lab)


def test_the_api_reads_documents_of_the_documented_types(lab, api):
    for route in (route for route in ROUTES if route.operation != "revision_diff"):
        if route.method == "GET" and route.scope and not isinstance(route.answer, str):
            path = example_path(route)
            if route.scope == "hosts":
                api.until(403, "gw1", path)
            else:
                msgspec.convert(api.until(200, "gw1", path), route.answer)
    assert api.until(200, "wit", "/health") == {"node": "wit", "ok": True}
    assert api.until(200, "wit", "/api/v1/traffic")["conntrack"] is None
    assert api.until(200, "wit", "/api/v1/overview")["node"] == "wit"
    api.until(409, "wit", "/api/v1/flows")
    api.until(404, "gw2", "/active?group=other")
    active = Site(lab).active()
    with ExitStack() as stack:
        with entered("hafw-server"):
            stack.enter_context(socket.create_server(("198.51.100.10", 7778)))
        with entered("hafw-client"):
            stack.enter_context(socket.create_connection(("198.51.100.10", 7778), 20))
        search = "/api/v1/flows?q=tcp+198.51.100.0/24+7778"
        [flow] = wait_for("the flow", lambda: api.until(200, active, search)["flows"], 60)
    assert (flow["src"], flow["dport"]) == ("192.0.2.10", 7778)

    def is_counted():
        rules = api.until(200, active, "/api/v1/rules")["rules"]
        return any(row["rule"] == "mapped" and row["packets"] for row in rules)

    wait_for("the rule has counted it", is_counted, 60)


def send_datagram(namespace, host, port):
    family = socket.AF_INET6 if ":" in host else socket.AF_INET
    with entered(namespace), socket.socket(family, socket.SOCK_DGRAM) as sender:
        sender.sendto(b"x", (host, port))


@pytest.mark.gate("features")
def test_the_api_shows_tables_traces_and_differences(lab, api, tmp_path):
    def read(path, status=200):
        return api.until(status, Site(lab).active(), f"/api/v1/{path}")

    def packets(search):
        [row] = read(f"policy?{search}")["rows"]
        return row["packets"]

    forward = "dnat: [{on: wan, protocol: udp, ports: [5353], to: 192.0.2.10}], masquerade"
    more = "  - {from: lan, to: wan, udp: 9, action: drop, comment: 'see https://a:SECRET@b'}\n"
    (tmp_path / "own.nft").write_text(
        "table inet own {\n chain seen {\n type filter hook forward priority -5\n"
        " udp dport 7001 counter # SECRET\n }\n}\n"
    )
    file = tmp_path / "policy.yaml"
    file.write_text(POLICY.replace("masquerade", forward) + more + "nft: own.nft # SECRET\n")
    well("config", "apply", str(file))
    send_datagram("hafw-client", "198.51.100.49", 7001)
    send_datagram("hafw-server", "198.51.100.254", 5353)
    for search in ("q=198.51.100.49", "table=nat&q=DNAT", "table=nft"):
        assert wait_for(search, partial(packets, search), 60) == 1
    page = read("policy?offset=40&limit=5")
    assert (page["total"], [row["rule"] for row in page["rows"]]) == (42, ["rules.40", "rules.41"])
    assert read("policy?q=SECRET")["matching"] == 0

    passed = read("trace?protocol=udp&src=192.0.2.10&dst=198.51.100.49&dport=7001")
    assert (passed["verdict"], passed["nat_src"]) == ("forwarded", "198.51.100.254")
    dropped = read("trace?protocol=udp&src=2001:db8:1::10&dst=2001:db8:2::10&dport=9&in=lan")
    assert (dropped["verdict"], dropped["steps"][-1]["key"]) == ("dropped", "rules.41")
    read("trace?protocol=ping&src=192.0.2.10&dst=::1", 400)

    well("config", "rollback")
    old, new = (row["revision"] for row in read("revisions")["revisions"][-2:])
    difference = read(f"revisions/diff?old={old}&new={new}")
    assert [row["file"] for row in difference["files"]] == ["policy.yaml", "own.nft"]
    assert "SECRET" not in str([page, passed, dropped, difference])
    read(f"revisions/diff?old={old}&new=999", 404)


def test_the_api_records_refused_packets_and_gives_way_to_hafwctl_log(lab, api):
    active = Site(lab).active()
    refused = partial(api.until, 200, active, "/api/v1/refused")

    def recorded(host, port, count=1):
        for _ in range(count):
            send_datagram("hafw-client", host, port)
        return [row for row in refused()["packets"] if (row["dst"], row["dport"]) == (host, port)]

    wait_for("a flood", lambda: recorded("198.51.100.99", 7002, 300) and refused()["sampled"], 60)
    found = wait_for("the recorder goes on", lambda: recorded("2001:db8:2::10", 7003), 60)
    assert (found[0]["action"], found[0]["rule"]) == ("drop", "forward_refused")
    command = [*HAFWCTL, "log", "--node", active]
    with ended(
        subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.PIPE)
    ) as log:
        assert log.stderr.readline().startswith(b"listening")
        api.until(409, active, "/api/v1/refused")


def test_the_api_changes_a_live_list_on_all_gateways(api):
    path, entries = "/api/v1/lists/blocked", ["198.18.7.0/24", "2001:db8:99::/48"]
    add = {"action": "add", "entries": entries}

    def listed():
        return [row["entry"] for row in api.until(200, "gw2", path)["entries"]]

    assert api.until(200, "gw1", path, add | {"dry_run": True})["changed"] is True
    assert listed() == []
    api.until(200, "gw1", path, add | {"timeout_s": 3600})
    wait_for("the other gateway has the entries", lambda: listed() == entries)
    assert api.until(200, "gw2", f"{path}?limit=1")["truncated"] is True
    for own in ("192.0.2.10", "198.51.100.0/24"):  # The client, and a segment.
        api.until(409, "gw1", path, add | {"entries": [own]})
    api.until(404, "gw1", "/api/v1/lists/other", add)
    api.until(200, "gw2", path, add | {"action": "remove"})
    assert listed() == []
    events = {row["event"] for row in table("api", "audit", "--node", "gw1")}
    assert events >= {"token_added", "requested", "done", "failed"}


def test_the_api_switches_over_and_drains(lab, api):
    lab.wait_ready(60)
    old, new = Site(lab).active(), Site(lab).backup()
    move = "/api/v1/groups/main/switchover"
    assert api.until(200, new, move, {"to": new, "dry_run": True})["changed"] is True
    api.until(409, new, move, {"to": "wit"})
    assert Site(lab).active() == old
    api.until(200, new, move, {"to": new})
    api.until(200, new, "/active?group=main")
    api.until(503, old, "/active")
    assert api.until(200, new, move, {"to": new})["changed"] is False
    lab.wait_ready(60)
    api.until(200, "wit", f"/api/v1/nodes/{new}/drain", {"why": "a new disk"})
    api.until(200, old, "/active")
    drain_again = partial(api.until, 200, "wit", f"/api/v1/nodes/{new}/drain")
    assert drain_again({"why": "a new disk and fan"})["changed"] is True
    assert drain_again({"why": "a new disk and fan"})["changed"] is False
    api.until(409, "wit", f"/api/v1/nodes/{old}/drain", {"dry_run": True})
    api.until(200, "wit", f"/api/v1/nodes/{new}/online", {})
    history = partial(api.until, 200, old, "/api/v1/history")
    wait_for("the history has the reason", lambda: "a new disk" in str(history()))
    well("api", "token", "revoke", "test", "--node", new)
    for node in (new, old, "wit"):
        api.until(401, node, "/api/v1/status")
    lab.wait_ready(60)


@pytest.mark.long
def test_hafwd_mends_what_no_event_tells_of(lab):
    key = "net/netfilter/nf_conntrack_tcp_loose"
    with entered("hafw-gw1"):
        for _ in range(2):  # One repair could come from the check that runs each minute.
            sysctl.write(key, "1")
            wait_for("TCP is strict again", lambda: sysctl.read(key) == "0")


@pytest.mark.long
def test_a_taken_port_stops_no_gateway(lab):
    lab.hold("gw2")
    os.kill(lab.pids("gw2")["hafwd"], signal.SIGKILL)
    wait_for("the port is free", lambda: "hafwd" not in lab.pids("gw2") and not get("192.0.2.2"))
    with entered("hafw-gw2"):
        taken = socket.create_server(("192.0.2.2", 7414))
    with taken:
        lab.release("gw2")
        wait_for("it is said", lambda: "cannot listen at 192.0.2.2" in problems("gw2"))
        wait_for("it is fit", lambda: re.search("hafw_fit{.*} 1", get("2001:db8:1::2")))
    wait_for("it listens", lambda: "hafw_fit" in get("192.0.2.2"))


@pytest.mark.long
def test_prometheus_has_every_name_and_panel_and_sees_a_fault(lab, tmp_path):
    (tmp_path / "hafw.yml").write_text(well("metrics", "alerts"))
    targets = [{"targets": ["192.0.2.1:7414", "[2001:db8:1::2]:7414"]}]
    (tmp_path / "prometheus.yml").write_text(json.dumps({
        "global": {"scrape_interval": "1s", "evaluation_interval": "1s"},
        "rule_files": ["hafw.yml"],
        "scrape_configs": [{"job_name": "hafw", "static_configs": targets}],
    }))  # fmt: skip
    command = [
        str(Path(sys.prefix) / "prometheus/usr/bin/prometheus"),
        f"--config.file={tmp_path}/prometheus.yml", f"--storage.tsdb.path={tmp_path}/data",
        "--web.listen-address=127.0.0.1:9090", "--log.level=warn",
    ]  # fmt: skip

    def has(query):
        query = query.replace("$cluster", "lab").replace("$__rate_interval", "1m")
        path = f"/api/v1/query?query={quote(query)}"
        wait_for(query, lambda: '"value"' in get("127.0.0.1", path, 9090), 40)

    with ended(lab.spawn("client", command)):
        well("config", "apply", str(lab.config_file.with_name("policy.yaml")))
        with entered("hafw-client"), socket.socket(type=socket.SOCK_DGRAM) as sending:
            sending.sendto(b"x", ("198.51.100.10", 9))
        for panel in json.loads(well("metrics", "dashboard"))["panels"]:
            has(panel["targets"][0]["expr"])
        for name in {at.name for at in METRICS} - {
            "hafw_unfit",
            "hafw_conditions",
            "hafw_accounting_missed_total",
            "hafw_relay_sent_packets_total",  # This lab has no routed segment.
            "hafw_relay_received_packets_total",
            "hafw_self_test_rounds_total",
            "hafw_self_test_failing_paths",
            "hafw_self_test_resignations_total",
        }:
            has(name)
        active = Site(lab).active()
        faults = FaultInjector(lab)
        faults.unplug(active, "wan0")
        try:
            has(f'ALERTS{{alertname="HafwUnfit",node="{active}",reason=~".*wan.*"}}')
            has('ALERTS{alertname="HafwGroupMoved",alertstate="firing"}')
        finally:
            faults.plug_in(active, "wan0")
            lab.wait_ready(60)
