"""Run the manual's recipe for unbound beside dnsmasq's DHCP, and give hosts wrong answers.

The tests share one cluster under systemd, and must run in order.
"""

import json
import socket
import sys
from contextlib import suppress

import pytest
from ruamel.yaml import YAML

from hafw.features.services.probe_wire import dns_query
from hafw.kernel.netns import entered
from tests.support.booted_office import follow, write_file
from tests.support.dhcp_lab import OPTIONS, VIP, dhcp_lab
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("setup")]
FILE = "/etc/unbound/unbound.conf.d/office.conf"
PACKAGES = f"""
for package in $(ls {sys.prefix}/programs/*.deb | grep -E '/(unbound|dns-root|libev|libprot)'); do
  dpkg-deb --fsys-tarfile $package | tar -xC / --keep-directory-symlink
done
getent passwd unbound >/dev/null || useradd --system --user-group unbound
mkdir -p /var/lib/unbound
cp /usr/share/dns/root.key /var/lib/unbound/
chown -R unbound: /var/lib/unbound
"""


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    options = f"port=0\ndhcp-option=option:dns-server,{VIP}\n"
    with dhcp_lab(tmp_path_factory.mktemp("unbound"), options, PACKAGES) as made:
        yield made


def is_answered(address):
    """Return True if a host gets the address of localhost from the server that it has asked."""
    with entered("hafw-client"):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        client = socket.socket(family, socket.SOCK_DGRAM)
    with client, suppress(OSError):
        client.settimeout(1)
        client.connect((address, 53))
        client.send(dns_query(1, "localhost"))
        return client.recv(512).endswith(bytes((127, 0, 0, 1)))
    return False


def assert_dns():
    for address in (VIP, "2001:db8:1::fe"):
        wait_for(f"{address} answers", lambda vip=address: is_answered(vip), 30)


def service_failures(host):
    problems = json.loads(host.tried("hafwctl status --json").stdout)["problems"]
    return " ".join(row["problem"] for row in problems if row["code"] == "service_failed")


def refusal_of(site, path, edit):
    """Apply an edited file on the BACKUP, and return the output once the cluster has recovered."""
    good = site.backup.run(f"cat {path}")
    write_file(site.backup, path, edit(good))
    result = site.backup.tried("hafwctl config apply --yes")
    assert result.returncode, result.stdout
    write_file(site.backup, path, good)
    site.wait_healthy()
    assert site.active.run(f"cat {path}") == good
    return " ".join(result.stdout.split())


def test_unbound_answers_at_the_vips_of_either_gateway(site):
    follow(site.backup, "reference/services.md", "unbound")
    assert_dns()
    site.wait_healthy()
    site.move()
    assert_dns()
    site.wait_healthy()


def test_a_mistake_is_refused_with_its_line(site):
    assert f"{FILE}, line 8" in refusal_of(site, FILE, lambda text: f"{text}  mistake: yes\n")


def test_a_resolver_on_all_addresses_is_rolled_back_with_the_remedy(site):
    output = refusal_of(site, FILE, lambda text: text.replace(VIP, "0.0.0.0"))
    assert f"that ask {VIP} get the DNS answer from 192.0.2." in output
    assert "interface-automatic" in output
    assert_dns()


def test_a_wrong_router_after_a_restart_by_hand_is_reported(site):
    active = site.active
    active.run("echo interface=lan0 >/etc/dnsmasq.d/old.conf; systemctl restart dnsmasq")
    wait_for("a failure", lambda: "as their router" in service_failures(site.backup), 90)
    active.run("rm /etc/dnsmasq.d/old.conf; systemctl restart dnsmasq")
    site.wait_healthy()
    active.run("systemctl is-active dnsmasq")


def test_a_wrong_router_that_the_check_accepts_is_rolled_back(site):
    cluster = YAML(typ="safe").load(site.backup.run("cat /etc/hafw/cluster.yaml"))
    cluster["services"]["dns"]["check"] = "true"
    write_file(site.backup, "/etc/hafw/cluster.yaml", json.dumps(cluster, indent=1))
    site.backup.run("hafwctl config apply --yes")
    output = refusal_of(site, OPTIONS, lambda text: text.replace("hv*", "lan0"))
    assert f"hosts on lan get {site.active.name}'s own address" in output


def test_a_resolver_that_hangs_moves_the_group(site):
    site.active.run("systemctl kill --signal=STOP unbound")
    site.backup.wait("systemctl is-active dnsmasq", 150)
    assert "no DNS answer" in service_failures(site.backup)
    assert_dns()
