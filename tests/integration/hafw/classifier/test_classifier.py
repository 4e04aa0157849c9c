"""Test `owner`, `handoff` and `ask` with real packets, on one gateway with hafw-classd but no
hafwd.
"""

import os
import re
import signal
import socket
import subprocess
import sys
from itertools import count
from pathlib import Path

import msgspec
import pytest

from hafw.base.durable import write_atomically
from hafw.base.flow import (
    HINT_DIRECTOR,
    NEVER_MARK,
    delayed_mark,
    hafw_mark,
    hint_after_packets,
    hint_for_owner,
)
from hafw.base.paths import NodePaths
from hafw.classifier.protocol import SPECS_FILE, ClassdReport
from hafw.kernel.netns import entered
from hafw.kernel.nft.batch import send_batch
from hafw.policy.loader.client import read_batch
from tests.support.policy_namespaces import INNER, LAB, OWN_LAN, SERVER, VIP_WAN, silent
from tests.support.waiting import wait_15s as wait_for

pytestmark = pytest.mark.integration
both = pytest.mark.parametrize("family", [4, 6])
FAMILIES = (4, 6)
CLOSED, OPEN, PLAIN = 6001, 6002, 6003
POLICY = """
zones: {lan: [lan], wan: [wan]}
services:
  closed: {udp: 6001, tcp: 6001}
  open: {udp: 6002}
  pinned: {udp: 6004, tcp: 6004}
  later: {udp: 6005}
  never: {udp: 6006}
  delayed: {udp: 6007}
  query: {udp: 53}
classifiers:
  closed: {file: obey.py, timeout_ms: 1000, queue_packets: 8}
  open: {file: obey.py, timeout_ms: 1000, queue_packets: 8, fail: accept}
  dns: {file: dns.py, timeout_ms: 1000}
rules:
  - {from: lan, services: closed, action: accept, ask: closed, handoff: after 50 packets}
  - {from: lan, services: open, action: accept, ask: open, limit_per_source: 999999/second}
  - {from: lan, to: [wan, self], services: pinned, action: accept, owner: gw2, log: true}
  - {from: lan, services: later, action: accept, handoff: {after: 10}}
  - {from: lan, services: never, action: accept, ask: closed, sync: never}
  - {from: lan, services: delayed, action: accept, ask: closed, sync: delayed}
  - {from: lan, services: query, action: accept, ask: dns}
  - {action: accept}
nat:
  masquerade: [{from: lan, to: wan}]
  dnat:
    - {on: wan, ports: 81, to: ["192.0.2.20:80", "[2001:db8:1::20]:80"], owner: director}
    - {on: wan, ports: 82, to: ["192.0.2.20:80", "[2001:db8:1::20]:80"], handoff: at-once}
"""
OBEY = """
import os, time
from hafw.classifier.api import Accept, Drop
def classify(packet):
    return {
        b"": lambda: Accept(mark=7),
        b"yes": Accept,
        b"no": Drop,
        b"pin": lambda: Accept(owner="gw2", mark=0xA5C3),
        b"keep": lambda: Accept(owner="director", mark=0x5A3C),
        b"cut": Accept if packet.is_cut else Drop,
        b"slow": lambda: time.sleep(0.05) or Accept(),
        b"flood": lambda: time.sleep(0.01) or Drop(),
        b"raise": lambda: 1 / 0,
        b"hang": lambda: time.sleep(999),
        b"die": lambda: os._exit(1),
    }[packet.payload.strip()]()
"""
FLOOD = """
import socket, sys
while True:
    for family, server in zip((socket.AF_INET, socket.AF_INET6), sys.argv[1:]):
        with socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as sender:
            sender.sendto(b"flood", (server, 6001))
"""
PORTS = count(10_000)
UDP_SEGMENT = 103


def mark(wish=0, bits=0):
    return hafw_mark(1, 1, 1) ^ wish << 16 | bits


class Gateway:
    def __init__(self, site):
        self.site, self.run = site, NodePaths("gw1").run
        self.classd = None

    def order(self, orders):
        write_atomically(self.run / SPECS_FILE, msgspec.json.encode(orders), mode=0o600)

    def start(self, names=("closed", "open", "dns")):
        (self.run / ClassdReport.FILE).unlink(missing_ok=True)
        with entered(self.site.gateway):
            command = [sys.executable, "-m", "hafw.classifier.daemon", "--node", "gw1"]
            self.classd = subprocess.Popen(command)
        wait_for("a report", (self.run / ClassdReport.FILE).exists)
        for name in names:
            self.counted(f"{name}_starts", 1)

    def kill(self):
        self.classd.kill()
        self.classd.wait()

    def report(self):
        return msgspec.json.decode((self.run / ClassdReport.FILE).read_bytes(), type=ClassdReport)

    def count(self, name):
        return self.report().counters[f"classifier_{name}"]

    def counted(self, name, least):
        wait_for(f"{name} is {least}", lambda: self.count(name) >= least)

    def server(self, family, port):
        return self.site.socket(self.site.server, family, socket.SOCK_DGRAM, SERVER[family], port)

    def send(self, server, *texts):
        """Send the texts to the server as one new UDP flow, and return the client's socket."""
        family = 4 if server.family == socket.AF_INET else 6
        client = self.site.socket(self.site.client, family, socket.SOCK_DGRAM, port=next(PORTS))
        client.connect(server.getsockname())
        for text in texts:
            client.send(text)
        return client

    def mark(self, client):
        protocol = "udp" if client.type == socket.SOCK_DGRAM else "tcp"
        ports = ("--sport", str(client.getsockname()[1]), "--dport", str(client.getpeername()[1]))
        (flow,) = self.site.flows("-p", protocol, *ports)
        return int(re.search(r"mark=(\d+)", flow)[1])


@pytest.fixture(scope="module")
def loaded(site):
    site.cluster = site.run_root / "cluster.yaml"
    site.cluster.write_text((LAB / "cluster.yaml").read_text() + "    balance: syn-owner\n")
    page = (LAB.parents[1] / "docs/reference/classifier.md").read_text()
    (site.run_root / "dns.py").write_text(page.split("```python\n")[1].split("```")[0])
    (site.run_root / "obey.py").write_text(OBEY)
    result = site.apply(POLICY)
    assert result.ok, result.error
    assert result.least_packets == 1
    made = Gateway(site)
    made.orders = result.classifiers
    made.order(made.orders)
    for family in FAMILIES:
        assert site.ping(site.client, family, SERVER[family], 10)  # Resolve neighbours.
    yield made
    made.kill()


@pytest.fixture
def gateway(loaded):
    if loaded.classd is None or loaded.classd.poll() is not None:
        loaded.start()
    yield loaded
    loaded.site.close_sockets()


@both
def test_a_wish_is_written_once_however_many_packets_are_new(gateway, family):
    for port, wish in ((6004, hint_for_owner(2)), (6005, hint_after_packets(10)), (PLAIN, 0)):
        server = gateway.server(family, port)
        client = gateway.send(server)
        for _ in range(2):
            client.send(b"x")
            assert server.recvfrom(9)[1][0] == VIP_WAN[family]
            assert gateway.mark(client) == mark(wish)


@both
def test_a_flow_of_the_node_gets_no_wish(gateway, site, family):
    site.listen(site.gateway, family, 6004)
    assert gateway.mark(site.connect(site.client, family, OWN_LAN[family], 6004)) == 0


@both
def test_each_dnat_has_its_wish_though_a_rule_accepts_the_flow(gateway, site, family):
    site.listen(site.client, family, 80, INNER[family])
    for port, wish in ((81, HINT_DIRECTOR), (82, hint_after_packets(1))):
        assert gateway.mark(site.connect(site.server, family, VIP_WAN[family], port)) == mark(wish)


@both
@pytest.mark.parametrize(
    ("port", "text", "wanted"),
    [
        (CLOSED, b"yes", mark(hint_after_packets(50))),
        (CLOSED, b"pin", mark(hint_for_owner(2), 0xA5C3)),
        (OPEN, b"keep", mark(HINT_DIRECTOR, 0x5A3C)),
        (6006, b"pin", NEVER_MARK | 0xA5C3),
        (6007, b"pin", delayed_mark(1) | 0xA5C3),
        pytest.param(OPEN, b"cut".ljust(9000), mark(), id="fragments"),
    ],
)
def test_the_first_packet_alone_is_judged(gateway, family, port, text, wanted):
    server = gateway.server(family, port)
    client = gateway.send(server, b"no", text)
    came, source = server.recvfrom(9999)
    assert (came, source[0]) == (text, VIP_WAN[family])
    client.send(b"no")
    assert server.recv(9) == b"no"
    assert gateway.mark(client) == wanted


@both
def test_a_syn_is_judged(gateway, site, family):
    site.listen(site.server, family, CLOSED)
    stream = site.connect(site.client, family, SERVER[family], CLOSED)
    assert gateway.mark(stream) == mark(hint_after_packets(50), 7)


@both
def test_two_packets_of_a_flow_that_wait_together_are_both_answered(gateway, family):
    """A resolver sends such a pair of packets when it asks for A and AAAA."""
    server = gateway.server(family, CLOSED)
    client = gateway.send(server, b"slow", b"yes")
    for came in [server.recvfrom(9), server.recvfrom(9)]:
        server.sendto(*came)
    assert {client.recv(9), client.recv(9)} == {b"slow", b"yes"}


@both
def test_the_example_of_the_manual(gateway, family):
    server = gateway.server(family, 53)
    for name in (b"\1x\3ADS\7example", b"\xc0\x0c", b"\5roads\7example"):
        gateway.send(server, b"id\1\0\0\1" + bytes(6) + name + b"\0\0\1\0\1")
    assert b"roads" in server.recv(99)


def test_the_users_code_has_no_privilege(gateway):
    pid = gateway.classd.pid
    held = re.search(r"CapPrm:\t(\w+)", Path(f"/proc/{pid}/status").read_text())[1]
    assert int(held, 16) & ~0x10E4 == 0
    workers = subprocess.check_output(["pgrep", "-P", str(pid)], text=True).split()
    assert len(workers) == 3
    for worker in workers:
        status = Path(f"/proc/{worker}/status").read_text()
        for line in ("Uid:" + "\t65534" * 4, "CapPrm:\t" + "0" * 16, "NoNewPrivs:\t1"):
            assert line in status
        assert len(os.listdir(f"/proc/{worker}/fd")) == 4


def test_queues_are_put_back_and_are_no_drift(gateway, site):
    site.nft("flush ruleset")
    with entered(site.gateway):
        send_batch(read_batch(NodePaths("gw1")))
    assert site.apply(verify=True).ok
    assert "ask_open" in site.nft("list ruleset")
    server = gateway.server(4, OPEN)
    gateway.send(server, b"no", b"yes")
    assert server.recv(9) == b"yes"


def follows_the_fail_mode(gateway, text, times=1):
    servers = {port: [gateway.server(f, port) for f in FAMILIES] for port in (CLOSED, OPEN, PLAIN)}
    for each in servers.values():
        for server in each:
            gateway.send(server, *[text] * times)
    for server in (*servers[OPEN], *servers[PLAIN]):
        assert server.recv(9) == text
    assert silent(servers[CLOSED][0])
    servers[CLOSED][1].setblocking(False)
    with pytest.raises(BlockingIOError):
        servers[CLOSED][1].recv(9)
    gateway.site.close_sockets()


@pytest.mark.parametrize(
    ("text", "counter", "restarts", "words"),
    [
        (b"raise", "failed", 0, "obey.py:14: ZeroDivisionError"),
        (b"die", "failed", 1, "its process ended"),
        (b"hang", "late", 1, "no answer within 1000 ms"),
    ],
)
def test_one_that_fails_follows_the_fail_mode_and_comes_back(
    gateway, text, counter, restarts, words
):
    before = gateway.report().counters
    follows_the_fail_mode(gateway, text)
    for name, port in (("closed", CLOSED), ("open", OPEN)):
        for counted, more in ((f"{name}_{counter}", 2), (f"{name}_starts", restarts)):
            gateway.counted(counted, before[f"classifier_{counted}"] + more)
        server = gateway.server(6, port)
        gateway.send(server, b"no", b"yes")
        assert server.recv(9) == b"yes"
    assert sum(words in alarm for alarm in gateway.report().alarms) == 2


def test_without_classd_the_kernel_follows_the_fail_mode(gateway):
    gateway.classd.send_signal(signal.SIGSTOP)
    follows_the_fail_mode(gateway, b"yes", times=17)
    gateway.kill()
    follows_the_fail_mode(gateway, b"yes")


def test_under_a_flood_other_rules_lose_nothing(gateway, site):
    """Existing flows of the flooded rule pass, as do new flows of a plain rule or another
    classifier.
    """
    old = [(s, gateway.send(s, b"yes")) for s in (gateway.server(f, CLOSED) for f in FAMILIES)]
    assert [server.recv(9) for server, _ in old] == [b"yes"] * 2
    others = [gateway.server(f, port) for f in FAMILIES for port in (PLAIN, OPEN)]
    with entered(site.client):
        flood = subprocess.Popen([sys.executable, "-c", FLOOD, *SERVER.values()])
    try:
        gateway.counted("closed_overflowed", 1000)
        for _ in range(200):
            for server, client in [*old, *((server, gateway.send(server)) for server in others)]:
                client.send(b"yes")
                server.sendto(*server.recvfrom(9))
                assert client.recv(9) == b"yes"
        gateway.counted("closed_overflowed", gateway.count("closed_overflowed") + 1000)
        gateway.counted("open_accepted", 400)
        assert gateway.count("closed_dropped"), "it went on judging"
    finally:
        flood.kill()
        flood.wait()
    # The queue is still full for a moment, and would drop the first packet of the next test.
    server = old[0][0]
    wait_for("a new flow passes", lambda: gateway.send(server, b"yes") and not silent(server))


@both
def test_a_first_packet_that_is_merged_from_segments_is_judged_once(gateway, family):
    server = gateway.server(family, CLOSED)
    client = gateway.send(server)
    client.setsockopt(socket.SOL_UDP, UDP_SEGMENT, 2)
    client.send(b"yes")  # The classifier knows neither "ye" nor "s".
    assert [server.recv(9), server.recv(9)] == [b"ye", b"s"]


def test_the_old_code_answers_while_the_new_cannot_start(gateway):
    def alarms():
        return [at for at in gateway.report().conditions if at.code == "classifier_outdated"]

    def passes():
        server = gateway.server(4, CLOSED)
        gateway.send(server, b"yes")
        assert server.recv(9) == b"yes"
        gateway.site.close_sockets()

    others = [o for o in gateway.orders if o.name != "closed"]
    (closed,) = (o for o in gateway.orders if o.name == "closed")
    gateway.order([*others, msgspec.structs.replace(closed, code="import nowhere")])
    try:
        wait_for("an alarm", lambda: "'nowhere'" in str(alarms()))
        passes()
        starts = gateway.count("closed_starts")
        gateway.send(gateway.server(4, CLOSED), b"die")
        gateway.site.close_sockets()
        gateway.counted("closed_starts", starts + 1)
        passes()
        gateway.order(gateway.orders)
        wait_for("no alarm", lambda: not alarms())
    finally:
        gateway.kill()
        gateway.order(gateway.orders)


def test_code_that_never_started_follows_the_fail_mode(gateway):
    gateway.kill()
    gateway.order([msgspec.structs.replace(o, code="import nowhere") for o in gateway.orders])
    try:
        gateway.start(names=())
        wait_for("alarms", lambda: str(gateway.report().alarms).count("'nowhere'") == 3)
        follows_the_fail_mode(gateway, b"yes")
    finally:
        gateway.kill()
        gateway.order(gateway.orders)
