"""Ask the real DNS and DHCP servers, on one gateway's interfaces without a cluster."""

import asyncio
import json
import os
import signal
import socket
import subprocess
import sys
from contextlib import ExitStack
from pathlib import Path

import pytest

from hafw.base.paths import NodePaths
from hafw.features.services import checking, commands, probe, probe_judge
from hafw.features.services.probe import ServiceProbe, ask_program
from hafw.features.services.probe_judge import questions_of
from hafw.kernel.netns import entered
from tests.support.config_edits import edited
from tests.support.network import namespaces, shell
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
NAMESPACE = "hafw-asked"
INTERFACES = """
ip link set lo up
for segment in lan,192.0.2,1 wan,198.51.100,2; do
    IFS=,; set -- $segment
    ip link add ${1}0 up type veth peer name ${1}-switch
    ip link set ${1}-switch up
    ip link add hv1-$1 link ${1}0 address 00:00:5e:00:01:01 up type macvlan mode private
    ip address add $2.1/24 dev ${1}0
    ip address add 2001:db8:$3::1/64 dev ${1}0 nodad
    ip address add $2.254/32 dev hv1-$1
    ip address add 2001:db8:$3::fe/128 dev hv1-$1 nodad
done
ip route add default via 198.51.100.9
ip neighbour add 198.51.100.9 lladdr 02:00:00:00:00:09 dev wan0
"""
RANGE = "dhcp-range=192.0.2.100,192.0.2.199,255.255.255.0"
GUIDE = f"interface=hv* bind-dynamic {RANGE}"
ROUTER = "dhcp-option=3,192.0.2.254"
LAN_DNS = {"DNS 192.0.2.254", "DNS 2001:db8:1::fe"}
ALL_DNS = LAN_DNS | {"DNS 198.51.100.254", "DNS 2001:db8:2::fe"}
VIP_DHCP = {"DHCP 192.0.2.254"}
CARD_DHCP = {"DHCP 192.0.2.1"}
OWN_ROUTER = "hosts on lan get gw1's own address 192.0.2.1 as their router"


class Gateway:
    """The interfaces of gw1, the programs that run there, and a tap on the switch's side."""

    def __init__(self, folder, programs, stack):
        self.folder = folder
        self._programs = programs
        self._stack = stack
        self._taps = []
        for segment in ("lan", "wan"):
            tap = stack.enter_context(socket.socket(socket.AF_PACKET, socket.SOCK_RAW))
            tap.bind((f"{segment}-switch", 3))
            tap.setblocking(False)
            self._taps.append(tap)

    def start(self, *argv, ready):
        """Start a program, and wait until its output has the word `ready`."""
        log = self.folder / f"{argv[0]}.log"
        libraries = ":".join(map(str, self._programs.glob("usr/lib/*-linux-gnu")))
        variables = {
            "PATH": f"{self._programs}/usr/sbin:/usr/sbin",
            "LD_LIBRARY_PATH": libraries,
            "KEA_PIDFILE_DIR": str(self.folder),
            "KEA_LOCKFILE_DIR": "none",
        }
        with log.open("w") as output:
            process = subprocess.Popen(argv, stdout=output, stderr=output, env=variables)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        wait_for(log.read_text, lambda: ready in log.read_text() or process.poll(), 60)
        assert process.poll() is None, log.read_text()
        return process

    def dnsmasq(self, options):
        own = f"no-daemon conf-file=/dev/null no-resolv dhcp-leasefile={self.folder}/leases"
        arguments = [f"--{option}" for option in f"{own} server=198.51.100.9 {options}".split()]
        return self.start("dnsmasq", *arguments, ready="started")

    def unbound(self, options):
        file = self.folder / "unbound.conf"
        own = 'username: "" chroot: "" directory: "/" pidfile: "" use-syslog: no'
        file.write_text(f"server: {own} {options}\n")
        return self.start("unbound", "-d", "-c", file, ready="start of service")

    def sent_frames(self):
        """Return the IPv4 frames that have reached the switch."""
        frames = []
        for tap in self._taps:
            while True:
                try:
                    frames.append(tap.recv(2048))
                except BlockingIOError:
                    break
        return [frame for frame in frames if frame[12:14] == b"\x08\x00"]


@pytest.fixture(scope="module")
def programs(tmp_path_factory):
    """Return the directory into which the packages of the servers are unpacked."""
    root = tmp_path_factory.mktemp("programs")
    for pattern in ("unbound", "kea-", "isc-dhcp-server", "lib", "bind9"):
        for package in Path(sys.prefix, "programs").glob(f"{pattern}*.deb"):
            subprocess.run(["dpkg", "-x", package, root], check=True)
    return root


@pytest.fixture
def gateway(tmp_path, programs):
    with ExitStack() as stack:
        stack.enter_context(namespaces(NAMESPACE))
        stack.enter_context(entered(NAMESPACE))
        shell(INTERFACES)
        for device in ("lan0", "wan0", "hv1-lan", "hv1-wan"):
            wait_for(f"{device} has a carrier", lambda name=device: probe.has_carrier(name))
        yield Gateway(tmp_path, programs, stack)


def probe_of(unit):
    config = edited({"services.a": {"unit": unit}})
    return ServiceProbe(config, "gw1", config.services["a"])


def probe_with(options):
    """Return the probe of a dnsmasq whose file has these options."""
    asked = probe_of("dnsmasq")
    asyncio.run(asked.read_files({"/etc/dnsmasq.conf": options.replace(" ", "\n").encode()}))
    return asked


def assert_verdict(unit, answering, words):
    """Assert where a program answers, apart from DNS at own addresses, and what is wrong."""
    config = edited({"services.a": {"unit": unit}})
    service = config.services["a"]
    _, answers = ask_program(service.preset.probing, questions_of(config, "gw1", service))
    places = set()
    for question, answer in answers.items():
        if answer is not None and (question.is_at_vip or question.protocol == "DHCP"):
            places.add(f"{question.protocol} {question.server}")
    assert places == answering
    asked = probe_of(unit)
    assert asyncio.run(asked.ask(1)) == ""
    assert words in asked.wrong_answer
    assert bool(words) == bool(asked.wrong_answer), asked.wrong_answer


@pytest.mark.parametrize(
    ("options", "answering", "words"),
    [
        (GUIDE, ALL_DNS | VIP_DHCP, ""),
        (f"interface=hv1-lan bind-interfaces {RANGE}", LAN_DNS | VIP_DHCP, ""),
        ("interface=hv*", ALL_DNS, ""),
        (f"{GUIDE} port=0", VIP_DHCP, ""),
        (f"{GUIDE} port=5353", VIP_DHCP, ""),
        (f"{GUIDE} dhcp-option=3,192.0.2.7", ALL_DNS | VIP_DHCP, ""),
        (f"{GUIDE} dhcp-option=3 dhcp-option=6", ALL_DNS | VIP_DHCP, ""),
        (f"{GUIDE} dhcp-ignore=tag:!known", ALL_DNS, ""),
        ("interface=hv* dhcp-range=10.7.0.9,10.7.0.99,255.255.255.0", ALL_DNS, ""),
        ("interface=hv* dhcp-relay=192.0.2.254,198.51.100.9", ALL_DNS, ""),
        ("interface=lan0 port=0 dhcp-range=192.0.2.0,proxy", set(), ""),
        (f"interface=lan0 {RANGE} {ROUTER} dhcp-option=6,192.0.2.7", CARD_DHCP, ""),
        (f"interface=lan0 {RANGE}", CARD_DHCP, OWN_ROUTER),
        (RANGE, ALL_DNS | VIP_DHCP | CARD_DHCP, OWN_ROUTER),
        (f"interface=lan0 {RANGE} {ROUTER}", CARD_DHCP, "192.0.2.1 as their name server"),
        (
            f"interface=lan0 {RANGE} {ROUTER} dhcp-option=6,192.0.2.254",
            CARD_DHCP,
            "no DNS answer there",
        ),
    ],
)
def test_dnsmasq_is_judged_without_a_lease_or_a_packet(gateway, options, answering, words):
    gateway.dnsmasq(options)
    assert_verdict("dnsmasq", answering, words)
    asked = probe_with(options)
    assert "get no" not in asyncio.run(asked.verify(lambda: 1))
    assert gateway.sent_frames() == []
    leases = gateway.folder / "leases"
    assert not leases.exists() or leases.read_text() == ""


@pytest.mark.parametrize(
    ("options", "answering", "words"),
    [
        ("interface: 192.0.2.254 interface: 2001:db8:1::fe", LAN_DNS, ""),
        ("interface-automatic: yes access-control: 0.0.0.0/0 allow", ALL_DNS, ""),
        ("interface: 192.0.2.1 access-control: 0.0.0.0/0 allow", set(), ""),
        ("interface: 0.0.0.0 interface: ::0 access-control: 10.0.8.0/24 allow", ALL_DNS, ""),
        (
            "interface: 0.0.0.0 interface: ::0 access-control: 192.0.2.0/24 allow",
            ALL_DNS,
            "hosts on lan that ask 192.0.2.254 get the DNS answer from 192.0.2.1,",
        ),
        (
            "interface: 192.0.2.254 interface: ::0 access-control: 2001:db8:1::/64 allow",
            LAN_DNS | {"DNS 2001:db8:2::fe"},
            "ask 2001:db8:1::fe get the DNS answer from 2001:db8:1::1,",
        ),
    ],
)
def test_unbound_must_answer_from_the_vip(gateway, options, answering, words):
    gateway.unbound(options)
    assert_verdict("unbound", answering, words)
    assert gateway.sent_frames() == []


def test_unbound_checks_the_new_files_in_their_places(programs, tmp_path, monkeypatch):
    monkeypatch.setenv("HAFW_RUN_ROOT", str(tmp_path))
    monkeypatch.setattr(checking, "has_systemd", lambda: False)
    # hafw passes no LD_LIBRARY_PATH on, and this machine may lack the program's libraries.
    libraries = ":".join(map(str, programs.glob("usr/lib/*-linux-gnu")))
    checker = tmp_path / "unbound-checkconf"
    checker.write_text(
        f'#!/bin/sh\nLD_LIBRARY_PATH={libraries} exec {programs}/usr/sbin/unbound-checkconf "$@"\n'
    )
    checker.chmod(0o755)
    monkeypatch.setattr(commands, "PATH", str(tmp_path))
    main = f'include-toplevel: "{tmp_path}/*.conf"\ninclude: {tmp_path}/empty/*.conf'
    own = f'server:\r\n username: ""\r\n directory: {tmp_path}\r\n chroot: {tmp_path}\r\n'
    files = {
        "/etc/unbound/unbound.conf": main,
        f"{tmp_path}/office.conf": f'{own} root-hints: "{tmp_path}/hints"\r\n',
        f"{tmp_path}/hints": "",
    }

    def problems():
        config = edited({"services.a": {"unit": "unbound", "files": [*files], "reload": "true"}})
        contents = {path: text.encode() for path, text in files.items()}
        return asyncio.run(checking.check_services(config, NodePaths("gw1"), contents))

    assert problems() == []
    (tmp_path / "unlisted.conf").write_text("server:\n mistake: yes\n")
    (problem,) = problems()
    assert f"{tmp_path}/unlisted.conf, line 2" in problem


def test_the_answer_of_another_program_does_not_count(gateway):
    gateway.unbound("interface: 0.0.0.0 access-control: 192.0.2.0/24 allow")
    gateway.dnsmasq(f"{GUIDE} port=0")
    assert_verdict("dnsmasq", VIP_DHCP, "")


def test_bind_answers_at_the_vips(gateway):
    file = gateway.folder / "named.conf"
    options = f'directory "{gateway.folder}"; pid-file none; session-keyfile none; recursion no;'
    file.write_text(f"options {{ {options} }}; controls {{}};")
    gateway.start("named", "-g", "-n", "1", "-c", file, ready=" running\n")
    assert_verdict("named", ALL_DNS, "")


@pytest.mark.parametrize(("router", "words"), [("192.0.2.254", ""), ("192.0.2.1", OWN_ROUTER)])
@pytest.mark.parametrize("socket_type", ["raw", "udp"])
def test_kea_must_not_name_a_gateway_as_the_router(gateway, socket_type, router, words):
    options = [{"name": "routers", "data": router}]
    output = {"output": "stderr"}
    settings = {
        "interfaces-config": {"interfaces": ["lan0"], "dhcp-socket-type": socket_type},
        "lease-database": {"type": "memfile", "persist": False},
        "subnet4": [{"id": 1, "subnet": "192.0.2.0/24", "option-data": options}],
        "loggers": [{"name": "kea-dhcp4", "severity": "INFO", "output_options": [output]}],
    }
    file = gateway.folder / "kea.conf"
    file.write_text(json.dumps({"Dhcp4": settings}))
    gateway.start("kea-dhcp4", "-c", file, ready="DHCP4_STARTED")
    assert_verdict("kea-dhcp4-server", CARD_DHCP, words)
    assert all(frame[:6] == frame[6:12] for frame in gateway.sent_frames())


@pytest.mark.parametrize(("router", "words"), [("192.0.2.254", ""), ("192.0.2.1", OWN_ROUTER)])
def test_dhcpd_must_not_name_a_gateway_as_the_router(gateway, router, words):
    file = gateway.folder / "dhcpd.conf"
    subnet = f"subnet 192.0.2.0 netmask 255.255.255.0 {{ option routers {router}; }}"
    file.write_text(f"authoritative; {subnet}")
    leases = gateway.folder / "leases"
    leases.touch()
    gateway.start("dhcpd", "-d", "--no-pid", "-cf", file, "-lf", leases, "lan0", ready="starting")
    assert_verdict("isc-dhcp-server", CARD_DHCP | VIP_DHCP, words)
    assert all(frame[:6] == frame[6:12] for frame in gateway.sent_frames())


@pytest.mark.parametrize(
    ("options", "protocol"), [(f"{GUIDE} port=0", "DNS"), ("interface=hv*", "DHCP")]
)
def test_a_program_that_never_answers_as_its_file_says_fails_the_load(
    gateway, monkeypatch, options, protocol
):
    for module in (probe, probe_judge):
        monkeypatch.setattr(module, "RETRY_S", 0)
    gateway.dnsmasq(options)
    assert f"get no {protocol} answer" in asyncio.run(probe_with(GUIDE).verify(lambda: 1))


def test_a_program_that_hangs_fails_until_it_answers_again(gateway, monkeypatch):
    for name in ("ROUND_S", "RETRY_S"):
        monkeypatch.setattr(probe_judge, name, 0)
    monkeypatch.setattr(probe_judge, "SILENT_ROUNDS_TO_FAIL", 2)
    process = gateway.dnsmasq(GUIDE)
    asked = probe_of("dnsmasq")
    assert asyncio.run(asked.ask(1)) == ""
    os.kill(process.pid, signal.SIGSTOP)
    assert asyncio.run(asked.ask(1)) == ""
    assert "no DNS answer at 192.0.2.254" in asyncio.run(asked.ask(1))
    os.kill(process.pid, signal.SIGCONT)
    assert asyncio.run(asked.ask(1)) == ""
