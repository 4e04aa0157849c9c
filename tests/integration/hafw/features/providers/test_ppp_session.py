"""Test what a gateway sees of a PPP session. A tun device stands for pppd's interface."""

import fcntl
import os
import select
import socket
import struct
import subprocess
from contextlib import closing
from ipaddress import ip_network

import pytest

from hafw.base.paths import NodePaths
from hafw.features.providers import line as line_module
from hafw.features.providers.kernel import LineInstaller
from hafw.features.providers.program_files import HOOK
from hafw.kernel.device_list import read_devices
from hafw.kernel.netns import empty_namespace, entered
from tests.support.checks import with_providers
from tests.support.network import shell

pytestmark = pytest.mark.integration
TUNSETIFF = 0x400454CA
TUN_WITHOUT_HEADER = 0x1001
ASSIGNED = {"IPLOCAL": "100.64.0.2", "IPREMOTE": "100.64.0.1", "DNS1": "100.64.0.53"}
NAME_SERVER = ("198.19.0.1", 53)


@pytest.fixture
def provider():
    """The provider's end of a session."""
    with (
        empty_namespace() as namespace,
        entered(namespace),
        open("/dev/net/tun", "r+b", buffering=0) as tun,
    ):
        fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", b"ppp-dsl", TUN_WITHOUT_HEADER))
        shell("""
            ip address add 100.64.0.2 peer 100.64.0.1 dev ppp-dsl
            ip link set ppp-dsl up
            ip route add default dev ppp-dsl
        """)
        yield tun


@pytest.fixture
def line(provider, tmp_path, monkeypatch):
    """The line of an ACTIVE gateway, whose pppd has called the hook."""
    for root in ("RUN", "LIB"):
        monkeypatch.setenv(f"HAFW_{root}_ROOT", str(tmp_path / root))
    monkeypatch.setattr(line_module, "has_carrier", lambda _interface: True)
    config = with_providers()
    with closing(line_module.Line(config, NodePaths("gw1"), "dsl", lambda _: None)) as made:
        made.directory.mkdir(parents=True)
        subprocess.run([HOOK], env=ASSIGNED | {"HAFW_REPORTS": made.directory}, check=True)
        made.follow_role(1)
        made.learn()
        yield made


def answer(provider):
    """Return each IPv4 datagram that waits. Swapping its ends keeps its checksums."""
    while select.select([provider], [], [], 0)[0]:
        packet = os.read(provider.fileno(), 1500)
        if packet[0] >> 4 == 4:
            addresses = packet[16:20] + packet[12:16]
            ports = packet[22:24] + packet[20:22]
            provider.write(packet[:12] + addresses + ports + packet[24:])


def test_the_hook_reports_what_pppd_was_assigned(line):
    reported = line.facts["ppp"]
    assert (reported.value, reported.router, *reported.name_servers) == tuple(ASSIGNED.values())


def test_a_peer_with_the_address_of_a_host_takes_none_of_its_traffic(line):
    shell("""
        ip link add lan0 up type veth peer name host
        ip link set host up
        ip address add 192.0.2.1/24 dev lan0
        ip address flush dev ppp-dsl
        ip address add 100.64.0.2 peer 192.0.2.10 dev ppp-dsl
    """)
    assigned = ASSIGNED | {"IPREMOTE": "192.0.2.10", "HAFW_REPORTS": line.directory}
    subprocess.run([HOOK], env=assigned, check=True)
    line.learn()
    assert "dev ppp-dsl" in shell("ip route get 192.0.2.10")
    device = next(device for device in read_devices() if device.name == "ppp-dsl")
    line.update(device, [ip_network("192.0.2.0/24")], [])
    assert line.plan.refusal is None
    assert not LineInstaller().install([], line.plan.default_routes, [], now=0.0)
    assert "dev lan0" in shell("ip route get 192.0.2.10")
    assert "dev ppp-dsl" in shell("ip route get 198.19.0.1")


def test_a_session_that_stops_forwarding_is_a_failure(provider, line, monkeypatch):
    device = next(device for device in read_devices() if device.name == "ppp-dsl")
    now = line_module.boot_time()
    monkeypatch.setattr(line_module, "boot_time", lambda: now)

    def is_failed_after(seconds, *, is_answered):
        nonlocal now
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as client:
            for _ in range(seconds):
                client.sendto(b"?", NAME_SERVER)
                if is_answered:
                    answer(provider)
                now += 1
                line.update(device, [], [])
        return "provider_unanswered" in [row.code for row in line.conditions()]

    assert not is_failed_after(12, is_answered=True)
    assert not is_failed_after(5, is_answered=False)
    assert is_failed_after(7, is_answered=False)
    assert not is_failed_after(1, is_answered=True)
