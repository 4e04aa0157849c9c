"""Make bare machines an office with DHCP, DNS and VPN users, by commands alone.

The tests build on each other and must run in order.
"""

import json
import re
from pathlib import Path

import pytest

from tests.support.day_one import (
    JOIN,
    MACS,
    assert_admitted,
    assert_refused,
    connect_phone,
    lease,
    new_office,
    redial,
    roles,
)
from tests.support.qr_codes import decode_terminal

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("setup")]
PROFILES = {}


@pytest.fixture(scope="module")
def office(lab_alone, tmp_path_factory):
    with new_office(tmp_path_factory.mktemp("office")) as made:
        yield made


def setting(name, key):
    return re.search(rf"(?m)^{key} = (.*)", PROFILES[name])[1].split(", ")


def add_phone(office, gateway, name, number, options=""):
    PROFILES[name] = decode_terminal(gateway.run(f"hafwctl vpn add {name} --qr {options}"))
    connect_phone(office, name, number, PROFILES[name])
    assert_admitted(office, name)


def assert_pc_is_online(office):
    address = lease(office, "pc")
    query = "busybox nslookup -type=a pc.home.arpa 192.0.2.254"
    office.hosts["client"].wait(f"ip netns exec pc {query} | grep -w {address}", 10)
    assert_admitted(office, "pc")


def assert_everything_holds(office):
    assert_pc_is_online(office)
    assert lease(office, "printer") == "192.0.2.30"
    lease(office, "laptop")
    assert_refused(office, "laptop")
    for name in PROFILES:
        redial(office, name)
    assert_admitted(office, "anna")
    assert_refused(office, "bob")


def handshakes(gateway):
    rows = json.loads(gateway.run("hafwctl vpn list --json"))
    return {row["name"]: row["last_handshake"] for row in rows}


def test_a_pc_gets_an_address_a_name_and_the_internet_after_setup(office):
    assert "Next:" in office.hosts["gw1"].run("cat /run/typed.out")
    assert_pc_is_online(office)


def test_a_printer_is_reserved_and_a_laptop_is_blocked(office):
    active, backup = roles(office)
    backup.wait(f"hafwctl host name {lease(office, 'printer')} printer", 10)
    backup.run("hafwctl host reserve printer 192.0.2.30")
    assert lease(office, "printer") == "192.0.2.30"
    address = lease(office, "laptop")
    assert_admitted(office, "laptop")
    active.run(f"hafwctl host block {address} --why games")
    assert_refused(office, "laptop")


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
    assert list(handshakes(backup)) == ["anna"]
    assert_everything_holds(office)


def test_everything_holds_on_a_replacement(office):
    gateways = [office.hosts["gw1"], office.hosts["gw2"]]
    survivor, dead = sorted(gateways, key=lambda host: not host.is_on)
    office.destroy(dead)
    office.form_cluster(survivor, f"hafwctl node replace {dead.name} --yes", {dead.name: JOIN})
    dead.wait("hafwctl status", 90)
    office.power_off(survivor)
    assert_everything_holds(office)


def test_everything_holds_after_a_restore(office):
    gateways = [office.hosts["gw1"], office.hosts["gw2"]]
    survivor = next(host for host in gateways if host.is_on)
    survivor.run("hafwctl backup /root/office.backup")
    saved = Path(f"/proc/{survivor.pid}/root/root/office.backup").read_bytes()
    office.destroy(*gateways, office.hosts["wit"])
    Path(f"/proc/{gateways[0].pid}/root/root/office.backup").write_bytes(saved)
    restore = "hafwctl restore --yes /root/office.backup"
    office.form_cluster(gateways[0], restore, {"gw2": JOIN, "wit": JOIN})
    assert_everything_holds(office)
    [row] = json.loads(gateways[1].run("hafwctl host list --blocked --json"))
    assert (row["macs"], row["ban"]["why"]) == ([MACS["laptop"]], "games")
