"""A booted lab behind a provider with PPPoE and one with DHCP, for a virtual machine.

    client -- lan -- gw1, gw2 -- wan0, dsl:   one session, a /56 -- server -- far
                              -- wan1, cable: DHCP               --

`server` is both providers, and `far` is a host on the Internet. As real providers do, each accepts
only its own customer's address as a source, and its name server answers only that customer.
"""

import io
import json
import subprocess
import time
from contextlib import ExitStack, contextmanager

from ruamel.yaml import YAML

from tests.support.booted_lab import booted_lab
from tests.support.own_lab import FOLDER
from tests.support.waiting import wait_for

SLOW = {
    "lease": {"heartbeat_ms": 250, "lease_ms": 1000},
    "sync": {"beacon_ms": 500},
    "damping": {"losses": 0},
}
FAR = {4: "198.18.1.2", 6: "2001:db8:99::2"}
ADDRESSES = {"dsl": "100.64.0.2", "cable": "100.64.1.2"}
PORTS = {"dsl": "server-wan0", "cable": "server-wan1"}
BRIDGES = {"dsl": "wan", "cable": "coax"}
PASSWORD_FILE = "/etc/hafw/dsl.secret"
PASSWORD = """xq7 "two" 'and' \\ #$HOME"""
DSL = {"segment": "wan", "pppoe": {"user": "LOGIN", "password_file": PASSWORD_FILE}}
CABLE = {"segment": "coax", "dhcp": True}
SECRETS = r"""LOGIN * "xq7 \"two\" 'and' \\ #$HOME" *""" + "\n"
KEA = """{"Dhcp6": {
  "interfaces-config": {"interfaces": ["ppp0"]},
  "server-id": {"type": "LL", "htype": 1, "identifier": "020000000001", "persist": false},
  "lease-database": {"type": "memfile", "persist": false},
  "subnet6": [{"id": 1, "subnet": "2001:db8:ffff::/64", "interface": "ppp0",
    "pd-pools": [{"prefix": "2001:db8:100::", "prefix-len": 56, "delegated-len": 56}]}]
}}
"""
IPV6_UP = """#!/bin/sh
# Kea would take the peer of pppd's address for its own.
ip -6 address flush dev $1
ip address add $4/64 dev $1 nodad
ip route replace 2001:db8:100::/56 dev $1 metric 1
systemctl restart --no-block prefixes
"""
ONLY_CUSTOMERS = """
table inet provider {
  chain input {
    type filter hook input priority 0;
    ip daddr 100.64.0.53 iifname != "ppp0" drop
    ip daddr 100.64.1.53 iifname != "wan1" drop
  }
}
"""
PROVIDERS = {
    "/etc/ppp/chap-secrets": SECRETS,
    "/etc/ppp/ipv6-up": IPV6_UP,
    "/etc/prefixes.json": KEA,
    "/etc/provider.nft": ONLY_CUSTOMERS,
    "/etc/systemd/system/dsl.service": (
        "[Service]\nExecStart=pppoe-server -F -I wan0 -N 1 -L 100.64.0.1 -R 100.64.0.2\n"
    ),
    "/etc/systemd/system/prefixes.service": (
        "[Unit]\nConditionPathExists=/etc/delegate\nStartLimitIntervalSec=0\n"
        "[Service]\nEnvironment=KEA_LOCKFILE_DIR=none KEA_PIDFILE_DIR=/run\n"
        "ExecStart=kea-dhcp6 -c /etc/prefixes.json\n"
    ),
    "/etc/systemd/system/cable.service": (
        "[Service]\nExecStart=dnsmasq -k --no-resolv --no-ping --address=/example/198.18.1.2 "
        "--dhcp-range=100.64.1.2,100.64.1.2,1h --dhcp-option=option:dns-server,100.64.1.53 "
        "--leasefile-ro\n"
    ),
}
INTERNET = """
chmod +x /etc/ppp/ipv6-up
nft -f /etc/provider.nft
systemctl add-wants multi-user.target dsl.service cable.service
"""
NETWORK = """
ip netns add hafw-far
ip -n hafw-server link add far0 up type veth peer name eth0 netns hafw-far
ip -n hafw-server link add wan1 up type veth peer name server-wan1 netns hafw-sw
ip -n hafw-sw link set server-wan1 up master coax
ip -n hafw-far -batch - <<END
link set eth0 up
address add 198.18.1.2/24 dev eth0
address add 2001:db8:99::2/64 dev eth0 nodad
route add default via 198.18.1.1
route add ::/0 via 2001:db8:99::1
END
ip -n hafw-server -batch - <<END
address flush dev wan0
address add 198.18.1.1/24 dev far0
address add 2001:db8:99::1/64 dev far0 nodad
address add fe80::1/64 dev far0 nodad
address add 100.64.1.1/24 dev wan1
address add 100.64.0.53 dev lo
address add 100.64.1.53 dev lo
route add blackhole 100.64.0.0/24
route add blackhole 2001:db8:100::/56 metric 2
END
ip netns exec hafw-server sh -ec 'cd /proc/sys/net
  echo 1 | tee ipv4/ip_forward ipv6/conf/all/forwarding ipv4/conf/all/rp_filter >/dev/null'
for gateway in gw1 gw2; do
  ip -n hafw-$gateway address flush dev wan0
  ip -n hafw-$gateway address flush dev wan1
  ip -n hafw-$gateway -6 address flush dev lan0 scope global
done
ip -n hafw-client -6 address flush dev lan0 scope global
ip -n hafw-client -6 route flush default
ip netns exec hafw-client sh -ec 'cd /proc/sys/net/ipv6/conf/lan0
  echo 1 | tee accept_ra autoconf >/dev/null'
"""


def as_yaml(content):
    YAML(typ="safe").dump(content, text := io.StringIO())
    return text.getvalue()


def cluster(providers, **more):
    """Return the lab's cluster.yaml with these providers in place of its WAN."""
    content = YAML(typ="safe").load(FOLDER / "cluster.yaml") | SLOW | more
    devices = {"wan": "wan0", "coax": "wan1"}
    for gateway in ("gw1", "gw2"):
        lan = content["nodes"][gateway]["segments"]["lan"]
        segments = {"lan": lan | {"addresses": lan["addresses"][:1]}}
        for provider in providers.values():
            segments[provider["segment"]] = {"device": devices[provider["segment"]]}
        content["nodes"][gateway]["segments"] = segments
    content["groups"]["main"]["vips"] = {"lan": ["192.0.2.254"]}
    # In `providers` the order counts, and so it is written in JSON.
    return f"{as_yaml(content)}providers: {json.dumps(providers)}\n"


def _wiring(folder):
    """Write the cluster.yaml from which the lab makes its ports, and return its path."""
    content = YAML(typ="safe").load(FOLDER / "cluster.yaml")
    for number in (1, 2):
        port = {"device": "wan1", "addresses": [f"198.18.3.{number}/24"]}
        content["nodes"][f"gw{number}"]["segments"]["coax"] = port
    (folder / "cluster.yaml").write_text(as_yaml(content))
    return folder / "cluster.yaml"


def say(text):
    print(f"{time.monotonic():7.1f} {text}", flush=True)


def wait_logged(host, text, timeout_s):
    """Wait until hafwd has logged a text. That takes far less CPU time than asking hafwctl."""

    def is_logged():
        return text in host.run("journalctl -u hafwd -o cat") or time.sleep(1)

    wait_for(f"{host.name} has logged: {text}", is_logged, timeout_s)


def find_active(site):
    """Wait until a gateway has the PPP session, and note it as the ACTIVE one."""

    def dialled():
        ask = f"ip address show ppp-dsl | grep -F {ADDRESSES['dsl']}"
        gateways = [host for host in (site.active, site.backup) if host.is_on]
        return [host for host in gateways if host.tried(ask).returncode == 0] or time.sleep(0.5)

    if site.backup in wait_for("a gateway has dialled", dialled, 90):
        site.swap()


def plug(name, *, on):
    """Connect or disconnect a provider behind its modem. No port loses its carrier."""
    place = ["master", BRIDGES[name]] if on else ["nomaster"]
    subprocess.run(["ip", "-n", "hafw-sw", "link", "set", PORTS[name], *place], check=True)


@contextmanager
def provider_site(folder, files, *, timeout_s, linger_s=0):
    """Yield a lab whose nodes have `files`, and have been booted and applied them.

    The PPPoE provider ends a session that has been silent for `timeout_s`. It keeps a session that
    has ended for `linger_s`. Without that time, its refusal of a login does not leave the machine.
    """
    with booted_lab(folder, _wiring(folder)) as site, ExitStack() as stack:
        stack.callback(subprocess.run, ["ip", "netns", "delete", "hafw-far"], check=False)
        subprocess.run(["sh", "-ec", NETWORK], check=True)
        site.install("", files, "")
        options = (
            f"require-chap +ipv6 ms-dns 100.64.0.53 lcp-max-terminate {linger_s} lcp-restart 1 "
            f"lcp-echo-interval 1 lcp-echo-failure {timeout_s}\n"
        )
        server = site.hosts["server"]
        server.write(PROVIDERS | {"/etc/ppp/pppoe-server-options": options})
        server.prepare(INTERNET)
        server.boot()
        for name in site.lab.config.nodes:
            # One at a time, or the daemons' limits for their start are too short in emulation.
            site.hosts[name].boot()
            wait_logged(site.hosts[name], "child=leased", 120)
        wait_logged(site.active, " is ACTIVE\n", 120)
        yield site
