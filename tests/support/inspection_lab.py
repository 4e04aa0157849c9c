"""A lab with strict TCP, NAT and an inspection engine on each gateway, and traffic for it."""

import os
import select
import socket
import subprocess
import sys
import tempfile
from contextlib import ExitStack, contextmanager
from itertools import cycle, product
from pathlib import Path

from hafw.kernel.netns import entered
from hafw.lab.lab import Lab
from hafw.lab.timeouts import wait_until
from hafw.runtime.clients import api
from hafw.runtime.clients.client import Unavailable, ask_hafwd
from tests.bench.balance import suricata_command
from tests.support import inspection_engine
from tests.support.commands import HAFWCTL
from tests.support.inspection_engine import SIGNATURE
from tests.support.network import run
from tests.support.paths import ROOT
from tests.support.policy_namespaces import CLIENT, FAMILY, INNER, SERVER, VIP_WAN
from tests.support.site import Site
from tests.support.waiting import wait_for

SURICATA = ROOT / os.environ.get("HAFW_SURICATA", "build/suricata")
PLAIN_PORT, PORT = 6000, 8080
POLICY = """
zones: {lan: [lan], wan: [wan]}
inspection: {queue: 4, queues: 2}
rules:
  - {from: lan, to: wan, tcp: 6000, action: accept}
  - {from: lan, to: wan, action: accept, inspect: true}
  - {from: wan, to: lan, action: accept, sync: never}
nat:
  masquerade: [{from: lan, to: wan}]
  dnat: [{on: [wan, lan], ports: 8080, to: [192.0.2.20, "2001:db8:1::20"], inspect: true}]
"""
RULE = f'drop tcp any any -> any any (flow:established; content:"{SIGNATURE.decode()}"; sid:1;)\n'
WAYS = {
    "snat": ("client", CLIENT, SERVER, "server", SERVER),
    "dnat": ("server", SERVER, VIP_WAN, "client", INNER),
    "hairpin": ("client", CLIENT, VIP_WAN, "client", INNER),
}
"""The client's host and address, the address that it dials, and the server's host and address."""
SILENCE_S = 4
_CLIENT_PORTS = cycle(range(20_000, 30_000))
"""A random port could be that of an earlier connection, which engines and conntrack remember."""


class Cluster(Site):
    """A lab with an engine on each gateway."""

    def __init__(self, lab, folder, uses_suricata):
        super().__init__(lab)
        self.engines, self._folder, self._uses_suricata = {}, folder, uses_suricata

    def start_engine(self, node):
        """Start a node's engine. On gw2, Suricata runs without root."""
        command = [sys.executable, inspection_engine.__file__]
        command += [self.lab.paths(node).inspection_socket, "4", "5"]
        if self._uses_suricata:
            assert (SURICATA / ".installed").exists(), "run `make install-system`"
            (own := self._folder / node).mkdir(exist_ok=True)
            own.chmod(0o777)
            settings = (ROOT / "examples/suricata/hafw.yaml").read_text()
            (own / "hafw.yaml").write_text(settings.replace("NODE", node))
            (own / "rules").write_text(RULE)
            command = [
                *suricata_command(SURICATA), "-q4", "-q5",
                "--include", own / "hafw.yaml", "-S", own / "rules", "-l", own,
                "--set", "unix-command.enabled=no", "--set", "stream.reassembly.depth=0",
            ]  # fmt: skip
            command += ["--user", "nobody"] if node == "gw2" else []
        self.engines[node] = subprocess.Popen([*self.lab.nsenter(node), *command])
        self.expect(node, "notes", "inspection_runs")

    def kill_engine(self, node):
        engine = self.engines.pop(node)
        engine.kill()
        engine.wait()

    def rows(self, node, table):
        reply = ask_hafwd(self.lab.paths(node), api.Status())
        return [] if isinstance(reply, Unavailable) else reply.result[table]

    def expect(self, node, table, text):
        found = wait_until(30, lambda: text in str(self.rows(node, table)), poll_s=0.1)
        assert found, f"{node} lacks {text}: {self.rows(node, table)}"

    def try_move(self, node):
        return self.execute(node, HAFWCTL, "group", "move", "main", node, "--yes", "--wait", "10")

    def wait_active(self, node):
        wait_for(f"{node} is ACTIVE", lambda: self.holders() == [node])

    def tracks(self, node, connection):
        listing = "conntrack", "-L", "-p", "tcp", "--sport", str(connection[0].getsockname()[1])
        return bool(run(*self.lab.nsenter(node), *listing, "-s", connection[0].getsockname()[0]))


@contextmanager
def running_cluster(folder, cluster_text, uses_suricata):
    """Run a lab with `POLICY` and an engine on each gateway."""
    (folder / "cluster.yaml").write_text(cluster_text + "damping: {quiet_s: 1, quiet_s_max: 2}\n")
    (folder / "policy.yaml").write_text(POLICY)
    engines = tempfile.TemporaryDirectory(dir="/run")  # Only root can enter `folder`.
    Path(engines.name).chmod(0o755)
    made = Cluster(Lab(folder / "cluster.yaml"), Path(engines.name), uses_suricata)
    made.lab.up(heartbeat_ms=100, lease_ms=1000)
    try:
        for node in made.gateways:
            made.expect(node, "alarms", "no program reads queue 4")
            made.start_engine(node)
        yield made
    finally:
        for node in [*made.engines]:
            made.kill_engine(node)
        made.lab.down()
        engines.cleanup()


@contextmanager
def connector(cluster):
    """Yield a function that opens a connection of each kind in both families."""

    def make(host, family, address, port):
        with entered(f"hafw-{host}"):
            made = stack.enter_context(socket.socket(FAMILY[family]))
        made.settimeout(20)
        made.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        made.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        made.bind((address[family], port))
        return made

    def one(way, family, port):
        here, source, dialled, there, target = WAYS[way]
        client = make(here, family, source, next(_CLIENT_PORTS))
        with make(there, family, target, port) as listener:
            listener.listen()
            client.connect((dialled[family], port))
            server = stack.enter_context(listener.accept()[0])
        server.settimeout(20)
        return client, server

    cluster.heal(60)
    with ExitStack() as stack:
        yield lambda ways=WAYS, port=PORT: [one(*at, port) for at in product(ways, FAMILY)]


def carry(sender, receiver, data):
    sender.sendall(data)
    received = b""
    while len(received) < len(data):
        received += receiver.recv(len(data)) or b"the end"
    assert received == data


def exchange(connections, rounds=3, size=1000):
    for _, (client, server) in product(range(rounds), connections):
        carry(client, server, b"q" * size)
        carry(server, client, b"a" * size)


def attack(connections):
    """Send the signature in three segments, of which the first two arrive."""
    for sender, receiver in connections:
        carry(sender, receiver, SIGNATURE[:5])
        carry(sender, receiver, SIGNATURE[5:10])
        sender.sendall(SIGNATURE[10:])


def assert_silent(connections):
    ready = select.select([receiver for _, receiver in connections], [], [], SILENCE_S)[0]
    assert not ready, [(at.getsockname(), at.getpeername(), at.recv(100)) for at in ready]
