"""Make bare machines an office with DHCP, DNS and VPN users, by commands alone.

The tests build on each other and must run in order. The client has the PC, and the server has the
users' phones, each in a network namespace.
"""

import json
import re

import pytest

from tests.integration.hafw.features.services.test_office import JOIN, PRINTER, SETUP, roles
from tests.support.booted_lab import booted_lab
from tests.support.booted_office import Office, write_file
from tests.support.qr_codes import decode_terminal

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("setup")]
PHONE = """
ip netns add {name}
ip link add eth0 link wan0 netns {name} type macvlan mode bridge
ip -n {name} address add 198.51.100.{number}/24 dev eth0
ip -n {name} link set eth0 up
sed -i /^DNS/d /root/{name}.conf
ip netns exec {name} wg-quick up /root/{name}.conf >/log 2>&1
"""
"""The namespaces share one resolv.conf, so the test asks the profile's name server itself."""
LAN_HOST = "192.0.2.10", "2001:db8:1::10"
PROFILES = {}


@pytest.fixture(scope="module")
def office(lab_alone, tmp_path_factory):
    with booted_lab(tmp_path_factory.mktemp("office")) as site:
        made = Office(site)
        made.hosts["client"].run(PRINTER)
        made.form_cluster(made.hosts["gw1"], f"{SETUP} --dhcp", {"gw2": JOIN, "wit": JOIN})
        yield made


def setting(name, key):
    return re.search(rf"(?m)^{key} = (.*)", PROFILES[name])[1].split(", ")


def add_phone(office, gateway, name, number, options=""):
    PROFILES[name] = decode_terminal(gateway.run(f"hafwctl vpn add {name} --qr {options}"))
    write_file(office.hosts["server"], f"/root/{name}.conf", PROFILES[name])
    office.hosts["server"].run(PHONE.format(name=name, number=number))
    assert_admitted(office, name)


def assert_admitted(office, name):
    for address in LAN_HOST:
        office.hosts["server"].wait(f"ip netns exec {name} ping -c1 -W1 {address}", 30)


def assert_refused(office, name):
    for address in LAN_HOST:
        ping = office.hosts["server"].tried(f"ip netns exec {name} ping -c1 -W2 {address}")
        assert "1 packets transmitted, 0" in ping.stdout


def handshakes(gateway):
    rows = json.loads(gateway.run("hafwctl vpn list --json"))
    return {row["name"]: row["last_handshake"] for row in rows}


def test_a_pc_gets_an_address_and_a_name_after_setup(office):
    assert "Next:" in office.hosts["gw1"].run("cat /run/typed.out")
    client = office.hosts["client"]
    udhcpc = "busybox udhcpc -fnq -t 20 -T 1 -i eth0 -s /got -x hostname:pc"
    lease = client.run(f"ip netns exec printer {udhcpc}")
    assert re.search(r"bound 192\.0\.2\.1\d\d 192\.0\.2\.254 192\.0\.2\.254", lease)
    client.wait("busybox nslookup -type=a pc.home.arpa 192.0.2.254 | grep 192.0.2.1", 10)


def test_the_first_user_gets_a_tunnel_after_a_question(office):
    _, backup = roles(office)
    declined = backup.tried("echo n | hafwctl vpn add anna")
    assert declined.returncode
    assert "wg-quick@wg0" in declined.stdout
    backup.run("test ! -e /etc/wireguard/wg0.conf")
    add_phone(office, backup, "anna", 101, "--yes")
    server, domain = setting("anna", "DNS")
    query = f"busybox nslookup -type=a pc.{domain} {server}"
    office.hosts["server"].wait(f"ip netns exec anna {query} | grep 192.0.2.1", 20)


def test_a_further_user_interrupts_nobody_and_no_gateway_has_a_private_key(office):
    active, backup = roles(office)
    state = "systemctl show -P InvocationID dnsmasq wg-quick@wg0; cat /run/hafw/*/hafwd.json"
    before = active.run(state), active.run("wg show wg0 latest-handshakes")
    add_phone(office, active, "bob", 102)
    assert before[0] == active.run(state)
    assert before[1] in active.run("wg show wg0 latest-handshakes")
    assert [name for name, at in handshakes(backup).items() if at] == ["anna", "bob"]
    for host in (active, backup):
        stored = host.run(
            "journalctl; find /etc/hafw /etc/wireguard /var/lib/hafw /run/hafw -type f "
            "-exec cat {} + | tr -cd '[:print:]'"
        )
        assert setting("bob", "Address")[0] in stored
        for name in PROFILES:
            assert setting(name, "PrivateKey")[0] not in stored
    active.wait("hafwctl status", 60)


def test_a_removed_user_stays_out_after_a_power_cut(office):
    active, backup = roles(office)
    addresses = [address.partition("/")[0] for address in setting("bob", "Address")]
    flows = " | ".join(("cat /proc/net/nf_conntrack", f"grep -F 'src={addresses[0]} '"))
    assert_admitted(office, "bob")
    active.run(flows)
    session = active.run("wg show wg0 latest-handshakes")
    backup.run("hafwctl vpn remove bob")
    assert active.run("wg show wg0 latest-handshakes") in session
    for host in (active, backup):
        host.wait(f"! {flows}", 10)
    assert_refused(office, "bob")
    assert "revokes bob" in " ".join(active.run("hafwctl config history").split())
    declined = active.tried("echo n | hafwctl config rollback")
    assert declined.returncode
    assert "again: bob" in declined.stdout

    office.power_off(active)
    assert_admitted(office, "anna")
    assert_refused(office, "bob")
    assert list(handshakes(backup)) == ["anna"]
