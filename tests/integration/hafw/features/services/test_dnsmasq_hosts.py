"""Test hafw's verdicts on dnsmasq's files against what the real dnsmasq gives a host."""

import socket
import subprocess
from contextlib import suppress

import pytest

from hafw.kernel.netns import entered
from tests.support.dnsmasq_files import HARMFUL, WORKING
from tests.support.network import Port, add_addresses, cable, ip, namespaces, sysctl
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.system, pytest.mark.gate("setup")]
GATEWAY = "hafw-dnsmasq-gw"
HOST = "hafw-dnsmasq-host"
VIP = "192.0.2.254"
SILENCE_S = 1.5
DISCOVER = b"\1\1\6\0test\0\0\x80\0" + bytes(16) + b"\2\0\0\0\0\7" + bytes(202)
DISCOVER += b"c\x82Sc" + bytes([53, 1, 1, 55, 2, 3, 6, 255])
QUERY = b"id\1\0\0\1\0\0\0\0\0\0\7version\4bind\0\0\x10\0\3"


@pytest.fixture(scope="module", autouse=True)
def _network():
    with namespaces(GATEWAY, HOST):
        cable(Port(GATEWAY, "lan0", ["192.0.2.1/24"]), Port(HOST, "eth0", ["192.0.2.10/24"]))
        # dnsmasq reads interfaces by index, and needs the parent first, as on a gateway.
        ip(GATEWAY, "link add hv1-lan index 100000 link lan0 up type macvlan mode bridge")
        add_addresses(GATEWAY, "hv1-lan", VIP)
        sysctl(GATEWAY, "net.ipv4.conf.all.arp_ignore=1", "net.ipv4.conf.all.arp_announce=2")
        for name in ("all", "lan0", "hv1-lan"):
            sysctl(GATEWAY, f"net.ipv4.conf.{name}.rp_filter=0")
        yield


def replies(request, address, port, own_port, wait_s):
    """Return all replies. Once there is one, a second comes at once or not at all."""
    with entered(HOST):
        host = socket.socket(type=socket.SOCK_DGRAM)
    found = []
    with host, suppress(TimeoutError, ConnectionRefusedError):
        host.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
        host.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"eth0")
        host.bind(("", own_port))
        host.settimeout(wait_s)
        host.sendto(request, (address, port))
        while True:
            found.append(host.recv(2000))
            host.settimeout(SILENCE_S / 3)
    return found


def is_right(offer):
    """Return True if an offer has a free address, and the VIP as router and name server."""
    options = {}
    rest = offer[240:]
    while rest[0] != 255:
        options[rest[0]] = rest[2 : 2 + rest[1]]
        rest = rest[2 + rest[1] :]
    is_free = offer[19] not in (1, 2, 254)
    return is_free and options.get(3) == options.get(6) == socket.inet_aton(VIP)


def serves_hosts(text, directory, wait_s):
    """Run dnsmasq with a file, and return True if it starts and a host gets correct service."""
    file = directory / "dnsmasq.conf"
    file.write_text(text)
    log = directory / "log"
    argv = ["ip", "netns", "exec", GATEWAY, "dnsmasq", "--no-daemon", f"--conf-file={file}"]
    argv += ["--no-ping", "--no-resolv", "--leasefile-ro"]
    with log.open("w") as output, subprocess.Popen(argv, stderr=output) as dnsmasq:
        try:
            wait_for("dnsmasq", lambda: dnsmasq.poll() or "read /etc/hosts" in log.read_text())
            offers = replies(DISCOVER, "255.255.255.255", 67, 68, wait_s)
            if not offers or not all(map(is_right, offers)):
                return False
            return bool(replies(QUERY, VIP, 53, 0, wait_s))
        finally:
            dnsmasq.terminate()


@pytest.mark.parametrize("name", WORKING)
def test_an_accepted_file_serves_hosts(name, tmp_path):
    assert serves_hosts(WORKING[name], tmp_path, wait_s=20)


@pytest.mark.parametrize("name", HARMFUL)
def test_a_refused_file_does_not(name, tmp_path):
    assert not serves_hosts(HARMFUL[name][0], tmp_path, wait_s=SILENCE_S)
