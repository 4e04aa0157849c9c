"""Build a two-port pair with setup's dialogue, behind a DHCP server that serves only one MAC."""

import os
import subprocess
from contextlib import closing

import pytest

from hafw.config.load import load_cluster
from hafw.lab.drills.faults import ClusterObserver
from hafw.lab.lab import Lab
from tests.support.busy_connections import connections
from tests.support.doctor import shell
from tests.support.operated_site import LONG_S, BareMachines
from tests.support.own_lab import FOLDER
from tests.support.provider import ADDRESS, running_provider, unpacked_programs
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("providers")]
CARD = "52:54:00:00:00:01"
ANSWERS = {
    "name of the cluster": "lab",
    "roles": "",
    "kind of provider": "",
    "MAC": "",
    "IPv6 prefix": "",
    "other gateway": "",
    "its addresses": "",
    "witness": "",
    "its address": "192.0.2.9",
    "VIP": "",
    "ssh": "",
    "write": "",
    "move": "",
}
SYSTEM_CLIENT = """
mount -t tmpfs tmpfs /run
mount -t tmpfs tmpfs /var/lib
exec dhcpcd --nobackground --ipv4only --noarp --config /dev/null --script /bin/true wan0
"""
CLIENT = """
ip -6 address flush dev lan0 scope global
ip -6 route flush default
sysctl -qw net.ipv6.conf.lan0.accept_ra=1 net.ipv6.conf.lan0.autoconf=1
"""


def make_bare(gateways):
    """Leave only the IPv4 address on the LAN, and give gw1 the card that the provider knows."""
    for gateway in gateways:
        shell("ip address flush dev wan0; ip -6 address flush dev lan0 scope global", gateway)
        shell("ip link set wan0 down; ip -6 route flush default", gateway)
    if "gw1" in gateways:
        shell(f"ip link set wan0 address {CARD} up", "gw1")


@pytest.fixture
def site(lab_alone, tmp_path, monkeypatch):
    """Yield the machines of a small office, without hafw."""
    monkeypatch.setenv("PATH", f"{os.environ['PATH']}:{unpacked_programs()}")
    lab = Lab(FOLDER / "small-office.yaml")
    lab.up(bare=True)
    try:
        make_bare(lab.gateways)
        shell(CLIENT, "client")
        with closing(BareMachines(lab, tmp_path)) as made:
            yield made
    finally:
        lab.down()


def run_setup(site, tmp_path):
    """Answer setup's questions, and let it end the system's DHCP client."""
    gw1 = site.machines["gw1"]
    gw1.start(subprocess.DEVNULL, "unshare", "--mount", "sh", "-ec", SYSTEM_CLIENT)
    wait_for("gw1 has a lease", lambda: "default" in shell("ip route", "gw1"), 60)
    (tmp_path / "answers").write_text("".join(f"{answer}\n" for answer in ANSWERS.values()))
    setup = gw1.hafwctl("setup", "--lease-ms", "1000", given=tmp_path / "answers")
    site.join("gw1", "gw2", "wit")
    gw1.says("^the provider's port is free")
    assert "inet " not in shell("ip address show wan0", "gw1")
    gw1.says("^start hafwd here")
    site.start_hafwd("gw1")
    gw1.ends(setup, 0, LONG_S)


def test_a_backup_and_a_replaced_gateway_keep_the_line(site, tmp_path):
    with running_provider("hafw-server", "wan0", CARD, tmp_path):
        run_setup(site, tmp_path)
        written = (site.machines["gw1"].etc / "cluster.yaml").read_text()
        site.run("gw2", "backup", tmp_path / "site.backup")
        site.lose("gw1", "gw2", "wit")
        make_bare(site.lab.gateways)
        site.build("gw2", ("gw1", "wit"), "restore", tmp_path / "site.backup")
        site.lose("gw2")
        make_bare(["gw2"])
        site.bring_in("gw1", "replace", "gw2")
        site.wait_healthy("gw1", "gw2", "wit")
        for gateway in site.lab.gateways:
            assert (site.machines[gateway].etc / "cluster.yaml").read_text() == written
            assert ADDRESS in shell("ip address show hp-isp", gateway)


def test_connections_survive_a_power_cut_without_the_dhcp_server(site, tmp_path):
    with running_provider("hafw-server", "wan0", CARD, tmp_path) as provider:
        run_setup(site, tmp_path)
        line = load_cluster(site.machines["gw2"].etc / "cluster.yaml").providers["isp"]
        assert (line.dhcp, line.mac, line.delegate) == (True, CARD, {"lan": 0})
        assert CARD not in shell("ip link show wan0", "gw1")
        addresses = "ip -6 address show dev lan0 -tentative"
        wait_for("the prefix", lambda: "2001:db8:7000:" in shell(addresses, "client"), 60)
        status = {}

        def is_promised():
            status.update(site.status("gw1"))
            return status["survives_any_loss"] and not status["problems"]

        wait_for(lambda: f"{status['problems']} {status['survival']}", is_promised, 60)
        for gateway in site.lab.gateways:
            only = "--only", "features", "--only", "sysctl", "--only", "links", "--only", "cluster"
            findings = site.ask(gateway, "doctor", *only)["findings"]
            assert not findings, str(findings)
        provider.stop()
        observer = ClusterObserver(site.lab)
        with connections():
            assert f"{ADDRESS}:" in shell("ss -Htn state established", "server")
            for reading in observer.strict("before"):
                assert (reading.tcp_loose, reading.tcp_be_liberal) == (0, 0)
            (holder,) = observer.open_gateways()
            (successor,) = observer.others(holder)
            site.lab.silence(holder)
            site.lab.power_off(holder)
            wait_for(f"{successor} takes over", lambda: observer.open_gateways() == [successor])
