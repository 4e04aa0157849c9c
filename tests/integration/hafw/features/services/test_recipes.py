"""Test the OpenVPN client and OSPF of docs/reference/roles.md with Debian's programs.

Run with `make gate-setup`. The tests build on each other and must run in order. The server runs
the OpenVPN server, and FRR as the OSPF neighbour.
"""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.booted_lab import HAFW_OF_THIS_TREE, booted_lab, from_the_page
from tests.support.cleartext import UNGUARD, cleartext, count_cleartext, sending
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.gate("setup")]
PROGRAMS = Path(sys.prefix) / "programs"
PACKAGES = f"""
    printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
    export DEBIAN_FRONTEND=noninteractive
    unused='bind9|ddclient|dns-root|haproxy|kea|unbound'
    packages=$(ls {PROGRAMS}/*.deb | grep -vE "/($unused)[^/]*$")
    dpkg --force-unsafe-io --no-triggers --force-depends --install $packages >/dev/null
"""
OUTAGE_S = 15
"""Less than the 30 s for which an OpenVPN server may withhold its settings from a client."""
BIRD = "/etc/bird/bird.conf"
CLIENT = ("192.0.2.10", "2001:db8:1::10")
HEAD_OFFICE = ("10.78.0.2", "fd00:78::2")
BEHIND_THE_ROUTER = ("10.79.0.2", "fd00:79::2")
CERTIFICATES = """
new="openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -noenc"
$new -subj /CN=ca -keyout ca.key -out ca.crt
for pair in office:clientAuth server:serverAuth; do
  name=${pair%:*}
  $new -subj /CN=$name -keyout $name.key -out $name.crt -CA ca.crt -CAkey ca.key \
    -addext basicConstraints=CA:FALSE -addext keyUsage=digitalSignature \
    -addext extendedKeyUsage=${pair#*:}
done
"""
SERVER_FILES = {
    "/etc/openvpn/server/head.conf": """\
dev tun0
topology subnet
server 10.8.0.0 255.255.255.0
server-ipv6 fd00:8::/64
ca ca.crt
cert server.crt
key server.key
dh none
keepalive 10 60
client-config-dir clients
push "route 10.78.0.0 255.255.255.0"
push "route-ipv6 fd00:78::/64"
""",
    "/etc/openvpn/server/clients/office": (
        "iroute 192.0.2.0 255.255.255.0\niroute-ipv6 2001:db8:1::/64\n"
    ),
    "/etc/frr/frr.conf": """\
interface wan0
 ip ospf area 0
 ip ospf hello-interval 1
 ip ospf dead-interval 4
 ipv6 ospf6 area 0
 ipv6 ospf6 hello-interval 1
 ipv6 ospf6 dead-interval 4
interface lo
 ip ospf area 0
 ipv6 ospf6 area 0
router ospf
 ospf router-id 198.51.100.10
router ospf6
 ospf6 router-id 198.51.100.10
""",
}
SERVER = """
ip route flush default
ip -6 route flush default
ip address add 10.79.0.2/32 dev lo
ip address add fd00:79::2/128 dev lo
ip link add office up type bridge
ip address add 10.78.0.2/32 dev office
ip address add fd00:78::2/128 dev office nodad
ip rule add from 10.78.0.2 table 78
ip -6 rule add from fd00:78::2 table 78
sed -i -E 's/^(ospfd|ospf6d)=no/\\1=yes/' /etc/frr/daemons
systemctl enable frr
"""
TUNNEL_ROUTES = """
ip route replace 192.0.2.0/24 dev tun0 table 78
ip route replace 2001:db8:1::/64 dev tun0 table 78
"""
"""Only the head office's addresses use the tunnel. The others use the routes from OSPF."""


def certificates(folder):
    """Return the keys and certificates of the client and of the server, each by path."""
    subprocess.run(["sh", "-ec", CERTIFICATES], cwd=folder, check=True, capture_output=True)
    ends = {"client": {}, "server": {}}
    for end, name in (("client", "office"), ("server", "server")):
        for file in ("ca.crt", f"{name}.crt", f"{name}.key"):
            ends[end][f"/etc/openvpn/{end}/{file}"] = (folder / file).read_text()
    return ends["client"], ends["server"]


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    assert PROGRAMS.is_dir(), "the programs are not here: make install-system"
    more = {"lease": {"heartbeat_ms": 100, "lease_ms": 1000}, "damping": {"losses": 0}}
    files, typed = from_the_page("OpenVPN client", "OSPF", more=more)
    policy = "/etc/hafw/policy.yaml"
    rule = "- {from: wan, to: lan, source: [10.79.0.2, 'fd00:79::2'], action: accept}\n"
    files[policy] = files[policy].replace("\nrules:\n", f"\nrules:\n{rule}")
    files[f"{BIRD}.gw2"] = files[f"{BIRD}.gw1"].replace("198.51.100.1;", "198.51.100.2;")
    ours, theirs = certificates(tmp_path_factory.mktemp("keys"))
    with booted_lab(tmp_path_factory.mktemp("recipes")) as made:
        made.install(PACKAGES + HAFW_OF_THIS_TREE, files | ours, typed)
        server = made.hosts["server"]
        server.write(SERVER_FILES | theirs)
        server.prepare(SERVER)
        server.boot()
        server.run("mkdir /run/openvpn-server; systemctl start openvpn-server@head")
        server.wait(TUNNEL_ROUTES)
        count_cleartext(HEAD_OFFICE)
        made.boot()
        for gateway in (made.active, made.backup):  # Only the server knows the networks at first.
            gateway.wait("ip rule | grep 10.78.0.0/24 && ip -6 rule | grep fd00:78::/64", 60)
        with sending(["client"], HEAD_OFFICE, 0.05):
            yield made


def the_neighbour_follows(site, timeout_s=OUTAGE_S):
    """Require that the ACTIVE gateway is the neighbour's only next hop towards the LAN."""
    for address, scope in zip(CLIENT, ("-4 address", "-6 address show scope link"), strict=True):
        own = site.active.run(f"ip -brief {scope} | awk -F '[ /]+' '/^wan0/ {{ print $3 }}'")
        hops = f"ip route get fibmatch {address} | grep -o 'via [^ ]*'"
        site.hosts["server"].wait(f'[ "$({hops})" = "via {own.strip()}" ]', timeout_s)


def has_learnt_the_routes(gateway):
    for address in BEHIND_THE_ROUTER:
        gateway.wait(f"ip route get fibmatch {address} | grep 'via .* proto bird'", 60)
    for address in CLIENT:
        gateway.run(f"ip route get {address} | grep 'dev lan0'")


def all_goes_on(site):
    the_neighbour_follows(site)
    site.speak(OUTAGE_S)
    if site.backup.is_on:
        site.backup.wait("! pgrep -x openvpn", 10)
        has_learnt_the_routes(site.backup)
    assert cleartext() == [0, 0]


def test_all_works_at_first(site):
    the_neighbour_follows(site, 60)
    has_learnt_the_routes(site.active)
    site.active.wait("ip -6 route show dev tun0 | grep fd00:78::")
    for near, far in zip(CLIENT, HEAD_OFFICE, strict=True):
        assert site.connect(f"to {far}", "client", "server", far, source=near) == near
        assert site.connect(f"from {far}", "server", "client", near, source=far) == far
    for near, far in zip(CLIENT, BEHIND_THE_ROUTER, strict=True):
        assert site.connect(f"from {far}", "server", "client", near, source=far) == far
    all_goes_on(site)
    site.wait_healthy()


def test_a_switchover_and_back(site):
    for _ in range(2):
        site.move()
        all_goes_on(site)
    site.wait_healthy()


def test_a_power_cut(site):
    site.power_cut()
    all_goes_on(site)
    site.power_on()
    all_goes_on(site)


def test_nothing_leaves_unencrypted_while_the_tunnel_is_down(site):
    site.active.run("systemctl kill --signal=KILL openvpn-client@head")
    site.active.wait("! ip link show tun0")
    for far in HEAD_OFFICE:
        site.ends(f"to {far}")[0].sendall(b"word")
        for gateway in (site.active, site.backup):
            gateway.tried(f"ping -c1 -W1 {far}")
    for far in HEAD_OFFICE:  # hafwd starts the client again.
        receiver = site.ends(f"to {far}")[1]
        receiver.settimeout(60)
        assert receiver.recv(4) == b"word"
    assert cleartext() == [0, 0]


def test_the_control_without_the_ip_rules_the_switch_sees_cleartext(site):
    def is_seen():
        site.backup.run(UNGUARD)
        return all(cleartext())

    with sending([site.backup.name], HEAD_OFFICE, 0.01):
        wait_for("cleartext in both IP versions", is_seen)


def test_the_other_gateways_bird_file_is_checked_and_loaded(site):
    variant = f"{BIRD}.{site.backup.name}"
    site.active.run(f"echo 'protocol device spare' >>{variant}")
    refused = site.active.tried("hafwctl config apply")
    assert refused.returncode
    assert "service ospf" in refused.stdout
    site.active.run(f"sed -i '$c protocol static spare {{ ipv4; }}' {variant}")
    site.active.run("hafwctl config apply --yes")
    site.backup.wait("birdc show protocols | grep spare")
    assert "spare" not in site.active.run("birdc show protocols")
    the_neighbour_follows(site)


def test_status_names_the_remedy_for_a_tunnel_that_the_backup_lacks(site):
    site.active.run("sed -i 's/active_only: true/active_only: false/' /etc/hafw/cluster.yaml")
    site.active.run("hafwctl config apply --yes")
    site.active.wait("hafwctl status --json | grep routes_lacking")
    shown = " ".join(site.active.tried("hafwctl status").stdout.split())
    assert "active_only: true" in shown
    assert "route add" not in shown
