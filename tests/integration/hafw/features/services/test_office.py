"""Build an office with DHCP, DNS, a VPN and more from the manual, on bare hosts under systemd.

The tests build on each other and must run in order. The client has the printer, and the server has
the laptops of two remote workers, each in a network namespace. They are peers in the
operator's own file, and test_day_one.py has the users of `hafwctl vpn`.
"""

import json
import re
from pathlib import Path

import pytest

from tests.support.booted_lab import booted_lab
from tests.support.booted_office import Office, add_to_file, follow, write_file
from tests.support.day_one import JOIN, SETUP, roles

pytestmark = [pytest.mark.integration, pytest.mark.timeout(600), pytest.mark.gate("setup")]
DHCP_GUIDE = "operating/dhcp-dns.md"
VPN_GUIDE = "operating/vpn.md"
ROUTES_GUIDE = "operating/static-routes.md"
DNSMASQ = "/etc/dnsmasq.d/office.conf"
WG0 = "/etc/wireguard/wg0.conf"
PRINTER = """
ip netns add printer
ip link add eth0 link lan0 netns printer address 02:00:00:00:01:30 type macvlan mode bridge
ip -n printer link set eth0 up
printf '#!/bin/sh\\necho $1 $ip $router $dns\\n' >/got; chmod +x /got
"""
LAPTOP = """
ip netns add {name}
ip link add eth0 link wan0 netns {name} type macvlan mode bridge
ip -n {name} address add 198.51.100.1{number}/24 dev eth0
ip -n {name} link set eth0 up
umask 077; wg genkey | tee /root/{name}.key | wg pubkey >/root/{name}.public
"""
PROFILE = """
[Interface]
PrivateKey = {private_key}
Address = {addresses}
[Peer]
PublicKey = {public_key}
Endpoint = 198.51.100.254:51820
AllowedIPs = 192.0.2.0/24, 2001:db8:1::/64, 10.0.8.254/32
PersistentKeepalive = 25
"""
DNSMASQ_RUN = "systemctl show -P InvocationID dnsmasq"
INNER_NETWORK = """
ip address add 10.0.7.5/32 dev lo
ip address add 2001:db8:0:7::5/128 dev lo
ip netns add pc
ip link add eth0 link lan0 netns pc type macvlan mode bridge
ip -n pc link set eth0 up
ip -n pc address add 192.0.2.50/24 dev eth0
ip -n pc address add 2001:db8:1::50/64 dev eth0 nodad
ip -n pc route add default via 192.0.2.254
ip -n pc route add default via 2001:db8:1::fe
"""
"""The client is the inner router and a host behind it, and `pc` is another host on the LAN."""
OUTSIDE = {"10.0.7.5": "198.51.100.10", "2001:db8:0:7::5": "2001:db8:2::10"}
"""The server's address for each address of the host behind the inner router."""
DNS_SERVICE = r"""
mkdir -p /www/cgi-bin
echo 203.0.113.1 >/www/address
install /dev/stdin /www/cgi-bin/update <<'EOF'
#!/bin/sh
echo "$QUERY_STRING" >/www/published
printf 'Content-Type: text/plain\r\n\r\ngood\n'
EOF
setsid -f busybox httpd -f -p 198.51.100.10:8080 -h /www >/dev/null 2>&1
"""


@pytest.fixture(scope="module")
def office(lab_alone, tmp_path_factory):
    with booted_lab(tmp_path_factory.mktemp("office")) as site:
        made = Office(site)
        made.hosts["client"].run(PRINTER)
        made.form_cluster(made.hosts["gw1"], SETUP, {"gw2": JOIN, "wit": JOIN})
        yield made


def public_key(office, worker):
    return office.hosts["server"].run(f"cat /root/{worker}.public").strip()


def add_worker(office, gateway, name, number):
    server = office.hosts["server"]
    server.run(LAPTOP.format(name=name, number=number))
    addresses = f"10.0.8.{number}/32, 2001:db8:0:8::{number}/128"
    peer = f"[Peer]\nPublicKey = {public_key(office, name)}\nAllowedIPs = {addresses}\n"
    write_file(gateway, WG0, gateway.run(f"cat {WG0}") + peer)
    gateway.run("hafwctl config apply")
    profile = PROFILE.format(
        private_key=server.run(f"cat /root/{name}.key").strip(),
        addresses=addresses,
        public_key=gateway.run("wg show wg0 public-key").strip(),
    )
    write_file(server, f"/root/{name}.conf", profile)


def dial(office, worker):
    """Connect a laptop afresh, so that no earlier session or timer decides the outcome."""
    inside = f"ip netns exec {worker}"
    office.hosts["server"].run(f"""
        ip -n {worker} link show {worker} || {inside} wg-quick up /root/{worker}.conf >/log 2>&1
        wg-quick strip /root/{worker}.conf | {inside} wg setconf {worker} /dev/stdin
    """)


def assert_admitted(office, worker):
    for address in ("192.0.2.10", "2001:db8:1::10"):
        office.hosts["server"].wait(f"ip netns exec {worker} ping -c1 -W1 {address}", 20)


def assert_only_the_current_worker_is_admitted(office, gateway):
    assert gateway.run("wg show wg0 peers").split() == [public_key(office, "current")]
    dial(office, "former")
    dial(office, "current")
    assert_admitted(office, "current")
    assert office.hosts["server"].tried("ip netns exec former ping -c1 -W2 192.0.2.10").returncode


def assert_dhcp_and_dns(office):
    client = office.hosts["client"]
    lease = client.run("ip netns exec printer busybox udhcpc -fnq -t 20 -T 1 -i eth0 -s /got")
    assert "bound 192.0.2.30 192.0.2.254 192.0.2.254" in lease
    client.run("ip -n printer link set eth0 down; ip -n printer link set eth0 up")
    client.wait("ip -n printer -6 route show default | grep 'via fe80::200:5eff:.* ra'")
    query = "busybox nslookup -type=a printer.home.arpa"
    for vip in ("192.0.2.254", "2001:db8:1::fe"):
        client.wait(f"{query} {vip} | grep -w 192.0.2.30", 10)
    office.hosts["server"].wait(f"ip netns exec current {query} 10.0.8.254 | grep -w 192.0.2.30")


def test_the_guides_build_the_office_from_either_gateway(office):
    follow(office.hosts["gw1"], DHCP_GUIDE, "Set up dnsmasq")
    active, backup = roles(office)
    follow(backup, DHCP_GUIDE, "Reserve an address")
    follow(active, DHCP_GUIDE, "Add IPv6")
    dnsmasq = active.run(DNSMASQ_RUN)
    follow(active, VPN_GUIDE, "Set up WireGuard")
    add_worker(office, backup, "current", 10)
    dial(office, "current")
    assert_admitted(office, "current")

    session = active.run("wg show wg0 latest-handshakes")
    add_worker(office, active, "former", 11)
    assert session in active.run("wg show wg0 latest-handshakes")
    assert active.run(DNSMASQ_RUN) == dnsmasq
    dial(office, "former")
    assert_admitted(office, "former")

    rule = {"from": "remote", "to": "self", "services": ["dns"], "action": "accept"}
    add_to_file(backup, "policy.yaml", {"rules": [rule]})
    backup.run(f"echo interface=wg0 >>{DNSMASQ}; hafwctl config apply")
    assert_dhcp_and_dns(office)
    active.wait("hafwctl status", 60)


def test_a_bad_file_is_refused_and_a_failed_start_is_rolled_back(office):
    active, backup = roles(office)
    good = active.run(f"cat {DNSMASQ}")
    # The test mode of dnsmasq does not look the group up.
    for line, restarts in (("no-such-option", False), ("group=no-such-group", True)):
        dnsmasq = active.run(DNSMASQ_RUN)
        write_file(backup, DNSMASQ, f"{good}{line}\n")
        refusal = backup.tried("hafwctl config apply")
        assert refusal.returncode, refusal.stdout
        assert "service dns" in refusal.stdout
        write_file(backup, DNSMASQ, good)
        assert_dhcp_and_dns(office)
        assert active.run(f"cat {DNSMASQ}") == good
        assert (active.run(DNSMASQ_RUN) != dnsmasq) == restarts


def test_a_draft_has_no_effect_after_a_move_or_a_restart(office):
    active, backup = roles(office)
    drafts = {
        DNSMASQ: "no-such-option\n",
        WG0: f"[Peer]\nPublicKey = {'A' * 42}E=\nAllowedIPs = 10.66.0.99/32\n",
    }
    applied = {file: backup.run(f"cat {file}") for file in drafts}
    peers = backup.run("wg show wg0 peers | sort")
    for file, lines in drafts.items():
        write_file(backup, file, applied[file] + lines)
    backup.run("systemctl restart wg-quick@wg0")
    assert backup.run("wg show wg0 peers | sort") == peers
    active.wait(f"hafwctl group move main {backup.name} --yes", 30)
    backup.wait("systemctl is-active dnsmasq", 30)
    assert_dhcp_and_dns(office)
    assert {file: backup.run(f"cat {file}") for file in drafts} == applied
    backup.wait("test $(hafwctl status --json | grep -o service_edit_set_aside | wc -l) -ge 2", 30)
    assert "no-such-option" in backup.run(f"cat /var/lib/hafw/*/replaced{DNSMASQ}.*")
    backup.run("rm -r /var/lib/hafw/*/replaced/etc")
    backup.wait("hafwctl status", 60)


def test_a_service_that_cannot_restart_moves_the_group(office):
    active, backup = roles(office)
    active.run("mkdir /run/systemd/system/dnsmasq.service.d")
    fault = "/run/systemd/system/dnsmasq.service.d/fault.conf"
    write_file(active, fault, "[Service]\nExecStartPre=false\n")
    active.run("systemctl daemon-reload; systemctl kill --signal=KILL dnsmasq")
    backup.wait("systemctl is-active dnsmasq", 60)
    assert_dhcp_and_dns(office)
    problems = json.loads(backup.tried("hafwctl status --json").stdout)["problems"]
    assert "service_failed" in {problem["code"] for problem in problems}
    assert backup.tried(f"hafwctl node drain {backup.name} --yes").returncode
    active.run(f"rm {fault}; systemctl daemon-reload; systemctl reset-failed dnsmasq")
    backup.run(f"hafwctl node undamp {active.name}")  # Its next failure would damp it.
    backup.wait("hafwctl status", 60)


def test_a_worker_stays_revoked_on_a_gateway_that_was_off(office):
    active, backup = roles(office)
    former = public_key(office, "former")
    assert former in backup.run("wg show wg0 peers")
    office.power_off(backup)
    sections = active.run(f"cat {WG0}").split("[Peer]")
    write_file(active, WG0, "[Peer]".join(text for text in sections if former not in text))
    active.run("hafwctl config apply --yes")
    declined = active.tried("echo n | hafwctl config rollback")
    assert declined.returncode
    assert former in declined.stdout
    assert_only_the_current_worker_is_admitted(office, active)

    office.power_on(backup)
    backup.wait("systemctl is-active wg-quick@wg0", 90)
    backup.wait("hafwctl status", 90)
    assert backup.run("systemctl show -P ExecMainPID dnsmasq").strip() == "0"
    office.power_off(active)
    backup.wait("systemctl is-active dnsmasq")
    assert_only_the_current_worker_is_admitted(office, backup)
    assert_dhcp_and_dns(office)


def test_the_backup_restores_dhcp_dns_and_the_vpn(office):
    gateways = [office.hosts["gw1"], office.hosts["gw2"]]
    survivor = next(host for host in gateways if host.is_on)
    survivor.run("hafwctl backup /root/office.backup")
    saved = Path(f"/proc/{survivor.pid}/root/root/office.backup").read_bytes()
    office.destroy(*gateways)
    for host in gateways:
        host.run(f"test ! -e {WG0}; test ! -e {DNSMASQ}")

    office.hosts["wit"].run("systemctl stop hafwd; rm -r /var/lib/hafw")
    Path(f"/proc/{gateways[0].pid}/root/root/office.backup").write_bytes(saved)
    joins = {"gw2": JOIN, "wit": f"{JOIN} --force"}
    office.form_cluster(gateways[0], "hafwctl restore --yes /root/office.backup", joins)
    for host in gateways:
        host.wait("grep -w 192.0.2.30 /var/lib/misc/dnsmasq.leases", 30)
    for _ in gateways:
        active, backup = roles(office)
        assert active.run(f"stat -c %a {WG0}").strip() == "600"
        assert_only_the_current_worker_is_admitted(office, active)
        assert_dhcp_and_dns(office)
        active.wait("hafwctl status", 60)
        active.run(f"hafwctl group move main {backup.name} --yes --wait 30")
        backup.wait("systemctl is-active dnsmasq")


def active_and_backup(office):
    """Wait until the cluster is healthy, and return the ACTIVE gateway and the BACKUP."""
    office.hosts["gw1"].wait("hafwctl status", 60)
    status = json.loads(office.hosts["gw1"].tried("hafwctl status --json").stdout)
    active = status["groups"][0]["holder"]
    return office.hosts[active], office.hosts["gw2" if active == "gw1" else "gw1"]


def switch_over(office):
    active, backup = active_and_backup(office)
    active.run(f"hafwctl group move main {backup.name} --yes --wait 30")


def test_dynamic_dns_has_the_address_of_the_active_gateway(office):
    server = office.hosts["server"]
    server.run(DNS_SERVICE)
    words = {
        "ssl=yes": "ssl=no",
        "checkip.example.net": "198.51.100.10:8080/address",
        "update.example.net": "198.51.100.10:8080, script=/cgi-bin/update",
    }
    active, backup = active_and_backup(office)
    follow(backup, "operating/dynamic-dns.md", "Set up ddclient", words)
    server.wait("grep -w 'office.example.org&myip=203.0.113.1' /www/published")
    assert active.run("stat -c %a /etc/ddclient.conf").strip() == "600"
    assert backup.tried("systemctl is-active ddclient").returncode

    # The first gateway has sent the last address before, and must send it again.
    for address in ("203.0.113.2", "203.0.113.1"):
        server.run(f"echo {address} >/www/address")
        switch_over(office)
        server.wait(f"grep -w myip={address} /www/published")


def test_a_static_route_works_on_both_gateways_and_its_rule_is_counted(office):
    client = office.hosts["client"]
    client.run(INNER_NETWORK)
    active, backup = active_and_backup(office)
    assert client.tried("ping -c1 -W1 -I 10.0.7.5 198.51.100.10").returncode
    follow(active, ROUTES_GUIDE, "Add the route")
    assert "via 192.0.2.10" in backup.run("ip route get 10.0.7.5")
    assert client.tried("ip netns exec pc ping -c1 -W1 10.0.7.5").returncode
    follow(active, ROUTES_GUIDE, "Reach the network from the LAN")

    def packets(gateway):
        """Return the counters of the guide's rule and of its NAT entry."""
        shown = follow(gateway, "operating/policy.md", "See which rules are hit")["output"]
        return re.findall(r"(?m)^\S+ +(\d+) .*destination: inner", shown)

    for gateway in (active, backup):
        assert packets(gateway) == ["0", "0"]
        for inner, outside in OUTSIDE.items():
            client.run(f"ping -c1 -W5 -I {inner} {outside}")
            client.run(f"ip netns exec pc ping -c1 -W5 {inner}")
        assert packets(gateway) == ["2", "2"]
        switch_over(office)


def test_removed_services_run_on_no_gateway(office):
    active, backup = roles(office)
    active.run("sed -i '/^services:/,/^[a-z]/{/^services:/d;/^ /d}' /etc/hafw/cluster.yaml")
    active.run("hafwctl config apply --yes")
    for host in (active, backup):
        host.wait("! ip link show wg0")
        assert host.tried("systemctl is-active dnsmasq || systemctl is-enabled dnsmasq").returncode
        assert host.run("find /etc/systemd/system -name '*hafw-services*'") == ""
