"""Test Debian's packages of the programs in docs/reference/roles.md under systemd.

Run with `make gate-setup`. The tests build on each other and must run in order. The server is the
remote end for every program. Not every kernel has ESP, so strongSwan runs in user space here, and
tests/vm/test_ipsec_recipe.py tests the manual's recipe.
"""

import re
import subprocess
import sys
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.parse import parse_qsl

import pytest

from hafw.kernel.netns import entered
from tests.support.booted_lab import HAFW_OF_THIS_TREE, TARGET, booted_lab, from_the_page
from tests.support.waiting import wait_for

pytestmark = [pytest.mark.integration, pytest.mark.long, pytest.mark.early]
PROGRAMS = Path(sys.prefix) / "programs"
SHOWN = (
    "radvd",
    "WireGuard with the group's routes",
    "IPsec in user space",
    "Redistribution",
    "NAT64",
    "A webhook",
)
UNITS = f"{TARGET} dnsmasq radvd strongswan"
FOLLOWERS = "pgrep -x 'dnsmasq|radvd|charon-systemd'"
OUTAGE_S = 10
"""Less time than any of the tunnels needs to detect by itself that its peer has changed."""
SWANCTL = "/etc/swanctl/conf.d/partner.conf"
LIBIPSEC = "/etc/strongswan.d/hafw.conf"
BOUND_BY_HAND = {
    "/etc/dnsmasq.d/lan.conf": """\
interface=hv1-lan
dhcp-range=192.0.2.100,192.0.2.199,255.255.255.0,1h
dhcp-authoritative
host-record=gateway.home.arpa,192.0.2.254,2001:db8:1::fe
""",
    "/etc/systemd/system/dnsmasq.service.d/follow-main.conf": f"""\
[Unit]
BindsTo={TARGET}
After={TARGET}
StartLimitIntervalSec=0
[Install]
WantedBy=
WantedBy={TARGET}
""",
}
"""A unit that follows `systemd_target` without being one of the `services`."""
ROUTER = """\
frr defaults datacenter
router bgp 64513
 bgp router-id 198.51.100.10
 timers bgp 60 180
 neighbor gateways peer-group
 neighbor gateways remote-as 64512
 neighbor gateways bfd
 neighbor 198.51.100.1 peer-group gateways
 neighbor 198.51.100.2 peer-group gateways
 neighbor 2001:db8:2::1 peer-group gateways
 neighbor 2001:db8:2::2 peer-group gateways
 address-family ipv6 unicast
  neighbor gateways activate
"""
BRANCH = """\
[Interface]
PrivateKey = {}
ListenPort = 51820
Address = 10.66.0.2/24, fd00:66::2/64
Table = 66
PostUp = ip rule add from 10.66.0.2 table 66 pref 66
PostUp = ip -6 rule add from fd00:66::2 table 66 pref 66
[Peer]
PublicKey = {}
Endpoint = 198.51.100.254:51820
AllowedIPs = 192.0.2.0/24, 2001:db8:1::/64
"""
SERVER = r"""
ip address add 10.77.0.2/32 dev lo
ip address add fd00:77::2/128 dev lo
ip route flush default
ip -6 route flush default
sed -i -E 's/^(bgpd|bfdd)=no/\1=yes/' /etc/frr/daemons
systemctl enable frr strongswan wg-quick@wg0
"""
CLIENT = """
ip address add 10.88.1.2/32 dev lo
ip address add fd00:88:1::2/128 dev lo
"""
GUEST = """
ip netns add guest
ip link add guest0 link lan0 netns guest type macvlan mode bridge
ip -n guest link set guest0 up
systemd-run -u dhcp -p NetworkNamespacePath=/run/netns/guest busybox udhcpc -f -i guest0 -s /got
"""
GOT = """#!/bin/sh
[ -z "$ip" ] || ip address replace $ip/$mask dev guest0
echo $1 $ip $router $dns >>/run/got
"""


def wireguard_keys():
    private = subprocess.check_output(["wg", "genkey"], text=True)
    public = subprocess.check_output(["wg", "pubkey"], input=private, text=True)
    return private.strip(), public.strip()


def set_up(site):
    assert PROGRAMS.is_dir(), "the programs are not here: make install-system"
    # Five machines boot on the CPUs of one, and the faults come faster than damping allows.
    more = {"lease": {"heartbeat_ms": 50, "lease_ms": 300}, "damping": {"losses": 0}}
    more["groups"] = {"main": {"systemd_target": True}}
    files, typed = from_the_page(*SHOWN, more=more)
    files |= BOUND_BY_HAND
    policy = "/etc/hafw/policy.yaml"
    rule = "- {from: lan, to: self, services: [dhcp, dns], action: accept}\n"
    files[policy] = files[policy].replace("\nrules:\n", f"\nrules:\n{rule}")
    typed += "systemctl enable dnsmasq\n"
    ours, theirs = wireguard_keys(), wireguard_keys()
    wg0 = "/etc/wireguard/wg0.conf"
    files[wg0] = files[wg0].replace("GATEWAY-PRIVATE-KEY", ours[0])
    files[wg0] = files[wg0].replace("PEER-PUBLIC-KEY", theirs[1])
    packages = f"""
        printf '#!/bin/sh\\nexit 101\\n' >/usr/sbin/policy-rc.d; chmod +x /usr/sbin/policy-rc.d
        export DEBIAN_FRONTEND=noninteractive
        packages=$(ls {PROGRAMS}/*.deb | grep -vE '/(bind9|ddclient|dns-root|kea|unbound)[^/]*$')
        dpkg --no-triggers --force-depends --install $packages >/dev/null
        [ -e /usr/bin/wireguard-go ] || ln -s wireguard /usr/bin/wireguard-go
    """
    site.install(packages + HAFW_OF_THIS_TREE, files, typed)
    other = {"local": "remote", "remote": "local", "= start": "= none"}
    server, client = site.hosts["server"], site.hosts["client"]
    server.write(
        {
            wg0: BRANCH.format(theirs[0], ours[1]),
            SWANCTL: re.sub("|".join(other), lambda found: other[found[0]], files[SWANCTL]),
            LIBIPSEC: files[LIBIPSEC].replace("routing_table = 0", ""),
            "/etc/frr/frr.conf": ROUTER,
        }
    )
    server.prepare(SERVER)
    client.write({"/got": GOT})
    client.prepare(f"{CLIENT}chmod +x /got")
    server.boot()
    client.boot()
    site.boot()
    client.run(GUEST)
    client.wait("grep -E '^bound 192.0.2.1.. 192.0.2.254 192.0.2.254$' /run/got")


@pytest.fixture(scope="module")
def site(lab_alone, tmp_path_factory):
    class Hook(BaseHTTPRequestHandler):
        def do_POST(self):
            body = self.rfile.read(int(self.headers["Content-Length"]))
            made.calls.append(dict(parse_qsl(body.decode())))
            self.send_response_only(204)
            self.end_headers()

    with booted_lab(tmp_path_factory.mktemp("programs")) as made:
        made.calls = []
        with entered("hafw-server"):
            hook = ThreadingHTTPServer(("198.51.100.10", 8000), Hook)
        with hook:
            threading.Thread(target=hook.serve_forever).start()
            try:
                set_up(made)
                yield made
            finally:
                hook.shutdown()


def units_follow(site):
    site.active.wait(f"for unit in {UNITS}; do systemctl is-active $unit; done", OUTAGE_S)
    if site.backup.is_on:
        site.backup.wait(f"! systemctl is-active {UNITS} && ! {FOLLOWERS}", 5)


def the_router_follows(site):
    """Require that the router's routes follow the group well before BGP's hold time of 180 s."""
    server = site.hosts["server"]
    for family, prefixes in {
        4: "10.88.0.1/32 10.88.1.0/24",
        6: "fd00:88::1/128 fd00:88:1::/64",
    }.items():
        for prefix in prefixes.split():
            paths = f"vtysh -c 'show bgp ipv{family} unicast {prefix} json' | sed 1,/paths/d"
            only = f'[ "$({paths} | grep -o "gw[12]" | sort -u)" = {site.active.name} ]'
            server.wait(only, 4)
    server.wait("ping -c1 -W1 10.88.0.1; ping -c1 -W1 fd00:88::1", 4)


def the_guest_is_served(site):
    client = site.hosts["client"]
    lease = client.run("tail -1 /run/got").split(" ", 1)[1].strip()
    client.run(": >/run/got; systemctl kill --kill-whom=main --signal=USR1 dhcp")
    client.wait(f'[ "$(cat /run/got)" = "renew {lease}" ]', OUTAGE_S)
    site.active.wait(f"grep {lease.split()[0]} /var/lib/misc/dnsmasq.leases", 5)
    for vip in ("192.0.2.254", "2001:db8:1::fe"):
        answer = client.run(f"busybox nslookup gateway.home.arpa {vip}").partition("Name:")[2]
        assert "192.0.2.254" in answer
    router = "ip -n guest -6 route show default | grep 'via fe80::200:5eff:fe00:101 .* ra'"
    client.wait(router, OUTAGE_S)
    # Make the guest forget its router.
    client.run("ip -n guest link set guest0 down; ip -n guest link set guest0 up")
    client.wait(f"{router}; ip netns exec guest ping -c1 -W1 2001:db8:2::10", 20)


def the_webhook_knows(site):
    def holders():
        return [
            (int(call["epoch"]), call["node"]) for call in site.calls if call["role"] == "ACTIVE"
        ]

    wait_for(lambda: site.calls, lambda: holders() and max(holders())[1] == site.active.name)
    assert holders() == sorted(set(holders()))
    assert {call["group"] for call in site.calls} == {"main"}


def all_goes_on(site):
    the_router_follows(site)
    site.speak(OUTAGE_S)
    units_follow(site)
    the_guest_is_served(site)
    the_webhook_knows(site)


def wait_sessions(site):
    site.hosts["server"].wait("[ $(vtysh -c 'show bfd peers brief' | grep -cw up) = 4 ]")


@pytest.mark.gate("setup")
def test_all_works_at_first(site):
    wait_sessions(site)
    site.active.wait("swanctl --list-sas | grep INSTALLED")
    the_router_follows(site)
    for name, far in {"WireGuard": 66, "strongSwan": 77}.items():
        for near, to in (("192.0.2.10", f"10.{far}.0.2"), ("2001:db8:1::10", f"fd00:{far}::2")):
            assert site.connect(f"{name} {to}", "client", "server", to, source=near) == near
    for to in ("10.88.1.2", "fd00:88:1::2"):
        site.connect(f"FRR {to}", "server", "client", to)
    for source in ("2001:db8:1::10", "2001:db8:1::20"):
        to = "198.51.100.10"
        seen = site.connect(
            f"NAT64 {source}", "client", "server", to, source=source, dialled=f"2001:db8:64::{to}"
        )
        assert seen == "198.51.100.254"
    all_goes_on(site)


@pytest.mark.gate("setup")
def test_a_power_cut(site):
    site.power_cut()
    all_goes_on(site)
    site.power_on()
    wait_for(
        lambda: f"the returned node reports BACKUP: {site.calls}",
        lambda: (site.calls[-1]["node"], site.calls[-1]["role"]) == (site.backup.name, "BACKUP"),
    )
    units_follow(site)
    wait_sessions(site)


def test_a_planned_move(site):
    site.move()
    all_goes_on(site)


def test_there_and_back(site):
    site.move()
    site.speak(OUTAGE_S)
    site.move()
    all_goes_on(site)


def test_there_and_back_without_a_pause(site):
    site.move()
    site.move()
    all_goes_on(site)


def test_nobody_starts_a_follower_on_a_backup(site):
    assert site.backup.tried("systemctl start dnsmasq").returncode
    site.backup.wait("journalctl -u hafw-lease@main | grep 'is not ACTIVE for main'")
    site.backup.run("systemctl start radvd; ! pgrep -x radvd")
    units_follow(site)


@pytest.mark.parametrize("daemon", ["hafwd", "roled"])
def test_a_crash_disturbs_no_unit(site, daemon):
    before, calls = site.active.run(FOLLOWERS), len(site.calls)
    pid = site.active.run(f"cat /run/hafw/*/{daemon}.pid").strip()
    site.active.run(f"kill -KILL {pid}")
    site.active.wait(f"grep -vx {pid} /run/hafw/*/{daemon}.pid")
    site.wait_healthy()
    assert (site.active.run(FOLLOWERS), len(site.calls)) == (before, calls)


def test_a_failed_unit_is_said_and_a_stopped_target_comes_back(site):
    site.active.run("systemctl kill --signal=KILL dnsmasq")
    site.active.wait("hafwctl status --json | grep 'failed: systemctl status dnsmasq.service'")
    site.active.run(f"systemctl stop {TARGET}")
    units_follow(site)
    site.wait_healthy()


def test_units_stop_though_all_daemons_are_frozen(site):
    site.active.run("systemctl kill --signal=STOP hafwd")
    site.swap()
    units_follow(site)
    site.backup.run("systemctl kill --signal=CONT hafwd")
    site.wait_healthy()
    all_goes_on(site)


def test_a_node_that_is_stopped_leaves_nothing(site):
    site.active.run("systemctl stop hafwd")
    site.swap()
    assert [c["role"] for c in site.calls if c["node"] == site.backup.name][-1] == "BACKUP"
    assert site.backup.run("ip route show proto 104; ip -6 route show proto 104") == ""
    all_goes_on(site)
