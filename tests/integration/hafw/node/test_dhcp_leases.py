"""Test that the leases of Debian's dnsmasq follow the group, under systemd.

`make install-system` fetches the package.
"""

import socket
from subprocess import PIPE

import pytest

from tests.support.dhcp_lab import LEASES, add_ipv6, dhcp_lab, lease4, lease6, offer4, resolve
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]


class Hosts:
    """The LAN's hosts, which never renew their leases."""

    def __init__(self):
        self._leases = {}
        self._servers = set()

    def add(self, name):
        number = len(self._leases) + 1
        ipv6, server = lease6(number, name)
        self._leases[name] = lease4(number, name, f"192.0.2.{100 + number}"), ipv6
        self._servers.add(server)
        assert len(self._servers) == 1, "the server's DUID has changed"

    def assert_known(self):
        for name, (ipv4, ipv6) in self._leases.items():
            assert (resolve(name), resolve(name, socket.AF_INET6)) == (ipv4, ipv6)
            assert offer4(99, wanted=ipv4) != ipv4


def has_router(site):
    client = site.lab.spawn("client", ["ip", "-6", "route", "show", "proto", "ra"], stdout=PIPE)
    return b"default via fe80::200:5eff:fe00:101" in client.communicate()[0]


def await_backup(site):
    def leases(host):
        return host.tried(f"sort {LEASES}").stdout

    wait_for("the BACKUP's leases", lambda: leases(site.backup) == leases(site.active), 30)


def test_leases_follow_a_move_a_split_a_power_cut_and_a_lost_file(lab_alone, tmp_path):
    with dhcp_lab(tmp_path) as site:
        accept_ra = ["sysctl", "-qw", "net.ipv6.conf.lan0.accept_ra=2"]
        assert site.lab.spawn("client", accept_ra).wait() == 0
        add_ipv6(site)
        hosts = Hosts()
        hosts.add("first")
        odd = lease4(50, "a b\n$(touch /run/named)", "192.0.2.150")
        await_backup(site)
        site.move()
        hosts.assert_known()
        assert offer4(99, wanted=odd) != odd
        for host in (site.active, site.backup):
            host.run("test ! -e /run/named")
        wait_for("a router advertisement", lambda: has_router(site), 30)

        # Each gateway gives out leases that the other one does not hear of.
        site.lab.silence(site.active.name, devices=["sync0", "sync1"])
        hosts.add("unsent")
        site.active.wait("hafwctl status --json | grep -q dhcp_leases_not_sent", 90)
        site.power_cut()
        hosts.add("alone")
        assert resolve("unsent") is None
        site.power_on()
        wait_for("the leases are merged", lambda: resolve("unsent"), 30)
        hosts.assert_known()
        assert site.active.run("journalctl -u hafwd").count("dhcp leases merged") == 1

        hosts.add("last")
        await_backup(site)
        site.power_cut()
        hosts.assert_known()
        site.backup.prepare(f"rm {LEASES}")
        site.power_on()
        site.move()
        hosts.assert_known()
        hosts.add("newcomer")
