"""Follow docs/tutorial.md with real daemons, on the network of the site test.

The commands run as the page has them, with two exceptions: systemd is imitated, because the
machines lack it, and cluster.yaml gets slower timers.
"""

import json
import logging
import re
import socket
import ssl
import threading
from contextlib import ExitStack
from dataclasses import replace
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from itertools import product
from pathlib import Path

import pytest

from hafw.kernel.netns import entered
from hafw.lab.namespaces import namespace_path
from hafw.lab.timeouts import run_with_idle_timeout, wait_until
from tests.site import tutorial
from tests.site.features import TEST_SETTINGS
from tests.site.model import Fault, State
from tests.site.network import COMMAND_S, PROGRAMS, SITE_PREFIXES, Network, namespace_of
from tests.site.paths import DHCP_PORT, INTERNET, UPLINKS, VIP, Place, prefixes
from tests.site.traffic import _discover
from tests.site.tutorial import CLUSTER, Action, Command, File
from tests.support.waiting import wait_for

pytestmark = [
    pytest.mark.integration,
    pytest.mark.system,
    pytest.mark.gate("setup"),
    pytest.mark.early,
]
log = logging.getLogger(__name__)
HOSTS = {"pc": "lan", "visitor": "guest", "web": "dmz", "outside": "internet"}
"""The site's host for each prompt of the page that is not a node."""
GATEWAYS = ("gw1", "gw2")
CHECK = re.compile(r"ping |curl |hafwctl (status|conntrack list|cluster history)")
"""The commands that change nothing, and that a reader repeats until the site has settled."""
SERVICE = re.compile(r"unit: (\S+), files: \[/etc/[^/]+/")
SETTLE_S = 30
SETTINGS = TEST_SETTINGS | {"sync": {"beacon_ms": 100}}
"""The page's moves do not wait, and are refused while a beacon of hafw-syncd is late."""
SLOW_TIMERS = "".join(f"{key}: {json.dumps(value)}\n" for key, value in SETTINGS.items())


class BareNetwork(Network):
    """The site's network, on whose gateways only the tutorial starts services."""

    def _start_services(self, machine):
        pass

    def with_keys(self, text):
        """Replace the placeholders of WireGuard's keys."""
        text = text.replace("GATEWAY-PRIVATE-KEY", self._keys["gateway"][0])
        return text.replace("BRANCH-PUBLIC-KEY", self._keys["branch"][1])


class WebServer(ThreadingHTTPServer):
    address_family = socket.AF_INET6

    def server_bind(self):
        """Bind without looking up the host's name."""
        self.socket.bind(self.server_address)


class Reader:
    """Someone who does what the tutorial says."""

    def __init__(self, folder, stack):
        self._folder, self._stack, self._state = folder, stack, State()
        self._network = BareNetwork(self._state, folder, PROGRAMS)
        self._machines = self._network.machines
        self._units = {name: [] for name in self._machines}
        self._declared = []
        self._session = ()
        self._setups = {}
        stack.callback(self._network.close)
        self._network.build()
        self._network.follow(self._state)
        self._prepare_hosts()

    def follow(self, item):
        match item:
            case File():
                self._write(item)
            case Command():
                self._type(item)
            case Action("finish setup"):
                self._finish_setup()
            case Action("open the session"):
                self._open_session()
            case Action("use the session"):
                self._use_session()
            case Action("connect a laptop"):
                self._connect_laptop()
            case Action(words):
                self._switch_fault(*words.split())

    def _prepare_hosts(self):
        """Make the providers depend on NAT for IPv4, and start the web server."""
        for prefix in (SITE_PREFIXES[0], prefixes("lan")[0]):
            self._type(Command("outside", f"ip route del {prefix}"))
        for uplink in UPLINKS:
            for vip, own in zip(
                Place(uplink, VIP["main"]).addresses, INTERNET.addresses, strict=True
            ):
                self._type(Command("outside", f"ip route add {vip} dev {uplink} src {own}"))
        key, certificate = self._folder / "web.key", self._folder / "web.pem"
        options = f"-x509 -newkey ed25519 -nodes -subj /CN=web -keyout {key} -out {certificate}"
        self._type(Command("web", f"openssl req {options}"))
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
        context.load_cert_chain(certificate, key)
        with entered(namespace_of("dmz")):
            server = self._stack.enter_context(WebServer(("::", 443), SimpleHTTPRequestHandler))
        server.socket = context.wrap_socket(
            server.socket, server_side=True, do_handshake_on_connect=False
        )
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self._stack.callback(server.shutdown)

    # ---- files and commands ---------------------------------------------------------------------

    def _write(self, file):
        """Write a file on gw1. hafw gets the services' files, and `_type` starts their units."""
        text = self._network.with_keys(file.text)
        if file.path == CLUSTER:
            self._declared = SERVICE.findall(text)
            # The only part of /etc that a machine has to itself is /etc/hafw.
            text = SERVICE.sub("files: [/etc/hafw/", text) + SLOW_TIMERS
        (self._machines["gw1"].etc / Path(file.path).name).write_text(text)

    def _type(self, command):
        log.info("%s: %s", command.host, command.line)
        words = command.line.split()
        if words[:2] == ["hafwctl", "setup"]:
            self._begin_setup(command)
        else:
            self._run(command)
        if command.line == "hafwctl config apply":
            for name, unit in product(GATEWAYS, self._declared):
                self._enable(name, unit)

    def _run(self, command):
        if command.host in HOSTS:
            enter = ["nsenter", f"--net={namespace_path(namespace_of(HOSTS[command.host]))}"]
        else:
            enter = self._machines[command.host].enter
        shell = [*enter, "env", "-i", f"PATH={PROGRAMS}:/usr/sbin:/usr/bin", "sh", "-c"]
        outputs = []

        def is_met():
            done = run_with_idle_timeout([*shell, command.line], COMMAND_S)
            outputs.append(done.stdout + done.stderr)
            return command.is_met_by(done.returncode, outputs[-1])

        # A packet that must not pass gets no second chance to be lost.
        is_repeated = CHECK.match(command.line) and (command.shown or not command.must_fail)
        is_passed = wait_until(SETTLE_S, is_met, poll_s=0.2) if is_repeated else is_met()
        log.info("%s", outputs[-1])
        assert is_passed, f"{command}\n{outputs[-1]}"

    def _enable(self, name, unit):
        if unit not in self._units[name]:
            self._units[name].append(unit)
            self._start(name, unit)

    def _start(self, name, unit):
        machine = self._machines[name]
        if unit == "hafwd":
            machine.start_hafwd()
        elif unit == "dnsmasq":
            machine.spawn(
                "dnsmasq", "--conf-file=/etc/hafw/site.conf", "--keep-in-foreground",
                "--no-resolv", "--leasefile-ro", "--pid-file=", "--log-facility=-",
            )  # fmt: skip
        else:
            assert unit == "wg-quick@wg0"
            assert machine.spawn("wg-quick", "up", "/etc/hafw/wg0.conf").wait() == 0

    # ---- setup ----------------------------------------------------------------------------------

    def _begin_setup(self, command):
        """Start setup or a join, each of which waits until all nodes have joined."""
        answer = "no"
        if command.line.endswith("join"):
            answer = self._await_setup("gw1", rf"On {command.host}:\n(.*)\n")[1]
        script = f"echo '{answer}' | {PROGRAMS}/{command.line}"
        machine = self._machines[command.host]
        self._setups[command.host] = machine.spawn("sh", "-c", script, name="setup")

    def _setup_output(self, name):
        return (self._machines[name].folder / "setup.log").read_text()

    def _await_setup(self, name, pattern):
        """Wait until the output of a node's setup matches a pattern, and return the match."""

        def search():
            return re.search(pattern, self._setup_output(name))

        wait_until(
            COMMAND_S, lambda: search() or self._setups[name].poll() is not None, poll_s=0.1
        )
        assert search(), self._setup_output(name)
        return search()

    def _finish_setup(self):
        for name in self._setups:
            self._await_setup(name, "start hafwd here")
            self._enable(name, "hafwd")
        wait_until(COMMAND_S, lambda: self._setups["gw1"].poll() is not None, poll_s=0.1)
        for name, process in self._setups.items():
            assert process.poll() == 0, self._setup_output(name)

    # ---- what the page asks for in words --------------------------------------------------------

    def _switch_fault(self, *words):
        """Begin a fault of the site test, such as `off gw1`, or end it with `undo`."""
        if words[0] == "undo":
            self._state = replace(self._state, faults=self._state.faults - {Fault(*words[1:])})
        else:
            assert words[0] in ("cut", "off"), words
            self._state = self._state.with_fault(*words)
        for machine in self._network.follow(self._state):
            for unit in reversed(self._units[machine.name]):
                self._start(machine.name, unit)

    def _open_session(self):
        address = INTERNET.address(4), 22
        with entered(namespace_of("internet")):
            listener = self._stack.enter_context(socket.create_server(address))
        with entered(namespace_of("lan")):
            client = self._stack.enter_context(socket.create_connection(address, SETTLE_S))
        server = self._stack.enter_context(listener.accept()[0])
        server.settimeout(SETTLE_S)
        self._session = server, client

    def _use_session(self):
        """Send both ways. The server is first, because only a replica lets its packet in."""
        for sender, receiver in (self._session, reversed(self._session)):
            sender.sendall(b"x")
            assert receiver.recv(1) == b"x"

    def _connect_laptop(self):
        with entered(namespace_of("guest")):
            laptop = socket.socket(type=socket.SOCK_DGRAM)
        with laptop:
            laptop.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
            laptop.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"guest")
            laptop.bind(("", DHCP_PORT + 1))
            laptop.settimeout(1)

            def ask():
                laptop.sendto(_discover(b"test"), ("<broadcast>", DHCP_PORT))
                try:
                    return laptop.recv(2000)
                except TimeoutError:
                    return None

            offer = wait_for("the laptop is offered an address", ask, SETTLE_S)
        assert re.fullmatch(r"10\.0\.2\.1\d\d", socket.inet_ntoa(offer[16:20]))
        for option in (3, 6):  # The router and the name server (RFC 2132).
            assert bytes([option, 4]) + socket.inet_aton("10.0.2.254") in offer[240:]


def test_a_reader_builds_the_reference_site(tmp_path, caplog):
    caplog.set_level(logging.INFO, __name__)  # A failure shows the transcript.
    with ExitStack() as stack:
        reader = Reader(tmp_path, stack)
        for item in tutorial.items_of(tutorial.PAGE.read_text()):
            reader.follow(item)
